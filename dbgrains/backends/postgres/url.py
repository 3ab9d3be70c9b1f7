"""Translates the connection strings of libpq, SQLAlchemy, Django and hosted services for asyncpg.

asyncpg accepts only a subset of libpq's URLs, and sends every parameter that it does not know to the server as a
setting. Errors here never quote the input: in a malformed URL, any part may belong to the password.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from dbgrains.backends.postgres.tls import translate_tls
from dbgrains.errors import StorageConfigError

_SCHEME: Final = re.compile(r"(?:postgres|postgresql|postgis|pgsql)(?:\+\w+)?://", re.IGNORECASE)

_HOST: Final = r"(?:\[[0-9A-Za-z:.%]+\]|[\w.%~-]*)(?::\d{0,5})?"

_LOCATION: Final = re.compile(
    rf"(?P<hosts>{_HOST}(?:,{_HOST})*)(?P<path>/[^?@]*|/[^?/]*)?(?:\?(?P<query>(?:[\w.]+=[^&]*(?:&|$))*))?"
)
"""The part of a URL after the credentials."""

_KEYWORD: Final = re.compile(r"([\w.]+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(?!')((?:[^\s\\]|\\.)*))(?:\s+|$)")

_IGNORED: Final = (
    "keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "load_balance_hosts", "sslcompression",
    "sslsni", "prepared_statement_cache_size", "async_fallback", "conn_max_age", "conn_health_checks", "pgbouncer",
)  # fmt: skip
"""Parameters that tune other clients, and do not affect security."""

_UNSUPPORTED: Final = ("gssencmode", "hostaddr", "require_auth", "requirepeer", "sslcertmode", "sslcrldir")
"""Parameters of libpq that asyncpg lacks. Ignoring them could reach another server, or skip a check."""

_FILES: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl")


@dataclass(frozen=True)
class PostgresUrl:
    """A parsed connection string. Its `repr` contains no credentials."""

    location: str
    """The hosts and the database, for messages."""

    dsn: str = field(repr=False)
    """The URL for asyncpg."""

    host_dsns: tuple[str, ...] = field(repr=False)
    """One single-host URL for each host of `dsn`."""

    options: Mapping[str, Any] = field(repr=False)
    """Parameters that asyncpg accepts only as keyword arguments."""

    files: Mapping[str, str] = field(repr=False)
    """Paths of certificates and keys, by parameter."""

    sslmode: str | None


def parse_url(text: object, name: str = "dsn") -> PostgresUrl:
    """Parse a URL, or libpq's `key=value` format. Raises StorageConfigError, whose message starts with `name`."""
    try:
        return _parse(text)
    except StorageConfigError as error:
        raise StorageConfigError(f"{name}: {error}") from None


def _parse(text: object) -> PostgresUrl:
    if not isinstance(text, str):
        raise StorageConfigError(f"got a value of type {type(text).__name__}; expected a string")
    if re.search("[\ud800-\udfff]", text):
        raise StorageConfigError("not valid Unicode")
    text = text.strip()
    credentials = hosts = path = ""
    is_ambiguous = False
    if scheme := _SCHEME.match(text):
        credentials, location = _split_credentials(text[scheme.end() :])
        hosts = location["hosts"]
        path = location["path"] or ""
        is_ambiguous = "@" in location[0]  # then what looks like the address may be part of the password
        pairs = parse_qsl(location["query"] or "")
    else:
        pairs = _keywords(text)
    parameters = dict(pairs)
    if "host" in parameters:  # SQLAlchemy repeats the parameter for each host
        parameters["host"] = ",".join(value for key, value in pairs if key == "host")
    if re.fullmatch(r":\d+", hosts):  # the port of a Unix socket
        hosts, parameters["port"] = "", hosts[1:]
    if not re.fullmatch(r"\d+(,\d+)*", parameters.get("port", "0")):
        raise StorageConfigError("port must be a number")

    translate_tls(parameters)
    options = _take_options(parameters)
    database = path[1:] or parameters.get("dbname", "")
    if not hosts and "port" in parameters:
        address_for_logs = f"{parameters.get('host', '')}:{parameters['port']}/{database}"
    else:
        address_for_logs = (hosts or parameters.get("host", "")) + (f"/{database}" if database else "")

    def dsn(hosts: str, parameters: Mapping[str, str]) -> str:
        return f"postgresql://{credentials}{hosts}{quote(unquote(path))}?{urlencode(parameters, quote_via=quote)}"

    return PostgresUrl(
        location="address not shown; write any @ in the URL's password as %40" if is_ambiguous else address_for_logs,
        dsn=dsn(hosts, parameters),
        host_dsns=tuple(dsn(*host) for host in _split_hosts(hosts, parameters)),
        options=options,
        files={key: parameters[key] for key in _FILES if key in parameters},
        sslmode=parameters.get("sslmode"),
    )


