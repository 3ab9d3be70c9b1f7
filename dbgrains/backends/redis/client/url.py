"""Read a Redis URL: one server, a primary behind Sentinels, or a Redis Cluster.

    redis://host:6379/0                              one server
    redis+sentinel://host-a,host-b,host-c/shop/0     the primary that these Sentinels know as `shop`
    redis+cluster://host-a,host-b:7000               a Redis Cluster; the other nodes are found through these

Each has a form with TLS: `rediss://`, `rediss+sentinel://`, `rediss+cluster://`. One server may also be
`unix:///path`. Several hosts are named so that one of them may be away when a member starts.

Start reading with `parse_deployment`. Nothing here prints a password.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from dbgrains.errors import ConfigError, StorageAuthError
from dbgrains.util.failure_text import summary_of

SENTINEL_PORT: Final = 26379

SERVER_PORT: Final = 6379

_SCHEMES: Final = ("redis", "rediss", "unix")

_SENTINEL: Final = "+sentinel"

_CLUSTER: Final = "+cluster"

_SECRET_LENGTH_MIN: Final = 4
"""Shortest password that is removed from texts: a shorter one occurs in any text, and its gaps would show it."""

_PASSWORD_IN_URL: Final = re.compile(r"(://[^\s/@:]*:)\S*@")

Password: TypeAlias = str | Callable[[], str]
"""A password, or a function that returns the present one for each new connection, so that it can be changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisTls:
    """TLS settings for `rediss://`. Paths name PEM files."""

    ca_path: str | None = None
    """Certificates of the authorities that may have signed the server's certificate; None for those of the system."""

    certificate_path: str | None = None
    key_path: str | None = None
    """Our certificate, if the server wants one."""

    check_hostname: bool = True


@dataclass(frozen=True, slots=True)
class RedisTarget:
    """Address, database and credentials of a server, from `redis://`, `rediss://` or `unix://`."""

    scheme: str
    host: str
    port: int
    path: str
    db: int
    username: str | None
    password: Password | None = field(repr=False)
    tls: RedisTls | None = None
    _used: deque[str] = field(default_factory=lambda: deque(maxlen=2), init=False, repr=False, compare=False)
    """The latest passwords of the function: connections may have either while it is being changed."""

    @classmethod
    def parse(
        cls,
        url: str,
        *,
        username: str | None = None,
        password: Password | None = None,
        tls: RedisTls | None = None,
    ) -> RedisTarget:
        """Read the URL of one server. Credentials in the arguments win over those in the URL."""
        if not isinstance(url, str):
            raise TypeError(f"redis url must be str, got {type(url).__name__}")
        split_url(url)
        try:
            parts = urlsplit(url)
        except ValueError:
            raise ConfigError(
                "redis url: got no host that can be read; expected redis://host:6379/0, or redis://[::1]:6379/0"
            ) from None
        if parts.scheme not in _SCHEMES:
            raise ConfigError(
                f"redis url: got scheme {parts.scheme!r}; expected redis://, rediss:// (TLS) or unix:// (socket path)"
            )
        if tls is not None and parts.scheme != "rediss":
            raise ConfigError(f"redis url: got TLS settings with {parts.scheme}://; expected rediss://")
        options = dict(parse_qsl(parts.query, keep_blank_values=True))
        db = options.pop("db", None) or (parts.path.strip("/") if parts.scheme != "unix" else "") or "0"
        if options:
            raise ConfigError(
                f"redis url: got options {', '.join(sorted(options))}; expected only db (use the keyword arguments)"
            )
        if not db.isascii() or not db.isdigit():
            raise ConfigError(f"redis url: got database {db!r}; expected a number such as redis://host:6379/0")
        if parts.scheme == "unix" and (parts.hostname or not parts.path):
            raise ConfigError("redis url: got no socket path; expected unix:///path/to/redis.sock")
        return cls(
            scheme=parts.scheme,
            host=(parts.hostname or "localhost") if parts.scheme != "unix" else "",
            port=_port(parts),
            path=unquote(parts.path) if parts.scheme == "unix" else "",
            db=int(db),
            username=username if username is not None else _decoded(parts.username),
            password=password if password is not None else _decoded(parts.password),
            tls=tls if tls is not None or parts.scheme != "rediss" else RedisTls(),
        )

    def options(self) -> dict[str, Any]:
        """Keyword arguments of `redis.asyncio.Redis` that lead to this target."""
        where: dict[str, Any] = {"db": self.db, "username": self.username, "password": self.secret()}
        if self.scheme == "unix":
            return where | {"unix_socket_path": self.path}
        where |= {"host": self.host, "port": self.port}
        if self.tls is not None:
            where |= {
                "ssl": True,
                "ssl_ca_certs": self.tls.ca_path,
                "ssl_certfile": self.tls.certificate_path,
                "ssl_keyfile": self.tls.key_path,
                "ssl_check_hostname": self.tls.check_hostname,
            }
        return where

    def secret(self) -> str | None:
        """The present password, for a new connection."""
        if not callable(self.password):
            return self.password
        try:
            password = self.password()
        except Exception as error:
            raise StorageAuthError(
                f"redis: the function for the password of {self} failed: {summary_of(error)}"
            ) from error
        if password not in self._used:
            self._used.append(password)
        return password

    def without_secrets(self, text: str) -> str:
        """`text` without the passwords of connections, in case a server or a library has put one there.

        It asks no function for the password: that may take long, and thousands of commands fail together.
        """
        for password in self._used if callable(self.password) else [self.password or ""]:
            if len(password) >= _SECRET_LENGTH_MIN:
                text = text.replace(password, "***")
        return text

    def __str__(self) -> str:
        user = self.username or ""
        credentials = f"{user}{':***' if self.password else ''}@" if user or self.password else ""
        if self.scheme == "unix":
            return f"unix://{credentials}{self.path}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{credentials}{host}:{self.port}/{self.db}"


