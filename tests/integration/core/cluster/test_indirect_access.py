"""A restricted client does not reach a grain through a job, a topic, a reply or a watch."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial

import msgspec
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    AccessDeniedError,
    Cluster,
    ClusterConfig,
    ClusterStateError,
    DeadLetter,
    MessageError,
    PoisonPill,
    Props,
    Terminated,
)
from dbgrains.actor.dead_letter import DeadLetterResponse
from dbgrains.actor.messages import Lifecycle, Stop, Unwatch, Watch
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.jobs.queue.messages import StoreCall
from dbgrains.jobs.queue.rules import JobOptions, StoredCall
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.management.client.topics import inspect_topic, read_dead_letters, redeliver_dead_letter
from dbgrains.model.headers import CAUSE_HEADER, REMINDER_HEADER
from dbgrains.pubsub.messages import Content, DeliveryReport, Publish, Report
from dbgrains.remote.serializer import EncodedMessage
from tests.support.secured_shop import POLICY, Cart, Order, SecuredShop, Treasury, secured_shop
from tests.support.waiting import until

PAY = Treasury.contract().methods["pay"].call((5000,))


@pytest.fixture
async def shop(tmp_path) -> AsyncIterator[SecuredShop]:
    async with secured_shop(tmp_path) as shop:
        yield shop


def spawn_collector(cluster):
    heard = []

    def collect(context):
        if not isinstance(context.message, Lifecycle):
            heard.append(context.message)

    return cluster.system.root.spawn(Props.from_function(collect)), heard


def denials(logs):
    return sum(line["event"] == "access denied" for line in logs)


@pytest.mark.gate
async def test_failure_handler_needs_permission(shop):
    await shop.member()
    web = await shop.client("cart")
    cart, treasury = web.grain(Cart, "ada"), web.grain(Treasury, "main")

    assert await web.outbox.options(on_failure=partial(cart.add, 1)).call(cart.add, 1)
    with pytest.raises(AccessDeniedError, match="may not call kind 'treasury'"):
        await web.outbox.options(on_failure=partial(treasury.pay, 5000)).call(cart.add, 1)


@pytest.mark.gate
async def test_job_for_a_grain_does_not_publish(shop):
    member = await shop.member()
    web = await shop.client("cart")
    call = StoredCall("cart/news", "dbgrains.publish", msgspec.msgpack.encode(("2:str", b"up")), (), JobOptions())

    await REMINDERS.require(web).store_call(call, None, 0)

    async def has_ended():
        return all(one.read()[1].error for one in await REMINDERS.require(member).store.of_grain("cart/news"))

    await until(has_ended)
    assert (await inspect_topic(member, "news")).first == 0


@pytest.mark.gate
@pytest.mark.parametrize("case", ["a reply", "no receiver", "an unknown type"])
async def test_reply_address_needs_permission(shop, case):
    member = await shop.member()
    web = await shop.client("cart")
    cart, treasury = await web.get("ada", "cart"), await member.get("main", "treasury")
    own, heard = spawn_collector(web)
    target = member.system.pid_of("@grain/cart/idle") if case == "no receiver" else cart
    message = EncodedMessage("2:Unknown", b"") if case == "an unknown type" else "echo"

    with capture_logs() as logs:
        web.system.root.request(target, message, sender=treasury)
        web.system.root.request(target, message, sender=own)
        await until(lambda: heard)

    assert denials(logs) == (0 if case == "an unknown type" else 1)  # that one is logged as unreadable
    assert await member.grain(Treasury, "main").books() == (0, [])


@pytest.mark.gate
async def test_denied_message_becomes_a_dead_letter(shop):
    member = await shop.member()
    web = await shop.client("cart")
    treasury = await member.get("main", "treasury")
    own, heard = spawn_collector(web)
    letters = []
    member.system.event_stream.subscribe(DeadLetter, letters.append)

    web.system.root.request(treasury, "hello", sender=own)

    await until(lambda: heard)
    assert heard == [DeadLetterResponse(treasury)]
    assert ["may not call kind 'treasury'" in letter.message.reason for letter in letters] == [True]
    assert await member.grain(Treasury, "main").books() == (0, [])


@pytest.mark.gate
async def test_job_does_not_pose_as_a_reminder(shop):
    member = await shop.member()
    web = await shop.client("cart")
    call = StoredCall("cart/ada", "add", msgspec.msgpack.encode((1,)), (), JobOptions())
    context = {"context-tenant": "acme", CAUSE_HEADER: "a trace"}

    await REMINDERS.require(web)._ask_member(StoreCall(call, None, 10**9, {**context, REMINDER_HEADER: "1 renew"}))

    (job,) = await REMINDERS.require(member).store.of_grain("cart/ada")
    assert job.read()[1].headers == context


@pytest.mark.gate
async def test_client_does_not_acknowledge_the_deliveries_of_others(shop):
    member = await shop.member()
    web = await shop.client("cart")
    has_begun, may_fail, attempts = asyncio.Event(), asyncio.Event(), []

    async def fail_once(context):
        attempts.append(context.message)
        if len(attempts) == 1:
            has_begun.set()
            await may_fail.wait()
            raise ValueError("not yet")

    await member.subscribe("news", fail_once, guarantee="at_least_once")
    await member.publisher().publish("news", "up")
    await has_begun.wait()
    epoch = member.pubsub._runtime.dispatchers["news"].epoch
    guesses = [DeliveryReport(number, True, (), ()) for number in range(100)]

    web.system.root.send(member.system.pid_of("$topics"), Report("news", epoch, guesses))
    await web.grain(Cart, "ada").add(1)  # arrives after the report
    may_fail.set()

    await until(lambda: attempts == ["up", "up"])


@pytest.mark.gate
async def test_client_watches_only_for_its_own_actors(shop):
    member = await shop.member()
    web = await shop.client("cart")
    cart, treasury = await web.get("ada", "cart"), await member.get("main", "treasury")
    heard = []

    def watch(context):
        if context.message == "watch":
            context.watch(cart)
        elif isinstance(context.message, Terminated):
            heard.append(context.message.who)

    with capture_logs() as logs:
        for message in (Watch(treasury), Unwatch(treasury), Terminated(treasury)):
            web.remote.post_system(cart, message)
        await until(lambda: denials(logs) == 3)
    web.system.root.send(web.system.root.spawn(Props.from_function(watch)), "watch")
    member.system.root.stop(cart)

    await until(lambda: heard == [cart])
    assert await member.grain(Treasury, "main").books() == (0, [])


@pytest.mark.parametrize("message", [PAY, ForgetGrain("treasury", "main"), Stop(), Publish(Content(["up"], None))])
async def test_control_message_cannot_be_published(message):
    async with Cluster("shop", kinds=[Treasury]) as cluster:
        with pytest.raises(MessageError, match="cannot be published"):
            await cluster.publisher().publish("news", message)
        with pytest.raises(MessageError, match="cannot be published"):
            await cluster.outbox.publish("news", message)


@pytest.mark.gate
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_stored_control_messages_are_skipped(shop, guarantee):
    """The publisher does not check them, like one of 0.5.0."""
    member = await shop.member()
    news = await shop.client("topic")
    treasury = member.grain(Treasury, "main")
    await treasury.pay(1)
    messages = [PAY, ForgetGrain("treasury", "main"), PoisonPill(), "up"]
    payloads = [member.remote.serializers.encode(message) for message in messages]
    await news.request("news", "dbgrains.topic", Publish(Content(None, payloads)))

    await member.subscribe("news", treasury, guarantee=guarantee, start="first")

    async def has_heard():
        return "up" in (await treasury.books())[1]

    await until(has_heard)
    paid, heard = await treasury.books()
    assert (paid, [one for one in heard if not one.startswith("TopicGap")]) == (1, ["up"])


@pytest.mark.gate
async def test_operator_redelivers_a_dead_letter(shop):
    member = await shop.member()
    operator, viewer = await shop.client("operator"), await shop.client("viewer")
    heard, is_fixed = [], False

    async def handle(context):
        if not is_fixed:
            raise ValueError("not yet")
        heard.append(context.message)

    async def letters():
        return [letter async for letter in read_dead_letters(operator)]

    await member.subscribe("news", handle, guarantee="at_least_once")
    await member.publisher().publish("news", "up")
    await until(letters)
    is_fixed = True

    assert (await inspect_topic(viewer, "news")).subscribers_count == 1
    assert await redeliver_dead_letter(operator, (await letters())[0].position) == ""
    assert (heard, await letters()) == (["up"], [])


@pytest.mark.gate
async def test_operator_switches_bind_python_clients(shop):
    member = await shop.member(ClusterConfig(access=POLICY, operator_states=False, operator_drain=False))
    operator, caller = await shop.client("operator"), await shop.client("fulfil")
    run_id = (await member.grain(Order, "17").fulfil.start()).id
    run = operator.workflow(run_id)

    for request in (run.result, partial(run._grain.history_with_values, 0)):
        with pytest.raises(ClusterStateError, match="operator_states is off"):
            await request()
    with pytest.raises(ClusterStateError, match="operator_states is off"):
        await anext(read_dead_letters(operator))
    for request in (run.cancel, run.terminate, run.retry, run.delete, partial(run.signal, "tip", 1)):
        with pytest.raises(ClusterStateError, match="operator_drain is off"):
            await request()

    assert (await run.status()).state in ("running", "waiting")
    await caller.workflow(run_id).signal("tip", 5)
    assert await caller.workflow(run_id).result() == await member.workflow(run_id).result() == 5


@pytest.mark.gate
@pytest.mark.parametrize("access", [None, replace(POLICY, enforced=False)])
async def test_operator_switches_need_an_enforced_policy(shop, access):
    member = await shop.member(ClusterConfig(access=access, operator_states=False, operator_drain=False))
    run = (await shop.client("operator")).workflow((await member.grain(Order, "17").fulfil.start()).id)

    await run.signal("tip", 5)

    assert await run.result() == 5


@pytest.mark.gate
async def test_command_of_an_operator_is_logged(shop):
    member = await shop.member()
    operator, caller = await shop.client("operator"), await shop.client("order")
    run_id = (await member.grain(Order, "17").fulfil.start()).id

    with capture_logs() as logs:
        await caller.workflow(run_id).retry()
        assert await operator.workflow(run_id).terminate()

    (line,) = (line for line in logs if line["event"] == "workflow command from an operator")
    assert (line["run"], line["command"]) == (run_id, "terminate")
    assert "'operator'" in line["asked_by"]
