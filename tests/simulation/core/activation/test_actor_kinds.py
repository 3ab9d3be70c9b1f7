"""Grains that are plain actors: their responses, and requests that are forwarded to them."""

import asyncio
import decimal
import weakref
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

from dbgrains import ActorSystem, ClusterConfig, ClusterKind, GrainError, Props, Started
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import batching
from dbgrains.actor.messages import POISON_PILL
from dbgrains.errors import DbgrainsError, FencedError, NoReplyError, Outcome, RequestError
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import plain_stage


def actor(receive):
    return Props.from_function(receive, messages_only=True)


def run_with_kind(props, work):
    """Run `work(cluster, link to the database)` on a member that has `props` as the kind "desk"."""

    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("a")
        task = member.spawn(work(member.cluster, member.link))
        await sim.until(task.done, 200)
        member.link.is_cut = False
        return task.result()

    return Simulation(plain_stage(ClusterKind("desk", props))).run(scenario)


@pytest.mark.gate
def test_fenced_grain_dead_letters_completed_request():
    got = []

    async def work(cluster, link):
        root, desk = cluster.system.root, await cluster.get("one", "desk")
        between = root.spawn(actor(lambda context: context.forward(desk)))
        front = root.spawn(actor(lambda context: context.forward(between) or "taken"))
        link.is_cut = True
        for number in range(30):
            assert await root.request_async(front, number) == "taken"
            await asyncio.sleep(0.5)
        link.is_cut = False
        await asyncio.sleep(30)
        return cluster.system.dead_letters.count

    dead_count = run_with_kind(actor(lambda context: got.append(context.message)), work)

    assert 0 < dead_count == 30 - len(got)


def test_forwarding_completed_request_is_not_cycle():
    got = []

    def answer_and_forward(context):
        context.send(context.sender, "taken")
        context.forward(context.parent)

    async def receive(context):
        if context.message == "work":
            return await context.request_async(context.spawn(actor(answer_and_forward)), "job")
        return got.append(context.message)

    async def work(cluster, _):
        assert await cluster.request("one", "desk", "work") == "taken"
        await asyncio.sleep(1)

    run_with_kind(actor(receive), work)

    assert got == ["job"]


def test_error_details_are_copied():
    seen = [1]

    def receive(context):
        context.sender.fail(GrainError("no", details={"seen": seen}))
        seen.append(2)

    async def work(cluster, _):
        with pytest.raises(GrainError) as raised:
            await cluster.request("one", "desk", "job")
        return raised.value.details

    assert run_with_kind(actor(receive), work) == {"seen": [1]}


def test_fenced_grain_cannot_respond_in_batch():
    def receive(context):
        context.sender.begins()  # keeps the senders
        asyncio.get_running_loop().call_later(12, context.message.envelopes[0].sender.reply, "written")

    async def work(cluster, link):
        desk = await cluster.get("one", "desk")
        answer = cluster.system.root.request_future(desk, "job", 60)
        link.is_cut = True
        with pytest.raises(FencedError):
            await answer

    run_with_kind(actor(receive).with_mailbox(batching(9)), work)


def test_batch_callers_get_separate_details():
    def receive(context):
        context.sender.fail(GrainError("no", details={"seen": []}))

    async def work(cluster, _):
        desk = await cluster.get("one", "desk")
        answers = [cluster.system.root.request_future(desk, number) for number in range(2)]
        first, second = await asyncio.gather(*answers, return_exceptions=True)
        first.details["seen"].append("first")
        return second.details

    assert run_with_kind(actor(receive).with_mailbox(batching(9)), work) == {"seen": []}


def test_fenced_child_cannot_respond_to_batch():
    async def write(context):
        await asyncio.sleep(12)
        context.message.envelopes[0].sender.reply("written")

    async def work(cluster, link):
        answer = cluster.system.root.request_future(await cluster.get("one", "desk"), "job", 60)
        await asyncio.sleep(0.1)
        link.is_cut = True
        with pytest.raises(FencedError):
            await answer

    run_with_kind(actor(lambda context: context.forward(context.spawn(actor(write)))).with_mailbox(batching(9)), work)


def test_lifecycle_messages_are_not_forwarded():
    got = []

    async def work(cluster, _):
        root, desk = cluster.system.root, await cluster.get("one", "desk")
        proxy = root.spawn(Props.from_function(lambda context: context.forward(desk)))
        root.send(proxy, "job")
        await root.poison_and_wait(proxy)
        await asyncio.sleep(1)
        return list(got)

    assert run_with_kind(Props.from_function(lambda context: got.append(type(context.message))), work) == [Started, str]


