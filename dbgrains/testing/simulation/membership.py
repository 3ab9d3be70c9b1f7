"""A simulated unordered, eventually consistent member registry.

Members send heartbeats. The registry unlists silent members, alive or not, and notifies the others after a delay. Lists
are therefore always slightly stale, a paused member drops out and returns, and a member that left stays listed briefly.
"""

import asyncio
from collections.abc import Callable

from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.model.topology import Member
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline


class SimulatedRegistry:
    """The registered members, and the providers to notify of changes."""

    def __init__(
        self, timeline: Timeline, *, beat_interval_s: float = 0.25, expiry_s: float = 1.0, news_s: float = 0.005
    ) -> None:
        self.timeline = timeline
        self.beat_interval_s = beat_interval_s
        self.expiry_s = expiry_s
        """A member is unlisted after this long without a heartbeat."""
        self.news_s = news_s
        """One-way network latency."""
        self.is_cut_off: Callable[[SimulatedProcess], bool] = lambda process: False
        """True if a process cannot reach the registry, nor be reached by it."""
        self.evicted: set[str] = set()
        """Names of processes whose heartbeats are ignored."""
        self.version = 0
        """Incremented on each change of the list."""
        self._members: dict[str, tuple[Member, float]] = {}
        """Each listed member and the time of its last heartbeat, by member ID."""
        self._unlisted: dict[str, Member] = {}
        """The member that was last unlisted, by machine name."""
        self._listeners: dict[SimulatedProvider, None] = {}

    def provider(self, process: SimulatedProcess) -> SimulatedProvider:
        return SimulatedProvider(self, process)

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(member for member, _ in self._members.values())

    def beat(self, process: SimulatedProcess, member: Member) -> None:
        """Register a member, or renew its registration."""
        if not self.is_cut_off(process) and process.name not in self.evicted:
            self.timeline.after(self.news_s, lambda: self._on_heartbeat(member))

    def remove(self, process: SimulatedProcess, member: Member) -> None:
        """Remove a member that leaves."""
        if not self.is_cut_off(process):
            self.timeline.after(self.news_s, lambda: self._unlist(member.id))

    def evict(self, name: str) -> None:
        """Unlist a machine's members regardless of their health, until its name is removed from `evicted`."""
        self.evicted.add(name)
        for member_id in [member for member in self._members if member.partition(".")[0] == name]:
            self._unlist(member_id)

    def listen(self, provider: SimulatedProvider) -> None:
        self._listeners[provider] = None
        self.tell(provider)

    def ignore(self, provider: SimulatedProvider) -> None:
        self._listeners.pop(provider, None)

    def _on_heartbeat(self, member: Member) -> None:
        is_new = member.id not in self._members
        now = self.timeline.now
        self._members[member.id] = (member, now)
        self.timeline.after(self.expiry_s, lambda: self._expire(member.id, now))
        if is_new:
            self._report()

    def _expire(self, member_id: str, beat_at: float) -> None:
        known = self._members.get(member_id)
        if known is not None and known[1] <= beat_at:
            self._unlist(member_id)

    def list_again(self, name: str) -> None:
        """Relist a machine's last unlisted member, as a registry restored from a backup would."""
        if (member := self._unlisted.get(name)) is not None:
            self._on_heartbeat(member)

    def _unlist(self, member_id: str) -> None:
        if (row := self._members.pop(member_id, None)) is not None:
            self._unlisted[member_id.partition(".")[0]] = row[0]
            self._report()

    def _report(self) -> None:
        self.version += 1
        for provider in self._listeners:
            self.tell(provider)

    def tell(self, provider: SimulatedProvider) -> None:
        """Send the current list to a provider."""
        if not self.is_cut_off(provider.process):
            self.timeline.after(self.news_s, lambda: provider.told(self.version, self.members))


class SimulatedProvider:
    """Connects one member or client to a `SimulatedRegistry`."""

    def __init__(self, registry: SimulatedRegistry, process: SimulatedProcess) -> None:
        self.process = process
        self._registry = registry
        self._services: ClusterServices | None = None
        self._version = -1
        self._beating: asyncio.Task[None] | None = None
        self._first: asyncio.Future[None] | None = None
        """Completes when the first list has arrived, which `start` waits for."""

    def told(self, version: int, members: tuple[Member, ...]) -> None:
        """Receive a list from the registry."""
        if not self.process.has_crashed:
            self.process.loop.call_soon(self._report, version, members)

    async def start(self, services: ClusterServices) -> None:
        loop = asyncio.get_running_loop()
        self._services = services
        self.process.on_crash.append(lambda _: self._registry.ignore(self))
        self._version = -1
        self._first = loop.create_future()
        if not services.is_client:
            self._registry.beat(self.process, services.member)
        self._beating = loop.create_task(self._beat(services), name="simulated heartbeats")
        await asyncio.sleep(2 * self._registry.news_s)
        self._registry.listen(self)
        await asyncio.wait((self._first,), timeout=self._registry.expiry_s)

    async def stop(self, *, graceful: bool) -> None:
        services, self._services = self._services, None
        if services is None:
            return
        self._registry.ignore(self)
        if self._beating is not None:
            self._beating.cancel()
        if graceful and not services.is_client:
            self._registry.remove(self.process, services.member)

    def _report(self, version: int, members: tuple[Member, ...]) -> None:
        if self._services is not None and version > self._version:
            self._version = version
            self._services.members_seen(members)
        if self._first is not None and not self._first.done():
            self._first.set_result(None)

    async def _beat(self, services: ClusterServices) -> None:
        """Send heartbeats, and refetch the list if a notification was lost."""
        while True:
            await asyncio.sleep(self._registry.beat_interval_s)
            if not services.is_client:
                self._registry.beat(self.process, services.member)
            if self._registry.version != self._version:
                self._registry.tell(self)
