"""Randomized test of the invariants of `lifecycle`, `cell`, `turns` and `workers`.

Trees of actors (sync, async, waiting; bounded, fenced, variously supervised) randomly send, request, respond late,
fail, stop, restart, spawn and watch. Each actor checks what it observes. The whole tree is checked when all actors are
idle, and after they have stopped. The seed reproduces a run.
"""

import asyncio
import re
from collections import defaultdict
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from dbgrains.actor.cells.actor_cell import ActorCell, start_cell
from dbgrains.actor.context import Context
from dbgrains.actor.fence import Fence
from dbgrains.actor.mailbox import Overflow, bounded
from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.actor.props import Props
from dbgrains.actor.reply import FencedReply
from dbgrains.actor.supervision import AllForOne, AlwaysRestart, Directive, ExponentialBackoff, OneForOne
from dbgrains.actor.system import ActorSystem
from dbgrains.config import ActorSystemConfig
from dbgrains.errors import DbgrainsError, FencedError, NoReplyError, RequestError
from dbgrains.util.clock import SystemClock
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ACTORS_MAX = 60
LETTERS = {Started: "S", Stopping: "g", Stopped: "p", Restarting: "R"}
LIFE = re.compile(r"(S[mT]*(RS[mT]*)*(g?p|R))?")
"""Started first; nothing between Restarting and the next Started; Stopping, unless the fence is shut; Stopped, once;
nothing more.

An actor that is stopped before its Started turn hears of nothing, neither the first time nor after a restart.
"""


@dataclass(frozen=True)
class Note:
    """A numbered message of one sender to one target; what shall be done is drawn when it arrives."""

    sender: str
    target: str
    number: int


class Spy(ReplyTo):
    """The waiting side of a request that counts what it is told."""

    def __init__(self, forest: ActorForest) -> None:
        self.answers: list[object] = []
        self.is_promised = False
        """A later turn will answer."""
        forest.spies.append(self)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.answers.append(message)

    def fail(self, error: DbgrainsError) -> None:
        assert isinstance(error, DbgrainsError)
        self.answers.append(error)

    def pid(self) -> PID:
        raise AssertionError("nobody should need it")


class ActorForest:
    """State that the actors of one run share."""

    def __init__(self, system: ActorSystem, seed: int) -> None:
        self.system = system
        self.random = Random(seed)
        self.lives: dict[str, list[str]] = defaultdict(list)
        self.nodes: dict[str, Node] = {}
        self.parents: dict[str, str] = {}
        self.pids: list[PID] = []
        self.numbers: dict[tuple[str, str], int] = defaultdict(int)
        self.seen: dict[tuple[str, str], int] = defaultdict(lambda: -1)
        self.spies: list[Spy] = []
        self.requests: list[asyncio.Future[Any]] = []
        self.broken: list[str] = []
        self.forwarded: set[Note] = set()
        """Notes that may arrive in another order than they were sent in."""
        self.is_calm = False
        """Whether actors must start nothing new."""
        self.fences = [Fence(SystemClock().boottime, float("inf")) for _ in range(2)]

    def check(self, holds: bool, text: str) -> None:
        if not holds:
            self.broken.append(text)

    def props(self) -> Props:
        random = self.random
        shape = random.choice([PlainNode, QuickNode, WaitingNode, WaitingNode])
        fence = random.choice([*self.fences, None, None, None, None])
        if random.random() < 0.05:
            attempts = iter([True, random.random() < 0.5])

            def producer(context: Any) -> Node:
                if next(attempts, False):
                    raise OSError("not yet")
                return shape(self, context)
        else:

            def producer(context: Any) -> Node:
                return shape(self, context)

        props = Props.from_producer(producer).with_supervisor(
            random.choice(
                [
                    OneForOne(),
                    OneForOne(lambda _: random.choice(list(Directive))),
                    AllForOne(retries_max=3),
                    AlwaysRestart(),
                    ExponentialBackoff(first_s=0.001, max_s=0.002),
                ]
            )
        )
        if random.random() < 0.3:
            props = props.with_mailbox(bounded(3, random.choice([Overflow.ERROR, Overflow.DROP_OLDEST])))
        if fence is not None:
            props = props.with_spawner(
                lambda call: start_cell(ActorCell(call.system, call.props, call.id, call.parent, fence), call.parent)
            )
        return props

    def spawned(self, pid: PID, parent: str | None) -> None:
        self.pids.append(pid)
        if parent is not None:
            self.parents[pid.id] = parent

    def some_pid(self) -> PID:
        return self.random.choice(self.pids[-20:] if self.random.random() < 0.5 else self.pids)

    def post(self, sender: str, target: PID, asked: bool) -> None:
        """Send a numbered note with `sender` as its sender: a task outside, or an actor in its turn."""
        key = (sender, target.id)
        note = Note(sender, target.id, self.numbers[key])
        self.numbers[key] += 1
        self.system.registry.resolve(target).post_user(note, Spy(self) if asked else None)


