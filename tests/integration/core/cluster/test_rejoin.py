"""A blocked process rejoins: the effects on its callers, and how the application is notified."""

import asyncio
from dataclasses import replace
from typing import Any, ClassVar

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterNotRunningError,
    ClusterState,
    FencedError,
    Grain,
    JoinedAgain,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    StorageUnavailableError,
    oneway,
)
from dbgrains.backends.memory.membership import InMemoryProvider
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.integration.support.clusters import give_up
from tests.support.waiting import until

CONFIG = ClusterConfig.for_tests()


class Room(Grain):
    said: ClassVar[dict[str, list[str]]] = {}
    busy: ClassVar[dict[str, asyncio.Event]] = {}

    async def say(self, text: str) -> str:
        self.said.setdefault(self.context.identity, []).append(text)
        return text

    @oneway
    async def whisper(self, text: str) -> None:
        await self.say(text)

    async def wait(self) -> None:
        await self.busy.setdefault(self.context.identity, asyncio.Event()).wait()

    async def tell(self, room: str, text: str) -> str:
        return await self.context.grain(Room, room).say(text)


@pytest.fixture(autouse=True)
def _nothing_said() -> None:
    Room.said.clear()
    Room.busy.clear()


async def identity_on(cluster: ClusterFixture, member: Cluster) -> str:
    """The identity of a `Room` on this member, after one call of `say`."""
    for identity in map(str, range(100)):
        await member.grain(Room, identity).say("first")
        if cluster.owner_of(identity, "room") is member:
            return identity
    raise AssertionError("no room came to this member")


@pytest.mark.gate
async def test_all_calls_wait_for_rejoin():
    store = MemorySubscriberStore()
    async with cluster_of(3, kinds=[Room], extensions=lambda: [Topics(store)]) as cluster:
        web, other = cluster.members[:2]
        for number in range(20):
            await other.grain(Room, str(number)).say("before")
        heard: list[Any] = []

        async def listen(context: Any) -> None:
            heard.append(context.message)

        former_id = give_up(web)
        answers = await asyncio.gather(
            *(web.grain(Room, str(number)).say("meanwhile") for number in range(20)),
            web.request_or_none("new", "room", "no method", 4.0),
            web.grain(Room, "a").whisper("psst"),
            web.get("b", "room"),
            web.subscribe("news", listen),
            return_exceptions=True,
        )

        assert answers[:20] == ["meanwhile"] * 20
        assert "takes no str" in str(answers[20])
        assert [error for error in answers[21:] if isinstance(error, BaseException)] == []
        assert web.member_id != former_id
        await web.publisher().publish("news", "it works", wait_for="delivered")
        assert heard == ["it works"]
        assert Room.said["0"] == ["before", "meanwhile"]


async def test_queued_calls_run_once_in_order():
    async with cluster_of(2, kinds=[Room]) as cluster:
        web = cluster.members[0]
        here = await identity_on(cluster, web)
        running = asyncio.create_task(web.grain(Room, here).wait())
        await until(lambda: here in Room.busy)
        waiting = [asyncio.create_task(web.grain(Room, here).say(str(number))) for number in range(10)]
        await asyncio.sleep(0)

        give_up(web)
        waiting += [asyncio.create_task(web.grain(Room, here).say(str(number))) for number in range(10, 20)]

        assert await asyncio.gather(*waiting) == [str(number) for number in range(20)]
        assert Room.said[here] == ["first", *(str(number) for number in range(20))]
        with pytest.raises(FencedError) as lost:
            await running
        assert lost.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.gate
async def test_wait_respects_caller_deadline():
    async with cluster_of(2, kinds=[Room], config=replace(CONFIG, rejoin_pause_s=1.0)) as cluster:
        web = cluster.members[0]
        give_up(web)

        with pytest.raises(
            RequestTimeoutError, match=r"not start; last: .* is no longer a member: it was silent"
        ) as late:
            await web.grain(Room, "a", timeout=0.05).say("too late")

        assert late.value.outcome is Outcome.NOT_STARTED
        assert await web.request_or_none("a", "room", "too late", 0.05) is None
        await web.joined_again()
        assert await web.grain(Room, "a").say("now") == "now"
        assert Room.said["a"] == ["now"]