def test_fenced_grain_dead_letters_forwarded_batch():
    async def work(cluster, link):
        root, desk = cluster.system.root, await cluster.get("one", "desk")
        front = root.spawn(actor(lambda context: context.forward(desk)).with_mailbox(batching(9)))
        root.send(desk, "busy")
        root.send(front, "plain")
        answer = root.request_future(front, "request", 60)
        await asyncio.sleep(0.1)
        link.is_cut = True
        with pytest.raises(DbgrainsError):
            await answer
        return cluster.system.dead_letters.count

    async def receive(context):
        await asyncio.sleep(6)

    assert run_with_kind(actor(receive), work) == 1


@pytest.mark.parametrize("is_bare", [True, False])
def test_dead_weak_proxy_does_not_block_grain(is_bare):
    proxy = weakref.proxy(set())

    async def receive(context):
        await asyncio.sleep(0)
        return (proxy if is_bare else (proxy,)) if context.message == "proxy" else "next"

    async def work(cluster, _):
        root, desk = cluster.system.root, await cluster.get("one", "desk")
        root.request_future(desk, "proxy")
        return await root.request_async(desk, "go on")

    assert run_with_kind(actor(receive), work) == "next"


def test_decimal_context_does_not_leak_into_turns():
    money = ContextVar("money")

    async def work():
        money.set(decimal.Context(prec=2))
        async with ActorSystem("test") as system:
            pid = system.root.spawn(actor(lambda _: (decimal.getcontext().prec, money.get().prec)))
            return await system.root.request_async(pid, "tell")

    assert asyncio.run(work()) == (28, 2)


class Unreadable:
    @property
    def payload(self):
        raise ValueError("no JSON")


@pytest.mark.parametrize("message", ["job", Unreadable()], ids=["one constant", "a property that raises"])
def test_deactivating_after_each_message_loses_none(message):
    got = []

    async def receive(context):
        await asyncio.sleep(0)
        got.append(context.message)
        context.deactivate()

    async def work(cluster, _):
        desk = await cluster.get("one", "desk")
        for _ in range(40):
            cluster.system.root.send(desk, message)
        await asyncio.sleep(10)

    run_with_kind(actor(receive), work)

    assert len(got) == 40


@pytest.mark.parametrize("has_batches", [False, True])
def test_repeated_constant_survives_deactivations(has_batches):
    got = []

    async def receive(context):
        await asyncio.sleep(0.02)
        got.extend(context.message.envelopes if has_batches else [context.message])
        context.deactivate()

    async def work(cluster, _):
        desk = cluster.system.pid_of("@place/desk/one")  # the PID of one activation takes nothing between two
        for _ in range(120):
            cluster.system.root.send(desk, "job")
            await asyncio.sleep(0.005)
        await asyncio.sleep(10)

    run_with_kind(actor(receive).with_mailbox(batching(2)) if has_batches else actor(receive), work)

    assert len(got) == 120


@pytest.mark.slow
@pytest.mark.parametrize("messages", [list(range(40)), ["job"] * 40], ids=["numbers", "one constant"])
def test_inherited_messages_precede_pid_sends(messages):
    got = []

    async def receive(context):
        await asyncio.sleep(0.02)
        if isinstance(context.message, int | str):
            got.append(context.message)
            context.deactivate()

    async def work(cluster, _):
        desk = await cluster.get("one", "desk")
        for number, message in enumerate(messages):
            while cluster.system.registry.get(desk.id) is None:  # a PID takes nothing between two activations
                await asyncio.sleep(0.001)
            cluster.system.root.send(desk, message)
            await asyncio.sleep(0.01 if number > 2 else 0)
        await asyncio.sleep(10)

    run_with_kind(Props.from_function(receive), work)

    assert got == messages


def test_self_stopping_grain_does_not_restart_forever():
    starts = []

    async def receive(context):
        await asyncio.sleep(0.01)
        if isinstance(context.message, Started):
            starts.append(context.token)
            context.send(context.self, "job")
        elif context.message == "job":
            context.deactivate()

    async def work(cluster, _):
        cluster.system.root.send(await cluster.get("one", "desk"), "job")
        await asyncio.sleep(10)
        return cluster.system.dead_letters.count

    assert run_with_kind(Props.from_function(receive), work) > 0
    assert len(starts) < 20


def test_raising_property_does_not_block_keyed_call():
    async def work(cluster, _):
        await cluster.request("one", "desk", "odd", idempotency_key="k")
        return await cluster.request("one", "desk", "go on")

    assert run_with_kind(actor(lambda context: Unreadable() if context.message == "odd" else "next"), work) == "next"