def _split_hosts(hosts: str, parameters: Mapping[str, str]) -> list[tuple[str, Mapping[str, str]]]:
    """Return `hosts` and `parameters` for each single host. Either of them may have the list."""
    if hosts or "host" not in parameters:
        return [(host, parameters) for host in hosts.split(",")]
    names, ports = parameters["host"].split(","), parameters.get("port", "").split(",")
    if len(ports) == 1:
        return [("", {**parameters, "host": name}) for name in names]
    if len(ports) != len(names):
        raise StorageConfigError("expected one port, or one for each host")
    return [("", {**parameters, "host": name, "port": port}) for name, port in zip(names, ports, strict=True)]


def _split_credentials(rest: str) -> tuple[str, re.Match[str]]:
    """Return the percent-encoded `user:password@`, and what follows it.

    Pasted passwords contain unescaped `@`, `/`, `?` and `#`, and query values contain `@` too. So the credentials end
    at the first position after which the URL is well-formed. For a valid URL, that is the standard reading.
    """
    for start in (0, *(at.end() for at in re.finditer("@", rest))):
        if location := _LOCATION.fullmatch(rest, start):
            if start == 0:
                return "", location
            credentials = rest[: start - 1]  # without the @
            user, _, password = (quote(unquote(part), safe="") for part in credentials.partition(":"))
            return f"{user}:{password}@", location
    raise StorageConfigError("not a valid URL; expected postgresql://user:password@host:port/database?name=value")


def _keywords(text: str) -> list[tuple[str, str]]:
    pairs, position = [], 0
    while position < len(text):
        if (pair := _KEYWORD.match(text, position)) is None:
            raise StorageConfigError(
                "expected postgresql://user:password@host:port/database, or host=... dbname=... as for libpq"
            )
        if value := re.sub(r"\\(.)", r"\1", pair[2] or pair[3] or ""):
            pairs.append((pair[1], value))
        position = pair.end()
    return pairs


def _take_options(parameters: dict[str, str]) -> dict[str, Any]:
    """Remove the parameters that are meant for the client. Return those that asyncpg takes as keyword arguments."""
    for key in _IGNORED:
        parameters.pop(key, None)
    if parameters.get("gssencmode") in ("disable", "prefer"):
        del parameters["gssencmode"]
    if unsupported := [key for key in _UNSUPPORTED if key in parameters]:
        raise StorageConfigError(
            f"asyncpg does not support {', '.join(unsupported)}; remove it, and use sslmode=verify-full"
        )
    if "fallback_application_name" in parameters:
        parameters.setdefault("application_name", parameters.pop("fallback_application_name"))
    options: dict[str, Any] = {}
    for key in ("timeout", "connect_timeout"):
        seconds = _pop_number(parameters, key) if key in parameters else 0
        if seconds:  # 0 is "no limit": `timeout_s` applies
            options["timeout"] = seconds
    if "statement_cache_size" in parameters:
        options["statement_cache_size"] = int(_pop_number(parameters, "statement_cache_size"))
    return options


def _pop_number(parameters: dict[str, str], key: str) -> float:
    text = parameters.pop(key)
    if not re.fullmatch(r"\d+(\.\d+)?", text) or not math.isfinite(float(text)):
        raise StorageConfigError(f"{key} must be a number, 0 or greater")
    return float(text)