async def test_calls_fail_without_rejoin():
    async with cluster_of(2, kinds=[Room], config=replace(CONFIG, rejoin=False)) as cluster:
        web = cluster.members[0]
        event = asyncio.create_task(web.joined_again())
        await asyncio.sleep(0)
        give_up(web)

        with pytest.raises(ClusterNotRunningError, match="stopping") as refused:
            await web.grain(Room, "a").say("nobody")

        assert refused.value.outcome is Outcome.NOT_STARTED
        with pytest.raises(ClusterNotRunningError):
            await event
        with pytest.raises(ClusterNotRunningError):
            await web.joined_again()


@pytest.mark.gate
async def test_long_outage_fails_calls_then_rejoins(
    monkeypatch: pytest.MonkeyPatch,
):
    config = replace(CONFIG, rejoin_attempts_max=1, rejoin_pause_s=0.01)
    async with cluster_of(2, kinds=[Room], config=config) as cluster:
        web = cluster.members[0]
        start, is_away = InMemoryProvider.start, True
        attempts: list[str] = []

        async def start_if_there(provider: InMemoryProvider, services: ClusterServices) -> None:
            attempts.append(services.member.id)
            if is_away:
                raise StorageUnavailableError("redis: it is loading its data")
            await start(provider, services)

        monkeypatch.setattr(InMemoryProvider, "start", start_if_there)
        give_up(web)

        with pytest.raises(StorageUnavailableError, match="cannot rejoin without its database") as refused:
            await web.grain(Room, "a", timeout=30.0).say("too early")
        await until(lambda: len(attempts) > 4)
        is_away = False
        await until(lambda: web.state is ClusterState.RUNNING)

        assert refused.value.outcome is Outcome.NOT_STARTED
        assert await web.grain(Room, "a").say("again") == "again"
        assert Room.said == {"a": ["again"]}


async def test_waiting_calls_are_limited():
    config = replace(CONFIG, parked_requests_max=5, waiting_line=None)
    async with cluster_of(2, kinds=[Room], config=config) as cluster:
        web = cluster.members[0]
        give_up(web)

        calls = [web.grain(Room, str(number)).say("x") for number in range(8)]
        answers = await asyncio.gather(*calls, return_exceptions=True)

        assert answers[:5] == ["x"] * 5
        assert [type(answer) for answer in answers[5:]] == [OverloadedError] * 3


async def test_lost_grain_cannot_send_after_rejoin():
    async with cluster_of(2, kinds=[Room]) as cluster:
        web = cluster.members[0]
        here = await identity_on(cluster, web)
        there = "elsewhere"
        node: Any = web._node
        cell = node.activator.find("room", here)
        request = cell.cluster.request  # taken while it may act

        give_up(web)
        with pytest.raises(FencedError):
            await request(there, "room", "too late")
        await web.joined_again()

        assert there not in Room.said


async def test_application_is_notified():
    async with cluster_of(2, kinds=[Room]) as cluster:
        web = cluster.members[0]
        events: list[JoinedAgain] = []
        web.system.event_stream.subscribe(JoinedAgain, events.append)
        waits = [asyncio.create_task(web.joined_again()) for _ in range(2)]
        impatient = asyncio.create_task(web.joined_again())
        await asyncio.sleep(0)
        impatient.cancel()

        former_id = give_up(web)
        event = await waits[0]

        assert event == JoinedAgain(web.member_id, former_id, "it was silent")
        assert [await waits[1]] == events == [event]
        assert former_id != web.member_id


async def test_rejoins_if_blocked_during_startup():
    class Slow:
        async def start(self, cluster: Cluster) -> None:
            node: Any = cluster._node
            if not ids:
                node.lost("it was silent")
            ids.append(cluster.member_id)

        async def stop(self) -> None: ...

    ids: list[str] = []
    async with cluster_of(1, kinds=[Room], extensions=lambda: [Slow()]) as cluster:
        (member,) = cluster.members

        assert await member.grain(Room, "a").say("hello") == "hello"
        assert [member.member_id] != ids


@pytest.mark.gate
async def test_rejoins_if_blocked_right_after_rejoin():
    async with cluster_of(1, kinds=[Room]) as cluster:
        member = cluster.members[0]
        losses: list[str] = []

        def lose_again(event: JoinedAgain) -> None:
            if len(losses) < 2:
                losses.append(give_up(member))

        member.system.event_stream.subscribe(JoinedAgain, lose_again)
        losses.append(give_up(member))

        await until(lambda: len(losses) == 2 and member.state is not ClusterState.REJOINING)

        assert member.state is ClusterState.RUNNING
        assert await member.grain(Room, "a").say("here") == "here"
