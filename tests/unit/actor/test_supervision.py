"""Supervision: which strategy decides about a failed actor, and how the decision is carried out."""

import asyncio
import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import pytest
import structlog

from dbgrains.actor.context import Context
from dbgrains.actor.messages import STARTED, Lifecycle, Started, Stopping, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.router import RoundRobin, pool
from dbgrains.actor.supervision import (
    AllForOne,
    AlwaysRestart,
    ChildStats,
    Directive,
    ExponentialBackoff,
    OneForOne,
    Supervisor,
    SupervisorStrategy,
)
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, ConfigError, NotHereError, RequestError
from tests.support.waiting import until
from tests.unit.support.actors import Diary, cell_of, in_virtual_time, name_of


class Child:
    def __init__(self, diary: Diary, name: str) -> None:
        self.diary = diary
        self.name = name
        self.count = 0

    def receive(self, context: Context) -> object:
        self.diary(f"{self.name} {name_of(context.message)}")
        if context.message == "fail":
            self.count += 100
            raise ValueError("told to")
        self.count += 1
        return self.count


class Parent:
    """Spawns two children under the strategy of its own props; hands out their PIDs."""

    def __init__(self, diary: Diary, name: str = "parent", child: type = Child) -> None:
        self.diary = diary
        self.name = name
        self.child = child
        self.pids: list[PID] = []

    def receive(self, context: Context) -> object:
        self.diary(f"{self.name} {name_of(context.message)}")
        if name_of(context.message) == "Started":
            for name in ("a", "b"):
                props = Props.from_producer(lambda name=name: self.child(self.diary, f"{self.name}.{name}"))
                self.pids.append(context.spawn_named(props, name))
        return self.pids


async def family(system: ActorSystem, diary: Diary, strategy: SupervisorStrategy | None, guardian: Any = None) -> Any:
    props = Props.from_producer(lambda: Parent(diary))
    if strategy is not None:
        props = props.with_supervisor(strategy)
    if guardian is not None:
        props = props.with_guardian_supervisor(guardian)
    parent = system.root.spawn_named(props, "parent")
    a, b = await system.root.request_async(parent, "children")
    await until(lambda: "parent.b Started" in diary)
    return parent, a, b


async def fail(system: ActorSystem, pid: PID) -> None:
    with pytest.raises(ActorFailedError, match="told to"):
        await system.root.request_async(pid, "fail")


async def test_one_for_one_restarts_failed_child(system: ActorSystem, diary: Diary) -> None:
    _, a, b = await family(system, diary, OneForOne())
    await fail(system, a)
    await system.root.request_async(b, "hello")

    assert await system.root.request_async(a, "hello") == 2  # Started and hello: a new instance
    assert diary.of("parent.b") == ["Started", "hello"]
    assert diary.of("parent.a") == ["Started", "fail", "Restarting", "Started", "hello"]


async def test_all_for_one_restarts_siblings(system: ActorSystem, diary: Diary) -> None:
    _, a, b = await family(system, diary, AllForOne())
    await fail(system, a)
    await system.root.request_async(a, "hello")
    await until(lambda: diary.of("parent.b") == ["Started", "Restarting", "Started"])

    assert await system.root.request_async(b, "hello") == 2


async def test_resume_keeps_instance(system: ActorSystem, diary: Diary) -> None:
    _, a, _ = await family(system, diary, OneForOne(lambda _: Directive.RESUME))
    await fail(system, a)

    assert await system.root.request_async(a, "hello") == 102
    assert diary.of("parent.a") == ["Started", "fail", "hello"]


async def test_stop_directive_rejects_queued_messages(system: ActorSystem, diary: Diary) -> None:
    _, a, b = await family(system, diary, OneForOne(lambda _: Directive.STOP))
    await fail(system, a)
    with pytest.raises(NotHereError):
        await system.root.request_async(a, "hello")

    assert diary.of("parent.a") == ["Started", "fail", "Stopping", "Stopped"]
    assert await system.root.request_async(b, "hello") == 2


async def test_restart_limit_stops_child(system: ActorSystem, diary: Diary) -> None:
    _, a, _ = await family(system, diary, OneForOne(retries_max=2, window_s=60.0))
    for _ in range(3):
        await fail(system, a)
    await until(lambda: system.registry.get(a.id) is None)

    assert diary.of("parent.a").count("Started") == 3


async def test_failed_actor_waits_for_supervisor(system: ActorSystem, diary: Diary) -> None:
    _, a, _ = await family(system, diary, OneForOne())
    system.root.send(a, "fail")
    answer = system.root.request_future(a, "hello")

    assert await answer == 2
    assert diary.of("parent.a") == ["Started", "fail", "Restarting", "Started", "hello"]


