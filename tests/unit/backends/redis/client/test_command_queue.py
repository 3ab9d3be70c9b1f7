"""Command queues, with a scripted fake in place of the Redis client."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from redis import exceptions as redis_errors

from dbgrains.backends.redis.client.command_queue import Command, CommandQueue
from dbgrains.errors import StorageUnavailableError
from dbgrains.testing import virtual_clock
from tests.support.waiting import until

TIMEOUT_S = 0.2


class Client:
    """Answers each command by calling `answer` with its words; remembers what was sent together."""

    def __init__(self, answer: Callable[[tuple[Any, ...]], Any]) -> None:
        self.answer = answer
        self.sent: list[list[tuple[Any, ...]]] = []
        self.closed = False
        self.queued: list[tuple[Any, ...]] = []

    async def execute_command(self, *words: Any) -> Any:
        self.sent.append([words])
        reply = await self._reply(words)
        if isinstance(reply, Exception):
            raise reply
        return reply

    def pipeline(self, transaction: bool) -> Pipeline:
        assert transaction is False
        return Pipeline(self)

    async def aclose(self) -> None:
        self.closed = True

    async def _reply(self, words: tuple[Any, ...]) -> Any:
        reply = self.answer(words)
        return await reply if asyncio.iscoroutine(reply) else reply


class Pipeline:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.queued: list[tuple[Any, ...]] = []

    def execute_command(self, *words: Any) -> None:
        self.queued.append(words)

    async def execute(self, raise_on_error: bool) -> list[Any]:
        assert raise_on_error is False
        self.client.sent.append(self.queued)
        return [await self.client._reply(words) for words in self.queued]


class FakeRedis:
    """A queue, the clients it made and the outcomes it told."""

    def __init__(self, answer: Callable[[tuple[Any, ...]], Any]) -> None:
        self.clients: list[Client] = []
        self.outcomes: list[BaseException | None] = []
        self.answer = answer

    def connect(self) -> Any:
        self.clients.append(Client(lambda words: self.answer(words)))
        return self.clients[-1]

    @asynccontextmanager
    async def queue(self, connections: int = 1, **settings: Any) -> AsyncIterator[CommandQueue]:
        queue = CommandQueue(
            "test",
            settings.pop("connect", self.connect),
            self.outcomes.append,
            connections=connections,
            timeout_s=TIMEOUT_S,
            **settings,
        )
        queue.start()
        try:
            yield queue
        finally:
            await queue.stop()


@pytest.mark.parametrize("sends_at_once", [True, False])
async def test_cancelled_tasks_are_replaced(sends_at_once):
    def tasks():
        return [task for task in asyncio.all_tasks() if task.get_name().startswith("redis test")]

    async with FakeRedis(lambda words: words[0] * 2).queue(connections=2) as queue:
        await queue.send(Command((1,)))
        for task in tasks():
            task.cancel()
        if not sends_at_once:
            await until(lambda: not tasks())

        assert await queue.send(Command((2,))) == 4
        await until(lambda: len(tasks()) == 2)

    assert not tasks()


async def test_commands_are_pipelined_and_replies_match():
    server = FakeRedis(lambda words: words[0] * 2)
    async with server.queue() as queue:
        answers = await asyncio.gather(*(queue.send(Command((n,))) for n in range(5)))

    assert answers == [0, 2, 4, 6, 8]
    assert server.clients[0].sent == [[(0,), (1,), (2,), (3,), (4,)]]
    assert server.clients[0].closed


async def test_pipeline_weight_is_limited():
    server = FakeRedis(lambda words: None)
    async with server.queue() as queue:
        await asyncio.gather(*(queue.send(Command((n,), weight=200)) for n in range(5)))

    assert [len(sent) for sent in server.clients[0].sent] == [2, 2, 1]


async def test_connections_run_concurrently():
    barrier = asyncio.Barrier(3)

    async def meet() -> str:
        await barrier.wait()
        return "met"

    server = FakeRedis(lambda words: meet())
    async with server.queue(connections=3) as queue:
        first = [queue.send(Command((n,), weight=512)) for n in range(3)]

        assert await asyncio.gather(*first) == ["met"] * 3

    assert len(server.clients) == 3


async def test_unknown_script_is_sent_in_full_once():
    def answer(words: tuple[Any, ...]) -> Any:
        return redis_errors.NoScriptError("no such script") if words[0] == "EVALSHA" else "done"

    server = FakeRedis(answer)
    async with server.queue() as queue:
        one = await queue.send(Command(("EVALSHA", "x"), ("EVAL", "text")))
        many = await asyncio.gather(*(queue.send(Command(("EVALSHA", n), ("EVAL", n))) for n in range(3)))

    assert one == "done"
    assert many == ["done"] * 3
    assert server.outcomes == [None, None]


async def test_error_reply_keeps_connection():
    server = FakeRedis(lambda words: redis_errors.ResponseError("WRONGTYPE"))
    async with server.queue() as queue:
        replies = [await queue.send(Command(("x",))) for _ in range(2)]

    assert all(isinstance(reply, redis_errors.ResponseError) for reply in replies)
    assert len(server.clients) == 1
    assert server.outcomes == [None, None]


async def test_lost_connection_is_replaced():
    async def lose() -> None:
        raise redis_errors.ConnectionError("lost")

    server = FakeRedis(lambda words: lose() if words == ("bad",) else "fine")
    async with server.queue() as queue:
        with pytest.raises(redis_errors.ConnectionError):
            await queue.send(Command(("bad",)))

        assert await queue.send(Command(("good",))) == "fine"

    assert [client.closed for client in server.clients] == [True, True]
    assert [type(outcome) for outcome in server.outcomes] == [redis_errors.ConnectionError, type(None)]


@pytest.mark.gate
async def test_exchange_times_out():
    server = FakeRedis(lambda words: asyncio.sleep(60) if words == ("slow",) else "fine")
    async with server.queue() as queue:
        with pytest.raises(redis_errors.TimeoutError, match=r"within 0\.2 s"):
            await queue.send(Command(("slow",)))

        assert await queue.send(Command(("good",))) == "fine"

    assert [type(outcome) for outcome in server.outcomes] == [redis_errors.TimeoutError, type(None)]


def test_commands_wait_while_queue_makes_progress():
    async def scenario() -> None:
        async with FakeRedis(lambda words: asyncio.sleep(TIMEOUT_S * 0.9, "done")).queue() as queue:
            answers = [queue.send(Command((n,), weight=512)) for n in range(10)]

            assert await asyncio.gather(*answers) == ["done"] * 10

    virtual_clock.run(scenario())


def test_stalled_queue_leaves_command_unsent():
    async def scenario() -> None:
        server = FakeRedis(lambda words: asyncio.sleep(60))
        async with server.queue() as queue:
            answers = [queue.send(Command((n,), weight=512)) for n in range(3)]
            results = await asyncio.gather(*answers, return_exceptions=True)

            assert {type(result) for result in results} == {redis_errors.TimeoutError}
            assert asyncio.get_running_loop().time() == pytest.approx(TIMEOUT_S, rel=0.1)

        assert [client.sent for client in server.clients] == [[[(0,)]]]

    virtual_clock.run(scenario())


@pytest.mark.gate
async def test_blocked_event_loop_fails_no_unsent_command():
    async with FakeRedis(lambda words: "done").queue() as queue:
        await queue.send(Command(("first",)))
        asyncio.get_running_loop().call_soon(time.sleep, 1.5 * TIMEOUT_S)

        assert await queue.send(Command(("second",))) == "done"


def test_later_commands_do_not_extend_timeout():
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        async with FakeRedis(lambda words: asyncio.sleep(60)).queue() as queue:
            queue.send(Command(("first",))).add_done_callback(lambda answer: answer.exception())
            await asyncio.sleep(TIMEOUT_S / 4)
            second = queue.send(Command(("second",)))
            await asyncio.sleep(TIMEOUT_S * 0.7)
            queue.send(Command(("third",))).add_done_callback(lambda answer: answer.exception())

            with pytest.raises(redis_errors.TimeoutError):
                await second
            assert loop.time() == pytest.approx(TIMEOUT_S * 1.25, rel=0.1)

    virtual_clock.run(scenario())


def test_large_commands_are_sent_sequentially():
    async def answer(words: tuple[Any, ...]) -> str:
        await asyncio.sleep(2 * TIMEOUT_S)
        return "stored"

    async def scenario() -> None:
        async with (server := FakeRedis(answer)).queue() as queue:
            answers = [queue.send(Command(("SET", n, bytes(10_000_000)))) for n in range(3)]

            assert await asyncio.gather(*answers) == ["stored"] * 3
            assert [len(sent) for sent in server.clients[0].sent] == [1, 1, 1]

    virtual_clock.run(scenario())


def test_large_command_gets_time_to_send():
    async def answer(words: tuple[Any, ...]) -> str:
        await asyncio.sleep(2 * TIMEOUT_S)
        return "stored"

    async def scenario() -> None:
        async with FakeRedis(answer).queue() as queue:
            assert await queue.send(Command(("SET", "picture", bytes(10_000_000)))) == "stored"
            with pytest.raises(redis_errors.TimeoutError):
                await queue.send(Command(("SET", "name", b"ada")))

    virtual_clock.run(scenario())


async def test_cancellation_keeps_replies_aligned():
    gate = asyncio.Event()

    async def answer(words: tuple[Any, ...]) -> Any:
        await gate.wait()
        return words[0]

    server = FakeRedis(answer)
    async with server.queue() as queue:
        first, second = queue.send(Command(("a",))), queue.send(Command(("b",)))
        await asyncio.sleep(0)
        first.cancel()
        gate.set()

        assert await second == "b"

    assert len(server.clients) == 1
    assert server.outcomes == [None]


async def test_abandoned_unsent_command_is_dropped():
    server = FakeRedis(lambda words: words[0])
    async with server.queue() as queue:
        first, second = queue.send(Command(("a",))), queue.send(Command(("b",)))
        first.cancel()

        assert await second == "b"

    assert server.clients[0].sent == [[("b",)]]


async def test_factory_error_propagates_and_is_retried():
    server = FakeRedis(lambda words: "fine")
    failures = [LookupError("no credentials yet")]

    def connect() -> Any:
        if failures:
            raise failures.pop()
        return server.connect()

    async with server.queue(connect=connect) as queue:
        with pytest.raises(LookupError, match="no credentials"):
            await queue.send(Command(("x",)))

        assert await queue.send(Command(("x",))) == "fine"


async def test_full_queue_rejects_newest():
    server = FakeRedis(lambda words: asyncio.sleep(60))
    async with server.queue(waiting_max=3) as queue:
        waiting = [queue.send(Command((n,), weight=512)) for n in range(3)]

        with pytest.raises(StorageUnavailableError, match="3 operations are already queued"):
            queue.send(Command((4,)))
        await queue.stop()

        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert {type(result) for result in results} == {StorageUnavailableError}
        with pytest.raises(StorageUnavailableError, match="not running"):
            queue.send(Command((5,)))


async def test_stop_survives_swallowed_cancellation():
    entered = asyncio.Event()

    async def swallow() -> None:
        entered.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise redis_errors.ConnectionError("interrupted") from None

    server = FakeRedis(lambda words: swallow())
    async with asyncio.timeout(5.0):
        async with server.queue() as queue:
            answer = queue.send(Command(("PING",)))
            await entered.wait()

    with pytest.raises(redis_errors.ConnectionError):
        await answer
    assert server.clients[0].closed


@pytest.mark.parametrize(
    ("reply", "connections"),
    [
        (b"OK", 1),
        (redis_errors.ResponseError("BUSY Redis is busy running a script."), 1),
        (redis_errors.ReadOnlyError("You can't write against a read only replica."), 2),
        (redis_errors.MasterDownError("Link with MASTER is down and replica-serve-stale-data is set to 'no'."), 2),
        (redis_errors.ResponseError("NOREPLICAS Not enough good replicas to write."), 2),
    ],
    ids=lambda value: str(value)[:20],
)
async def test_possible_failover_forces_reconnect(reply: object, connections: int):
    server = FakeRedis(lambda words: reply)
    async with server.queue() as queue:
        for _ in range(2):
            await queue.send(Command(("GET", "k")))

    assert len(server.clients) == connections
