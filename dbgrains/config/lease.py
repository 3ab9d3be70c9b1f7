"""Lease settings for the database lookup."""

from dataclasses import dataclass
from typing import Final

from dbgrains.config.checks import check_positive, names_its_settings
from dbgrains.config.durations import Seconds, convert_durations, seconds
from dbgrains.errors import ConfigError

LAPSED_WAIT_S: Final = 1.0
"""Time that requests wait for suspended grains after the lease has expired in a database outage.

If the database recovers within it, no call fails. It is short so that requests do not pile up in a web service.
"""

RATE_ERROR: Final = 0.1
"""The largest tolerated difference in clock rate between a member and the database. chrony slews by up to 8.3%."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class LeaseConfig:
    """The timing of leases, and of registrations in the member list. All members of a cluster must use the same
    values, except for `storage_timeout_s`, `sweep_grace_s` and `available_s`.

    With Consul and Kubernetes, every member reads all registrations at each renewal, so traffic grows quadratically. A
    request to them times out after a third of `ttl_s - margin_s` (1.25 s by default, at most 2 s), or after
    `storage_timeout_s` if that is longer. From 50 members on, or if replies regularly take over 0.9 s, use a longer
    lease. Recovery from a crash then takes longer too:
    `LeaseConfig(ttl_s=15, renew_interval_s=2.5, margin_s=3.5, gap_s=3, quarantine_s=20, storage_timeout_s=2)`.
    """

    ttl_s: Seconds = seconds(5.0)
    """The lease duration, on the database's clock. A crashed member's grains are unavailable for up to this long."""

    renew_interval_s: Seconds = seconds(0.75)
    """The interval between renewals. Several renewals can fail before the lease expires."""

    margin_s: Seconds = seconds(1.25)
    """A member suspends its grains this long before its lease expires. The margin must cover 0.5 s of scheduling delay
    plus a tenth of `ttl_s` for clock drift.
    """

    gap_s: Seconds = seconds(1.1)
    """If the database sees no renewal for this long, it may have restarted or its clock may have jumped, and a
    quarantine starts. It must be between `renew_interval_s` and `margin_s`, so that the margin covers any undetected
    clock jump.
    """

    quarantine_s: Seconds = seconds(8.0)
    """Time that a shard grants no new activations after possible data loss (restart, flush or failover). At least
    `ttl_s`. With replicas, add the time that an isolated old primary may keep acknowledging writes.
    """

    storage_timeout_s: Seconds = seconds(0.6)
    """The timeout for one database operation. It must be below `renew_interval_s`, so that renewals never pile up."""

    sweep_grace_s: Seconds = seconds(60.0)
    """A dead member's records are deleted this long after its lease has expired. Calls do not wait for this cleanup."""

    available_s: Seconds = seconds(60.0)
    """Time that grains of kinds with `guarantee="available"` keep running after the lease could not be renewed. Another
    member may activate them during this time.
    """

    tight: bool = False
    """Allow a smaller `margin_s`. For tests only: a scheduling delay can then break the single-activation guarantee."""

    def __post_init__(self) -> None:
        convert_durations(self)
        for name in (
            "ttl_s", "renew_interval_s", "margin_s", "gap_s", "quarantine_s", "storage_timeout_s", "sweep_grace_s",
            "available_s",
        ):  # fmt: skip
            check_positive(name, getattr(self, name), maximum=3600)
        rules = [
            (self.storage_timeout_s < self.renew_interval_s, "storage_timeout_s < renew_interval_s"),
            (self.renew_interval_s < self.gap_s, "renew_interval_s < gap_s"),
            (self.gap_s <= self.margin_s, "gap_s <= margin_s"),
            (
                self.margin_s + 2 * self.renew_interval_s < self.ttl_s,
                "margin_s + 2 * renew_interval_s < ttl_s",
            ),
            (self.quarantine_s >= self.ttl_s, "quarantine_s >= ttl_s"),
            (
                self.tight or self.margin_s >= 0.5 + RATE_ERROR * self.ttl_s,
                f"margin_s >= 0.5 + {RATE_ERROR:g} * ttl_s",
            ),
            (self.tight or self.ttl_s >= 2, "ttl_s >= 2"),
            (self.ttl_s <= 600, "ttl_s <= 600"),
        ]
        broken = [rule for is_met, rule in rules if not is_met]
        if broken:
            raise ConfigError(
                f"lease: got ttl_s={self.ttl_s:g}, renew_interval_s={self.renew_interval_s:g}, "
                f"margin_s={self.margin_s:g}, gap_s={self.gap_s:g}, quarantine_s={self.quarantine_s:g}, "
                f"storage_timeout_s={self.storage_timeout_s:g}; expected {' and '.join(broken)}"
            )

    @classmethod
    def fast(cls) -> LeaseConfig:
        """Faster failover, for a reliable network."""
        return cls(ttl_s=3.0, renew_interval_s=0.4, margin_s=0.8, gap_s=0.7, quarantine_s=5.0, storage_timeout_s=0.35)

    @classmethod
    def failover(cls) -> LeaseConfig:
        """Outlasts a Sentinel failover without suspending grains. Recovery from a member crash takes 45 s."""
        return cls(
            ttl_s=45.0,
            renew_interval_s=4.0,
            margin_s=6.0,
            gap_s=5.5,
            quarantine_s=50.0,
            storage_timeout_s=3.0,
            sweep_grace_s=120.0,
        )

    @classmethod
    def for_tests(cls) -> LeaseConfig:
        """Very short leases with unsafe margins. Do not use this in production."""
        return cls(
            ttl_s=1.0,
            renew_interval_s=0.15,
            margin_s=0.3,
            gap_s=0.25,
            quarantine_s=1.5,
            storage_timeout_s=0.12,
            sweep_grace_s=2.0,
            tight=True,
        )

    def left_after_break_s(self) -> float:
        """The lease time that a member must have left when it learns that the database may have failed over.

        The old primary may serve other members for another `quarantine_s - ttl_s`. If the lease expires there during
        that time, those members take over this member's grains, regardless of renewals on the new primary.
        """
        return max(0.0, self.quarantine_s - self.ttl_s - self.margin_s)

    def describe(self) -> str:
        """The values that all members must share, for the handshake."""
        return (
            f"ttl={self.ttl_s:g} renew={self.renew_interval_s:g} margin={self.margin_s:g} "
            f"gap={self.gap_s:g} quarantine={self.quarantine_s:g}"
        )