async def test_escalation_fails_parent(system: ActorSystem, diary: Diary) -> None:
    parent, a, _ = await family(system, diary, OneForOne(lambda _: Directive.ESCALATE), OneForOne())
    await fail(system, a)
    await until(lambda: diary.of("parent").count("Started") == 2)
    await until(lambda: diary.of("parent.b").count("Started") == 2)

    assert diary.of("parent")[-2:] == ["Restarting", "Started"]
    assert diary.of("parent.a")[:4] == ["Started", "fail", "Stopping", "Stopped"]
    assert len(await system.root.request_async(parent, "children")) == 2


async def test_resume_after_escalation_resumes_child(system: ActorSystem, diary: Diary) -> None:
    resume = OneForOne(lambda _: Directive.RESUME)
    _, a, _ = await family(system, diary, OneForOne(lambda _: Directive.ESCALATE), resume)
    await fail(system, a)

    assert await system.root.request_async(a, "hello") == 102


async def test_escalation_past_root_stops_actor(system: ActorSystem, diary: Diary) -> None:
    escalate = OneForOne(lambda _: Directive.ESCALATE)
    parent, a, _ = await family(system, diary, escalate, escalate)
    await fail(system, a)
    await until(lambda: system.registry.get(parent.id) is None)

    assert diary.lines[-1] == "parent Stopped"


async def test_guardian_supervises_root_actors(system: ActorSystem, diary: Diary) -> None:
    guardian = AllForOne(lambda _: Directive.STOP)
    names = iter(("a", "b", "c"))
    props = Props.from_producer(lambda: Child(diary, next(names))).with_guardian_supervisor(guardian)
    one, two = system.root.spawn(props), system.root.spawn(props)
    other = system.root.spawn(props.with_guardian_supervisor(OneForOne()))
    await fail(system, one)
    await until(lambda: system.registry.get(two.id) is None)

    assert await system.root.request_async(other, "hello") == 2


async def test_actor_can_be_own_strategy(system: ActorSystem, diary: Diary) -> None:
    class Decides(Parent):
        def handle_failure(
            self, supervisor: Supervisor, child: PID, stats: ChildStats, reason: BaseException, message: object
        ) -> None:
            self.diary(f"decided {child.id} {reason} {message}")
            supervisor.resume_children(child)

    parent = system.root.spawn_named(Props.from_producer(lambda: Decides(diary)), "parent")
    a, _ = await system.root.request_async(parent, "children")
    await fail(system, a)

    assert await system.root.request_async(a, "hello") == 102
    assert diary.of("decided") == ["parent/a told to fail"]


async def test_strategy_error_stops_child(system: ActorSystem, diary: Diary) -> None:
    def decider(reason: BaseException) -> Directive:
        raise RuntimeError("undecided")

    _, a, _ = await family(system, diary, OneForOne(decider))
    await fail(system, a)

    await until(lambda: system.registry.get(a.id) is None)


class Later:
    async def handle_failure(self, supervisor: Supervisor, child: PID, *_: Any) -> None:
        supervisor.restart_children(ValueError(), child)


class Telling:
    def handle_failure(self, *_: Any) -> Directive:
        return Directive.RESTART


@pytest.mark.parametrize("strategy", [Later(), Telling(), OneForOne(lambda reason: None)])  # type: ignore[arg-type, return-value]
async def test_strategy_returning_value_stops_child(system: ActorSystem, diary: Diary, strategy: Any) -> None:
    _, a, _ = await family(system, diary, strategy)
    with structlog.testing.capture_logs() as lines:
        await fail(system, a)
        await until(lambda: system.registry.get(a.id) is None)

    assert [line["actor"] for line in lines if "strategy failed" in line["event"]] == ["actor parent/a"]


async def test_parent_can_retry_failed_child_in_same_turn(system: ActorSystem) -> None:
    def child(context: Context) -> object:
        if context.message == "fail":
            raise ValueError("told to")
        return "well again"

    async def parent(context: Context) -> object:
        if context.message != "go":
            return None
        pid = context.spawn(Props.from_function(child))
        with pytest.raises(ActorFailedError):
            await context.request_async(pid, "fail")
        return await context.request_async(pid, "hello", 1.0)

    assert await system.root.request_async(system.root.spawn(Props.from_function(parent)), "go") == "well again"


