"""The grpcio transport, and the server code that it shares with `dbgrains.grpc_server`. Needs the extra `grpc`.

transport         `GrpcTransport`: start reading here
connection        the two ends of a stream
peer_certificate  fetches a server's certificate, which grpcio does not show to clients
listening         binds a port; `tls_server` renews its certificates
health_service    grpc.health.v1.Health
process           detects forks, after which grpcio does not work
"""

import os

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # gRPC reads this once, at import, and is verbose by default
