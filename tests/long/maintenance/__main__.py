"""Check the table "Planned maintenance" of docs/operations/databases.md on real servers.

Each event runs under a load of keyed calls and workflow starts. Exits with 1 if callers notice more than the table
says, or if a balance is wrong afterwards. Needs redis-server, PostgreSQL and PgBouncer, and an otherwise idle machine.
"""

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from dbgrains import LeaseConfig
from dbgrains.testing.simulation.storm import quiet
from tests.long.maintenance import postgres_events as postgres
from tests.long.maintenance import redis_events as redis
from tests.long.maintenance.service import Observed
from tests.support.progress import say

SLACK_S = 2.5
"""Time for members to reconnect and renew their leases, on a machine that also runs the servers and the load."""


@dataclass(frozen=True)
class Event:
    """A procedure, and what the manual says that callers notice."""

    name: str
    run: Callable[[], Awaitable[Observed]]
    quarantine_s: float = 0.0
    """How long new grains may wait after the procedure."""
    keeps_grains: bool = True
    fails_calls: bool = False

    def violations(self, observed):
        if observed.wrong_balances:
            yield f"{observed.wrong_balances} balances are wrong"
        if observed.errors and not self.fails_calls:
            yield f"calls have failed, such as {observed.errors[0]}"
        if observed.reactivated and self.keeps_grains:
            yield "active grains were deactivated"
        for group, longest_s in observed.longest_s.items():
            quarantine_s = 0 if group == "active" and self.keeps_grains else self.quarantine_s
            if longest_s > (limit_s := observed.event_s + quarantine_s + SLACK_S):
                yield f"a call in the column '{group}' took over {limit_s:.1f} s"


EVENTS = [
    Event("redis-quick-restart", partial(redis.restart, down_s=0), 8),
    Event("redis-slow-restart", partial(redis.restart, down_s=4), 8, keeps_grains=False),
    Event("redis-restart-without-replicas", partial(redis.restart, down_s=2.1, lease=LeaseConfig(quarantine_s=5)), 5),
    Event("redis-sentinel-failover", redis.sentinel_failover, 8, keeps_grains=False),
    Event("redis-coordinated-failover", redis.coordinated_failover, 8),
    Event("redis-cluster-failover", redis.cluster_failover, 8),
    Event("redis-failover-with-long-lease", redis.failover_with_long_lease, 50),
    Event("redis-major-upgrade", redis.major_upgrade, 8, keeps_grains=False),
    Event("redis-password", redis.new_password, keeps_grains=False),
    Event("redis-certificate", redis.new_certificate),
    Event("postgres-restart", postgres.restart),
    Event("postgres-switchover", postgres.switchover),
    Event("postgres-major-upgrade", postgres.major_upgrade, keeps_grains=False, fails_calls=True),
    Event("postgres-pooler-pause", postgres.pooler_pause),
    Event("postgres-password", postgres.new_password, keeps_grains=False),
    Event("postgres-certificate", postgres.new_certificate),
]

ROW = "{:32}{:>7}{:>7}{:>8}{:>13}{:>10}{:>10}{:>10}"


def main():
    parser = argparse.ArgumentParser(prog="make maintenance", description=__doc__)
    parser.add_argument("names", nargs="*", default=[""], help="run only the events whose names contain one of these")
    names = parser.parse_args().names
    events = [event for event in EVENTS if any(name in event.name for name in names)]
    if not events:
        parser.error(f"no such event; choose from {', '.join(event.name for event in EVENTS)}")

    say("The last three columns have the longest call of an active grain, of a new grain, and to start a workflow.")
    say(ROW.format("event", "took", "calls", "failed", "reactivated", "active", "new", "workflow"))
    is_violated = False
    for event in events:
        with quiet():
            observed = asyncio.run(event.run())
        longest = [f"{observed.longest_s[group]:.1f} s" for group in ("active", "new", "workflow")]
        counts = (observed.calls, len(observed.errors), observed.reactivated)
        say(ROW.format(event.name, f"{observed.event_s:.1f} s", *counts, *longest))
        for violation in event.violations(observed):
            is_violated = True
            say(f"    VIOLATED: {violation}")
    return int(is_violated)


if __name__ == "__main__":
    sys.exit(main())
