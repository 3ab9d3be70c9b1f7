"""Names in certificates, as an `AccessPolicy` has them: those of a peer, and those of this process."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any

from dbgrains.config import TlsConfig
from dbgrains.remote.transport.certificates import own_certificate


def names_in(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """The names in a certificate as Python's TLS describes it; none without a certificate.

    The common name is not among them: it isn't checked for what it says.
    """
    return uniform(name for _, name in (certificate or {}).get("subjectAltName", ()) if isinstance(name, str))


def uniform(names: Iterable[str]) -> tuple[str, ...]:
    """Write IP addresses in one form: those of IPv6 differ between Python and gRPC."""
    return tuple(map(_compressed, names))


def own_names(tls: TlsConfig) -> tuple[str, ...]:
    """The names in the certificate of this process."""
    return names_in(own_certificate(tls))


def _compressed(name: str) -> str:
    if ":" not in name or "/" in name:
        return name
    try:
        return ipaddress.ip_address(name).compressed
    except ValueError:
        return name
