"""Reports whether new activations can start. Only logs and health checks use this; the database enforces it."""

from collections.abc import Sequence
from dataclasses import dataclass

from dbgrains.config import LeaseConfig
from dbgrains.logs.logger import Logger
from dbgrains.lookups.db.claim_rules import closed_for
from dbgrains.lookups.db.lease import reason_not_to_claim
from dbgrains.lookups.db.shard import Shard


class GrantStatus:
    """Tracks whether the database grants new activations, for logs and health checks. It grants none on a shard that
    is in *quarantine*, for example after data loss.

    The status outlives an incarnation.
    """

    def __init__(self) -> None:
        self.has_opened = False
        """True if all shards have been open at the same time at least once."""
        self._quarantine: _Quarantine | None = None

    def update(self, shards: Sequence[Shard], config: LeaseConfig, log: Logger) -> None:
        """Record whether all shards grant activations, and warn once about a quarantine that lasts.

        Called after each lease renewal and by health checks.
        """
        now = shards[0].boottime()
        last_to_open = max((shard.lease for shard in shards), key=lambda lease: lease.opens_at)
        quarantine_left_s = last_to_open.opens_at - now
        if quarantine_left_s <= 0:
            self._quarantine = None
            if not self.has_opened:
                self.has_opened = not reason_to_wait(shards)
            return

        if self._quarantine is None:
            self._quarantine = _Quarantine(noticed_at=now)
        # Late renewals also start a quarantine, which ends once the members have renewed. To avoid a false alarm,
        # warn only if it is still there at the next renewal. Half an interval allows for jitter.
        is_lasting = now - self._quarantine.noticed_at > config.renew_interval_s / 2
        if is_lasting and not self._quarantine.is_logged:
            self._quarantine.is_logged = True
            reason = closed_for(quarantine_left_s, last_to_open.waits_for)
            log.warning("new grains have to wait", for_s=round(quarantine_left_s, 1), reason=reason)


@dataclass(slots=True)
class _Quarantine:
    noticed_at: float
    is_logged: bool = False


def reason_to_wait(shards: Sequence[Shard]) -> str:
    """Return the reason why new activations must wait, or '' if they can start."""
    for shard in shards:
        now = shard.boottime()
        if (reason := reason_not_to_claim(shard.lease, now)) is not None:
            return reason
        if (closed_s := shard.lease.opens_at - now) > 0:
            return closed_for(closed_s, shard.lease.waits_for)
    return ""