async def test_always_restart_has_no_limit(system: ActorSystem, diary: Diary) -> None:
    _, a, _ = await family(system, diary, AlwaysRestart())
    for _ in range(30):
        await fail(system, a)

    assert await system.root.request_async(a, "hello") == 2


@pytest.mark.parametrize("where", ["Started", "producer"])
async def test_failed_start_is_retried_and_keeps_messages(system: ActorSystem, where: str) -> None:
    attempts: list[str] = []

    class Fragile:
        def __init__(self) -> None:
            attempts.append("producer")
            if where == "producer" and len(attempts) < 3:
                raise ValueError("not yet")

        def receive(self, context: Context) -> object:
            if name_of(context.message) == "Started" and len(attempts) < 3:
                raise ValueError("not yet")
            return "alive"

    pid = system.root.spawn(Props.from_producer(Fragile))

    assert await system.root.request_async(pid, "hello") == "alive"
    assert len(attempts) == 3


@pytest.mark.parametrize("who", ["root", "child", "parent of one", "resumed"])
def test_failed_start_retries_forever_with_backoff(who: str) -> None:
    starts: list[float] = []

    class Unable:
        def __init__(self) -> None:
            starts.append(asyncio.get_running_loop().time())
            if len(starts) < 1000:  # instead of an endless loop
                raise ValueError("no")

        def receive(self, context: Context) -> None: ...

    def parent(context: Context) -> None:
        if context.message is STARTED:
            context.spawn(Props.from_producer(Unable))

    directive = {"parent of one": Directive.ESCALATE, "resumed": Directive.RESUME}.get(who, Directive.RESTART)
    strategy = OneForOne(lambda reason: directive, retries_max=None)

    async def scenario(system: ActorSystem) -> None:
        if who == "root":
            system.root.spawn(Props.from_producer(Unable).with_guardian_supervisor(AlwaysRestart()))
        else:
            props = Props.from_function(parent).with_supervisor(strategy)
            system.root.spawn(props.with_guardian_supervisor(AlwaysRestart()))
        await asyncio.sleep(60.0)

    in_virtual_time(scenario)

    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert len(starts) < 200
    assert pauses[0] < 0.01
    assert pauses == pytest.approx(sorted(pauses), abs=0.01)


async def test_failed_start_is_reported_to_supervisor(system: ActorSystem) -> None:
    told: list[object] = []

    class Strategy:
        def handle_failure(
            self, supervisor: Supervisor, child: PID, stats: ChildStats, reason: BaseException, message: object
        ) -> None:
            told.append(message)
            supervisor.stop_children(child)

    def fails(context: Context) -> None:
        raise ValueError

    pid = system.root.spawn(Props.from_function(fails).with_guardian_supervisor(Strategy()))
    await until(lambda: system.registry.get(pid.id) is None)

    assert told == [STARTED]


async def test_messages_wait_during_backoff(system: ActorSystem, diary: Diary) -> None:
    strategy = ExponentialBackoff(first_s=0.05, max_s=1.0, jitter=0.0)
    _, a, _ = await family(system, diary, strategy)
    loop = asyncio.get_running_loop()
    await fail(system, a)
    began = loop.time()

    assert await system.root.request_async(a, "hello") == 2
    assert loop.time() - began >= 0.04


async def test_stop_during_backoff_wins(system: ActorSystem, diary: Diary) -> None:
    _, a, _ = await family(system, diary, ExponentialBackoff(first_s=30.0, max_s=30.0))
    await fail(system, a)
    waiting = system.root.request_future(a, "hello")
    await system.root.stop_and_wait(a)

    with pytest.raises(NotHereError):
        await waiting
    assert diary.of("parent.a").count("Started") == 1


class RecordingSupervisor:
    """A Supervisor with a clock of its own that writes down the pauses."""

    def __init__(self, seed: int) -> None:
        self.time = 0.0
        self.random = random.Random(seed)
        self.pauses: list[float] = []
        self.children: Sequence[PID] = ()

    def now(self) -> float:
        return self.time

    def resume_children(self, *children: PID) -> None: ...

    def restart_children(self, reason: BaseException, *children: PID, after_s: float = 0.0) -> None:
        self.pauses.append(after_s)

    def stop_children(self, *children: PID) -> None: ...

    def escalate_failure(self, reason: BaseException, message: object) -> None: ...


