"""Settings of gossip, failure detection, and the rate at which a crashed member's grains are reactivated."""

from dataclasses import dataclass
from typing import Final

from dbgrains.config.checks import check_count, check_positive, names_its_settings
from dbgrains.config.durations import Seconds, convert_durations, seconds
from dbgrains.errors import ConfigError

GOSSIP_ENTRIES_MAX: Final = 10_000
"""Limit on the entries and digest rows read from one message, so that a faulty peer cannot block the event loop."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class GossipConfig:
    """Settings of the gossip protocol, by which members exchange heartbeats and state."""

    interval_s: Seconds = seconds(0.3)
    """The interval between gossip rounds. Each round spreads an update to about 1 + 2 * `fanout` times as many members.
    """

    fanout: int = 3
    """The number of members contacted per round. Each exchange is bidirectional, and also serves as a liveness probe.
    """

    max_send: int = 64
    """The maximum number of members whose entries one message carries. The rest follow in later exchanges."""

    digest_max: int = 256
    """The maximum number of members in one digest. In larger clusters, consecutive digests cover different members."""

    message_bytes_max: int = 256 * 1024
    """The maximum total size of the values in one message. A single value may use a quarter of it."""

    heartbeat_interval_s: Seconds = seconds(1.0)
    """The interval at which a member publishes its heartbeat."""

    forget_after_s: Seconds = seconds(60.0)
    """Time that a departed member's entries are retained, so that late gossip about it is recognized as stale."""

    def __post_init__(self) -> None:
        convert_durations(self)
        for name in ("interval_s", "heartbeat_interval_s", "forget_after_s"):
            check_positive(f"gossip.{name}", getattr(self, name), maximum=3600)
        for name in ("fanout", "max_send", "digest_max"):
            check_count(f"gossip.{name}", getattr(self, name), maximum=GOSSIP_ENTRIES_MAX)
        check_count("gossip.message_bytes_max", self.message_bytes_max, minimum=16 * 1024)


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class FailureDetectionConfig:
    """Settings that determine when a silent member is suspected, and when it is declared dead and blocked."""

    probe_timeout_s: Seconds = seconds(0.5)
    """The timeout for one gossip exchange. It is extended while this member itself is lagging."""

    indirect_count: int = 3
    """The number of other members that probe a silent member before it is suspected."""

    suspicion_s: Seconds = seconds(2.0)
    """Time that a suspect has to refute a suspicion that other members share, in addition to the gossip propagation
    time. Keep it above the longest process pause you accept, or healthy members will be blocked.
    """

    suspicion_max_s: Seconds = seconds(4.0)
    """Replaces `suspicion_s` in a cluster of two, where no other member can confirm a suspicion."""

    refused_s: Seconds = seconds(0.6)
    """A member whose port refuses connections is declared dead after this long. Either its process has exited, or a
    firewall is rejecting all other members.
    """

    unreachable_s: Seconds = seconds(5.0)
    """A member that still sends messages but accepts no connections is blocked after this long, because its grains
    cannot be called. Keep it above the longest interruption that a firewall or address change may cause.
    """

    votes: int = 2
    """The number of members that must suspect a member before it is declared dead. Smaller clusters need fewer."""

    heartbeat_expiry_s: Seconds = seconds(3.0)
    """A member with no sign of life for this long is probed in the next round, ahead of the round-robin order."""

    list_grace_s: Seconds = seconds(2.0)
    """A member that the provider no longer lists stays in the view if it is not suspected and was seen this recently.
    The effective value is at least two heartbeat intervals plus the gossip propagation time.
    """

    loop_lag_s: Seconds = seconds(0.2)
    """If a gossip round starts this late, this member considers itself slow and extends its timeouts for others."""

    stalled_after_s: Seconds = seconds(0.5)
    """A turn that blocks the event loop for this long is reported by name."""

    block_expiry_s: Seconds = seconds(24 * 3600.0)
    """Time that a member retains a block list entry after receiving it. Ids are never reused, so this only limits the
    size of the list.
    """

    def __post_init__(self) -> None:
        convert_durations(self)
        for name in (
            "probe_timeout_s", "suspicion_s", "suspicion_max_s", "refused_s", "unreachable_s", "heartbeat_expiry_s",
            "list_grace_s", "loop_lag_s", "stalled_after_s", "block_expiry_s",
        ):  # fmt: skip
            check_positive(f"failure_detection.{name}", getattr(self, name))
        check_count("failure_detection.indirect_count", self.indirect_count, minimum=0)
        check_count("failure_detection.votes", self.votes)
        if not self.probe_timeout_s < self.suspicion_s <= self.suspicion_max_s:
            raise ConfigError(
                f"failure_detection: got probe_timeout_s={self.probe_timeout_s:g}, suspicion_s={self.suspicion_s:g}, "
                f"suspicion_max_s={self.suspicion_max_s:g}; expected probe_timeout_s < suspicion_s <= suspicion_max_s, "
                "otherwise one lost response blocks a member"
            )


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class ActivationBudgetConfig:
    """The rate limit for reactivating grains after a member crashes. Activations are not limited at other times."""

    rate_per_s: float = 5_000.0
    """Activations per second, per kind and member. Keep it below the member's capacity, so that its existing grains
    stay responsive.
    """

    burst: int = 1_000
    """The number of activations that may start immediately, so that the crash of a small member delays no calls."""

    window_s: Seconds = seconds(10.0)
    """Time that the limit applies after a member was last suspected or blocked. Keep it above the lease's `ttl_s`,
    because reactivation starts only when the lease has expired.
    """

    def __post_init__(self) -> None:
        convert_durations(self)
        check_positive("activation_budget.rate_per_s", self.rate_per_s)
        check_count("activation_budget.burst", self.burst)
        check_positive("activation_budget.window_s", self.window_s, maximum=3600)
