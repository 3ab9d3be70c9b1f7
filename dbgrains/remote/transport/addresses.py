"""Parses and formats `host:port`, with IPv6 hosts in brackets."""

import ipaddress

from dbgrains.errors import ConfigError
lazy from dbgrains.config import GrpcServerConfig, RemoteConfig

_WILDCARDS = frozenset({"0.0.0.0", "::", "[::]", "*"})


def join(host: str, port: int) -> str:
    """`host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def split(address: str) -> tuple[str, int]:
    """Host (without brackets) and port. Raises ConfigError if `address` is anything else."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"address: got {address!r}; expected host:port")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], int(port)
    if ":" in host:
        raise ConfigError(f"address: got {address!r}; an IPv6 address needs brackets: [{host}]:{port}")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """True if only this machine can reach `host`. Any name but localhost is assumed to be reachable from others."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def is_open(settings: str, config: RemoteConfig | GrpcServerConfig, risk: str) -> bool:
    """True if other machines can reach the port without a certificate.

    Raises ConfigError unless `insecure` permits that. `risk` completes its message: what any caller could do.
    """
    if config.tls is not None or is_loopback(config.host):
        return False
    if not config.insecure:
        raise ConfigError(
            f"{settings}.host: {config.host} can be reached from other machines, and any of them may {risk}; set "
            f"{type(config).__name__}.tls, or insecure=True if the network itself is trusted"
        )
    return True


def is_wildcard(host: str) -> bool:
    """True if `host` means all addresses of this machine. Peers can't connect to such an address."""
    return host in _WILDCARDS