def test_keyed_retry_omits_earlier_mutations():
    got = []

    async def receive(context):
        items = context.message
        got.append(list(items))
        while items:
            items.pop()
            await asyncio.sleep(1)
        return "done"

    async def scenario(sim):
        await sim.open_database()
        first = await sim.add_member("a")
        await first.process.run(first.cluster.get("one", "desk"))
        second = await sim.add_member("b")
        await sim.sleep(1)
        first.link.is_cut = True
        call = first.spawn(first.cluster.request("one", "desk", [1, 2, 3, 4, 5, 6], 60, idempotency_key="k"))
        await sim.sleep(7)
        await second.process.run(second.cluster.request("one", "desk", [], 30))  # takes the grain over
        first.link.is_cut = False
        await sim.until(call.done, 70)
        assert call.result() == "done"

    Simulation(Stage(kinds=lambda _: [ClusterKind("desk", actor(receive))], config=ClusterConfig())).run(scenario)

    assert [items for items in got if items] == [[1, 2, 3, 4, 5, 6]] * 2


def test_frozen_list_dataclass_is_copied():
    @dataclass(frozen=True)
    class Rows(list):
        title: str

    async def receive(context):
        await asyncio.sleep(0)
        return list(context.message)

    async def work(cluster, _):
        rows = Rows("orders")
        rows.extend([1, 2])
        answer = cluster.system.root.request_future(await cluster.get("one", "desk"), rows)
        rows.clear()
        return await answer

    assert run_with_kind(actor(receive), work) == [1, 2]


def test_withheld_response_fails_on_lease_renewal():
    runs = []

    async def receive(context):
        runs.append(context.message)
        await asyncio.sleep(6)
        return "paid"

    async def work(cluster, link):
        await cluster.get("one", "desk")
        link.is_cut = True
        asyncio.get_running_loop().call_later(7, setattr, link, "is_cut", False)
        with pytest.raises(RequestError, match="its reply was withheld") as caught:
            await cluster.request("one", "desk", "pay", 30, idempotency_key="k")
        return caught.value.outcome

    assert run_with_kind(actor(receive), work) is Outcome.MAY_HAVE_RUN
    assert runs == ["pay"]


@pytest.mark.parametrize(("timeout_s", "expected"), [(30, "pay"), (1, "QueueTimeoutError")])
def test_duplicate_waits_until_its_own_deadline(timeout_s, expected):
    async def receive(context):
        await asyncio.sleep(2)
        return context.message

    async def work(cluster, _):
        async def ask(message, timeout_s, key=None):
            try:
                return await cluster.request("one", "desk", message, timeout_s, idempotency_key=key)
            except DbgrainsError as error:
                return type(error).__name__

        earlier = [asyncio.create_task(ask("slow", 30)) for _ in range(3)]
        await asyncio.sleep(0.1)
        earlier.append(asyncio.create_task(ask("pay", 0.5, "k")))
        await asyncio.sleep(0.2)
        answer = await ask("pay", timeout_s, "k")
        await asyncio.gather(*earlier)
        return answer

    assert run_with_kind(actor(receive).with_mailbox(bounded(2, "wait")), work) == expected


@pytest.mark.parametrize("in_tasks", [False, True])
def test_send_wait_keeps_order_during_reactivation(in_tasks):
    got = []

    async def receive(context):
        await asyncio.sleep(0.2)
        if isinstance(context.message, int):
            got.append(context.message)
        elif context.message == "end":
            context.deactivate()

    async def work(cluster, _):
        desk, root = await cluster.get("one", "desk"), cluster.system.root
        root.send(desk, "end")
        root.send(desk, 0)
        await asyncio.sleep(0.7)  # it was deactivated, and is starting
        async with asyncio.TaskGroup() as senders:
            for number in range(1, 20):
                sent = senders.create_task(root.send_wait(desk, number, timeout=10 if in_tasks else 1))
                await (asyncio.sleep(0.007) if in_tasks else sent)
        await asyncio.sleep(5)

    run_with_kind(Props.from_function(receive).with_mailbox(bounded(3, "wait")), work)

    assert got == list(range(20))


def test_poison_pill_requests_report_no_response():
    async def work(cluster, _):
        desk = await cluster.get("one", "desk")
        calls = [cluster.system.root.request_async(desk, POISON_PILL) for _ in range(2)]
        return [type(error) for error in await asyncio.gather(*calls, return_exceptions=True)]

    assert run_with_kind(actor(lambda _: None), work) == [NoReplyError] * 2
