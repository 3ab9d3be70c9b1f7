"""RateWaits: lets `pass_time` skip the time for which due jobs wait for the `per_second` of their groups."""

from typing import Final

from dbgrains.jobs.queue.group_messages import NextPermit, ReportPermits
from dbgrains.jobs.queue.store import PAGE_MAX, Place
from dbgrains.model.identity import GROUP_KIND
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.store import ReminderStore

FIRST_CHECK_S: Final = 0.1
"""Most tests have no rates, so they pay for no reads until a wait takes this long."""


class RateWaits:
    """For one call of `pass_time`."""

    def __init__(self, cluster: CoreCluster, store: ReminderStore) -> None:
        self._cluster, self._store = cluster, store
        self._has_found_any = False

    async def end_us(self, waited_s: float) -> int | None:
        """The next time at which anything can start, if all due entries wait for a rate. Otherwise None."""
        if waited_s < FIRST_CHECK_S and not self._has_found_any:
            return None
        groups, times = await self._due_groups()
        for group in sorted(groups):  # the request also makes the limit notice that time has passed
            self._has_found_any = True
            reply: NextPermit = await self._cluster.request(group, GROUP_KIND, ReportPermits())
            times.append(reply.at_us)
        return min(times) if groups and min(times) > self._store.now_us else None

    async def _due_groups(self) -> tuple[set[str], list[int]]:
        """The groups of the due entries, and the next due time of each queue. Both are empty if one has no rate."""
        store, groups, times = self._store, set[str](), list[int]()
        for queue in await store.used(range(store.queues)):
            place, page = Place(), None
            while page is None or page.is_full:
                page = await store.due(queue, place, PAGE_MAX)
                for at_us, entry in page.due:
                    call = entry.read()[0].call
                    if call is None or call.options is None or not call.options.per_second:
                        return set(), []
                    groups.add(call.options.group)
                    place = Place(at_us, (entry.grain, entry.name))
            if page.next_us is not None:
                times.append(page.next_us)
        return groups, times
