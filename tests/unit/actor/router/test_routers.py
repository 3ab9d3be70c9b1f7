"""Routers: groups and pools in a system."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.messages import ReceiveTimeout, Started, Stopped, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.router import AddRoutee, BroadcastMessage, GetRoutees, RemoveRoutee, RouteeList, group, pool
from dbgrains.actor.router.cell import RouterCell
from dbgrains.actor.router.strategies import Broadcast, ConsistentHash, RandomChoice, RoundRobin, Routees
from dbgrains.actor.supervision import Directive, ExponentialBackoff, OneForOne
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, ConfigError, MessageError, NoReplyError, NotHereError, QueueTimeoutError
from tests.support.waiting import until


class Worker:
    """Answers text with its own id; keeps what it was given."""

    def __init__(self, context: Context, log: list[tuple[str, object]]) -> None:
        self.log = log
        self.id = context.self.id

    def receive(self, context: Context) -> object:
        match context.message:
            case str() | int() as message:
                self.log.append((self.id, message))
                if message == "fail":
                    raise ValueError("as asked")
                return None if message == "silent" else self.id
            case Started() | Stopped() as message:
                self.log.append((self.id, repr(message)))
        return None


class SlowWorker(Worker):
    """Worker that waits for one round of the loop before it answers."""

    async def receive(self, context: Context) -> object:  # type: ignore[override]
        message = context.message
        if isinstance(message, str | int):
            await asyncio.sleep(0)
        return super().receive(context)


@pytest.fixture
def log() -> list[tuple[str, object]]:
    return []


@pytest.fixture(params=[Worker, SlowWorker])
def props(request: pytest.FixtureRequest, log: list[tuple[str, object]]) -> Props:
    return Props.from_producer(lambda context: request.param(context, log))


async def ask(system: ActorSystem, target: PID, message: object) -> Any:
    return await system.root.request_async(target, message, 2.0)


async def routees_of(system: ActorSystem, router: PID) -> tuple[PID, ...]:
    listed = await ask(system, router, GetRoutees())
    assert isinstance(listed, RouteeList)
    return listed.pids


async def test_round_robin_pool_cycles_routees(system: ActorSystem, props: Props) -> None:
    router = system.root.spawn(pool(props, 3, RoundRobin()))

    answers = [await ask(system, router, "hello") for _ in range(6)]

    assert answers == [pid.id for pid in await routees_of(system, router)] * 2


async def test_random_pool_uses_all_routees(system: ActorSystem, props: Props) -> None:
    router = system.root.spawn(pool(props, 3, RandomChoice()))

    answers = Counter([await ask(system, router, "hello") for _ in range(200)])

    assert len(answers) == 3


async def test_consistent_hash_pins_key_to_routee(system: ActorSystem, props: Props) -> None:
    routees = [system.root.spawn_named(props, f"worker-{i}") for i in range(5)]
    router = system.root.spawn(group(routees, ConsistentHash(key=str)))  # type: ignore[arg-type]

    answers = [await ask(system, router, key) for key in (1, 2, 3, 1, 2, 3)]

    assert answers[:3] == answers[3:]
    owners = [Routees(routees).owner_of(str(key)) for key in (1, 2, 3)]
    assert answers[:3] == [owner.id for owner in owners if owner]


async def test_broadcast_returns_first_response(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    routees = [system.root.spawn(props) for _ in range(4)]
    router = system.root.spawn(group(routees, Broadcast()))

    answer = await ask(system, router, "hello")

    await until(lambda: sorted(id for id, message in log if message == "hello") == sorted(p.id for p in routees))
    assert answer in [pid.id for pid in routees]


async def test_broadcast_fails_only_if_all_routees_fail(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    async def late(context: Context) -> object:
        if isinstance(context.message, str):
            await asyncio.sleep(0.02)
            return "late"
        return None

    silent = system.root.spawn(props)
    answering = system.root.spawn(Props.from_function(late))
    router = system.root.spawn(group([silent, answering], Broadcast()))

    assert await ask(system, router, "silent") == "late"

    await system.root.stop_and_wait(answering)
    with pytest.raises(NoReplyError):
        await ask(system, router, "silent")


async def test_dead_routee_is_removed_without_loss(system: ActorSystem, props: Props) -> None:
    routees = [system.root.spawn(props) for _ in range(3)]
    router = system.root.spawn(group(routees, RoundRobin()))
    dead: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, dead.append)

    await system.root.stop_and_wait(routees[1])
    answers = {await ask(system, router, "hello") for _ in range(6)}

    assert answers == {routees[0].id, routees[2].id}
    assert await routees_of(system, router) == (routees[0], routees[2])
    assert dead == []


async def test_already_dead_routee_is_not_listed(system: ActorSystem, props: Props) -> None:
    gone = system.root.spawn(props)
    await system.root.stop_and_wait(gone)

    router = system.root.spawn(group([gone], RoundRobin()))

    await until(lambda: _cell(system, router).routees.pids == ())
    with pytest.raises(NotHereError, match="has no routees"):
        await ask(system, router, "hello")


def _cell(system: ActorSystem, pid: PID) -> RouterCell:
    cell = system.registry.get(pid.id)
    assert isinstance(cell, RouterCell)
    return cell


async def test_routees_can_be_added_and_removed(system: ActorSystem, props: Props) -> None:
    a, b = system.root.spawn(props), system.root.spawn(props)
    router = system.root.spawn(group([], RoundRobin()))

    assert await ask(system, router, AddRoutee(a)) == RouteeList((a,))
    assert await ask(system, router, AddRoutee(b)) == RouteeList((a, b))
    assert await ask(system, router, AddRoutee(a)) == RouteeList((a, b))
    assert await ask(system, router, RemoveRoutee(a)) == RouteeList((b,))
    assert {await ask(system, router, "hello") for _ in range(3)} == {b.id}
    assert await ask(system, a, "still here") == a.id


async def test_sends_right_after_spawn_stay_ordered(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    def parent(context: Context) -> None:
        if context.message == "go":
            router = context.spawn(pool(props, 1, RoundRobin()))
            for number in range(50):
                context.send(router, number)

    system.root.send(system.root.spawn(Props.from_function(parent)), "go")

    await until(lambda: [m for _, m in log if isinstance(m, int)] == list(range(50)))


async def test_messages_follow_queued_routee_change(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    a, b = system.root.spawn(props), system.root.spawn(props)
    router = system.root.spawn(group([a], Broadcast()))

    def sender(context: Context) -> None:
        if context.message == "go":
            context.send(router, 1)
            context.send(router, AddRoutee(b))
            context.send(router, 2)
            context.send(router, RemoveRoutee(a))
            context.send(router, 3)

    system.root.send(system.root.spawn(Props.from_function(sender)), "go")

    numbers = lambda pid: [m for id, m in log if id == pid.id and isinstance(m, int)]  # noqa: E731
    await until(lambda: (numbers(a), numbers(b)) == ([1, 2], [2, 3]))


async def test_broadcast_message_ignores_strategy(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    router = system.root.spawn(pool(props, 3, RoundRobin()))

    system.root.send(router, BroadcastMessage("hello"))

    await until(lambda: len([m for _, m in log if m == "hello"]) == 3)
    assert await ask(system, router, BroadcastMessage("again")) in [pid.id for pid in await routees_of(system, router)]


async def test_poisoned_pool_drains(system: ActorSystem, props: Props, log: list[tuple[str, object]]) -> None:
    router = system.root.spawn(pool(props, 2, RoundRobin()))
    routees = await routees_of(system, router)

    for number in range(40):
        system.root.send(router, number)
    await system.root.poison_and_wait(router)

    assert sorted(m for _, m in log if isinstance(m, int)) == list(range(40))
    assert [m for _, m in log].count("Stopped()") == 2
    assert all(system.registry.get(pid.id) is None for pid in (router, *routees))
    with pytest.raises(NotHereError):
        await ask(system, router, "too late")


async def test_stopped_group_leaves_routees_running(system: ActorSystem, props: Props) -> None:
    routee = system.root.spawn(props)
    router = system.root.spawn(group([routee], RoundRobin()))

    await system.root.stop_and_wait(router)

    assert await ask(system, routee, "hello") == routee.id
    with pytest.raises(NotHereError):
        await ask(system, router, "hello")


async def test_removed_routee_drains_and_stops(
    system: ActorSystem, props: Props, log: list[tuple[str, object]]
) -> None:
    router = system.root.spawn(pool(props, 2, RoundRobin()))
    first, second = await routees_of(system, router)
    for number in range(10):
        system.root.send(router, number)

    assert await ask(system, router, RemoveRoutee(first)) == RouteeList((second,))

    await until(lambda: (first.id, "Stopped()") in log and (second.id, 9) in log)
    assert sorted(m for id, m in log if isinstance(m, int)) == list(range(10))


async def test_poisoned_pool_stops_after_removed_routee(system: ActorSystem) -> None:
    may_end = asyncio.Event()

    async def work(context: Context) -> None:
        if context.message == "wait":
            await may_end.wait()

    router = system.root.spawn(pool(Props.from_function(work), 2, RoundRobin()))
    first, second = await routees_of(system, router)
    system.root.send(first, "wait")
    await ask(system, router, RemoveRoutee(first))
    system.root.poison(router)
    await until(lambda: system.registry.get(second.id) is None)
    await routees_of(system, router)

    may_end.set()

    await until(lambda: system.registry.get(router.id) is None)


async def test_pool_supervises_failing_routee(system: ActorSystem, props: Props) -> None:
    router = system.root.spawn(pool(props, 2, RoundRobin()))

    with pytest.raises(ActorFailedError):
        await ask(system, router, "fail")
    answers = [await ask(system, router, "hello") for _ in range(4)]

    assert len(set(answers)) == 2


async def test_pool_uses_supervisor_of_its_props(system: ActorSystem, props: Props) -> None:
    stop_all = OneForOne(lambda reason: Directive.STOP)
    router = system.root.spawn(pool(props, 2, RoundRobin()).with_supervisor(stop_all))

    with pytest.raises(ActorFailedError):
        await ask(system, router, "fail")

    await until(lambda: len(_cell(system, router).routees) == 1)


async def test_unroutable_message_fails_and_is_dead_lettered(system: ActorSystem, props: Props) -> None:
    dead: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, dead.append)
    router = system.root.spawn(pool(props, 2, ConsistentHash()))

    with pytest.raises(MessageError, match="hash_by"):
        await ask(system, router, "no key")
    system.root.send(router, "no key either")

    assert [letter.message for letter in dead] == ["no key", "no key either"]


async def test_strategy_error_fails_only_sender(system: ActorSystem, props: Props) -> None:
    class Broken:
        def choose(self, *_: object) -> Any:
            raise RuntimeError("lost my way")

    router = system.root.spawn(pool(props, 2, Broken()))

    with pytest.raises(MessageError, match="lost my way"):
        await ask(system, router, "hello")
    system.root.send(router, "hello")


async def test_nested_routers_take_no_turn(system: ActorSystem, props: Props) -> None:
    inner = [system.root.spawn(pool(props, 2, RoundRobin())) for _ in range(2)]
    outer = system.root.spawn(group(inner, RoundRobin()))

    answers = [await ask(system, outer, "hello") for _ in range(8)]

    assert len(set(answers)) == 4
    assert max(Counter(answers).values()) == 2


async def test_empty_pool_is_rejected(props: Props) -> None:
    with pytest.raises(ConfigError, match="pool size"):
        pool(props, 0, RoundRobin())


async def test_routers_stop_with_their_system(log: list[tuple[str, object]]) -> None:
    props = Props.from_producer(lambda context: Worker(context, log))
    async with ActorSystem("short-lived") as system:
        system.root.spawn(pool(props, 3, RoundRobin()))
        system.root.spawn(group([system.root.spawn(props)], Broadcast()))

    assert [m for _, m in log].count("Stopped()") == 4


@pytest.mark.parametrize(("message", "error"), [("silent", NoReplyError), ("fail", ActorFailedError)])
async def test_partly_run_broadcast_is_never_unstarted(
    system: ActorSystem, props: Props, log: list[tuple[str, object]], message: str, error: type[Exception]
) -> None:
    door = asyncio.Event()

    async def ending(context: Context) -> None:
        if context.message == "end":
            await door.wait()
            context.stop(context.self)

    running, ends = system.root.spawn(props), system.root.spawn(Props.from_function(ending))
    router = system.root.spawn(group([running, ends], Broadcast()))
    system.root.send(ends, "end")
    answer = system.root.request_future(router, message, 5.0)
    await until(lambda: (running.id, message) in log)

    door.set()

    with pytest.raises(error):
        await answer


async def test_send_wait_blocks_behind_control_message(system: ActorSystem, log: list[tuple[str, object]]) -> None:
    props = Props.from_producer(lambda context: SlowWorker(context, log)).with_mailbox(bounded(2, "wait"))
    router = system.root.spawn(pool(props, 1, RoundRobin()))

    system.root.send(router, BroadcastMessage(0))
    for number in range(1, 20):
        await system.root.send_wait(router, number)

    await system.root.poison_and_wait(router)
    assert [message for _, message in log if isinstance(message, int)] == list(range(20))


@pytest.mark.parametrize("steps", range(4))
async def test_send_wait_keeps_order_behind_control_message(
    system: ActorSystem, log: list[tuple[str, object]], steps: int
) -> None:
    router = system.root.spawn(pool(Props.from_producer(lambda context: SlowWorker(context, log)), 1, RoundRobin()))
    await system.root.request_async(router, GetRoutees())

    sending = [asyncio.create_task(system.root.send_wait(router, 0))]
    system.root.send(router, GetRoutees())
    for number in range(1, 4):
        sending.append(asyncio.create_task(system.root.send_wait(router, number)))
        for _ in range(steps):
            await asyncio.sleep(0)
    await asyncio.gather(*sending)

    await system.root.poison_and_wait(router)
    assert [message for _, message in log if isinstance(message, int)] == [0, 1, 2, 3]


async def test_busy_routee_gets_completed_broadcast_late(system: ActorSystem, log: list[tuple[str, object]]) -> None:
    got: list[object] = []
    go_on = asyncio.Event()

    async def busy(context: Context) -> None:
        await go_on.wait()
        got.append(context.message)

    quick = system.root.spawn(Props.from_producer(lambda context: Worker(context, log)))
    router = system.root.spawn(group([quick, system.root.spawn(Props.from_function(busy))], Broadcast()))
    await routees_of(system, router)
    await until(lambda: system.registry.resolve(router).is_idle)

    answer = system.root.request_future(router, "news", 0.01)
    assert await answer == quick.id
    await until(lambda: system.now() > answer.deadline)
    go_on.set()

    await until(lambda: "news" in got)


async def test_stop_dead_letters_only_user_messages(system: ActorSystem, props: Props) -> None:
    dead: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, dead.append)
    router = system.root.spawn(pool(props, 1, RoundRobin()))
    await routees_of(system, router)

    system.root.stop(router)
    system.root.poison(router)
    await system.root.send_wait(router, "late")

    assert [letter.message for letter in dead] == ["late"]


async def test_poisoned_pool_stops_despite_restart(system: ActorSystem, log: list[tuple[str, object]]) -> None:
    workers = pool(Props.from_producer(lambda context: SlowWorker(context, log)), 2, RoundRobin())
    router = system.root.spawn(workers.with_supervisor(OneForOne(lambda _: Directive.ESCALATE)))
    await system.root.request_async(router, GetRoutees())
    for message in ("a", "b", "c", "d", "fail"):
        system.root.send(router, message)

    async with asyncio.timeout(5):
        await system.root.poison_and_wait(router)

    assert sum(message == repr(Started()) for _, message in log) == 2


@pytest.mark.parametrize("by", ["request", "fail"])
async def test_error_via_retained_sender_is_not_retryable(system: ActorSystem, by: str) -> None:
    def work(context: Any) -> None:
        if context.message == "request":
            system.root.request(system.pid_of("gone"), "mail", context.sender)
        elif context.message == "fail":
            context.sender.fail(NotHereError("no mailer"))

    with pytest.raises(NotHereError) as raised:
        await ask(system, system.root.spawn(pool(Props.from_function(work), 1, RoundRobin())), by)

    assert (raised.value.outcome.name, raised.value.retryable) == ("RAN", False)


async def test_early_terminated_message_reaches_routees(system: ActorSystem):
    got, end = [], Terminated(system.pid_of("player"))
    routee = system.root.spawn(Props.from_function(lambda context: got.append(context.message), messages_only=True))

    def lobby(context):
        router = context.spawn(group([routee], Broadcast()))
        for message in (AddRoutee(routee), end, "next"):
            context.send(router, message)

    system.root.send(system.root.spawn(Props.from_function(lobby, messages_only=True)), "go")

    await until(lambda: "next" in got)
    assert got == [end, "next"]


async def test_root_messages_get_separate_headers(system: ActorSystem):
    got = []
    props = Props.from_function(lambda context: got.append(context.headers.pop("token", None)), messages_only=True)
    router, root = system.root.spawn(pool(props, 1, Broadcast())), system.root.with_headers({"token": "t"})

    for _ in range(2):
        root.send(router, "work")

    await until(lambda: len(got) == 2)
    assert got == ["t", "t"]


async def test_send_wait_times_out_during_restart(system: ActorSystem):
    workers = pool(Props.from_function(lambda context: 1 // context.message, messages_only=True), 1, Broadcast())
    workers = workers.with_supervisor(OneForOne(lambda error: Directive.ESCALATE))
    pid = system.root.spawn(workers.with_guardian_supervisor(ExponentialBackoff(first_s=60.0, max_s=60.0)))
    with pytest.raises(ActorFailedError):
        await system.root.request_async(pid, 0)

    with pytest.raises(QueueTimeoutError, match="nothing was sent"):
        await system.root.send_wait(pid, 1, timeout=0.05)


async def test_router_mailbox_is_rejected(system: ActorSystem) -> None:
    props = pool(Props.from_function(lambda _: None), 2, RoundRobin()).with_mailbox(bounded(3))

    with pytest.raises(ConfigError, match="Props of the routees"):
        system.root.spawn(props)


async def test_forwarded_lifecycle_messages_are_ignored(system: ActorSystem) -> None:
    got = []
    router = system.root.spawn(pool(Props.from_function(lambda context: got.append(context.message)), 1, RoundRobin()))
    before = await system.root.request_async(router, GetRoutees())
    proxy = system.root.spawn(Props.from_function(lambda context: context.send(router, context.message)))

    system.root.send(proxy, ReceiveTimeout())
    await system.root.poison_and_wait(proxy)

    assert await system.root.request_async(router, GetRoutees()) == before
    await until(lambda: [type(message) for message in got] == [Started, ReceiveTimeout])