def test_backoff_doubles_and_resets(seed: int) -> None:
    strategy = ExponentialBackoff(first_s=1.0, max_s=10.0, jitter=0.0, reset_after_s=100.0)
    supervisor, stats = RecordingSupervisor(seed), ChildStats()

    def failure_at(time: float) -> None:
        supervisor.time = time
        strategy.handle_failure(supervisor, PID("local", "a"), stats, ValueError(), None)

    for time in (0.0, 1.0, 3.0, 7.0, 15.0, 25.0, 134.0, 244.0, 245.0):  # the last backoff before 134 ends at 35
        failure_at(time)

    assert supervisor.pauses == [1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0, 1.0, 2.0]


def test_backoff_delay_is_not_quiet_time(seed: int) -> None:
    strategy = ExponentialBackoff(first_s=1.0, max_s=300.0, jitter=0.0, reset_after_s=60.0)
    supervisor, stats = RecordingSupervisor(seed), ChildStats()

    for _ in range(12):  # it fails right after each restart
        strategy.handle_failure(supervisor, PID("local", "a"), stats, ValueError(), None)
        supervisor.time += supervisor.pauses[-1]

    assert supervisor.pauses == [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 300.0, 300.0, 300.0]


@pytest.mark.parametrize(
    "arguments",
    [{"first_s": 0}, {"max_s": -1.0}, {"jitter": 1.5}, {"first_s": 2.0, "max_s": 1.0}, {"reset_after_s": 0}],
)
def test_invalid_backoff_is_rejected(arguments: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        ExponentialBackoff(**arguments)


async def test_children_of_suspended_parent_keep_running(system: ActorSystem) -> None:
    class Undecided:
        def handle_failure(self, supervisor: Supervisor, *_: Any) -> None:
            """Decides nothing: the actor stays suspended."""

    def child(context: Context) -> object:
        return "alive"

    def parent(context: Context) -> object:
        if context.message == "fail":
            raise ValueError("told to")
        return None if isinstance(context.message, Lifecycle) else context.spawn(Props.from_function(child))

    pid = system.root.spawn(Props.from_function(parent).with_guardian_supervisor(Undecided()))
    kid = await system.root.request_async(pid, "go")
    await fail(system, pid)

    assert await system.root.request_async(kid, "hello") == "alive"
    assert not cell_of(system, pid).is_idle


async def test_child_failing_during_parent_stop_continues(system: ActorSystem) -> None:
    written: list[int] = []

    def write(context: Context) -> None:
        if isinstance(context.message, int):
            written.append(6 // context.message)

    class Buffer:
        async def receive(self, context: Context) -> None:
            if name_of(context.message) == "Started":
                self.writer = context.spawn(Props.from_function(write))
            elif name_of(context.message) == "Stopping":
                for number in (1, 0, 2, 3):
                    context.send(self.writer, number)
                await context.poison_and_wait(self.writer, timeout=2.0)

    await system.root.poison_and_wait(system.root.spawn(Props.from_producer(Buffer)))

    assert written == [6, 3, 2]


@pytest.mark.parametrize("last_turn", ["Stopping", "Restarting"])
@pytest.mark.parametrize("fails", ["before", "meanwhile"])
@pytest.mark.parametrize("decides_itself", [False, True])
def test_stopping_parent_is_not_blocked_by_failed_child(last_turn: str, fails: str, decides_itself: bool) -> None:
    errors: list[type[Exception]] = []

    class Asking:
        async def receive(self, context: Context) -> None:
            name = name_of(context.message)
            if name == "Started":
                self.child = context.spawn(Props.from_producer(lambda: Child(Diary(), "child")))
            elif name == "end":
                if fails == "before":
                    await self.ask(context, "fail")
                if last_turn == "Restarting":
                    raise ValueError("told to")
                context.stop(context.self)
            elif name == last_turn and len(errors) < 2:
                if fails == "meanwhile":
                    await self.ask(context, "fail")
                await self.ask(context, "count")

        async def ask(self, context: Context, message: str) -> None:
            try:
                await context.request_async(self.child, message)
            except RequestError as error:
                errors.append(type(error))

    class Deciding(Asking):
        def handle_failure(self, supervisor: Supervisor, _: PID, __: ChildStats, reason: Any, message: object) -> None:
            supervisor.escalate_failure(reason, message)

    async def scenario(system: ActorSystem) -> None:
        props = Props.from_producer(Deciding if decides_itself else Asking)
        parent = system.root.spawn(props.with_supervisor(OneForOne(lambda _: Directive.ESCALATE)))
        system.root.send(parent, "end")
        await asyncio.sleep(1)

        assert errors == [ActorFailedError, NotHereError]

    in_virtual_time(scenario)


def test_constructor_child_can_escalate_after_restart() -> None:
    failures = [OSError("not yet"), OSError("not yet")]

    def child(context: Context) -> str:
        if failures and name_of(context.message) == "Started":
            raise failures.pop()
        return "here"

    class Parent:
        def __init__(self, context: Context) -> None:
            self.child = context.spawn(Props.from_function(child))

        def receive(self, context: Context) -> None:
            if context.message == "ask":
                context.forward(self.child)

    async def scenario(system: ActorSystem) -> None:
        props = Props.from_producer(lambda context: Parent(context))
        parent = system.root.spawn(props.with_supervisor(OneForOne(lambda _: Directive.ESCALATE)))
        await asyncio.sleep(5)

        assert await system.root.request_async(parent, "ask") == "here"

    in_virtual_time(scenario)


async def test_resume_skips_child_awaiting_restart(system: ActorSystem):
    class Account:
        cents = 100

        def receive(self, context):
            if context.message == "move":
                self.cents -= 10
                raise OSError("half done")
            return self.cents

    def parent(context):
        if context.message == "fail":
            raise ValueError("of the parent")
        return context.spawn(Props.from_producer(Account))

    props = Props.from_function(parent, messages_only=True).with_supervisor(ExponentialBackoff(first_s=0.1))
    pid = system.root.spawn(props.with_guardian_supervisor(OneForOne(lambda error: Directive.RESUME)))
    child = await system.root.request_async(pid, "spawn")
    for target, message in ((child, "move"), (pid, "fail")):
        with pytest.raises(ActorFailedError):
            await system.root.request_async(target, message)

    assert await system.root.request_async(child, "cents?") == 100


async def test_restarted_parent_ignores_old_terminations(system: ActorSystem):
    def parent(context):
        if isinstance(context.message, Started | Terminated):
            context.watch(context.spawn(Props.from_function(lambda _: None)))
        elif context.message == "fail":
            raise ValueError("once")
        return len(context.children)

    pid = system.root.spawn(Props.from_function(parent))
    system.root.send(pid, "fail")

    assert await system.root.request_async(pid, "children?") == 1


async def test_sends_during_pool_restart_reach_new_routees(system: ActorSystem):
    is_stopping, may_stop = asyncio.Event(), asyncio.Event()

    async def worker(context):
        if isinstance(context.message, Stopping):
            is_stopping.set()
            await may_stop.wait()
        elif context.message == "fail":
            raise ValueError("once")
        return context.message

    workers = pool(Props.from_function(worker), 2, RoundRobin())
    pid = system.root.spawn(workers.with_supervisor(OneForOne(lambda error: Directive.ESCALATE)))
    system.root.send(pid, "fail")
    await is_stopping.wait()
    asked = [system.root.request_future(pid, number) for number in range(4)]
    may_stop.set()

    assert [await one for one in asked] == [0, 1, 2, 3]


async def test_resume_reaches_actor_with_pending_decision(system: ActorSystem):
    class Node:
        def receive(self, context):
            if context.message == "fail":
                raise ValueError("once")
            return context.spawn(Props.from_producer(Node)) if context.message == "spawn" else "alive"

        def handle_failure(self, supervisor, child, stats, reason, message):
            supervisor.restart_children(reason, child)

    top = Props.from_function(lambda context: context.spawn(Props.from_producer(Node)), messages_only=True)
    top = top.with_supervisor(OneForOne(lambda error: Directive.ESCALATE))
    pid = system.root.spawn(top.with_guardian_supervisor(OneForOne(lambda error: Directive.RESUME)))
    middle = await system.root.request_async(pid, "spawn")
    low = await system.root.request_async(middle, "spawn")
    for one in (middle, low):
        system.root.send(one, "fail")

    assert [await system.root.request_async(one, "hello", 2.0) for one in (middle, low)] == ["alive", "alive"]


async def test_pool_buffers_messages_until_restart(system: ActorSystem):
    workers = pool(Props.from_function(lambda context: 12 // context.message, messages_only=True), 2, RoundRobin())
    workers = workers.with_supervisor(OneForOne(lambda error: Directive.ESCALATE))
    pid = system.root.spawn(workers.with_guardian_supervisor(ExponentialBackoff(first_s=0.1)))
    with pytest.raises(ActorFailedError):
        await system.root.request_async(pid, 0)
    await system.root.request_async(system.root.spawn(Props.from_function(lambda _: "ok")), "let the pool decide")

    asked = [system.root.request_future(pid, number) for number in (1, 2, 3, 4)]

    assert [await one for one in asked] == [12, 6, 4, 3]
