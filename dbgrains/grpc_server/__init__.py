"""Expose grains as ordinary gRPC services, for clients in any language outside the cluster.

    Cluster("shop", kinds=[Orders], extensions=[GrpcServer([Orders], GrpcServerConfig(port=50051))])

A Go or Java client uses stubs generated from the same .proto, and selects the grain with the `grain-identity` metadata.
Needs the `grpc` extra.

Start with `server`. `service` loads service descriptors, `calls` parses request metadata and forwards RPCs to grains,
and `status` maps errors to gRPC statuses.

Listening, certificate renewal and the health service are shared with the grpcio transport, in
`dbgrains.remote.transport.grpcio`.
"""

from dbgrains.config import GrpcServerConfig
from dbgrains.config.checks import check_installed as _check_installed

for _module in ("grpc", "google.rpc", "grpc_reflection"):
    _check_installed("dbgrains.grpc_server", _module, extra="grpc")

from dbgrains.grpc_server.server import GrpcServer  # noqa: E402  an ImportError would not say what to install

__all__ = ["GrpcServer", "GrpcServerConfig"]