@dataclass(frozen=True, slots=True)
class SingleServer:
    """A single server, which is always the primary."""

    target: RedisTarget

    @property
    def username(self) -> str | None:
        return self.target.username

    def __str__(self) -> str:
        return str(self.target)


@dataclass(frozen=True, slots=True)
class WatchedPrimary:
    """The primary that Sentinels know as `name`.

    `primary` has the credentials for it; its address is known only after a Sentinel was asked.
    """

    name: str
    sentinels: tuple[RedisTarget, ...]
    primary: RedisTarget

    @property
    def username(self) -> str | None:
        return self.primary.username

    def at(self, host: str, port: int) -> RedisTarget:
        """The server at an address that a Sentinel named."""
        return replace(self.primary, host=host, port=port)

    def __str__(self) -> str:
        return f"primary {self.name!r} of {_several(self.sentinels)}"


@dataclass(frozen=True, slots=True)
class ClusterNodes:
    """Nodes of a Redis Cluster, through which the others are found."""

    seeds: tuple[RedisTarget, ...]

    @property
    def username(self) -> str | None:
        return self.seeds[0].username

    def at(self, host: str, port: int) -> RedisTarget:
        """Another node, with the credentials of these."""
        return replace(self.seeds[0], host=host, port=port)

    def __str__(self) -> str:
        return f"the Redis Cluster of {_several(self.seeds)}"


Deployment: TypeAlias = SingleServer | WatchedPrimary | ClusterNodes


