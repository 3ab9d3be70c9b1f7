"""An awaited run takes one request, which never starts a second run."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Grain, GrainError, Outcome, Reminders, RequestError, workflow
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.testing import Simulation, Stage

SEEN = []


@pytest.fixture(autouse=True)
def _clear_seen():
    SEEN.clear()


async def note(event: str) -> str:
    SEEN.append(event)
    return event


async def pay_and_ship(seconds: float) -> str:
    await workflow.step("pay", note, "pay")
    await asyncio.sleep(seconds)
    return await workflow.step("ship", note, "ship")


class Order(Grain):
    @workflow
    async def fulfil(self, seconds: float) -> str:
        return await pay_and_ship(seconds)

    @workflow(keep=timedelta(seconds=1))
    async def briefly(self, seconds: float) -> str:
        return await pay_and_ship(seconds)

    @workflow(keep_failed=timedelta(seconds=1))
    async def decline(self, seconds: float) -> str:
        await pay_and_ship(seconds)
        raise GrainError("declined")


class Batch(Grain):
    @workflow
    async def send(self) -> str:
        await workflow.wait("go")
        return await self.context.grain(Order, "17").briefly(0)


def simulate(scenario, *, timeout=30):
    """`scenario` gets an order on a client, and the member that hosts its runs."""

    async def start(sim):
        await sim.open_database()
        host = await sim.add_member("host")
        client = await sim.add_client("client")
        order = client.cluster.grain(Order, "17", timeout=timeout)
        await client.process.run(order.fulfil(0))  # connects
        SEEN.clear()
        await scenario(sim, host, client, order)

    Simulation(Stage(kinds=lambda _: [Order], extensions=lambda _: [Reminders()])).run(start)


async def outcome_of(sim, task):
    await sim.until(task.done)
    return task.result()


async def lose_reply(sim, client, call, *, outage_s):
    """Let a request reach its host, drop the reply, and keep the client from resending it for a while."""
    sim.network.block("host", "client")
    task = client.spawn(call)
    await sim.sleep(0.2)
    sim.network.reject("client", "host")
    sim.network.break_streams("client")
    await sim.sleep(outage_s)
    sim.network.heal_everything()
    return task


@pytest.mark.parametrize(("seconds", "methods"), [(0, ["start_and_wait"]), (1, ["start_and_wait", "result"])])
def test_short_run_takes_one_request(seconds, methods, monkeypatch):
    sent, reply = [], ClusterCall.reply

    def record(call, *response):
        if call.kind == "order.fulfil":
            sent.append(call.message.method.name)
        reply(call, *response)

    async def scenario(sim, host, client, order):
        monkeypatch.setattr(ClusterCall, "reply", record)
        assert await client.process.run(order.fulfil(seconds)) == "ship"
        assert sent == methods

    simulate(scenario)


@pytest.mark.parametrize("seconds", [0, 1])
def test_run_leaves_memory_once_its_caller_has_the_result(seconds):
    async def scenario(sim, host, client, order):
        keyed = order.fulfil.options(key="once")
        await client.process.run(keyed(seconds))
        await sim.until(lambda: not host.active("order.fulfil"), timeout_s=1)

        assert await client.process.run(keyed(seconds)) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("seconds", [0.7, 5])
def test_wait_outlasts_request_timeout(seconds):
    async def scenario(sim, host, client, order):
        assert await client.process.run(order.briefly(seconds)) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario, timeout=0.5)


def test_start_that_times_out_finds_its_run():
    async def scenario(sim, host, client, order):
        assert await client.process.run(client.cluster.grain(Order, "18", timeout=0.1).fulfil(1)) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("fault", ["crash", "lost request", "lost reply"])
def test_unconfirmed_start_fails_at_its_timeout(fault):
    async def scenario(sim, host, client, order):
        if fault == "crash":
            host.crash()
        else:
            sim.network.block(*(("client", "host") if fault == "lost request" else ("host", "client")))
        task = client.spawn(order.fulfil(0))

        await sim.until(task.done, timeout_s=2.8)
        assert task.exception().outcome is Outcome.MAY_HAVE_RUN
        sim.network.heal_everything()

    simulate(scenario, timeout=2)


def test_lost_reply_returns_result_of_first_run():
    async def scenario(sim, host, client, order):
        task = await lose_reply(sim, client, order.fulfil(0), outage_s=4)

        assert await outcome_of(sim, task) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.parametrize("method", ["briefly", "decline"])
def test_resend_after_expiry_starts_no_second_run(method, is_awaited):
    async def scenario(sim, host, client, order):
        bound = getattr(order, method)
        task = await lose_reply(sim, client, bound(0) if is_awaited else bound.start(0), outage_s=4)

        with pytest.raises(RequestError, match="may have ended and expired") as raised:
            await outcome_of(sim, task)
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


def test_lost_reply_never_returns_result_for_other_arguments():
    async def scenario(sim, host, client, order):
        keyed = order.fulfil.options(key="once")
        await client.process.run(keyed(0))
        sim.network.block("host", "client")
        task = client.spawn(keyed(0.1))
        await sim.sleep(1.2)  # the start has timed out, and the caller asks for the run's status
        sim.network.heal_everything()

        with pytest.raises(RequestError) as raised:
            await outcome_of(sim, task)
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN

    simulate(scenario, timeout=1)


@pytest.mark.gate
@pytest.mark.parametrize("timeout", [0.5, 30], ids=["timed out", "resent"])
@pytest.mark.parametrize("method", ["fulfil", "briefly"])
def test_caller_waits_through_crash(method, timeout):
    async def scenario(sim, host, client, order):
        task = client.spawn(getattr(order, method)(10))
        await sim.sleep(0.3)
        host.crash()
        await sim.add_member("successor")

        assert await outcome_of(sim, task) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario, timeout=timeout)


def test_crash_before_run_is_stored_starts_it_once():
    async def scenario(sim, host, client, order):
        sim.network.block("client", "host")
        task = client.spawn(order.fulfil(0))
        await sim.sleep(0.1)
        host.crash()
        await sim.add_member("successor")

        assert await outcome_of(sim, task) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("is_local", [True, False])
def test_cancelled_caller_leaves_run_going(is_local):
    async def scenario(sim, host, client, _):
        caller = host if is_local else client
        keyed = caller.cluster.grain(Order, "17").fulfil.options(key="once")
        task = caller.spawn(keyed(0.8))
        await sim.sleep(0.3)

        task.cancel()
        await sim.until(lambda: "ship" in SEEN)

        assert task.cancelled()
        assert await caller.process.run(keyed.run.result()) == "ship"
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("is_awaited", [True, False])
def test_lost_request_is_resent_within_a_short_keep(is_awaited):
    async def scenario(sim, host, client, order):
        sim.network.block("client", "host")
        task = client.spawn(order.briefly(0) if is_awaited else order.briefly.start(0))
        await sim.sleep(0.1)
        sim.network.break_streams("client")
        sim.network.heal_everything()

        await outcome_of(sim, task)
        await sim.sleep(3)
        assert SEEN == ["pay", "ship"]

    simulate(scenario)


@pytest.mark.parametrize("timeout", [1, 30], ids=["timed out", "fenced"])
def test_outage_before_run_is_stored_fails_the_call(timeout):
    async def scenario(sim, host, client, order):
        host.link.losing.add("write")
        host.link.calls.clear()
        task = client.spawn(order.fulfil(0))
        await sim.until(lambda: any(verb == "write" for _, verb in host.link.calls))
        host.link.is_cut = True

        await sim.until(task.done, timeout_s=timeout + 1)
        assert task.exception().outcome is Outcome.MAY_HAVE_RUN

    simulate(scenario, timeout=timeout)


@pytest.mark.gate
@pytest.mark.parametrize("timeout", [1, 30])
def test_caller_waits_through_outage_after_run_is_stored(timeout):
    async def scenario(sim, host, client, order):
        task = client.spawn(order.fulfil(1.5))
        await sim.sleep(0.3)
        host.link.is_cut = True
        await sim.sleep(12)
        host.link.heal()

        assert await outcome_of(sim, task) == "ship"

    simulate(scenario, timeout=timeout)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("lost", "outage_s", "state"), [(("parent", "host"), 0, "done"), (("host", "parent"), 4, "blocked")]
)
def test_parent_resends_start_only_within_keep(lost, outage_s, state):
    async def scenario(sim):
        await sim.open_database()
        host = await sim.add_member("host")
        kinds[:] = [Batch]
        parent = await sim.add_member("parent")
        await parent.process.run(parent.cluster.grain(Order, "17").fulfil(0))  # connects
        run = await parent.process.run(parent.cluster.grain(Batch, "1").send.start())
        SEEN.clear()

        sim.network.block(*lost)
        await parent.process.run(run.signal("go"))
        await sim.sleep(0.2)
        if outage_s:
            sim.network.reject("parent", "host")
        sim.network.break_streams("parent")
        await sim.sleep(outage_s)
        sim.network.heal_everything()
        await sim.sleep(4)

        assert host.is_running
        assert (await parent.process.run(run.status())).state == state
        assert SEEN == ["pay", "ship"]

    kinds = [Order]
    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Reminders()])).run(scenario)
