"""Settings of one member of a cluster: limits, deadlines, and profiles that set everything."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from dbgrains.config.access import AccessPolicy
from dbgrains.config.checks import (
    REQUEST_TIMEOUT_S_MAX,
    check_count,
    check_flag,
    check_order,
    check_positive,
    check_settings,
    check_text,
    names_its_settings,
)
from dbgrains.config.lease import LeaseConfig
from dbgrains.config.membership import ActivationBudgetConfig, FailureDetectionConfig, GossipConfig
from dbgrains.errors import ConfigError

SHUTDOWN_TIMEOUT_S_MAX: Final = 86_400.0

BALANCE_PER_S_MAX: Final = 100_000.0

_NODE_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,63}")


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class WaitingLineConfig:
    """Calls that found a queue full and wait for room, each until its own deadline. These bounds hold for all of them
    in one process; calls beyond them fail at once with OverloadedError."""

    count_max: int = 1_000_000
    """Calls that may wait. Each takes about 1 KB, most of it at its caller."""

    bytes_max: int = 2 * 1024 * 1024 * 1024
    """Bytes of their encoded arguments. Lower it where the process may have less memory than that."""

    def __post_init__(self) -> None:
        for name in ("count_max", "bytes_max"):
            check_count(f"waiting_line.{name}", getattr(self, name))


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class ClusterConfig:
    """Plain values that steer a cluster. `Cluster(...)` takes everything that is not a plain value."""

    request_timeout_s: float = 10.0
    """Deadline of a request that names none. Above the lease's `ttl_s` it hides fail-overs from callers, and above its
    `quarantine_s` the first call to a new Redis as well."""

    activation_timeout_s: float = 10.0
    """Longest time for `on_started`; then the activation fails. Loading its states does not count while a caller waits.
    A grain that needs longer than this to stop is cancelled."""

    pid_cache_max: int = 100_000
    """Remembered places of activations on other members; the least recently used goes first."""

    pid_cache_ttl_s: float = 300.0
    """A remembered place that is not used for this long is forgotten."""

    waiting_line: WaitingLineConfig | None = field(default_factory=WaitingLineConfig)
    """Calls that find a queue full wait for room, in order, until their deadlines. None: they fail at once with
    OverloadedError, for programs that would rather drop load than be late."""

    mailbox_count_max: int = 1_000
    """Messages in the mailbox of one grain. Further calls stand in the waiting line."""

    activations_max: int = 1_000_000
    """Activations of one member over all kinds. Calls that need another one are tried again until their deadlines."""

    parked_requests_max: int = 10_000
    """Without a `waiting_line`: requests that may wait for their grain; more are refused with OverloadedError. Counted
    separately: those for activations of one kind that start on this member, those whose grains are looked for, and
    those that wait until this process has joined again. With a `waiting_line` its bounds hold for them."""

    retry_min_s: float = 0.02
    """First pause between attempts to send a request that certainly did not start; jittered."""

    retry_max_s: float = 1.0
    """Longest pause between attempts; the pauses double up to it. A caller may notice this much later that the grain
    can start again."""

    idempotency_count_max: int = 1_024
    """Remembered replies per activation, for callers that pass an idempotency key."""

    idempotency_ttl_s: float = 60.0
    """Time for which a reply is remembered; above the longest deadline of such callers."""

    shutdown_timeout_s: float = 15.0
    """Budget of `Cluster.shutdown`: turns still running after it are cancelled. A day at most."""

    rejoin: bool = True
    """True: a member that the cluster has removed joins again as a new incarnation. False: it stops."""

    rejoin_pause_s: float = 1.0
    """Pause before a lost member joins again; doubles with each loss within `rejoin_window_s`, up to 30 s, jittered. A
    member that others can't reach takes over grains each time it returns, and loses them again."""

    rejoins_max: int = 5
    """A member joins again at most this often within `rejoin_window_s`. After the next loss it stops, so that its
    operator can decide."""

    rejoin_window_s: float = 600.0
    """Time for which a loss counts: older losses do not count towards `rejoins_max`."""

    rejoin_attempts_max: int = 20
    """Failed attempts to join again before the member stops; the pauses between them double up to 5 s, jittered. Those
    that fail because of the database don't count: the member waits for it."""

    can_spawn_timeout_s: float = 5.0
    """Longest time for `can_spawn`; then the activation fails. Each first call to a grain waits for it."""

    node_name: str | None = None
    """First half of the member id, for humans. None: the host's name."""

    access: AccessPolicy | None = None
    """Rights to be a member, to call kinds and to operate, by the names in certificates; needs mutual TLS. None: each
    process with a certificate of `TlsConfig.ca_path` may do everything."""

    operator_drain: bool = True
    """True if `dbgrains drain` may make this member leave. Without an `access` policy any process that passes the
    handshake can ask; with TLS those are the ones that hold a certificate."""

    operator_states: bool = True
    """True if operators may read the states of grains on this member, by `dbgrains dashboard --states` and
    `dbgrains why --state`. With an `access` policy they need the right to operate."""

    balance_per_s: float = 50.0
    """Idle grains that this member hands over per second while another one has clearly fewer of their kind, as after a
    member has joined. 0: it keeps them."""

    labels: Mapping[str, str] = field(default_factory=dict)
    """Text about this member, such as its zone, that the placement strategies of other members read; `weight` is its
    share of grains."""

    lease: LeaseConfig = field(default_factory=LeaseConfig)
    """Times of the database lookup's leases; equal on all members."""

    hard_fence: Literal["off", "kill"] | None = None
    """"kill": the kernel ends the process if its event loop has not suspended its grains shortly before their lease
    ends. With the partition and the consistent-hash lookup the registration of the member counts as the lease. This
    uses SIGALRM. None: off; but `dbgrains.run` chooses "kill" when a kind is strict."""

    process_lock_folder: str | None = None
    """A folder that no other host shares, such as /run/dbgrains. Member processes keep locks there, so that other
    members of this host can take over the grains of a killed member at once. None: after its lease."""

    gossip: GossipConfig = field(default_factory=GossipConfig)
    """Gossip: how members exchange what they know."""

    failure_detection: FailureDetectionConfig = field(default_factory=FailureDetectionConfig)
    """Rules for when a silent member is suspected, and when it is blocked."""

    activation_budget: ActivationBudgetConfig | None = field(default_factory=ActivationBudgetConfig)
    """Rate at which the grains of a lost member are started elsewhere; None: as fast as they are called."""

    def __post_init__(self) -> None:
        check_positive("request_timeout_s", self.request_timeout_s, maximum=REQUEST_TIMEOUT_S_MAX)
        for name in (
            "activation_timeout_s", "pid_cache_ttl_s", "retry_min_s", "retry_max_s", "idempotency_ttl_s",
            "shutdown_timeout_s", "can_spawn_timeout_s", "rejoin_pause_s", "rejoin_window_s",
        ):  # fmt: skip
            check_positive(name, getattr(self, name))
        object.__setattr__(self, "shutdown_timeout_s", min(self.shutdown_timeout_s, SHUTDOWN_TIMEOUT_S_MAX))
        check_order("retry_min_s", self.retry_min_s, "retry_max_s", self.retry_max_s)
        for name in (
            "pid_cache_max", "mailbox_count_max", "activations_max", "parked_requests_max", "idempotency_count_max",
            "rejoins_max", "rejoin_attempts_max",
        ):  # fmt: skip
            check_count(name, getattr(self, name))
        if self.access is not None:
            check_settings("access", self.access, AccessPolicy)
        if self.balance_per_s != 0 or isinstance(self.balance_per_s, bool):
            check_positive("balance_per_s", self.balance_per_s, maximum=BALANCE_PER_S_MAX)
        for name in ("rejoin", "operator_drain", "operator_states"):
            check_flag(name, getattr(self, name))
        if self.waiting_line is not None:
            check_settings("waiting_line", self.waiting_line, WaitingLineConfig)
        check_settings("lease", self.lease, LeaseConfig)
        check_settings("gossip", self.gossip, GossipConfig)
        check_settings("failure_detection", self.failure_detection, FailureDetectionConfig)
        if self.activation_budget is not None:
            check_settings("activation_budget", self.activation_budget, ActivationBudgetConfig)
        if not isinstance(self.labels, Mapping):
            raise ConfigError(f"labels: got {self.labels!r:.80}; expected a mapping of text to text")
        for label, text in self.labels.items():
            check_text("labels: a name", label)
            check_text(f"labels[{label!r}]", text)
        if self.hard_fence not in (None, "off", "kill"):
            raise ConfigError(f"hard_fence: got {self.hard_fence!r}; expected None, 'off' or 'kill'")
        if self.node_name is not None and not _NODE_NAME.fullmatch(check_text("node_name", self.node_name)):
            raise ConfigError(f"node_name: got {self.node_name!r:.80}; expected 1 to 63 of a-z A-Z 0-9 _ -")

    @classmethod
    def for_lan(cls) -> ClusterConfig:
        """The defaults: members in one data centre. A killed member is blocked within 3 s, a frozen one within 6 s in
        clusters of up to 256."""
        return cls()

    @classmethod
    def for_wan(cls) -> ClusterConfig:
        """Members in several places: slower rounds, and more patience with silence."""
        return cls(
            request_timeout_s=15.0,
            gossip=GossipConfig(interval_s=0.5, heartbeat_interval_s=2.0),
            failure_detection=FailureDetectionConfig(
                probe_timeout_s=2.0,
                suspicion_s=8.0,
                suspicion_max_s=16.0,
                refused_s=2.0,
                unreachable_s=20.0,
                heartbeat_expiry_s=8.0,
                list_grace_s=6.0,
            ),
        )

    @classmethod
    def for_tests(cls) -> ClusterConfig:
        """Short leases and deadlines, so that a test of a fail-over takes two seconds."""
        return cls(
            request_timeout_s=5.0,
            shutdown_timeout_s=5.0,
            rejoin_pause_s=0.1,
            rejoin_window_s=10.0,
            lease=LeaseConfig.for_tests(),
            gossip=GossipConfig(interval_s=0.1, heartbeat_interval_s=0.3),
            failure_detection=FailureDetectionConfig(
                suspicion_s=1.5, suspicion_max_s=3.0, refused_s=0.3, unreachable_s=2.0, list_grace_s=0.5
            ),
        )
