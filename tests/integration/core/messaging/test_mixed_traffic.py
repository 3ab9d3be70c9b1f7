"""A random mix of calls, messages, failures and deactivations while a member leaves."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    PID,
    Cluster,
    Context,
    Grain,
    GrainError,
    Props,
    RequestError,
    StreamLostError,
    Topics,
    idempotent,
    oneway,
    readonly,
    reentrant,
)
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.actor.router import RoundRobin, pool
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import subscribe_as_stored
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

CALLS = 400
GRAINS = 8
AT_ONCE = 25


@dataclass
class News:
    """A message that its sender and its receivers change."""

    numbers: list[int]


class UnprintableError(Exception):
    def __repr__(self) -> str:
        raise RuntimeError("it has no text")

    __str__ = __repr__


class Book:
    """A record of the work of all activations of all grains."""

    def __init__(self) -> None:
        self.ran: Counter[int] = Counter()
        self.withdrawn: set[int] = set()
        """Calls that their callers have given up: each has run once or never."""
        self.published: list[int] = []
        self.refused: set[tuple[str, int]] = set()
        self.heard: dict[str, list[int]] = {"subscriber 1": [], "subscriber 2": [], "batching actor": []}
        self.clerks: list[PID] = []


book = Book()


class Desk(Grain):
    """Notes what it was asked for, and passes some of it on."""

    async def add(self, number: int) -> int:
        book.ran[number] += 1
        if number % 3 == 0:
            await asyncio.sleep(0.001)
        return number

    @idempotent
    async def put(self, number: int) -> int:
        return await self.add(number)

    @readonly
    async def look(self, number: int) -> int:
        return await self.add(number)

    @reentrant
    async def wait(self, number: int) -> int:
        return await self.add(number)

    @oneway
    async def note(self, news: News) -> None:
        await self.add(news.numbers.pop())

    async def read(self, news: News) -> News:
        await self.add(news.numbers[0])
        news.numbers.append(-1)
        return news

    async def fail(self, number: int) -> int:
        await self.add(number)
        raise [GrainError("not today"), GeneratorExit(), UnprintableError(), asyncio.CancelledError()][number % 4]

    async def end(self, number: int) -> int:
        self.context.deactivate()
        return await self.add(number)

    async def count(self, number: int) -> AsyncIterator[News]:
        book.ran[number] += 1
        news = News([number])
        for _ in range(number % 5):
            await asyncio.sleep(0.001)
            yield news
            news.numbers[0] += 1

    async def tell(self, number: int, other: str) -> int:
        news = News([number])
        telling = self.context.grain(Desk, other).note(news)
        news.numbers.clear()
        await telling
        return number

    async def publish(self, number: int) -> int:
        news = News([number])
        publishing = self.context.cluster.publisher().publish("news", news)
        news.numbers.clear()
        await publishing
        return number

    async def on_receive(self, message: Any) -> Any:
        """Answer a request; or hear of a topic's message, after a failure now and then."""
        if not isinstance(message, News):
            return None
        number, name = message.numbers.pop(), self.context.identity
        if name not in book.heard:
            return await self.add(number)
        if number % 7 == 0 and (name, number) not in book.refused:
            book.refused.add((name, number))
            raise UnprintableError
        assert self.context.sender is not None  # reading the sender must not block the next message
        book.heard[name].append(number)
        return None


def numbers_in(message: object) -> list[int]:
    """Take the numbers out of a message or a batch."""
    messages = message.messages if isinstance(message, MessageBatch) else [message]
    return [one.numbers.pop() for one in messages if isinstance(one, News)]


async def clerk(context: Context) -> str:
    """A plain actor that notes what it gets."""
    book.ran.update(numbers_in(context.message))
    await asyncio.sleep(0)
    return "noted"


async def collector(context: Context) -> None:
    book.heard["batching actor"] += numbers_in(context.message)


# --- the callers ----------------------------------------------------------------------------------------------


async def _call(member: Cluster, draw: random.Random, number: int) -> None:
    desk = _desk(member, draw)
    assert await draw.choice([desk.add, desk.put, desk.look, desk.wait, desk.end])(number) == number


async def _call_twice_with_a_key(member: Cluster, draw: random.Random, number: int) -> None:
    desk = member.grain(Desk, f"keeper {draw.randrange(GRAINS)}", timeout=30, idempotency_key=f"{number}")
    assert await asyncio.gather(desk.add(number), desk.add(number)) == [number, number]