class Node:
    """Actor of the tree."""

    def __init__(self, forest: ActorForest, cell: ActorCell) -> None:
        self.forest = forest
        self.id = cell.self.id
        self.cell = cell
        """Cell of the actor, with a fence of its own, with the fence of its parent, or without one."""
        self.busy = False
        self.watched: set[PID] = set()
        self.former_children: set[PID] = set()
        """A restart stops them without a `Terminated`."""
        predecessor = forest.nodes.get(self.id)
        if predecessor is not None:  # a restarted actor keeps its watches
            self.watched = predecessor.watched
            self.former_children = {pid for pid in self.watched if forest.parents.get(pid.id) == self.id}
        forest.nodes[self.id] = self

    def enter(self, context: Context) -> None:
        forest, message = self.forest, context.message
        forest.check(not self.busy, f"{self.id}: a turn began while another one ran")
        self.busy = True
        forest.check(forest.nodes[self.id] is self, f"{self.id}: a replaced instance got {message!r}")
        forest.lives[self.id].append(LETTERS.get(type(message), "T" if isinstance(message, Terminated) else "m"))
        fence = self.cell.fence
        if fence is not None and not isinstance(message, Stopped):
            forest.check(fence.is_open, f"{self.id}: {message!r} began although the gate was shut")
        match message:
            case Note(sender, _, number) if message not in forest.forwarded:
                key = (sender, self.id)
                forest.check(number > forest.seen[key], f"{self.id}: {number} of {sender} after {forest.seen[key]}")
                forest.seen[key] = number
            case Terminated(who=who):
                forest.check(who in self.watched, f"{self.id}: heard twice, or unasked, of {who}")
                forest.check(not _lives(forest.system, who), f"{self.id}: heard of the end of {who}, which lives")
                self.watched.discard(who)
            case Stopped():
                for child, parent in forest.parents.items():
                    if parent == self.id:
                        alive = _lives(forest.system, PID("local", child))
                        forest.check(not alive, f"{self.id} stopped before its child {child}")

    def leave(self) -> None:
        self.busy = False

    def act(self, context: Context) -> Any:
        """Do something at random; what waits is returned as a coroutine."""
        forest, random = self.forest, self.forest.random
        if forest.is_calm or not isinstance(context.message, Note | Started):
            context.cancel_receive_timeout()
            return None
        for _ in range(random.randrange(3)):
            match random.randrange(14):
                case 0 | 1 | 2:
                    forest.post(self.id, forest.some_pid(), asked=random.random() < 0.5)
                case 3 if len(forest.pids) < ACTORS_MAX:
                    forest.spawned(context.spawn(forest.props()), self.id)
                case 4:
                    context.stop(context.self if random.random() < 0.3 else forest.some_pid())
                case 5 if random.random() < 0.3:
                    context.poison(forest.some_pid())
                case 6 if isinstance(context.message, Note) or random.random() < 0.2:
                    raise random.choice([ValueError, RuntimeError, asyncio.CancelledError])("as drawn")
                case 7:
                    pid = forest.some_pid()
                    if pid.id != self.id and pid not in self.watched:
                        self.watched.add(pid)
                        context.watch(pid)
                case 8 if self.watched:
                    pid = random.choice(sorted(self.watched, key=str))
                    self.watched.discard(pid)
                    context.unwatch(pid)
                case 9:
                    if isinstance(context.message, Note) and random.random() < 0.3:
                        forest.forwarded.add(context.message)
                        context.forward(forest.some_pid())
                    else:
                        context.respond("early")
                case 10:
                    return self.later(context)
                case 11:
                    context.set_receive_timeout(random.choice([0.001, 0.01]))
                case 12:
                    context.timers.send_once(random.choice([0.0, 0.001]), context.self, "tick")
                case 13:
                    context.send(forest.some_pid(), "hello")
        return None

    def later(self, context: Context) -> Any:
        """Answer in a turn to come, if there is one."""

        def callback(done: asyncio.Future[Any]) -> object:
            self.forest.check(not self.busy, f"{self.id}: a later turn began while another one ran")
            return "late"

        context.reenter_after(_pause(self.forest.random.randrange(4)), callback)
        sender = context.sender
        spy = sender.sender if isinstance(sender, FencedReply) else sender
        if isinstance(spy, Spy) and not spy.answers and context.message not in self.forest.forwarded:
            spy.is_promised = True
        return _KEPT


_KEPT = object()


async def _pause(steps: int) -> None:
    for _ in range(steps):
        await asyncio.sleep(0)


