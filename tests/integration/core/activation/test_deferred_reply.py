"""Grains that respond after their turn: a graceful shutdown waits for them, and no call runs twice."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any, ClassVar

import pytest

from dbgrains import (
    ClusterConfig,
    ClusterKind,
    ConsistentHashIdentityLookup,
    Context,
    Grain,
    Outcome,
    PartitionIdentityLookup,
    Props,
    RequestError,
    Stopping,
    reentrant,
)
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.core.activation.lifecycle import drain
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

CONFIG = replace(ClusterConfig.for_tests(), lease=LEASE)


class Clerk:
    """Answers when `door` opens, in the way that the message names."""

    door: ClassVar[asyncio.Event]
    seen: ClassVar[Counter[object]]

    def receive(self, context: Context) -> object:
        message = context.message
        self.seen[type(message) if isinstance(message, Stopping | MessageBatch) else message] += 1
        match message:
            case "reenter" | MessageBatch():
                context.reenter_after(self.door.wait(), lambda _: "answer")
            case "keep":
                self.asked: Any = context.sender
                context.timers.send_repeatedly(0.01, context.self, "look")
            case "look" if self.door.is_set():
                self.asked.reply("answer")
            case "child":
                context.forward(context.spawn(Props.from_function(self.child)))
            case "open":
                self.door.set()
                return "opened"
            case "where":
                return context.system.id
            case "by pid":
                self.asked = context.sender
                context.send(self.asked.pid(), "answer")
            case "to nobody":
                context.forward(context.system.pid_of("nobody"))
        return None

    async def child(self, context: Context) -> object:
        if context.message == "child":
            await self.door.wait()
        return "answer"


class SlowClerk(Clerk):
    async def receive(self, context: Context) -> object:
        if context.message == "reenter":
            self.seen["turn"] += 1
            await until(lambda: self.seen["leaves"])
        return super().receive(context)


class Shelf(Grain):
    """Answers with a list that it changes afterwards."""

    def __init__(self) -> None:
        self.goods = ["tea"]

    async def add(self, good: str) -> None:
        self.goods.append(good)

    @reentrant
    async def interrupted(self) -> None:
        Clerk.seen["interrupted"] += 1
        await asyncio.sleep(0)
        ended = (_ for _ in ())
        ended.close()
        ended.throw(KeyboardInterrupt)  # like Ctrl-C: without a `raise`, it is not an error of the method

    async def on_receive(self, message: Any) -> None:
        sender: Any
        if message == "respond":
            self.context.respond(self.goods)
        elif message == "reenter":
            self.context.reenter_after(asyncio.sleep(0), lambda _: self.goods)
        else:
            sender = self.context.sender
            sender.reply(self.goods)


KINDS = [
    ClusterKind("clerk", Props.from_producer(Clerk)),
    ClusterKind("slow", Props.from_producer(SlowClerk)),
    ClusterKind("batching", Props.from_producer(Clerk).with_mailbox(batching(10))),
]


@pytest.fixture(autouse=True)
def _new_door() -> None:
    Clerk.door, Clerk.seen = asyncio.Event(), Counter()


async def begin_leaving(cluster: ClusterFixture, kind: str = "clerk") -> asyncio.Task[None]:
    """Let the owner of grain "1" leave, and return when that grain is about to be deactivated."""
    owner = cluster.owner_of("1", kind)
    hosted = owner._node.activator.kinds[kind]
    leaving = asyncio.create_task(cluster.leave(owner))
    await until(lambda: "1" not in hosted.active)
    Clerk.seen["leaves"] += 1
    return leaving


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "way", "key"),
    [
        ("clerk", "reenter", None),
        ("clerk", "reenter", "key"),
        ("clerk", "keep", None),
        ("clerk", "child", None),
        ("slow", "reenter", None),
        ("batching", "reenter", None),
    ],
)
async def test_shutdown_awaits_pending_response(kind: str, way: str, key: str | None):
    async with cluster_of(2, kinds=KINDS, client=True, config=CONFIG) as cluster:
        call = asyncio.create_task(cluster.client.request("1", kind, way, idempotency_key=key))
        await until(lambda: Clerk.seen[way] or Clerk.seen["turn"] or Clerk.seen[MessageBatch])
        leaving = await begin_leaving(cluster, kind)
        await asyncio.wait((leaving,), timeout=0.1)
        assert not Clerk.seen[Stopping]

        Clerk.door.set()

        assert await call == "answer"
        async with asyncio.timeout(1):  # not only at the deadline of the call
            await leaving
        assert Clerk.seen[way] + Clerk.seen[MessageBatch] == 1


@pytest.mark.parametrize("lookup", [None, PartitionIdentityLookup, ConsistentHashIdentityLookup])
async def test_calls_during_drain_run_on_next_member(lookup: Any):
    async with cluster_of(2, kinds=KINDS, client=True, config=CONFIG, site=MemorySite(lookup=lookup)) as cluster:
        first_place = await cluster.client.request("1", "clerk", "where")
        owed = asyncio.create_task(cluster.client.request("1", "clerk", "reenter"))
        await until(lambda: Clerk.seen["reenter"])
        leaving = await begin_leaving(cluster)
        later = asyncio.create_task(cluster.client.request("1", "clerk", "where"))
        await asyncio.wait((later,), timeout=0.1)

        Clerk.door.set()

        assert await owed == "answer"
        assert await later != first_place
        await leaving


@pytest.mark.gate
async def test_call_needed_by_pending_response_runs():
    async with cluster_of(2, kinds=KINDS, client=True, config=CONFIG) as cluster:
        owed = asyncio.create_task(cluster.client.request("1", "clerk", "reenter"))
        await until(lambda: Clerk.seen["reenter"])
        leaving = await begin_leaving(cluster)

        assert await cluster.client.request("1", "clerk", "open", timeout=1.0) == "opened"

        assert await owed == "answer"
        await leaving


@pytest.mark.gate
async def test_missing_responses_leave_time_to_stop(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(drain, "STOPPING_MAX", 2)
    async with cluster_of(1, kinds=KINDS, client=True, config=replace(CONFIG, shutdown_timeout_s=2.0)) as cluster:
        owed = [asyncio.create_task(cluster.client.request(name, "clerk", "reenter", timeout=60)) for name in "123"]
        await until(lambda: Clerk.seen["reenter"] == 3)
        await cluster.client.request("4", "clerk", "where")

        leaving = await begin_leaving(cluster)
        await until(lambda: Clerk.seen[Stopping])
        assert Clerk.seen[Stopping] == 1  # the grain that owes nothing has not waited for the others
        await leaving

        assert Clerk.seen[Stopping] == 4
        for error in await asyncio.gather(*owed, return_exceptions=True):
            assert isinstance(error, RequestError)
            assert error.outcome is Outcome.MAY_HAVE_RUN


async def test_grain_is_idle_after_responding():
    kind = ClusterKind("clerk", Props.from_producer(Clerk), idle_timeout_s=0.05)
    Clerk.door.set()
    async with cluster_of(1, kinds=[kind], config=CONFIG) as cluster:
        assert await cluster.members[0].request("1", "clerk", "reenter", timeout=600) == "answer"

        await until(lambda: Clerk.seen[Stopping])


@pytest.mark.parametrize("is_remote", [False, True])
async def test_undeliverable_forwarded_call_is_not_rerun(is_remote: bool):
    async with cluster_of(1, kinds=KINDS, client=is_remote, config=CONFIG) as cluster:
        caller = cluster.client if is_remote else cluster.members[0]

        with pytest.raises(RequestError, match="nobody") as raised:
            await caller.request("1", "clerk", "to nobody", timeout=1.0)

        assert (Clerk.seen["to nobody"], raised.value.outcome) == (1, Outcome.RAN)


@pytest.mark.parametrize("is_remote", [False, True])
async def test_relayed_not_started_error_causes_no_rerun(is_remote: bool):
    turns = []

    def receive(context: Context) -> None:
        if context.message == "pay":
            turns.append(context.message)
            caller = context.sender
            context.cluster_request_reenter("1", "missing", "pay", lambda no: caller.fail(no.exception()), timeout=0.05)

    async with cluster_of(1, kinds=[ClusterKind("clerk", Props.from_function(receive))], client=is_remote) as cluster:
        with pytest.raises(RequestError, match="missing") as raised:
            await (cluster.client if is_remote else cluster.members[0]).request("1", "clerk", "pay")

        assert (turns, raised.value.outcome) == (["pay"], Outcome.RAN)


@pytest.mark.parametrize("key", [None, "key"])
@pytest.mark.parametrize("way", ["respond", "reenter", "keep"])
async def test_on_receive_response_is_copied(way: str, key: str | None):
    async with cluster_of(1, kinds=[Shelf], config=CONFIG) as cluster:
        caller = cluster.members[0]
        answer = await caller.request("1", "shelf", way, idempotency_key=key)

        await caller.grain(Shelf, "1").add("rum")

        assert answer == ["tea"]
        assert key is None or await caller.request("1", "shelf", way, idempotency_key=key) == ["tea"]


async def test_response_via_sender_pid_is_cached_by_key():
    async with cluster_of(1, kinds=KINDS, client=True, config=CONFIG) as cluster:
        answers = [await cluster.client.request("1", "clerk", "by pid", 2.0, idempotency_key="key") for _ in range(2)]

        assert (answers, Clerk.seen["by pid"]) == (["answer", "answer"], 1)


async def test_interrupted_concurrent_method_is_not_rerun(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.actor.cells.lifecycle_turns._raise", lambda _: None)  # it would end the tests
    async with cluster_of(1, kinds=[Shelf], config=CONFIG) as cluster:
        with pytest.raises(RequestError) as raised:
            await cluster.members[0].grain(Shelf, "1", timeout=1.0).interrupted()

        assert (Clerk.seen["interrupted"], raised.value.outcome) == (1, Outcome.MAY_HAVE_RUN)


async def test_forwarded_calls_with_same_key_both_run():
    door, targets = asyncio.Event(), []

    async def back(context: Any) -> str | None:
        if context.message == "end":
            await door.wait()
            context.deactivate()
        return context.message if isinstance(context.message, str) else None

    def front(context: Any) -> None:
        if isinstance(context.message, str):
            context.forward(targets[0])
            targets.append(context.identity)

    kinds = [ClusterKind("back", Props.from_function(back)), ClusterKind("front", Props.from_function(front))]
    async with cluster_of(1, kinds=kinds, config=CONFIG) as cluster:
        caller = cluster.members[0]
        targets.append(await caller.get("1", "back"))
        calls = asyncio.gather(
            caller.request("1", "back", "end"),
            *(caller.request(name, "front", name, idempotency_key="request 1") for name in ("ada", "bob")),
        )
        await until(lambda: len(targets) == 3)

        door.set()

        assert await calls == ["end", "ada", "bob"]
