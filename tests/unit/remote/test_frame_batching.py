"""Which requests and responses are batched into a frame, and which are sent immediately."""

import asyncio
import time
from collections.abc import Sequence

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.process import ReplyTo
from tests.support.peers import Call, Peer, Peers
from tests.support.waiting import until

FOREVER_S = 100_000.0


class Slow:
    """Actors of a peer that answer when they are released, each by its message."""

    def __init__(self, peer: Peer) -> None:
        self.arrived: list[object] = []
        self._releases: dict[object, asyncio.Event] = {}
        self._pids = [peer.spawn(f"slow {number}", self._answer) for number in range(70)]

    def ask(self, caller: Peer, messages: Sequence[int | bytes]) -> list[Call]:
        first = len(self._releases)
        self._releases |= {message: asyncio.Event() for message in messages}
        return [caller.ask(pid, message) for pid, message in zip(self._pids[first:], messages, strict=False)]

    def release(self, *messages: object) -> None:
        """Answer these, or all."""
        for message in messages or self._releases:
            self._releases[message].set()

    async def _answer(self, context: ActorCell) -> None:
        if isinstance(context.sender, ReplyTo):
            self.arrived.append(context.message)
            await self._releases[context.message].wait()
            context.respond(context.message)


async def test_requests_batch_until_reply(peers: Peers):
    a, b = await peers.start("a", frame_wait_s=FOREVER_S), await peers.start("b")
    slow = Slow(b)
    calls = slow.ask(a, range(5))
    await until(lambda: len(slow.arrived) == 5)

    for number in range(5, 9):
        calls += slow.ask(a, [number])
        await rounds(20)
    assert len(slow.arrived) == 5  # four requests are buffered
    calls += slow.ask(a, [9])
    await until(lambda: len(slow.arrived) == 10)  # a batch as large as the previous one is sent immediately
    calls += slow.ask(a, [10])
    await rounds(20)
    assert len(slow.arrived) == 10
    slow.release()

    assert [await call.answer() for call in calls] == list(range(11))  # a response flushes the last request


async def test_burst_leaves_in_parts_and_its_rest_does_not_wait(peers: Peers):
    a, b = await peers.start("a", frame_wait_s=FOREVER_S), await peers.start("b")
    slow = Slow(b)
    await a.ask(b.echo(), "connects").answer()
    before = a.remote.statistics.frames_sent

    calls = slow.ask(a, range(70))

    await until(lambda: len(slow.arrived) == 70)
    assert a.remote.statistics.frames_sent == before + 3
    assert slow.arrived == list(range(70))
    slow.release()
    assert [await call.answer() for call in calls] == list(range(70))


async def test_new_stream_resets_pacing(peers: Peers):
    a, b = await peers.start("a", frame_wait_s=FOREVER_S), await peers.start("b")
    slow, echo = Slow(b), b.echo()
    lost = slow.ask(a, range(5))
    await until(lambda: len(slow.arrived) == 5)
    waiting = a.ask(echo, "waits for others")
    await rounds(20)
    assert waiting.is_waiting

    peers.network.break_streams("b")

    assert await waiting.answer() == "waits for others"
    assert await a.ask(echo, "alone").answer() == "alone"
    assert not any(call.is_waiting for call in lost)
    slow.release()


async def test_reply_releases_from_any_row(peers: Peers):
    a, b = await peers.start("a", frame_wait_s=FOREVER_S), await peers.start("b")
    slow = Slow(b)
    calls = slow.ask(a, [0])
    await until(lambda: len(slow.arrived) == 1)
    calls += slow.ask(a, range(1, 6))
    await until(lambda: len(slow.arrived) == 6)

    slow.release(3, 0)  # one frame: the older request is answered last
    calls += slow.ask(a, [6])

    await until(lambda: 6 in slow.arrived)
    slow.release()
    assert [await call.answer() for call in calls] == list(range(7))


async def test_full_frame_does_not_wait(peers: Peers):
    a, b = await peers.start("a", frame_wait_s=FOREVER_S, frame_bytes_max=1000), await peers.start("b")
    slow = Slow(b)
    calls = slow.ask(a, range(5))
    await until(lambda: len(slow.arrived) == 5)

    calls += slow.ask(a, [b"x" * 600])
    await rounds(20)
    assert len(slow.arrived) == 5
    calls += slow.ask(a, [b"y" * 600])

    await until(lambda: len(slow.arrived) == 7)
    slow.release()
    assert [await call.answer() for call in calls] == [*range(5), b"x" * 600, b"y" * 600]


async def test_replies_skip_cpu_bound_turns(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    turns = [asyncio.Event() for _ in range(9)]
    arrived: list[int] = []

    async def answer(context: ActorCell) -> None:
        if isinstance(context.sender, ReplyTo):
            number = int(context.message)
            arrived.append(number)
            await turns[number].wait()
            time.sleep(0.003)  # noqa: ASYNC251  what such a turn does
            context.respond(number)
            turns[number + 1].set()

    calls = [a.ask(b.spawn(f"busy {number}", answer), number) for number in range(8)]
    await until(lambda: len(arrived) == 8)
    before = b.remote.statistics.frames_sent
    turns[0].set()

    assert [await call.answer() for call in calls] == list(range(8))
    assert b.remote.statistics.frames_sent - before > 2


async def rounds(count: int) -> None:
    """Wait for some event-loop iterations."""
    for _ in range(count):
        await asyncio.sleep(0)
