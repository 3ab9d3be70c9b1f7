"""Grains as ordinary gRPC services, for programs in any language that are not part of the cluster.

    Cluster("shop", kinds=[Orders], extensions=[GrpcServer([Orders], GrpcServerConfig(port=50051))])

A Go or Java program calls them with the stubs that it generates from the same .proto, and names the grain in the
metadata `grain-identity`. Needs the extra `grpc`.

Start reading with `server`. `service` knows what a .proto says, `calls` turns a gRPC call into that of a grain, with
what `metadata` reads, and `status` says in gRPC's words what went wrong. `reflection` tells tools such as grpcurl the
.proto.

Listening, certificate renewal and the health service are shared with the grpcio transport, in
`dbgrains.remote.transport.grpcio`.
"""

from __future__ import annotations

from dbgrains.config import GrpcServerConfig
from dbgrains.config.checks import check_installed as _check_installed

for _module in ("grpc", "google.rpc", "grpc_reflection"):
    _check_installed("dbgrains.grpc_server", _module, extra="grpc")

from dbgrains.grpc_server.server import GrpcServer  # noqa: E402  an ImportError would not say what to install

__all__ = ["GrpcServer", "GrpcServerConfig"]
