"""Settings of the gRPC server for clients outside the cluster."""

from dataclasses import dataclass

from dbgrains.config.checks import check_count, check_flag, check_positive, check_settings, names_its_settings
from dbgrains.config.durations import Seconds, convert_durations, seconds
from dbgrains.config.remote import TlsConfig, check_host, check_port


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class GrpcServerConfig:
    """Settings of a `GrpcServer`, which exposes grains as ordinary gRPC services."""

    host: str = "127.0.0.1"
    """The address to listen on. Any address other than loopback requires `tls` or `insecure=True`."""

    port: int = 50051
    """The port to listen on. 0 picks a free port."""

    tls: TlsConfig | None = None
    """TLS settings, or None for plaintext. By default, clients need a certificate signed by `ca_path`."""

    insecure: bool = False
    """Allow plaintext on a non-loopback address. This is logged at startup."""

    message_bytes_max: int = 4 * 1024 * 1024
    """The maximum request size. Larger requests fail with RESOURCE_EXHAUSTED."""

    calls_max: int = 1_000
    """The maximum number of concurrent calls. Further calls fail with UNAVAILABLE, so that clients try another member.
    A single connection has a lower limit, beyond which its calls queue in the client.
    """

    connection_age_s: Seconds = seconds(300.0)
    """Connections are replaced gracefully at this age, so that long-lived clients also spread to new members."""

    reflection: bool = True
    """Enable gRPC server reflection, for tools such as grpcurl."""

    def __post_init__(self) -> None:
        convert_durations(self)
        check_host("grpc_server.host", self.host)
        check_port("grpc_server.port", self.port, minimum=0)
        if self.tls is not None:
            check_settings("grpc_server.tls", self.tls, TlsConfig)
        for name in ("insecure", "reflection"):
            check_flag(f"grpc_server.{name}", getattr(self, name))
        for name in ("message_bytes_max", "calls_max"):
            check_count(f"grpc_server.{name}", getattr(self, name))
        check_positive("grpc_server.connection_age_s", self.connection_age_s)
