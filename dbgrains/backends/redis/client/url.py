"""Read a Redis URL: one server, a primary behind Sentinels, or a Redis Cluster.

    redis://host:6379/0                              one server
    redis+sentinel://host-a,host-b,host-c/shop/0     the primary that these Sentinels know as `shop`
    redis+cluster://host-a,host-b:7000               a Redis Cluster; the other nodes are found through these

Each has a form with TLS: `rediss://`, `rediss+sentinel://`, `rediss+cluster://`. One server may also be
`unix:///path`. Several hosts are named so that one of them may be down when a member starts.

The spellings of Valkey and Celery are translated to these. `url_options` reads the query.

Start reading with `parse_deployment`. Nothing here prints a password.
"""

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

from dbgrains.backends.redis.client.url_options import (
    RedisTls,
    allows_data_loss,
    confirming_replicas_of,
    read_options,
    tls_of,
)
from dbgrains.errors import ConfigError, StorageAuthError
from dbgrains.errors.failure_text import summary_of

SENTINEL_PORT: Final = 26379

SERVER_PORT: Final = 6379

_SCHEMES: Final = ("redis", "rediss", "unix")

_ALIASES: Final = {"valkey": "redis", "valkeys": "rediss", "redis+socket": "unix", "valkey+socket": "unix"}

_SCHEME: Final = re.compile(r"[a-z][a-z+]{0,20}")

_SENTINEL: Final = "+sentinel"

_CLUSTER: Final = "+cluster"

_SECRET_LENGTH_MIN: Final = 4
"""Shortest password that is redacted. A shorter one also matches ordinary text, and the gaps would reveal it."""

_PROGRAMMING_ERRORS: Final = (AttributeError, ImportError, KeyError, NameError, TypeError)
"""Any other error of a password function may be an outage: each client of a secrets service has its own classes."""

type Password = str | Callable[[], str]
"""A password, or a function that is called for each new connection, which allows rotation."""


