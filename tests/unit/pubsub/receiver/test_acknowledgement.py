"""A subscriber acknowledges a message by finishing its turn or by responding."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from dbgrains import PID, Cluster, Grain, Props, TopicMessage, Topics, oneway
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.router import AddRoutee, group, pool
from dbgrains.actor.router.strategies import Broadcast, RoundRobin
from dbgrains.config import TopicsConfig
from dbgrains.errors import GrainError, Outcome
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.testing.redis_server import RedisServer
from tests.support.topics import Collector, alone, several, spawn_inbox, subscribe_as_stored
from tests.support.waiting import until

GUARANTEES = pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])

IMPATIENT = TopicsConfig(subscriber_timeout_s=0.1, retry_min_s=0.01, retry_max_s=0.01, deliveries_max=2)


@GUARANTEES
async def test_batching_actor_gets_each_once(guarantee: Guarantee):
    rows: list[int] = []

    def write(context: Any) -> None:
        if isinstance(context.message, MessageBatch):
            rows.extend(context.message.messages)

    async with alone() as cluster:
        writer = cluster.system.root.spawn(Props.from_function(write).with_mailbox(batching(100)))
        await cluster.subscribe("orders", writer, guarantee=guarantee)

        result = await cluster.publisher().publish_batch("orders", range(5), wait_for="delivered")

        assert (rows, result.failed) == ([0, 1, 2, 3, 4], 0)


@GUARANTEES
async def test_routees_get_each_message_once(guarantee: Guarantee):
    async with alone() as cluster:
        routees = [spawn_inbox(cluster) for _ in range(3)]
        router = cluster.system.root.spawn(group([pid for pid, _ in routees], Broadcast()))
        await cluster.subscribe("news", router, guarantee=guarantee)

        result = await cluster.publisher().publish_batch("news", ["a", "b"], wait_for="delivered")

        await until(lambda: [got for _, got in routees] == [["a", "b"]] * 3)
        assert result.failed == 0


def slow_and_fast(cluster: Cluster, got: list[int]) -> PID:
    """Spawn a router for two actors that respond. The slow actor rejects messages when two are queued."""

    async def slow(context: Any) -> str:
        if isinstance(context.message, int):
            await asyncio.sleep(0)
            got.append(context.message)
        return "done"

    props = [Props.from_function(lambda _: "done"), Props.from_function(slow).with_mailbox(bounded(2, "error"))]
    return cluster.system.root.spawn(group([cluster.system.root.spawn(one) for one in props], Broadcast()))


@GUARANTEES
async def test_broadcast_routees_apply_backpressure(guarantee: Guarantee):
    got: list[int] = []
    async with alone() as cluster:
        await cluster.subscribe("news", slow_and_fast(cluster, got), guarantee=guarantee)

        await cluster.publisher().publish_batch("news", list(range(10)), wait_for="delivered")

        await until(lambda: got == list(range(10)))


async def test_partly_rejected_broadcast_warns(caplog):
    async with alone() as cluster:
        router = slow_and_fast(cluster, [])

        answers = await asyncio.gather(*(cluster.system.root.request_future(router, number) for number in range(10)))

    assert answers == ["done"] * 10
    assert "a routee did not get a broadcast" in caplog.text


@pytest.mark.parametrize("fails_first", [True, False])
async def test_partly_handled_message_is_not_redelivered(fails_first: bool):
    def fail(context: Any) -> None:
        if context.message == "news":
            raise ValueError("cannot bear it")

    async with alone() as cluster:
        failing = cluster.system.root.spawn(Props.from_function(fail))
        handling, got = spawn_inbox(cluster)
        routees = [failing, handling] if fails_first else [handling, failing]
        router = cluster.system.root.spawn(group(routees, Broadcast()))
        await cluster.subscribe("news", router, guarantee="at_least_once")

        result = await cluster.publisher().publish("news", "news", wait_for="delivered")

        assert (got, result.failed) == (["news"], 0)


async def test_remote_forward_acks_after_turn():
    async with several(2) as cluster:
        here, there = cluster.members
        writer, got = spawn_inbox(there)

        def forward(context: Any) -> None:
            if context.message == "news":
                context.forward(writer)

        forwarder = here.system.root.spawn(Props.from_function(forward))
        await here.subscribe("news", forwarder, guarantee="at_least_once")

        result = await here.publisher().publish("news", "news", wait_for="delivered")

        assert (got, result.failed) == (["news"], 0)


@GUARANTEES
@pytest.mark.parametrize("waits", [True, False])
async def test_reading_sender_still_acks(guarantee: Guarantee, waits: bool):
    got: list[int] = []

    async def handler(context: Any) -> None:
        got.append(context.message)
        if waits:
            await asyncio.sleep(0)
        if context.message % 2:
            str(context.sender)
            context.capture()

    async with alone() as cluster:
        await cluster.subscribe("news", handler, guarantee=guarantee)
        publisher = cluster.publisher()

        results = [
            await publisher.publish_batch("news", [number, number + 1], wait_for="delivered") for number in (1, 3, 5)
        ]

        assert got == [1, 2, 3, 4, 5, 6]
        assert [result.failed for result in results] == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["grain", "forward", "broadcast", "batches", "reenter_after"])
@pytest.mark.parametrize("waits", [True, False])
async def test_reading_sender_never_redelivers(way, waits):
    got = []

    async def look(context):
        if isinstance(context.message, int | MessageBatch):
            if waits:
                await asyncio.sleep(0)
            got.extend(context.message.messages if way == "batches" else [context.message])
            str(context.sender)
            if way == "reenter_after":
                context.reenter_after(asyncio.sleep(0), lambda _: str(context.sender))

    async def slow(context):
        for _ in range(5):
            await asyncio.sleep(0)

    class Looking(Grain):
        async def on_receive(self, _: int) -> None:
            await look(self.context)

    async with alone(kinds=(Looking,)) as cluster:
        spawn, props = cluster.system.root.spawn, Props.from_function(look)
        subscriber = looking = spawn(props.with_mailbox(batching(10)) if way == "batches" else props)
        if way == "grain":
            subscriber = cluster.grain(Looking, "a")
        elif way == "forward":
            subscriber = spawn(Props.from_function(lambda context: context.forward(looking)))
        elif way == "broadcast":
            subscriber = spawn(group([looking, spawn(Props.from_function(slow))], Broadcast()))
        await subscribe_as_stored(cluster, "news", subscriber, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch("news", [1, 2, 3], wait_for="delivered")

        assert (got, result.failed) == ([1, 2, 3], 0)


class KeepsFirstSender:
    def __init__(self, got):
        self.got = got

    def receive(self, context):
        if isinstance(context.message, int):
            self.sender = None if self.got else context.sender
            self.got.append(context.message)
        elif context.message == "drop":
            self.sender = None
        elif context.message == "restart":
            raise ConnectionError


@pytest.mark.slow
@pytest.mark.parametrize(("then", "expected"), [("restart", [1, 1, 2]), ("drop", [1, 2])])
async def test_lost_held_sender_redelivers(then, expected):
    got = []

    async with alone() as cluster:
        later = cluster.system.root.spawn(Props.from_producer(lambda: KeepsFirstSender(got)))
        await cluster.subscribe("news", later, guarantee="at_least_once")
        published = asyncio.create_task(cluster.publisher().publish_batch("news", [1, 2], wait_for="delivered"))
        await until(lambda: got)

        cluster.system.root.send(later, then)

        assert ((await published).failed, got) == (0, expected)


async def test_reading_sender_then_stopping_acks():
    got = []

    def once(context):
        if isinstance(context.message, int):
            got.append((context.message, context.sender is not None))
            context.stop(context.self)

    def parent(context):
        if isinstance(context.message, int):
            context.forward(context.spawn(Props.from_function(once)))

    async with alone(IMPATIENT) as cluster:
        subscriber = cluster.system.root.spawn(Props.from_function(parent))
        await cluster.subscribe("news", subscriber, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch("news", [1, 2], wait_for="delivered")

        assert (got, result.failed) == ([(1, True), (2, True)], 0)


async def test_reading_sender_then_deactivating_acks():
    got = []

    class Once(Grain):
        async def on_receive(self, number: int) -> None:
            got.append((number, self.context.sender is not None))
            self.context.deactivate()

    async with alone(kinds=(Once,)) as cluster:
        await subscribe_as_stored(cluster, "news", cluster.grain(Once, "a"), guarantee="at_least_once")

        await cluster.publisher().publish_batch("news", [1, 2, 3], wait_for="delivered")

        assert got == [(1, True), (2, True), (3, True)]


@pytest.mark.parametrize("failing", ["its turn", "a later turn", "a later answer", "a second receiver"])
async def test_later_failure_redelivers_forward(failing):
    booked, failed, tasks = [], [], []

    async def book(order):
        await until(lambda: order in audited)
        if not failed:
            failed.append(order)
            raise ConnectionError
        booked.append(order)

    async def book_and_answer(order, sender):
        try:
            sender.reply(await book(order))
        except ConnectionError:
            sender.fail(GrainError("not booked"))

    async def second(context):
        if isinstance(context.message, str):
            await book(context.message)

    async def subscriber(context):
        context.forward(audit)
        if failing == "its turn":
            await book(context.message)
        elif failing == "a later turn":
            context.reenter_after(book(context.message), lambda done: done.result())
        elif failing == "a later answer":
            tasks.append(asyncio.create_task(book_and_answer(context.message, context.sender)))
        else:
            context.forward(bookkeeper)

    async with alone() as cluster:
        audit, audited = spawn_inbox(cluster)
        bookkeeper = cluster.system.root.spawn(Props.from_function(second))
        await cluster.subscribe("orders", subscriber, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch("orders", ["a", "b"], wait_for="delivered")

        assert (booked, audited, result.failed) == (["a", "b"], ["a", "a", "b"], 0)


@pytest.mark.slow
async def test_routee_failure_after_forward_redelivers():
    async def book(context):
        if isinstance(context.message, str):
            context.forward(audit)
            await until(lambda: audited)
            if len(audited) == 1 and not failed:
                failed.append(context.message)
                raise ConnectionError

    class Front(Grain):
        async def on_receive(self, _: str) -> None:
            self.context.forward(self.context.spawn(pool(Props.from_function(book), 1, RoundRobin())))

    failed = []
    with RedisServer() as redis:  # provides a lease, which the pool checks for each response
        async with Cluster("shop", kinds=[Front], redis=redis.url, extensions=[Topics()]) as cluster:
            audit, audited = spawn_inbox(cluster)
            await subscribe_as_stored(cluster, "orders", cluster.grain(Front, "a"), guarantee="at_least_once")

            await cluster.publisher().publish("orders", "a", wait_for="delivered")

            assert audited == ["a", "a"]


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("is_request", [True, False])
@pytest.mark.parametrize(("raises", "expected"), [(False, [1, 2]), (True, [1, 1, 2])])
async def test_applied_capture_acks_on_success(waits, is_request, raises, expected):
    stash, got = [], []

    def handle(context):
        if context.message == "job":
            stash.append(context.capture())
        elif isinstance(context.message, int):
            got.append(context.message)
            while stash:
                context.apply(stash.pop())
                context.respond("done")
            if raises and got == [1]:
                raise ConnectionError

    async def handle_later(context):
        await asyncio.sleep(0)
        handle(context)

    async with alone() as cluster:
        root = cluster.system.root
        actor = root.spawn(Props.from_function(handle_later if waits else handle))
        await cluster.subscribe("news", root.spawn(group([actor], RoundRobin())), guarantee="at_least_once")
        answer = root.request_future(actor, "job") if is_request else root.send(actor, "job")
        await until(lambda: stash)

        result = await cluster.publisher().publish_batch("news", [1, 2], wait_for="delivered")

        assert (got, result.failed) == (expected, 0)
        assert not is_request or await answer == "done"


async def test_failure_after_capture_redelivers():
    stash, got = [], []

    class Releasing(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == 0:
                stash.append(self.context.capture())
            elif stash:
                self.context.apply(stash.pop())
                raise ConnectionError

    async with alone(kinds=(Releasing,)) as cluster:
        grain = cluster.grain(Releasing, "a")
        await subscribe_as_stored(cluster, "news", grain, guarantee="at_least_once")
        cluster.system.root.send(await cluster.get("a", grain.cluster_identity.kind), 0)
        await until(lambda: stash)

        await cluster.publisher().publish("news", 1, wait_for="delivered")

        assert got == [0, 1, 1]


@pytest.mark.parametrize("method", ["at_once", "later"])
async def test_oneway_failure_redelivers_capture(method):
    stash, got = [], []

    class Releasing(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if len(got) == 1:
                stash.append(self.context.capture())

        @oneway
        async def at_once(self) -> None:
            self.context.apply(stash.pop())
            raise ConnectionError

        @oneway
        async def later(self) -> None:
            await asyncio.sleep(0)
            self.context.apply(stash.pop())
            raise ConnectionError

    async with alone(kinds=(Releasing,)) as cluster:
        grain = cluster.grain(Releasing, "a")
        await subscribe_as_stored(cluster, "news", grain, guarantee="at_least_once")
        published = asyncio.create_task(cluster.publisher().publish("news", 1, wait_for="delivered"))
        await until(lambda: stash)

        await getattr(grain, method)()

        assert ((await published).failed, got) == (0, [1, 1])


async def test_failed_capture_spares_forwarded_ones():
    stash = []

    def release(context):
        if isinstance(context.message, int):
            stash.append(context.capture())
        elif context.message == "open":
            for captured in stash:
                context.apply(captured)
                if context.message == 3:
                    raise ConnectionError
                context.forward(worker)

    async with alone() as cluster:
        root = cluster.system.root
        worker, door = root.spawn(Props.from_function(lambda _: "done")), root.spawn(Props.from_function(release))
        answers = [root.request_future(door, number) for number in (1, 2, 3)]
        await until(lambda: len(stash) == 3)

        root.send(door, "open")

        first, second, third = await asyncio.gather(*answers, return_exceptions=True)
        assert (first, second, third.type_name) == ("done", "done", "ConnectionError")


@pytest.mark.slow
async def test_late_forwarder_does_not_hide_restart():
    got = []

    async def forward(context):
        context.forward(later)
        await until(lambda: got)
        if len(got) == 1:
            context.send(later, "restart")

    async with alone() as cluster:
        later = cluster.system.root.spawn(Props.from_producer(lambda: KeepsFirstSender(got)))
        await cluster.subscribe("news", forward, guarantee="at_least_once")

        result = await cluster.publisher().publish("news", 1, wait_for="delivered")

        assert (got, result.failed) == ([1, 1], 0)


@GUARANTEES
async def test_forward_dropped_by_middleware_acks(guarantee):
    seen = []

    def forward(context):
        if isinstance(context.message, str):
            seen.append(context.message)
            context.forward(receiver)

    def only_b(context, target, envelope, following):
        if envelope.message == "b":
            following(context, target, envelope)

    async with alone(IMPATIENT) as cluster:
        receiver, got = spawn_inbox(cluster)
        subscriber = cluster.system.root.spawn(Props.from_function(forward).with_sender_middleware(only_b))
        await cluster.subscribe("news", subscriber, guarantee=guarantee)

        result = await cluster.publisher().publish_batch("news", ["a", "b", "c"], wait_for="delivered")

        assert (seen, got, result.failed) == (["a", "b", "c"], ["b"], 0)


async def test_handler_reading_sender_may_catch_timeout():
    got = []

    async def handler(context):
        sender = context.sender
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        got.append((context.message, sender is not None))

    async with alone(IMPATIENT) as cluster:
        await cluster.subscribe("news", handler, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch("news", [1, 2], wait_for="delivered")

        assert (got, result.failed) == ([(1, True), (2, True)], 0)


async def test_copied_headers_do_not_swap_positions():
    seen = []

    def copy_headers(context, target, envelope, following):
        following(context, target, envelope._replace(headers={**context.headers, "tenant": "a"}))

    def note(context):
        if context.message == "line":
            seen.append((TopicMessage.of(context), context.headers["tenant"]))

    def split(context):
        if context.message == "order":
            context.send(receiver, "line")

    async with alone() as cluster:
        receiver = cluster.system.root.spawn(Props.from_function(note))
        splitter = cluster.system.root.spawn(Props.from_function(split).with_sender_middleware(copy_headers))
        await cluster.subscribe("news", splitter)

        await cluster.publisher().publish("news", "order")

        await until(lambda: seen)
        assert seen == [(None, "a")]


async def _keep_sender_of_the_first(cluster: Cluster, kept: list[ReplyTo], got: list[int], guarantee: Guarantee) -> PID:
    async def handler(context: Any) -> None:
        got.append(context.message)
        if context.message == 1:
            kept.append(context.sender)

    pid = await cluster.subscribe("news", handler, guarantee=guarantee)
    assert isinstance(pid, PID)
    return pid


@GUARANTEES
async def test_missing_reply_costs_one_message(guarantee: Guarantee):
    kept: list[ReplyTo] = []
    got: list[int] = []
    async with alone(IMPATIENT) as cluster:
        await _keep_sender_of_the_first(cluster, kept, got, guarantee)
        letters = Collector()
        await cluster.subscribe("dead-letters", letters)

        result = await cluster.publisher().publish_batch("news", [1, 2, 3], wait_for="delivered")
        await cluster.publisher().publish("news", 4, wait_for="delivered")

        (failure,) = result.failures
        assert (failure.sequence, failure.count) == (1, 1)
        assert "must reply" in failure.text
        assert got == ([1, 1, 2, 3, 4] if guarantee == "at_least_once" else [1, 2, 3, 4])
        await until(lambda: letters.count or guarantee == "at_most_once")
        assert [letter.message for letter in letters.messages] == [1] * (guarantee == "at_least_once")


@pytest.mark.slow
async def test_silent_remote_actor_blocks_nothing():
    kept: list[ReplyTo] = []
    got: list[int] = []

    def keep(context: Any) -> None:
        if isinstance(context.message, int):
            got.append(context.message)
            kept.append(context.sender)

    async with several(2, config=IMPATIENT) as cluster:
        here, there = cluster.members
        router = here.system.root.spawn(group([there.system.root.spawn(Props.from_function(keep))], RoundRobin()))
        await here.subscribe("news", router)

        for number in (1, 2, 3):
            await here.publisher().publish("news", number, wait_for="delivered")

        assert got == [1, 2, 3]


@GUARANTEES
async def test_held_sender_acks_on_reply(guarantee: Guarantee):
    kept: list[ReplyTo] = []
    got: list[int] = []
    async with alone() as cluster:
        await _keep_sender_of_the_first(cluster, kept, got, guarantee)
        publishing = asyncio.create_task(cluster.publisher().publish("news", 1, wait_for="delivered"))
        await until(lambda: kept)
        assert not publishing.done()

        kept[0].reply("written")

        assert (await publishing).failed == 0
        assert got == [1]


@GUARANTEES
@pytest.mark.parametrize("is_router", [False, True])
async def test_dead_forward_target_keeps_subscription(guarantee: Guarantee, is_router: bool):
    async with alone(IMPATIENT) as cluster:
        root, publisher = cluster.system.root, cluster.publisher()
        (worker, _), (next_worker, got) = spawn_inbox(cluster), spawn_inbox(cluster)
        await root.stop_and_wait(worker)

        def forward(context: Any) -> None:
            if isinstance(context.message, str):
                context.forward(worker)

        subscriber = root.spawn(group([worker], RoundRobin()) if is_router else Props.from_function(forward))
        await cluster.subscribe("news", subscriber, guarantee=guarantee)

        first = await publisher.publish("news", "a", wait_for="delivered")
        worker = next_worker
        root.send(subscriber, AddRoutee(worker))
        await publisher.publish("news", "b", wait_for="delivered")

        assert (first.failed, got) == (1, ["b"])


async def test_only_failed_forward_is_dead_lettered():
    async with alone(IMPATIENT) as cluster:
        worker, _ = spawn_inbox(cluster)
        await cluster.system.root.stop_and_wait(worker)
        letters: list[Any] = []
        handled: list[str] = []

        async def collect(context: Any) -> None:
            letters.append(context.message)

        async def handler(context: Any) -> None:
            if context.message == "forwarded":
                context.forward(worker)
            else:
                handled.append(context.message)

        await cluster.subscribe("dead-letters", collect)
        await cluster.subscribe("news", handler, guarantee="at_least_once")

        await cluster.publisher().publish_batch("news", ["a", "forwarded", "b", "c"], wait_for="delivered")
        await until(lambda: letters)

        assert handled == ["a", "b", "c"]
        assert [(letter.message, letter.outcome) for letter in letters] == [("forwarded", Outcome.RAN)]