async def _send_what_changes(member: Cluster, draw: random.Random, number: int) -> None:
    news = News([number])
    reading = asyncio.create_task(_desk(member, draw).read(news))
    news.numbers.clear()
    assert (await reading).numbers == [number, -1]


async def _request_with_a_message(member: Cluster, draw: random.Random, number: int) -> None:
    news = News([number])
    asking = asyncio.create_task(member.request(f"{draw.randrange(GRAINS)}", "desk", news, 30))
    news.numbers.clear()
    assert await asking == number


async def _give_up(member: Cluster, draw: random.Random, number: int) -> None:
    book.withdrawn.add(number)
    with suppress(TimeoutError, RequestError):
        await asyncio.wait_for(_desk(member, draw).add(number), draw.choice([0, 0.0005, 0.002]))


async def _fail(member: Cluster, draw: random.Random, number: int) -> None:
    with pytest.raises(GrainError):
        await _desk(member, draw).fail(number)


async def _read_a_stream_in_steps(member: Cluster, draw: random.Random, number: int) -> None:
    items = _desk(member, draw).count(number)
    got: list[int] = []
    try:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.002):
                    got += (await anext(items)).numbers
    except StopAsyncIteration:
        assert got == list(range(number, number + number % 5))
    except StreamLostError:  # another call deactivated the grain, perhaps before the stream started
        book.ran[number] = 1


async def _tell(member: Cluster, draw: random.Random, number: int) -> None:
    desk = _desk(member, draw)
    if draw.random() < 0.5:
        await desk.note(News([number]))
    else:
        assert await desk.tell(number, f"{draw.randrange(GRAINS)}") == number


async def _send_to_an_actor(member: Cluster, draw: random.Random, number: int) -> None:
    root, news = member.system.root, News([number])
    sending = draw.choice([root.send, root.send_wait, root.request_async])(draw.choice(book.clerks), news)
    news.numbers.clear()
    if sending is not None:
        await sending


async def _publish(member: Cluster, draw: random.Random, number: int) -> None:
    if draw.random() < 0.5:
        await _desk(member, draw).publish(number)
    else:
        async with member.batching_producer("news") as producer:
            news = News([number])
            produced = producer.produce(news)
            news.numbers.clear()
            await produced
    book.published.append(number)


def _desk(member: Cluster, draw: random.Random) -> Desk:
    return member.grain(Desk, f"{draw.randrange(GRAINS)}", timeout=30)


KINDS: list[Callable[[Cluster, random.Random, int], Awaitable[None]]] = [
    _call, _call, _call_twice_with_a_key, _send_what_changes, _request_with_a_message, _give_up, _fail,
    _read_a_stream_in_steps, _tell, _send_to_an_actor, _publish, _publish,
]  # fmt: skip


@pytest.mark.parametrize("is_kept", [False, True])
async def test_traffic_is_intact_during_shutdown(seed: int, monkeypatch: pytest.MonkeyPatch, *, is_kept: bool):
    monkeypatch.setitem(globals(), "book", Book())
    draw = random.Random(seed)
    keep = {"news": timedelta(hours=1)} if is_kept else {}
    async with cluster_of(
        3, kinds=[Desk], messages=[News], extensions=lambda: [Topics(keep=keep)], seed=seed
    ) as cluster:
        first = cluster.members[0]
        spawn, plain = first.system.root.spawn, Props.from_function(clerk)
        roomy = plain.with_mailbox(bounded(CALLS, "wait"))
        book.clerks = [spawn(plain), spawn(plain.with_mailbox(batching(5))), spawn(pool(roomy, 3, RoundRobin()))]
        in_batches = spawn(Props.from_function(collector).with_mailbox(batching(5)))
        for subscriber in (first.grain(Desk, "subscriber 1"), first.grain(Desk, "subscriber 2"), in_batches):
            await subscribe_as_stored(first, "news", subscriber, guarantee="at_least_once")
        for begin in range(0, CALLS, AT_ONCE):
            numbers = range(begin, begin + AT_ONCE)
            calls = [draw.choice(KINDS)(draw.choice(cluster.members[:2]), draw, number) for number in numbers]
            leaving = [cluster.leave(cluster.members[2])] if begin == CALLS // 2 else []
            await asyncio.gather(*leaving, *calls)

        await until(lambda: len(book.ran.keys() | book.withdrawn) + len(book.published) == CALLS)
        await until(lambda: all(len(heard) >= len(book.published) for heard in book.heard.values()))

    assert set(book.ran.values()) == {1}
    assert [sorted(heard) for heard in book.heard.values()] == [sorted(book.published)] * 3
