"""A grain's guarantees while reentrant methods, streams and callbacks run concurrently with its turns."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

import pytest

from dbgrains import (
    ActorSystem,
    Cluster,
    ClusterConfig,
    ClusterKind,
    DeadLetter,
    Grain,
    GrainError,
    Props,
    Started,
    Stopped,
    oneway,
    readonly,
    reentrant,
)
from dbgrains.actor.mailbox.batching import batching
from dbgrains.errors import DbgrainsError, RequestTimeoutError, SerializationError, StreamLostError
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.virtual_clock import VirtualClock, run
from tests.support.simulation import plain_stage, run_on_member, start_with_client


class Account(Grain):
    async def on_started(self) -> None:
        self.entries: list[int] = []
        self.me = self.context.grain(Account, self.context.identity)

    async def add(self, number: int) -> None:
        before = self.entries
        await asyncio.sleep(0.05)
        self.entries = [*before, number]

    @oneway
    async def add_later(self, number: int) -> None:
        await self.add(number)

    async def on_receive(self, number: int) -> None:
        await self.add(number)

    @reentrant
    async def work(self, told: int, added: int) -> None:
        await asyncio.sleep(0.01)
        for number in range(told):
            await self.me.add_later(number)
        await self.me.add(added)

    async def read(self) -> list[int]:
        return self.entries


@pytest.mark.parametrize("lets_in", [False, True])
def test_reentrant_self_calls_run_serially(lets_in):
    async def work(cluster):
        account = cluster.grain(Account, "a")
        await account.read()
        working = asyncio.create_task(account.work(3, 3))
        await asyncio.sleep(0.001)
        cluster.system.root.send(await cluster.get("a", "account"), 100)
        await working
        return await account.read()

    assert run_on_member(work, plain_stage(Account.kind(call_chain_reentrancy=lets_in))) == [100, 0, 1, 2, 3]


def test_plain_self_calls_lose_no_update():
    async def work(cluster):
        account = cluster.grain(Account, "a")
        await asyncio.gather(*(account.work(0, number) for number in range(10)))
        return sorted(await account.read())

    assert run_on_member(work, plain_stage(Account.kind(call_chain_reentrancy=True))) == list(range(10))


def feed_kind(life):
    class Feed(Grain):
        async def on_started(self) -> None:
            life.append("started")

        async def on_stopped(self) -> None:
            life.append("stopped")

        async def on_receive(self, waits: bool) -> None:
            async def fail_later(_):
                await asyncio.sleep(1)
                raise OSError("down")

            self.context.reenter_after(asyncio.sleep(1), fail_later if waits else lambda _: 1 / 0)

        async def items(self) -> AsyncIterator[int]:
            yield 1
            await asyncio.Event().wait()

        async def start_again(self) -> None:
            self.context.restart(RuntimeError("as after a conflict of states"))

        async def ping(self) -> None:
            pass

    return Feed


@pytest.mark.parametrize(("waits", "type_name"), [(False, "ZeroDivisionError"), (True, "OSError")])
def test_callback_error_fails_only_call(waits, type_name):
    life = []
    feed = feed_kind(life)

    async def work(cluster):
        with pytest.raises(GrainError) as raised:
            await cluster.request("a", "feed", waits)
        await cluster.grain(feed, "a").ping()
        return raised.value.type_name, list(life)

    assert run_on_member(work, plain_stage(feed)) == (type_name, ["started"])


def test_restart_ends_streams():
    life = []
    feed = feed_kind(life)

    async def work(cluster):
        grain = cluster.grain(feed, "a")
        items = grain.items()
        await anext(items)
        await grain.start_again()
        async with asyncio.timeout(1):
            with pytest.raises(StreamLostError):
                await anext(items)
        await grain.ping()
        return list(life)

    assert run_on_member(work, plain_stage(feed)) == ["started", "stopped", "started"]


@pytest.mark.slow
def test_request_during_self_call_prevents_idling():
    class Job(Grain):
        stage = "new"

        async def start(self) -> None:
            await self.context.grain(Job, self.context.identity).run()

        @oneway
        async def run(self) -> None:
            self.stage = "running"
            await asyncio.sleep(100)
            self.stage = "done"

        @reentrant
        async def progress(self) -> str:
            return self.stage

    async def work(cluster):
        job = cluster.grain(Job, "a")
        await job.start()
        for _ in range(7):
            await asyncio.sleep(19)
            stage = await job.progress()
        return stage

    assert run_on_member(work, plain_stage(Job.kind(idle_timeout_s=30))) == "done"


@pytest.mark.parametrize("way", ["batches", "middleware", "new headers", "callbacks", "reentrant calls"])
def test_self_calls_do_not_prevent_idling(way):
    ended = []

    class Plain:
        def receive(self, context):
            if isinstance(context.message, Stopped):
                ended.append(way)
            elif isinstance(context.message, Started) and way == "callbacks":
                self.repeat(context)
            elif isinstance(context.message, Started):
                context.timers.send_repeatedly(1, context.self, "tick")

        def repeat(self, context):
            async def again(_):
                await asyncio.sleep(0.1)
                self.repeat(context)

            context.reenter_after(asyncio.sleep(1), again)

    class Busy(Grain):
        async def on_started(self) -> None:
            self.context.timers.send_repeatedly(1, self.context.self, "tick")

        async def on_receive(self, _: str) -> None:
            await self.context.grain(Busy, self.context.identity).flush()

        @oneway
        @reentrant
        async def flush(self) -> None:
            await asyncio.sleep(0.01)

        async def on_stopped(self) -> None:
            ended.append(way)

    props = Props.from_producer(Plain)
    if way == "batches":
        props = props.with_mailbox(batching(5))
    elif way == "middleware":
        props = props.with_sender_middleware(lambda context, to, sent, go: go(context, to, sent.with_header("a", "b")))
    elif way == "new headers":
        props = props.with_sender_middleware(lambda context, to, sent, go: go(context, to, sent._replace(headers={})))
    is_typed = way == "reentrant calls"

    async def work(cluster):
        await cluster.get("a", "busy")
        await asyncio.sleep(30)
        return list(ended)

    kind = Busy.kind(idle_timeout_s=10) if is_typed else ClusterKind("busy", props, idle_timeout_s=10)
    assert run_on_member(work, plain_stage(kind)) == [way]


def test_timers_aligned_with_sweep_allow_idling():
    ended = []

    class Poller(Grain):
        async def on_started(self) -> None:
            self.context.timers.send_repeatedly(1, self.context.self, "tick")

        async def on_receive(self, message) -> None:
            await asyncio.sleep(0.2)

        async def on_stopped(self) -> None:
            ended.append(self.context.identity)

    async def work(cluster):
        for number in range(20):
            await cluster.get(str(number), "poller")
            await asyncio.sleep(0.05)
        await asyncio.sleep(40)
        return len(ended)

    assert run_on_member(work, plain_stage(Poller.kind(idle_timeout_s=8))) == 20


def test_quiet_stream_outlasts_opening_deadline():
    class Relay(Grain):
        async def items(self) -> AsyncIterator[int]:
            await asyncio.sleep(3)
            yield 1

        async def follow(self) -> None:
            async def read():
                return [item async for item in self.context.grain(Relay, "source").items()]

            self.reading = asyncio.create_task(read())
            await asyncio.sleep(0.1)

        async def result(self) -> list[int]:
            return await self.reading

    async def work(cluster):
        await cluster.grain(Relay, "reader", timeout=1).follow()
        return await cluster.grain(Relay, "reader").result()

    assert run_on_member(work, plain_stage(Relay)) == [1]


@pytest.mark.parametrize(("pause_s", "gives_up"), [(0.05, "cancel"), (0.05, "deadline"), (1000, "deadline")])
def test_stream_read_inherits_caller_deadline(pause_s, gives_up):
    errors = []

    class Relay(Grain):
        async def items(self) -> AsyncIterator[int]:
            while True:
                yield 1
                await asyncio.sleep(pause_s)

        async def read(self) -> None:
            try:
                async for _ in self.context.grain(Relay, "source").items():
                    pass
            except DbgrainsError as error:
                errors.append(error.__cause__ or error)

    async def work(cluster):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5 if gives_up == "cancel" else None):
                await cluster.grain(Relay, "reader", timeout=1).read()
        await asyncio.sleep(1 + cluster.config.request_timeout_s)  # the grace period

    run_on_member(work, plain_stage(Relay))

    assert [type(error) for error in errors] == [RequestTimeoutError]


@pytest.mark.parametrize("names", ["a", "ab"])
def test_one_way_loops_do_not_delay_shutdown(names):
    steps = []

    class Job(Grain):
        @oneway
        async def step(self, number: int) -> None:
            steps.append(number)
            await asyncio.sleep(0.05)
            for name in names if number < 100 else ():
                if name != self.context.identity or len(names) == 1:
                    await self.context.grain(Job, name).step(number + 1)

    async def scenario(sim):
        await sim.open_database()
        first = await sim.add_member("first")
        for name in names:
            await first.process.run(first.cluster.grain(Job, name).step(0))
        await sim.add_member("second")
        await sim.sleep(1)
        began = sim.now
        await first.leave()
        took_s = sim.now - began
        await sim.sleep(10)
        return took_s

    assert Simulation(Stage(kinds=lambda _: [Job], config=ClusterConfig())).run(scenario) < 1
    assert sorted(steps) == sorted([*range(101)] * len(names))


@pytest.mark.parametrize("after_s", [0.0001, 0.0003, 0.0005, 0.001, 0.002, 0.003, 0.005])
def test_abandoned_opening_stream_takes_no_items(after_s):
    class Jobs(Grain):
        async def on_started(self) -> None:
            self.queue = asyncio.Queue()

        async def put(self, numbers: list[int]) -> None:
            for number in numbers:
                self.queue.put_nowait(number)

        async def feed(self) -> AsyncIterator[int]:
            while True:
                yield await self.queue.get()

    async def work(jobs):
        await jobs.put([])
        async with aclosing(jobs.feed()) as items:
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(items), after_s)
        await asyncio.sleep(1)
        await jobs.put([1, 2])
        async with aclosing(jobs.feed()) as items, asyncio.timeout(5):
            return [await anext(items), await anext(items)]

    async def scenario(sim):
        client = await start_with_client(sim, ["a"], client="web")
        return await client.process.run(work(client.cluster.grain(Jobs, "one")))

    assert Simulation(Stage(kinds=lambda _: [Jobs], config=ClusterConfig()), seed=1).run(scenario) == [1, 2]


def test_stuck_stream_close_allows_final_save():
    saved = []

    class Feed(Grain):
        async def end(self) -> None:
            self.context.deactivate()

        async def on_stopping(self) -> None:
            saved.append(self.context.token)

        async def feed(self) -> AsyncIterator[int]:
            try:
                yield self.context.token
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(15)

    async def work(cluster):
        feed = cluster.grain(Feed, "one", timeout=60)
        token = await anext(items := feed.feed())
        await feed.end()
        await feed.end()
        await items.aclose()
        return token

    assert run_on_member(work, plain_stage(Feed)) == saved[0]


def test_keyed_retries_prevent_idling():
    paid = []

    class Till(Grain):
        async def pay(self) -> None:
            paid.append(1)

    async def work(cluster):
        for _ in range(20):
            await cluster.grain(Till, "one", idempotency_key="once").pay()
            await asyncio.sleep(1)

    run_on_member(work, plain_stage(Till.kind(idle_timeout_s=5)))

    assert paid == [1]


def test_stream_starts_after_first_read_times_out():
    class Room(Grain):
        async def on_started(self) -> None:
            self.listeners = []
            await asyncio.sleep(2)

        async def say(self, text: str) -> None:
            for queue in self.listeners:
                queue.put_nowait(text)

        async def listen(self) -> AsyncIterator[str]:
            self.listeners.append(queue := asyncio.Queue())
            yield await queue.get()

    async def work(cluster):
        room = cluster.grain(Room, "one")
        with suppress(TimeoutError):
            await asyncio.wait_for(anext(items := room.listen()), 1)
        await asyncio.sleep(3)
        await room.say("hello")
        return await asyncio.wait_for(anext(items), 1)

    assert run_on_member(work, plain_stage(Room)) == "hello"


def test_cancelled_task_closes_its_stream():
    closed = asyncio.Event()

    class Feed(Grain):
        async def items(self) -> AsyncIterator[int]:
            try:
                yield 1
                await asyncio.Event().wait()
            finally:
                closed.set()

    async def read(feed):
        async for _ in feed.items():
            pass

    async def work(cluster):
        task = asyncio.create_task(read(cluster.grain(Feed, "one")))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.sleep(1)
        return task.cancelled(), closed.is_set()

    assert run_on_member(work, plain_stage(Feed)) == (True, True)


def test_failed_start_dead_letters_forwarded_request():
    starts, dead = [], []

    class Audit(Grain):
        async def on_started(self) -> None:
            starts.append(1)
            if len(starts) > 1:
                raise ValueError("no database")

        async def on_receive(self, message: str) -> None:
            self.context.deactivate()

        async def on_stopping(self) -> None:
            await asyncio.sleep(1)

    async def work(cluster):
        cluster.system.event_stream.subscribe(DeadLetter, lambda letter: dead.append(letter.message))
        root, audit = cluster.system.root, await cluster.get("one", "audit")

        def end_and_forward(context):
            context.send(audit, "end")
            context.forward(audit)
            return "ok"

        front = root.spawn(Props.from_function(end_and_forward, messages_only=True))
        assert await root.request_async(front, "order") == "ok"
        await asyncio.sleep(3)

    run_on_member(work, plain_stage(Audit))

    assert dead == ["order"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["write", "tell"])
def test_queued_call_keeps_order_in_lapsed_lease(seed, method):
    writes = []

    class Document(Grain):
        @readonly
        async def read_until_lapse(self) -> None:
            while self.context.may_act:
                await asyncio.sleep(0.01)

        async def write(self, number: int) -> None:
            writes.append(number)

        @oneway
        async def tell(self, number: int) -> None:
            writes.append(number)

    async def scenario(sim):
        await sim.open_database()
        member, client = await sim.add_member("a"), await sim.add_client("c")
        document = client.cluster.grain(Document, "d", timeout=10)
        await client.process.run(document.write(0))

        async def calls():
            await asyncio.gather(document.read_until_lapse(), *map(getattr(document, method), (1, 2, 3)))

        member.link.is_cut = True
        calling = client.spawn(calls())
        await sim.until(lambda: not member.active("document")["d"].may_act)
        await sim.sleep(0.2)
        member.link.is_cut = False
        await sim.until(lambda: calling.done() and len(writes) == 4)

    Simulation(Stage(kinds=lambda _: [Document], config=ClusterConfig()), seed=seed).run(scenario)

    assert writes == [0, 1, 2, 3]


def test_abandoned_call_stops_interface_stream():
    class FeedInterface(Grain, ABC, kind="feed"):
        @abstractmethod
        async def items(self) -> AsyncIterator[int]:
            yield 0

    class Feed(Grain):
        async def items(self) -> AsyncIterator[int]:
            yield 1
            await asyncio.sleep(1000)

        async def read(self) -> None:
            async for _ in self.context.grain(FeedInterface, "source").items():
                pass

        async def ping(self) -> str:
            return "pong"

    async def work(cluster):
        with pytest.raises(DbgrainsError):
            await cluster.grain(Feed, "reader", timeout=1).read()
        return await cluster.grain(Feed, "reader", timeout=5).ping()

    assert run_on_member(work, plain_stage(Feed)) == "pong"


@pytest.mark.parametrize("has_lease", [True, False])
def test_own_stream_does_not_prevent_idling(has_lease):
    ended, read = [], []

    class Clock(Grain):
        async def begin(self) -> None:
            self.context.timers.send_repeatedly(1, self.context.self, "tick")

        async def items(self) -> AsyncIterator[int]:
            yield 1

        async def on_receive(self, message) -> None:
            self.reading = asyncio.create_task(self._read())

        async def _read(self) -> None:
            await asyncio.sleep(0.1)
            read.extend([item async for item in self.context.grain(Clock, "one").items()])

        async def on_stopped(self) -> None:
            self.reading.cancel()  # or its call would start the grain again
            ended.append(True)

    async def work(cluster):
        await cluster.grain(Clock, "one").begin()
        await asyncio.sleep(30)
        return list(ended)

    async def alone():
        async with Cluster("test", kinds=[kind], system=ActorSystem("test", clock=VirtualClock())) as cluster:
            return await work(cluster)

    kind = Clock.kind(idle_timeout_s=5)

    assert (run_on_member(work, plain_stage(kind)) if has_lease else run(alone())) == [True]
    assert len(read) >= 4


def test_serialization_error_in_stream_fails_method():
    class Feed(Grain):
        async def items(self) -> AsyncIterator[int]:
            yield 1
            raise SerializationError("of another call")

    async def work(cluster):
        with pytest.raises(GrainError, match="SerializationError: of another call"):
            async for _ in cluster.grain(Feed, "one").items():
                pass

    run_on_member(work, plain_stage(Feed))


@pytest.mark.parametrize("how", ["method", "beside", "message"])
def test_error_after_response_is_logged(how, caplog):
    class Desk(Grain):
        async def method(self) -> int:
            await asyncio.sleep(1)
            self.context.respond(1)
            raise GrainError("after the answer")

        @reentrant
        async def beside(self) -> int:
            return await self.method()

        async def on_receive(self, message):
            await self.method()

    async def work(cluster):
        desk = cluster.grain(Desk, "one")
        return await (cluster.request("one", "desk", "job") if how == "message" else getattr(desk, how)())

    assert run_on_member(work, plain_stage(Desk)) == 1
    assert "after the answer" in caplog.text


def test_error_of_abandoned_call_is_logged(caplog):
    class Desk(Grain):
        async def sign(self) -> None:
            await asyncio.sleep(2)
            raise GrainError("too late to be heard")

    async def work(cluster):
        with pytest.raises(RequestTimeoutError):
            await cluster.grain(Desk, "one", timeout=1).sign()
        await asyncio.sleep(2)

    run_on_member(work, plain_stage(Desk))

    assert "too late to be heard" in caplog.text