@dataclass(frozen=True, slots=True)
class RedisTarget:
    """Address, database and credentials of a server, from `redis://`, `rediss://` or `unix://`."""

    scheme: str
    host: str
    port: int
    path: str
    db: int
    username: str | None = field(repr=False)
    password: Password | None = field(repr=False)
    tls: RedisTls | None = None
    confirming_replicas: int = 1
    """The number of replicas that must confirm a write with `durability="replicated"`."""
    allows_data_loss: bool = False
    """True if data may be stored there without an append-only file or a replica."""
    other_names: tuple[str, ...] = ()
    """Host names for which the server's certificate is accepted too, besides `host`."""
    _used: deque[str] = field(default_factory=lambda: deque(maxlen=2), init=False, repr=False, compare=False)
    """The last two passwords from the function. Connections may use either during a rotation."""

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
        scheme, server, rest = split_url(url)
        if scheme not in _SCHEMES:
            got = f"scheme {scheme!r}" if _SCHEME.fullmatch(scheme) else "an invalid scheme"
            raise ConfigError(f"redis url: got {got}; expected redis://, rediss:// (TLS) or unix:// (socket path)")
        try:
            parts = urlsplit(f"{scheme}://{server}{rest}")
        except ValueError:
            raise ConfigError(
                "redis url: got no host that can be read; expected redis://host:6379/0, or redis://[::1]:6379/0"
            ) from None
        is_unix = scheme == "unix"
        # Host and port first: if the @ is missing, what follows them is the rest of a password.
        if is_unix and (server.rpartition("@")[2] or not parts.path):
            raise ConfigError("redis url: got no socket path; expected unix:///path/to/redis.sock")
        port = _port(parts)
        options = read_options(parts.query)
        db = options.get("db") or options.get("virtual_host") or ("" if is_unix else parts.path.strip("/")) or "0"
        if not re.fullmatch("[0-9]{1,20}", db):
            raise ConfigError("redis url: got a database that is not a number; expected redis://host:6379/0")
        return cls(
            scheme=scheme,
            host="" if is_unix else parts.hostname or "localhost",
            port=port,
            path=unquote(parts.path) if is_unix else "",
            db=int(db),
            username=username if username is not None else _decoded(parts.username) or options.get("username"),
            password=password if password is not None else _decoded(parts.password) or options.get("password"),
            tls=tls_of(scheme, options, tls),
            confirming_replicas=confirming_replicas_of(options),
            allows_data_loss=allows_data_loss(options),
        )

    @property
    def printable_username(self) -> str | None:
        """None without a password: in `redis://SECRET@host`, the user name is usually a misplaced password."""
        return self.username if self.password else None

    @property
    def is_loopback(self) -> bool:
        """True for a Unix socket, `localhost` or a loopback address. No name is resolved."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.scheme == "unix" or self.host == "localhost"

    def options(self) -> dict[str, Any]:
        """Keyword arguments of `redis.asyncio.Redis` that lead to this target, without the credentials."""
        where: dict[str, Any] = {"db": self.db}
        if self.scheme == "unix":
            return where | {"unix_socket_path": self.path}
        where |= {"host": self.host, "port": self.port}
        if self.tls is not None:
            where |= {
                "ssl": True,
                "ssl_ca_certs": self.tls.ca_path,
                "ssl_certfile": self.tls.certificate_path,
                "ssl_keyfile": self.tls.key_path,
                "ssl_check_hostname": self.tls.check_hostname and self.tls.verify,
                "ssl_cert_reqs": "required" if self.tls.verify else "none",
                **dict(self.tls.extra_options),
            }
        return where

    def secret(self) -> str | None:
        """Return the current password, for a new connection."""
        if not callable(self.password):
            return self.password
        try:
            password = self.password()
        except Exception as error:
            failure = StorageAuthError(f"redis: the function for the password of {self} failed: {summary_of(error)}")
            failure._is_transient = not isinstance(error, _PROGRAMMING_ERRORS)
            raise failure from error
        if password not in self._used:
            self._used.append(password)
        return password

    def without_secrets(self, text: str) -> str:
        """Redact passwords from `text`, in case a server or library has echoed one.

        This does not call the password function, which may be slow, because thousands of commands can fail together.
        """
        passwords = self._used if callable(self.password) else [self.password or self.username or ""]
        for password in passwords:
            if len(password) >= _SECRET_LENGTH_MIN:
                text = text.replace(password, "***")
        return text

    def __str__(self) -> str:
        if self.password:
            credentials = f"{self.username or ''}:***@"
        elif self.username:  # it may be a misplaced password
            credentials = "***@"
        else:
            credentials = ""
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
        return self.target.printable_username

    def __str__(self) -> str:
        return str(self.target)


@dataclass(frozen=True, slots=True)
class WatchedPrimary:
    """The primary that Sentinels monitor as `name`.

    `primary` has the credentials for it; its address is known only after a Sentinel was asked.
    """

    name: str
    sentinels: tuple[RedisTarget, ...]
    primary: RedisTarget

    @property
    def username(self) -> str | None:
        return self.primary.printable_username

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
        return self.seeds[0].printable_username

    def at(self, host: str, port: int) -> RedisTarget:
        """Another node, with the credentials of these.

        Managed services announce IP addresses, while their certificates have only the host name of the URL.
        """
        names = dict.fromkeys(seed.host for seed in self.seeds if not _is_ip_address(seed.host))
        return replace(self.seeds[0], host=host, port=port, other_names=tuple(names) if _is_ip_address(host) else ())

    def __str__(self) -> str:
        return f"the Redis Cluster of {_several(self.seeds)}"


type Deployment = SingleServer | WatchedPrimary | ClusterNodes


def parse_deployment(
    url: str,
    *,
    username: str | None = None,
    password: Password | None = None,
    tls: RedisTls | None = None,
    sentinel_username: str | None = None,
    sentinel_password: Password | None = None,
) -> Deployment:
    """Parse a Redis URL. Raises ConfigError if it is invalid.

    `username` and `password` are for the server. Sentinels have credentials of their own, or none.
    """
    if not isinstance(url, str):
        raise TypeError(f"redis url must be str, got {type(url).__name__}")
    if url.lower().startswith("sentinel://"):
        url = _from_celery_sentinels(url)
    scheme, servers, rest = split_url(url)
    query = dict(parse_qsl(rest.partition("?")[2]))
    sentinel_username = query.get("sentinel_username") if sentinel_username is None else sentinel_username
    sentinel_password = query.get("sentinel_password") if sentinel_password is None else sentinel_password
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


def is_loopback(deployment: Deployment) -> bool:
    """True for a single server with an address on this machine."""
    return isinstance(deployment, SingleServer) and deployment.target.is_loopback


def database_of(deployment: Deployment) -> int:
    """The number of the database."""
    match deployment:
        case SingleServer(target=target) | WatchedPrimary(primary=target):
            return target.db
        case ClusterNodes():
            return 0


def split_url(url: str) -> tuple[str, str, str]:
    """Scheme, credentials with hosts, and the rest. Errors show nothing that may be part of a password."""
    scheme, mark, after = url.lstrip().partition("://")
    if not mark:
        raise ConfigError(f"redis url: got {'no ://' if url else 'an empty string'}; expected redis://host:6379/0")
    base, plus, topology = scheme.lower().partition("+")
    scheme = _ALIASES.get(scheme.lower(), _ALIASES.get(base, base) + plus + topology)
    hosts = re.split("[/?#]", after, maxsplit=1)[0]
    rest = after[len(hosts) :]
    if "@" in rest and scheme != "unix":
        raise ConfigError(
            "redis url: got /, ? or # before the @; expected %2F, %3F or %23 where they are part of a password, or "
            "password=... instead"
        )
    return scheme, hosts, rest


def _from_celery_sentinels(url: str) -> str:
    """Translate `sentinel://a/0;sentinel://b/0?master_name=shop`.

    As in Celery, the first URL has the credentials and the database of the primary. Celery takes the primary's name
    from its transport options, so here it must be added to the query.
    """
    if re.search("[\ud800-\udfff]", url):
        raise ConfigError("redis url: got text that is not valid Unicode; expected UTF-8")
    urls = [split_url(each) for each in re.split(r";(?=sentinel://)", url.rstrip(";"), flags=re.IGNORECASE)]
    options = dict(pair for _, _, rest in urls for pair in parse_qsl(rest.partition("?")[2], keep_blank_values=True))
    if not (name := options.pop("master_name", "")):
        raise ConfigError(
            "redis url: got sentinel:// without the name of the primary; expected ?master_name=NAME at its end, with "
            "the master_name of Celery's transport options"
        )
    (_, first, rest), *others = urls
    hosts = ",".join([first, *(server.rpartition("@")[2] for _, server, _ in others)])
    scheme = "rediss" if any(option.startswith("ssl_") for option in options) else "redis"
    return f"{scheme}{_SENTINEL}://{hosts}/{name}{rest.partition('?')[0]}?{urlencode(options, quote_via=quote)}"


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
    """Return one URL per host. `urllib` would reject a host list as a malformed IPv6 address."""
    credentials, at, hosts = servers.rpartition("@")
    urls = []
    for host in hosts.split(","):
        if not host.strip():
            raise ConfigError("redis url: got an empty host; expected host,host:port,...")
        has_port = ":" in host.rpartition("]")[2]  # colons inside brackets belong to an IPv6 address
        address = host if has_port else f"{host}:{default_port}"
        urls.append(f"{scheme}://{credentials}{at}{address}{rest}")
    return urls


def _is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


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


def _several(targets: tuple[RedisTarget, ...]) -> str:
    return ", ".join(map(str, targets))
