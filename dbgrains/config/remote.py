"""Settings of the connections between processes: address, TLS, queue limits and timeouts."""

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
from dbgrains.config.durations import OptionalSeconds, Seconds, convert_durations, seconds
from dbgrains.errors import ConfigError

FRAME_COUNT_MAX: Final = 16_384
"""The largest allowed `frame_count_max`.

A frame is processed in one event-loop iteration, so a huge frame could block a member until it is declared dead.
"""

STANDSTILL_FACTOR: Final = 1.5
"""The default timeout for a frozen process, as a multiple of the timeout for an unreachable host."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class TlsConfig:
    """TLS certificates, as paths to PEM files. The files are reloaded when they change."""

    certificate_path: str
    """The certificate that this process presents, followed by any intermediate certificates."""

    key_path: str
    """The private key of the certificate. Make it readable only by this process."""

    ca_path: str
    """The CA certificates used to verify peers."""

    require_peer_certificate: bool = True
    """Require mutual TLS: reject peers without a certificate signed by `ca_path`."""

    server_name: str | None = None
    """The name to expect in a peer's certificate, if it differs from the host used to connect."""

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
    """Settings of the member's listening port and its connections to other processes."""

    host: str = "127.0.0.1"
    """The address to listen on. Any address other than loopback requires `tls` or `insecure=True`."""

    port: int = 0
    """The port to listen on. 0 picks a free port. The workers of `dbgrains run` use consecutive ports from it."""

    advertised_host: str | None = None
    """The address that other processes connect to. Defaults to `host`, and is required if `host` is a wildcard."""

    advertised_port: int | None = None
    """The port that other processes connect to. Defaults to the bound port."""

    tls: TlsConfig | None = None
    """TLS settings for connections between processes. With None, connections are not encrypted."""

    insecure: bool = False
    """Allow plaintext on a non-loopback address. This is logged at startup."""

    transport: Literal["native", "grpcio"] | None = None
    """The gRPC implementation: built-in or grpcio (extra `grpc`). A cluster can mix both. None uses the environment
    variable `DBGRAINS_TRANSPORT`, or else `"native"`.
    """

    message_bytes_max: int = 4 * 1024 * 1024
    """The maximum size of a serialized message. The sender checks both its own limit and the receiver's. Collections
    are decoded incrementally, but a large pydantic model blocks the receiver's event loop while it is decoded.
    A message above the limit raises MessageTooLargeError.
    """

    outbox_count_max: int = 50_000
    """The capacity of the send queue for one peer. When it is full, requests enter the wait queue (`waiting_line`), and
    other messages become dead letters.
    """

    outbox_bytes_max: int = 64 * 1024 * 1024
    """The capacity of the send queue for one peer, in bytes. Overflow is handled as for `outbox_count_max`."""

    frame_count_max: int = 128
    """The maximum number of messages per frame. The default amortizes the cost of a frame, yet keeps frames small
    enough for sender and receiver to work in parallel.
    """

    frame_bytes_max: int = 128 * 1024
    """The maximum size of a frame, capped at `message_bytes_max`. A larger message is sent in its own frame."""

    frame_wait_s: Seconds = seconds(0.003)
    """The longest delay for batching requests. While the peer has not responded to the previous frame, requests wait
    until there are as many as in that frame. The delay shrinks if the peer responds quickly, even if some of its grains
    are slow. This saves CPU when many callers use several members. 0 disables it.
    """

    connect_timeout_s: Seconds = seconds(2.0)
    """The timeout for one connection attempt. If the peer's host is down, callers wait this long."""

    reconnect_min_s: Seconds = seconds(0.1)
    """The initial backoff between connection attempts, with jitter."""

    reconnect_max_s: Seconds = seconds(1.0)
    """The limit of the exponential reconnect backoff, and so the longest delay in noticing that a peer is back."""

    unreachable_after_s: Seconds = seconds(10.0)
    """A peer is declared unreachable after this long without a connection: watchers are notified, and queued messages
    fail. If its data stream works, a peer has ten times as long to accept the system stream.
    """

    idle_after_s: Seconds = seconds(600.0)
    """A stream is closed after this long without traffic. The next message reopens it."""

    handshake_timeout_s: Seconds = seconds(5.0)
    """The timeout for the peer's handshake. Allow enough time for a busy member to respond."""

    keepalive_interval_s: Seconds = seconds(1.5)
    """The interval between keepalive pings on a silent connection. A dead host is detected after this plus
    `keepalive_timeout_s`.
    """

    keepalive_timeout_s: Seconds = seconds(1.5)
    """The connection is closed if a keepalive ping gets no response for this long. Calls in flight may have run."""

    standstill_timeout_s: OptionalSeconds = seconds(None)
    """The connection to a frozen process whose host still responds is closed after this much silence. None uses 1.5
    times the sum of the two keepalive settings, capped at the lease's `ttl_s`. It is never less than that sum.
    """

    drain_timeout_s: Seconds = seconds(2.0)
    """Time to wait at shutdown for queued messages to be delivered."""

    def __post_init__(self) -> None:
        convert_durations(self)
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
        """The effective value of `standstill_timeout_s`."""
        if self.standstill_timeout_s is not None:
            return self.standstill_timeout_s
        return STANDSTILL_FACTOR * (self.keepalive_interval_s + self.keepalive_timeout_s)

    def for_lease(self, ttl_s: float) -> RemoteConfig:
        """Return settings whose default `standstill_timeout_s` is capped at `ttl_s`, after which a peer's lease has
        expired.
        """
        if self.standstill_s <= ttl_s or self.standstill_timeout_s is not None:
            return self
        return replace(self, standstill_timeout_s=ttl_s)

    @classmethod
    def bind_to_localhost(cls, port: int = 0) -> RemoteConfig:
        """Listen on loopback without TLS, for a cluster on one machine."""
        return cls(host="127.0.0.1", port=port)


def check_port(name: str, value: object, *, minimum: int) -> None:
    """Raise ConfigError unless `value` is a port number."""
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= 65535:
        raise ConfigError(f"{name}: got {value!r}; expected {minimum} to 65535")


def check_host(name: str, value: object) -> None:
    """Raise ConfigError unless `value` is a host name or an IP address."""
    # A value with a colon must be an IPv6 address. Otherwise it includes a port, which is a separate setting.
    host = value.strip("[]") if isinstance(value, str) else ""
    if re.fullmatch(r"[^\s:/@]+", host):
        return
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        raise ConfigError(f"{name}: got {value!r}; expected a host name or an address, without a port") from None
