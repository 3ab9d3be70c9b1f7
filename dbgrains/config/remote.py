"""Settings of the member port: address, TLS, and limits for messages that wait."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass, replace
from typing import Final, Literal

from dbgrains.config.checks import (
    check_count,
    check_flag,
    check_order,
    check_positive,
    check_settings,
    described,
    names_its_settings,
)
from dbgrains.errors import ConfigError

FRAME_COUNT_MAX: Final = 16_384
"""Largest allowed `frame_count_max`. A frame is handled in one step: a million messages would block a member for longer
than it may be silent."""

STANDSTILL_FACTOR: Final = 1.5
"""A process that stands still is given so many times as long as a host that is gone, unless a setting says how long."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class TlsConfig:
    """Certificates of the member port, as paths to PEM files; they are read again when they change."""

    certificate_path: str
    """Certificate that this process shows to its peers, with the certificates between it and `ca_path`, if any."""

    key_path: str
    """The private key of `certificate_path`; readable by this process only."""

    ca_path: str
    """Certificates of the authorities that may have signed a peer's certificate."""

    require_peer_certificate: bool = True
    """Mutual TLS: refuse a peer without a certificate of `ca_path`."""

    server_name: str | None = None
    """The name that a peer's certificate must carry, when it isn't the host it is reached by."""

    def __post_init__(self) -> None:
        for name in ("certificate_path", "key_path", "ca_path"):
            path = getattr(self, name)
            if isinstance(path, str) and path.lstrip().startswith("-----BEGIN"):  # not shown: it may be the private key
                raise ConfigError(f"tls.{name}: got the content of a PEM file; expected the path of the file")
            if not isinstance(path, str) and not hasattr(path, "__fspath__"):
                raise ConfigError(f"tls.{name}: got {described(path)}; expected the path of a PEM file")
        check_flag("tls.require_peer_certificate", self.require_peer_certificate)


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class RemoteConfig:
    """The member port and the links between members."""

    host: str = "127.0.0.1"
    """Address to listen on. Loopback by default: anything else needs `tls`, or `insecure=True`."""

    port: int = 0
    """0 takes a free port."""

    advertised_host: str | None = None
    """Address that other members connect to; needed when `host` is a wildcard. None: `host`."""

    advertised_port: int | None = None
    """None: the port that was bound."""

    tls: TlsConfig | None = None
    """Certificates for the connections between processes. With None they are not encrypted."""

    insecure: bool = False
    """Permit plain text on an address that is not loopback. Logged at start."""

    transport: Literal["native", "grpcio"] | None = None
    """The gRPC implementation: the built-in one, or grpcio (extra `grpc`). One cluster can use both. None: the
    environment variable `DBGRAINS_TRANSPORT`, or else `"native"`."""

    message_bytes_max: int = 4 * 1024 * 1024
    """Largest encoded message; checked when sending, together with the receiver's. Collections are decoded in parts,
    between which other tasks of the receiver run. A large pydantic model holds up its event loop: 4 MiB for 0.2 s or
    longer."""

    outbox_count_max: int = 50_000
    """Messages waiting for one peer. Full: requests stand in the waiting line, other messages are dead letters."""

    outbox_bytes_max: int = 64 * 1024 * 1024
    """Bytes waiting for one peer. Full: as with `outbox_count_max`."""

    frame_count_max: int = 128
    """Messages in one frame at most. Enough to share the price of a frame (some 50 µs a side), and so little
    that both ends work at the same time: with one large frame the one waits while the other is busy."""

    frame_bytes_max: int = 128 * 1024
    """Bytes in one frame, and never more than `message_bytes_max`; a larger message has a frame of its own."""

    frame_wait_s: float = 0.003
    """Longest time that requests wait until there are as many as in the last frame, while the peer has answered nothing
    of that one. Less where the peer answers soon, and next to nothing where only some of its grains take long. Saves
    processor time where many call several members. 0: they never wait."""

    connect_timeout_s: float = 2.0
    """Time for one attempt to reach a peer. A host that is down does not answer at all, and callers wait meanwhile."""

    reconnect_min_s: float = 0.1
    """First pause between attempts to reach a peer; jittered, so that many don't come back at once."""

    reconnect_max_s: float = 1.0
    """Pauses double up to here: how late a peer that is back may be noticed."""

    unreachable_after_s: float = 10.0
    """A peer that could not be reached for this long is given up: watchers are told, queued messages fail. One whose
    stream for messages works has ten times as long to accept the stream for watches."""

    idle_after_s: float = 600.0
    """A stream that carried nothing for this long is closed; the next message opens it again."""

    handshake_timeout_s: float = 5.0
    """Time that the other side may take for its hello. Above the time in which a busy member gets to it."""

    keepalive_interval_s: float = 1.5
    """A silent connection is probed this often: with the timeout, how long a dead host goes unnoticed."""

    keepalive_timeout_s: float = 1.5
    """A probe without an answer for this long ends the connection; what was under way may have run."""

    standstill_timeout_s: float | None = None
    """The connection of a process that stands still, on a host that answers, is ended after this silence. None: 1.5
    times the two times above together, but no longer than a lease lasts. Never less than the two."""

    drain_timeout_s: float = 2.0
    """Time to wait at shutdown for queued messages to arrive."""

    def __post_init__(self) -> None:
        check_port("remote.port", self.port, minimum=0)
        check_host("remote.host", self.host)
        if self.advertised_port is not None:
            check_port("remote.advertised_port", self.advertised_port, minimum=1)
        if self.advertised_host is not None:
            check_host("remote.advertised_host", self.advertised_host)
        if self.tls is not None:
            check_settings("remote.tls", self.tls, TlsConfig)
        check_flag("remote.insecure", self.insecure)
        if self.transport not in (None, "native", "grpcio"):
            raise ConfigError(f"remote.transport: got {self.transport!r}; expected 'native' or 'grpcio'")
        for name in (
            "message_bytes_max",
            "outbox_count_max",
            "outbox_bytes_max",
            "frame_bytes_max",
        ):
            check_count(f"remote.{name}", getattr(self, name))
        check_count("remote.frame_count_max", self.frame_count_max, maximum=FRAME_COUNT_MAX)
        if self.frame_wait_s != 0:
            check_positive("remote.frame_wait_s", self.frame_wait_s)
        for name in (
            "connect_timeout_s", "reconnect_min_s", "reconnect_max_s", "unreachable_after_s",
            "idle_after_s", "handshake_timeout_s", "keepalive_interval_s", "keepalive_timeout_s", "drain_timeout_s",
        ):  # fmt: skip
            check_positive(f"remote.{name}", getattr(self, name))
        if self.standstill_timeout_s is not None:
            check_positive("remote.standstill_timeout_s", self.standstill_timeout_s)
        check_order("remote.reconnect_min_s", self.reconnect_min_s, "remote.reconnect_max_s", self.reconnect_max_s)

    @property
    def standstill_s(self) -> float:
        """Silence after which the connection of a process that stands still is ended."""
        if self.standstill_timeout_s is not None:
            return self.standstill_timeout_s
        return STANDSTILL_FACTOR * (self.keepalive_interval_s + self.keepalive_timeout_s)

    def for_lease(self, ttl_s: float) -> RemoteConfig:
        """Copy the settings for members with leases of `ttl_s`: one that is silent for longer has lost its grains."""
        if self.standstill_s <= ttl_s or self.standstill_timeout_s is not None:
            return self
        return replace(self, standstill_timeout_s=ttl_s)

    @classmethod
    def bind_to_localhost(cls, port: int = 0) -> RemoteConfig:
        """Loopback only: for one machine, without TLS."""
        return cls(host="127.0.0.1", port=port)


def check_port(name: str, value: object, *, minimum: int) -> None:
    """Raise ConfigError unless `value` is the number of a port."""
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= 65535:
        raise ConfigError(f"{name}: got {value!r}; expected {minimum} to 65535")


def check_host(name: str, value: object) -> None:
    """Raise ConfigError unless `value` is a host's name or address."""
    # A name or an IPv4 address has no colon: what does is an IPv6 address, or has a port that belongs elsewhere.
    host = value.strip("[]") if isinstance(value, str) else ""
    if re.fullmatch(r"[^\s:/@]+", host):
        return
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        raise ConfigError(f"{name}: got {value!r}; expected a host name or an address, without a port") from None