def parse_deployment(
    url: str,
    *,
    username: str | None = None,
    password: Password | None = None,
    tls: RedisTls | None = None,
    sentinel_username: str | None = None,
    sentinel_password: Password | None = None,
) -> Deployment:
    """Read a Redis URL; ConfigError says what is wrong with it.

    `username` and `password` are for the server. Sentinels have credentials of their own, or none.
    """
    if not isinstance(url, str):
        raise TypeError(f"redis url must be str, got {type(url).__name__}")
    scheme, servers, rest = split_url(url)
    if not scheme.endswith(_SENTINEL) and (sentinel_username is not None or sentinel_password is not None):
        raise ConfigError(f"redis url: got credentials of a Sentinel with {scheme}://; expected redis+sentinel://")
    if scheme.endswith(_SENTINEL):
        name, rest = _without_name(rest)
        urls = _each_host(scheme.removesuffix(_SENTINEL), servers, rest, SENTINEL_PORT)
        targets = [RedisTarget.parse(each, username=username, password=password, tls=tls) for each in urls]
        sentinels = [replace(t, db=0, username=sentinel_username, password=sentinel_password) for t in targets]
        return WatchedPrimary(name, tuple(sentinels), targets[0])
    if scheme.endswith(_CLUSTER):
        urls = _each_host(scheme.removesuffix(_CLUSTER), servers, rest, SERVER_PORT)
        seeds = [RedisTarget.parse(each, username=username, password=password, tls=tls) for each in urls]
        if seeds[0].db:
            raise ConfigError(f"redis url: got database {seeds[0].db}; a Redis Cluster has only database 0")
        return ClusterNodes(tuple(seeds))
    return SingleServer(RedisTarget.parse(url, username=username, password=password, tls=tls))


def split_url(url: str) -> tuple[str, str, str]:
    """Scheme, credentials with hosts, and the rest. Errors show nothing that may be part of a password."""
    scheme, mark, after = url.partition("://")
    if not mark:
        raise ConfigError("redis url: got no ://; expected redis://host:6379/0")
    hosts = re.split("[/?#]", after, maxsplit=1)[0]
    rest = after[len(hosts) :]
    if "@" in rest and scheme != "unix":
        raise ConfigError(
            "redis url: got /, ? or # before the @; expected %2F, %3F or %23 where they are part of a password, or "
            "password=... instead"
        )
    return scheme.lower(), hosts, rest


def _without_name(rest: str) -> tuple[str, str]:
    """The name of the primary, and the rest of the URL without it."""
    path, mark, options = rest.partition("?")
    name, _, db = path.strip("/").partition("/")
    if not name:
        raise ConfigError(
            "redis url: got no name of a primary; expected redis+sentinel://host,host/NAME, as in the Sentinels' "
            "`sentinel monitor NAME ...`"
        )
    return name, f"/{db}{mark}{options}"


def _each_host(scheme: str, servers: str, rest: str, default_port: int) -> list[str]:
    """The URL of each host.

    They are separated here, because `urllib` takes several hosts for an IPv6 address that is broken.
    """
    credentials, at, hosts = servers.rpartition("@")
    urls = []
    for host in hosts.split(","):
        if not host.strip():
            raise ConfigError(f"redis url: got an empty host in {hosts!r}; expected host,host:port,...")
        has_port = host.rpartition("]")[2].rpartition(":")[1]
        urls.append(f"{scheme}://{credentials}{at}{host if has_port else f'{host}:{default_port}'}{rest}")
    return urls


def _decoded(text: str | None) -> str | None:
    return unquote(text) if text else None


def _port(parts: SplitResult) -> int:
    if parts.scheme == "unix":
        return 0
    try:
        port = parts.port
    except ValueError:
        port = 0
    if port == 0:
        raise ConfigError(
            "redis url: the port is not a number from 1 to 65535 (an IPv6 address needs brackets: redis://[::1]:6379)"
        )
    return 6379 if port is None else port


def without_passwords(text: str) -> str:
    """`text` without the passwords of the URLs in it."""
    return _PASSWORD_IN_URL.sub(r"\1***@", text)


def _several(targets: tuple[RedisTarget, ...]) -> str:
    return ", ".join(map(str, targets))
