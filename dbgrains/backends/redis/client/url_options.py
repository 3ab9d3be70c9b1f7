"""The options in the query of a Redis URL, as redis-py and Celery spell them.

A TLS option is either applied or rejected, never ignored. Options that tune a client are ignored, so that one URL can
serve several libraries: dbgrains derives its timeouts from the lease, and manages its own connections.
"""

import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from inspect import signature
from typing import Final
from urllib.parse import parse_qsl

from redis.asyncio import Redis

from dbgrains.errors import ConfigError

_TUNING: Final = frozenset((
    "client_name", "decode_responses", "encoding", "encoding_errors", "health_check_interval", "legacy_responses",
    "lib_name", "lib_version", "max_connections", "protocol", "retry_on_error", "retry_on_timeout",
    "socket_connect_timeout", "socket_keepalive", "socket_read_size", "socket_timeout", "timeout",
))  # fmt: skip

_GENERAL: Final = (
    "db", "virtual_host", "username", "password", "sentinel_username", "sentinel_password", "confirming_replicas",
    "allow_data_loss",
)  # fmt: skip

_PASSED_ON: Final = ("ssl_ca_data", "ssl_ca_path", "ssl_ciphers", "ssl_min_version", "ssl_password")

_TLS: Final = ("ssl", "ssl_ca_certs", "ssl_cert_reqs", "ssl_certfile", "ssl_check_hostname", "ssl_keyfile", *_PASSED_ON)

_BOOLEANS: Final[Mapping[str, bool]] = {
    **dict.fromkeys(("1", "t", "true", "y", "yes"), True),
    **dict.fromkeys(("0", "f", "false", "n", "no"), False),
}

_VERIFIES: Final = {"none": False, "optional": True, "required": True}
"""By `ssl_cert_reqs`. For a TLS client, `optional` means the same as `required`."""

_TLS_VERSIONS: Final = {
    spelling: version
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)
    for spelling in (str(version.value), version.name)
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisTls:
    """TLS settings for `rediss://`. Paths name PEM files."""

    ca_path: str | None = None
    """CA certificates that may have signed the server's certificate; None for those of the system."""

    certificate_path: str | None = None
    key_path: str | None = None
    """The client certificate, if the server requires one."""

    check_hostname: bool = True

    verify: bool = True
    """False accepts any certificate, so the server is not authenticated. A warning is logged."""

    extra_options: tuple[tuple[str, object], ...] = field(default=(), repr=False)
    """Other `ssl_*` arguments of redis-py, as pairs of name and value."""


def read_options(query: str) -> dict[str, str]:
    """The options of a query that have an effect. Raises ConfigError for an unknown one."""
    options = {name: value for name, value in parse_qsl(query, keep_blank_values=True) if name not in _TUNING}
    if unknown := sorted(options.keys() - {*_GENERAL, *_TLS}):
        # An unencoded & turns the rest of a password into the name of an option.
        got = "an unknown option (write & in a password as %26)" if "password" in query else None
        raise ConfigError(
            f"redis url: got {got or 'options ' + ', '.join(unknown)}; expected {', '.join((*_GENERAL, *_TLS))}, "
            "or the timeouts and tuning options of redis-py"
        )
    return options


def confirming_replicas_of(options: Mapping[str, str]) -> int:
    count = options.get("confirming_replicas", "1")
    if not re.fullmatch("[1-9][0-9]?", count):
        raise ConfigError("redis url: got an invalid confirming_replicas; expected a number from 1 to 99")
    return int(count)


def allows_data_loss(options: Mapping[str, str]) -> bool:
    return _boolean(options, "allow_data_loss", default=False)


def tls_of(scheme: str, options: Mapping[str, str], given: RedisTls | None) -> RedisTls | None:
    """The TLS settings from the URL's options or from the argument `tls`; None for a connection without TLS."""
    has_options = any(name.startswith("ssl_") for name in options)
    wants_tls = _boolean(options, "ssl", default=scheme == "rediss")
    if scheme != "rediss":
        if given is not None or has_options or wants_tls:
            raise ConfigError(f"redis url: got TLS settings with {scheme}://; expected rediss://")
        return None
    if not wants_tls:
        raise ConfigError("redis url: got ssl=false with rediss://; expected redis:// for a connection without TLS")
    if given is not None:
        if has_options:
            raise ConfigError("redis url: got ssl_* options and tls=RedisTls(...); expected only one of them")
        return given
    verify = _VERIFIES.get(options.get("ssl_cert_reqs", "required").lower().removeprefix("ssl.").removeprefix("cert_"))
    if verify is None:
        raise ConfigError("redis url: got an invalid ssl_cert_reqs; expected required, optional or none")
    return RedisTls(
        ca_path=options.get("ssl_ca_certs") or None,
        certificate_path=options.get("ssl_certfile") or None,
        key_path=options.get("ssl_keyfile") or None,
        check_hostname=_boolean(options, "ssl_check_hostname", default=True),
        verify=verify,
        extra_options=tuple((name, _passed_on(name, options[name])) for name in _PASSED_ON if options.get(name)),
    )


def _passed_on(name: str, value: str) -> object:
    if name not in signature(Redis.__init__).parameters:
        raise ConfigError(f"redis url: got {name}; expected a redis-py whose asyncio client has it: upgrade redis")
    if name != "ssl_min_version":
        return value
    if value not in _TLS_VERSIONS:
        raise ConfigError(f"redis url: got an invalid ssl_min_version; expected one of {', '.join(_TLS_VERSIONS)}")
    return _TLS_VERSIONS[value]


def _boolean(options: Mapping[str, str], name: str, *, default: bool) -> bool:
    value = _BOOLEANS.get(options[name].lower()) if name in options else default
    if value is None:
        raise ConfigError(f"redis url: got an invalid {name}; expected true or false")
    return value
