"""The signal that a database may have lost acknowledged writes, as when a lagging replica is promoted.

What remains is consistent, but memory is now ahead of it, and would skip the work that has to be done again. So each
part that mirrors stored data compares itself with its store. Most signals are false alarms, such as a clean restart.

    sent by     `lookups/db/lease_loop` for Redis, and `backends/postgres/server_watch`
    handled by  `state/loss_check`, `jobs/queue/grain` and `pubsub/upkeep`

The signal arrives a little late, and at different times on different members. Code that acknowledges a duplicate
without a write therefore does not rely on it, and asks the store.
"""

from collections.abc import Callable
from typing import Final

from dbgrains.core.cluster.notice import MemberNotice
lazy from dbgrains.actor.event_stream import Subscription
lazy from dbgrains.actor.system import ActorSystem

POSSIBLE_DATA_LOSS: Final = "history broke"
"""The name of the signal, for `ClusterServices.notify`."""


def on_possible_data_loss(system: ActorSystem, callback: Callable[[], None]) -> Subscription[MemberNotice]:
    """One failover may cause many calls: one for each shard."""
    return system.event_stream.subscribe(
        MemberNotice, lambda _: callback(), where=lambda notice: notice.what == POSSIBLE_DATA_LOSS
    )
