"""Randomized fault test of RegistryProvider in virtual time, with lost messages, delays and data loss.

Five processes join, stop and restart at their addresses, while some are paused, partitioned or blocked by the others.
No member that a numbered list omits may still hold a valid lease.
"""

import asyncio
import os
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.backends.discovery.kv_rules import LIST, Entry, SharedList
from dbgrains.config import LeaseConfig
from dbgrains.errors import ConfigError, StorageError, StorageUnavailableError
from dbgrains.model.identity import ulid
from dbgrains.model.topology import Member
from dbgrains.testing import virtual_clock
from dbgrains.testing.conformance.cluster_provider import LEASE, RecordingServices
from dbgrains.testing.virtual_clock import VirtualClock
from tests.support.parameters import thorough_after_first

SEEDS = int(os.environ.get("DBGRAINS_REGISTRY_SEEDS", "8"))
PROCESSES = 5
STORM_S = 300.0


@dataclass
class Judge:
    """Looks at each list at the moment at which it is written."""

    alive: dict[str, RecordingServices] = field(default_factory=dict)
    left_out: set[str] = field(default_factory=set)
    wrong: list[str] = field(default_factory=list)
    left_out_alive: int = 0
    _lists: dict[int, frozenset[str]] = field(default_factory=dict)
    _newest: int = 0

    def written(self, data: bytes) -> None:
        new = msgspec.json.decode(data, type=SharedList)
        if not new.settled:
            return
        members = frozenset(new.members)
        if self._lists.setdefault(new.number, members) != members:
            self.wrong.append(f"two lists have the number {new.number}")
        if new.number > self._newest:
            gone = self._lists.get(self._newest, frozenset()) - members
            self._newest = new.number
            self.left_out |= gone
            self.left_out_alive += len(gone & self.alive.keys())
            self.check()

    def check(self) -> None:
        for id in self.left_out & self.alive.keys():
            one = self.alive[id]
            if one.registration is not None and one.registration.is_open and not one.losses:
                self.wrong.append(f"{asyncio.get_running_loop().time():.3f}: {id} was left out and may act")


@dataclass
class MemoryRegistry:
    """The entries, as one server keeps them."""

    judge: Judge
    entries: dict[str, Entry] = field(default_factory=dict)
    version: int = 0
    may_be_joined: asyncio.Event = field(default_factory=asyncio.Event)
    joining: int = 0
    takes_writes: bool = True

    def write(self, name: str, data: bytes, version: str) -> str:
        old = self.entries.get(name)
        if (old.version if old else "") != version:
            return ""
        self.version += 1
        self.entries[name] = Entry(str(self.version), data)
        if name == LIST:
            self.judge.written(data)
        return str(self.version)

    def delete(self, name: str, version: str) -> bool:
        if name not in self.entries or self.entries[name].version != version:
            return False
        del self.entries[name]
        return True


