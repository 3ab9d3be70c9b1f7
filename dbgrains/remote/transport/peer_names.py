"""Extracts the certificate names that an `AccessPolicy` matches against."""

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any

from dbgrains.config import TlsConfig
from dbgrains.remote.transport.certificates import own_certificate


def names_in(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """The subject alternative names in the result of `getpeercert()`. The common name is ignored, because its content
    is not validated.
    """
    return uniform(name for _, name in (certificate or {}).get("subjectAltName", ()) if isinstance(name, str))


def uniform(names: Iterable[str]) -> tuple[str, ...]:
    """Normalize IPv6 addresses, which Python and gRPC format differently."""
    return tuple(map(_compressed, names))


def own_names(tls: TlsConfig) -> tuple[str, ...]:
    """The names in this process's certificate."""
    return names_in(own_certificate(tls))


def _compressed(name: str) -> str:
    if ":" not in name or "/" in name:
        return name
    try:
        return ipaddress.ip_address(name).compressed
    except ValueError:
        return name