class PlainNode(Node):
    def receive(self, context: Context) -> object:
        self.enter(context)
        try:
            return None if self.act(context) is _KEPT else "ok"
        finally:
            self.leave()


class QuickNode(Node):
    async def receive(self, context: Context) -> object:
        self.enter(context)
        try:
            return None if self.act(context) is _KEPT else "ok"
        finally:
            self.leave()


class WaitingNode(Node):
    async def receive(self, context: Context) -> object:
        self.enter(context)
        try:
            random = self.forest.random
            await _pause(random.choice([0, 0, 1, 3]))
            kept = self.act(context) is _KEPT
            if not kept and isinstance(context.message, Note) and random.random() < 0.1:
                await self.ask(context)
            await _pause(random.choice([0, 0, 1]))
            return None if kept else "ok"
        finally:
            self.leave()

    async def ask(self, context: Context) -> None:
        try:
            async with asyncio.timeout(0.02):
                await context.request_async(self.forest.some_pid(), "question", 0.01)
        except (RequestError, TimeoutError) as error:
            if isinstance(error, FencedError):
                raise


def _lives(system: ActorSystem, pid: PID) -> bool:
    cell = system.registry.get(pid.id)
    return isinstance(cell, ActorCell) and not cell.is_stopped


async def _outsider(forest: ActorForest, name: str, steps: int) -> None:
    """Send, request, stop, restart and change the fences, from a task outside any actor."""
    system, random = forest.system, forest.random
    for _ in range(steps):
        target = forest.some_pid()
        match random.randrange(12):
            case 0 | 1 | 2 | 3 | 4:
                forest.post(name, target, asked=random.random() < 0.5)
            case 5 | 6:
                request = asyncio.ensure_future(system.root.request_async(target, "question", 60.0))
                forest.requests.append(request)
                if random.random() < 0.2:
                    await asyncio.sleep(0)
                    request.cancel()
            case 7 if random.random() < 0.3:
                system.root.stop(target)
            case 8:
                cell = system.registry.get(target.id)
                if isinstance(cell, ActorCell) and random.random() < 0.3:
                    cell.cancel_turn(RequestError("drawn"))
            case 9:
                fence = random.choice(forest.fences)
                if fence.is_open:
                    fence.shut()
                else:
                    fence.extend(float("inf"))
            case 10 if len(forest.pids) < ACTORS_MAX:
                forest.spawned(system.root.spawn(forest.props()), None)
        await _pause(random.choice([0, 1, 1, 2]))


def _at_rest(forest: ActorForest) -> bool:
    cells = [cell for cell in forest.system.registry.local_processes() if isinstance(cell, ActorCell)]
    return all(cell.is_idle for cell in cells) and all(not cell._rare or not cell._rare.reentering for cell in cells)


@pytest.mark.parametrize("offset", range(25))
async def test_invariants_hold_under_random_operations(seed: int, offset: int) -> None:
    seed = (seed + offset) % 2**32
    broken_loop: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, problem: broken_loop.append(problem))
    system = ActorSystem("random", ActorSystemConfig(seed=seed, stop_timeout_s=5.0, throughput=5))
    forest = ActorForest(system, seed)
    for _ in range(5):
        forest.spawned(system.root.spawn(forest.props()), None)

    await asyncio.gather(*(_outsider(forest, f"outsider-{n}", 150) for n in range(4)))
    for fence in forest.fences:
        fence.extend(float("inf"))
    forest.is_calm = True
    await until(lambda: _at_rest(forest), 10.0)
    await _pause(5)  # a response that has arrived must still wake the requesting task

    context = f"seed {seed}"
    unanswered: list[object] = [request for request in forest.requests if not request.done()]
    unanswered += [spy for spy in forest.spies if not spy.answers]
    assert not unanswered, f"{len(unanswered)} requests have no answer ({context})"
    for spy in forest.spies:
        kept = not spy.is_promised or (spy.answers[0] != "ok" and not isinstance(spy.answers[0], NoReplyError))
        assert kept, f"promised a later answer, got {spy.answers[0]!r} ({context})"
    for id, node in forest.nodes.items():
        if _lives(system, PID("local", id)):
            unheard = [pid for pid in node.watched - node.former_children if not _lives(system, pid)]
            assert not unheard, f"{id} did not hear of {unheard} ({context})"
    await system.shutdown()
    assert forest.broken == [], context
    assert broken_loop == [], context
    for id, life in forest.lives.items():
        assert LIFE.fullmatch("".join(life)), f"{id} lived {''.join(life)} ({context})"
    assert len(system.registry) == 0
    outcomes = await asyncio.gather(*forest.requests, return_exceptions=True)
    odd = [o for o in outcomes if not isinstance(o, str | RequestError | asyncio.CancelledError)]
    assert odd == [], context