class FaultyRegistry:
    """The connection of one process: calls and answers are late or get lost, and the process may stand still."""

    def __init__(self, server: MemoryRegistry, draw: random.Random) -> None:
        self.server, self.draw = server, draw
        self.is_cut = False
        self.runs = asyncio.Event()
        self.runs.set()
        self._timeout_s = 1.0

    async def open(self, cluster: str, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    async def close(self) -> None: ...

    async def read(self) -> Mapping[str, Entry]:
        return await self._call(lambda: dict(self.server.entries))

    async def write(self, name: str, data: bytes, version: str) -> str:
        if not self.server.takes_writes:
            raise StorageUnavailableError("no room")
        return await self._call(lambda: self.server.write(name, data, version))

    async def delete(self, name: str, version: str) -> bool:
        return await self._call(lambda: self.server.delete(name, version))

    async def _call(self, act: Callable[[], Any]) -> Any:
        await self.runs.wait()
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[Any] = loop.create_future()

        def arrive() -> None:
            answer = act()
            if not self._is_lost():
                loop.call_later(self._delay_s(), lambda: answered.done() or answered.set_result(answer))

        if not self._is_lost():
            loop.call_later(self._delay_s(), arrive)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await answered
        except TimeoutError:
            raise StorageUnavailableError("no answer") from None
        finally:
            await self.runs.wait()

    def _is_lost(self) -> bool:
        return self.is_cut or self.draw.random() < 0.01

    def _delay_s(self) -> float:
        return self.draw.choice((0.001, 0.01, 0.05)) if self.draw.random() < 0.97 else self.draw.uniform(0.1, 4.0)


async def live(slot: int, server: MemoryRegistry, draw: random.Random) -> None:
    """Run a series of member processes, one at a time, at the same address."""
    loop, judge = asyncio.get_running_loop(), server.judge
    while loop.time() < STORM_S:
        await server.may_be_joined.wait()
        id = f"m{slot}.{ulid(int(loop.time() * 1000), draw.getrandbits(80))}"
        services = RecordingServices("c", Member(id, f"127.0.0.1:{slot + 1}", frozenset("k")))
        services.clock = VirtualClock(rate=draw.uniform(0.96, 1.04), offset_s=draw.uniform(0, 1e5))
        services.random, services.uses_views = random.Random(draw.random()), True
        connection = FaultyRegistry(server, draw)
        provider = RegistryProvider(connection)
        server.joining += 1
        try:
            await provider.start(services)  # type: ignore[arg-type]
        except StorageError, ConfigError:
            await asyncio.sleep(draw.uniform(0.5, 2))
            continue
        finally:
            server.joining -= 1
        judge.alive[id] = services  # until now it had no view to act on
        ends = loop.time() + draw.uniform(3, 90)
        while loop.time() < min(ends, STORM_S) and not services.losses:
            await asyncio.sleep(draw.uniform(0.2, 3))
            judge.check()
            match draw.random():
                case chance if chance < 0.05:
                    connection.runs.clear()
                case chance if chance < 0.1:
                    connection.is_cut = True
                case chance if chance < 0.13:
                    services.block(draw.choice(list(judge.alive)))
                    continue
                case _:
                    continue
            await asyncio.sleep(draw.uniform(0.2, 3 * LEASE.ttl_s))
            judge.check()
            connection.is_cut = False
            connection.runs.set()
        del judge.alive[id]
        await provider.stop(graceful=draw.random() < 0.5 and not services.losses)
        await asyncio.sleep(draw.uniform(0, 3))


async def storm(seed: int, *, loses: str) -> Judge:
    draw, judge = random.Random(seed), Judge()
    server = MemoryRegistry(judge)
    server.may_be_joined.set()
    processes = [asyncio.create_task(live(slot, server, draw)) for slot in range(PROCESSES)]
    while loses and asyncio.get_running_loop().time() < STORM_S:
        await asyncio.sleep(draw.uniform(5, 40))
        backup = dict(server.entries)
        await asyncio.sleep(draw.uniform(5, 40))
        if loses == "everything":
            server.entries = {}
            continue
        # A member that starts or resumes now cannot detect the stale data: see docs/design/leases.md.
        server.may_be_joined.clear()
        while server.joining or not all(one.registration and one.registration.is_open for one in judge.alive.values()):
            await asyncio.sleep(0.1)
        server.entries = backup
        await asyncio.sleep(LEASE.ttl_s)
        server.may_be_joined.set()
    await asyncio.gather(*processes)
    return judge


@pytest.mark.slow
@pytest.mark.parametrize("loses", thorough_after_first(["what is newer than a backup", "everything", ""]))
def test_omitted_member_stays_fenced(loses: str):
    left_out = 0
    for seed in range(SEEDS):
        with capture_logs():
            judge = virtual_clock.run(storm(seed, loses=loses))
        assert judge.wrong == [], f"seed {seed}"
        left_out += judge.left_out_alive

    assert left_out, "the storm was none: no living member was ever left out"


async def cut_off_for(seconds: float, *, uses_views: bool) -> tuple[RecordingServices, RecordingServices]:
    """Set up two members, and cut the second off from the registry for the given time."""
    server, members, providers = MemoryRegistry(Judge()), [], []
    for number in (1, 2):
        services = RecordingServices("c", Member(f"m{number}.{ulid(number, number)}", f"127.0.0.1:{number}"))
        services.clock, services.uses_views = VirtualClock(), uses_views
        connection = FaultyRegistry(server, random.Random(number))
        provider = RegistryProvider(connection)
        await provider.start(services)  # type: ignore[arg-type]
        members.append(services)
        providers.append(provider)
    await asyncio.sleep(2 * LEASE.ttl_s)
    connection.is_cut = True
    await asyncio.sleep(seconds)
    assert members[0].seen == ["m1"]
    connection.is_cut = False
    await asyncio.sleep(LEASE.ttl_s)
    for provider in providers:
        await provider.stop(graceful=False)
    return members[0], members[1]


@pytest.mark.parametrize("uses_views", [False, True])
def test_omission_is_fatal_only_with_view_based_lookup(uses_views: bool):
    with capture_logs():
        other, missed = virtual_clock.run(cut_off_for(2 * LEASE.ttl_s, uses_views=uses_views))

    assert bool(missed.losses) is uses_views
    assert other.seen == (["m1"] if uses_views else ["m1", "m2"])


class QuickRegistry(FaultyRegistry):
    """A connection on which nothing is late or gets lost."""

    def _is_lost(self) -> bool:
        return False

    def _delay_s(self) -> float:
        return 0.001


def process(server: MemoryRegistry, number: int, lease: LeaseConfig) -> tuple[RegistryProvider, Any]:
    services = RecordingServices("c", Member(f"m{number}.{ulid(number, number)}", f"127.0.0.1:{number}"))
    services.clock, services.random, services.uses_views = VirtualClock(), random.Random(number), True
    services.config = replace(services.config, lease=lease)
    return RegistryProvider(QuickRegistry(server, services.random)), services


@pytest.mark.parametrize(("reply_s", "valid_fraction"), [(0.9, 1.0), (1.0, 0.85)])
def test_slow_registry_keeps_members_without_prolonging_leases(monkeypatch, reply_s, valid_fraction):
    monkeypatch.setattr(QuickRegistry, "_delay_s", lambda _: reply_s / 2)
    lease = LeaseConfig()

    async def scenario() -> None:
        server = MemoryRegistry(Judge())
        processes = [process(server, number, lease) for number in (1, 2, 3)]
        await asyncio.gather(*(provider.start(services) for provider, services in processes))
        await asyncio.sleep(4 * lease.ttl_s)
        fence = processes[0][1].registration

        remaining_s = [await asyncio.sleep(0.03, fence.valid_until - fence.boottime()) for _ in range(1000)]

        assert sum(seconds > 0 for seconds in remaining_s) / len(remaining_s) >= valid_fraction
        assert max(remaining_s) < lease.ttl_s - lease.margin_s - 2 * reply_s + 0.01  # one write and one read
        for provider, services in processes:
            assert (services.seen, services.losses) == (["m1", "m2", "m3"], [])
            await provider.stop(graceful=False)

    with capture_logs():
        virtual_clock.run(scenario())


def test_shorter_lease_removes_no_member():
    async def scenario() -> None:
        server = MemoryRegistry(Judge())
        slow = LeaseConfig(ttl_s=15, renew_interval_s=2.5, margin_s=3.5, gap_s=3, quarantine_s=20, storage_timeout_s=2)
        processes = [process(server, 1, slow), process(server, 2, LeaseConfig.for_tests())]
        for provider, services in processes:
            await provider.start(services)
            await asyncio.sleep(2 * slow.ttl_s)
        for provider, _ in processes:
            await provider.stop(graceful=False)

        assert processes[0][1].losses == []

    with capture_logs():
        virtual_clock.run(scenario())


def test_member_survives_predecessor_in_restored_backup():
    async def scenario() -> None:
        server = MemoryRegistry(Judge())
        earlier = [process(server, number, LEASE) for number in (1, 2)]
        for provider, services in earlier:
            await provider.start(services)
        await asyncio.sleep(2 * LEASE.ttl_s)
        for provider, _ in earlier:
            await provider.stop(graceful=False)
        backup, server.entries = server.entries, {}
        provider, member = process(server, 3, LEASE)
        member.member = replace(member.member, address="127.0.0.1:2")
        await provider.start(member)

        server.entries = backup
        await asyncio.sleep(3 * LEASE.ttl_s)
        await provider.stop(graceful=False)

        assert member.losses == []
        assert member.seen == ["m3"]

    with capture_logs():
        virtual_clock.run(scenario())


@pytest.mark.gate
def test_joiner_removes_no_member_after_write_outage():
    async def scenario(for_s: float) -> None:
        server = MemoryRegistry(Judge())
        (provider, member), (waiting, unreached) = process(server, 1, LEASE), process(server, 2, LEASE)
        await provider.start(member)
        await asyncio.sleep(2 * LEASE.ttl_s)

        async def is_reached_by(members: object) -> bool:
            return not members

        unreached.is_reached_by = is_reached_by
        starting = asyncio.create_task(waiting.start(unreached))
        server.takes_writes = False
        await asyncio.sleep(for_s)
        server.takes_writes = True
        await asyncio.sleep(LEASE.ttl_s)
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
        await waiting.stop(graceful=False)
        await provider.stop(graceful=False)

        assert member.losses == [], f"after {for_s} s"

    for hundredths in range(100, 160):
        with capture_logs():
            virtual_clock.run(scenario(LEASE.ttl_s * hundredths / 100))


@pytest.mark.parametrize(
    ("failing", "ttls", "listed"),
    [(1, 7, ["m1"]), (1, 4, ["m1", "m2"]), (2, 7, ["m1", "m2"])],
    ids=["one member", "one member for a while", "all members"],
)
def test_read_outage_removes_member_unless_global(monkeypatch, failing, ttls, listed):
    async def refuse() -> None:
        raise StorageUnavailableError("too many requests")

    async def scenario() -> None:
        server = MemoryRegistry(Judge())
        processes = [process(server, number, LEASE) for number in (1, 2)]
        for provider, services in processes:
            await provider.start(services)
        await asyncio.sleep(2 * LEASE.ttl_s)

        for provider, _ in processes[-failing:]:
            monkeypatch.setattr(provider.registry, "read", refuse)
        await asyncio.sleep(ttls * LEASE.ttl_s)
        monkeypatch.undo()
        await asyncio.sleep(LEASE.ttl_s)
        for provider, _ in processes:
            await provider.stop(graceful=False)

        assert processes[0][1].seen == listed

    with capture_logs():
        virtual_clock.run(scenario())
