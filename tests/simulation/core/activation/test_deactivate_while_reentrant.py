"""`deactivate()` and `forget()` while a reentrant method runs."""

import asyncio

import pytest

from dbgrains import Grain, RequestCancelledError, State, reentrant
from dbgrains.testing.simulation.simulation import Simulation
from tests.support.simulation import plain_stage, run_on_member, start_with_client


class Chat(Grain, transactional=False):
    stops = State(int, default=0)

    @reentrant
    async def poll(self, duration_s: float) -> str:
        return await asyncio.sleep(duration_s, "finished")

    async def end(self, how: str, after_s: float = 0) -> None:
        await asyncio.sleep(after_s)
        if how == "forget":
            await self.forget()
        else:
            self.context.deactivate()

    @reentrant
    async def delete_and_notify(self) -> str:
        await self.forget()
        return await asyncio.sleep(2, "notified")

    async def count_stops(self) -> int:
        return self.stops.value

    async def on_stopping(self) -> None:
        await asyncio.sleep(0.1)
        await self.stops.save(self.stops.value + 1)


def chat(cluster, timeout=60):
    return cluster.grain(Chat, "ada", timeout=timeout)


async def start_poll(cluster, duration_s):
    poll = asyncio.ensure_future(chat(cluster).poll(duration_s))
    await asyncio.sleep(0.5)
    return poll


@pytest.mark.parametrize(("how", "stops"), [("deactivate", 1), ("forget", 0)])
@pytest.mark.parametrize("timeout", [1, 10])
@pytest.mark.parametrize("is_queued_before", [False, True])
def test_next_call_does_not_time_out(how, stops, timeout, is_queued_before):
    async def work(cluster):
        poll = await start_poll(cluster, 30)
        end = asyncio.ensure_future(chat(cluster).end(how, after_s=0.1))
        await asyncio.sleep(0.05 if is_queued_before else 0.3)

        assert await chat(cluster, timeout).count_stops() == stops
        await end
        with pytest.raises(RequestCancelledError, match="another call was waiting"):
            await poll

    async def scenario(sim):
        client = await start_with_client(sim, "a")
        await client.process.run(work(client.cluster))

    Simulation(plain_stage(Chat)).run(scenario)


@pytest.mark.parametrize("how", ["deactivate", "forget"])
@pytest.mark.parametrize(("left_s", "timeout"), [(8.5, 10), (1.3, 2)])
def test_method_may_use_most_of_a_waiting_calls_time(how, left_s, timeout):
    async def work(cluster):
        poll = await start_poll(cluster, 0.5 + left_s)
        await chat(cluster).end(how)
        await chat(cluster, timeout).count_stops()
        return await poll

    assert run_on_member(work, plain_stage(Chat)) == "finished"


def test_late_call_with_short_timeout_waits_too():
    async def work(cluster):
        poll = await start_poll(cluster, 6)
        await chat(cluster).end("forget")
        patient = asyncio.ensure_future(chat(cluster).count_stops())
        await asyncio.sleep(5)
        await asyncio.gather(patient, chat(cluster, 1).count_stops())
        return await poll

    assert run_on_member(work, plain_stage(Chat)) == "finished"


@pytest.mark.parametrize("next_call", ["none", "cancelled", "has time"])
def test_method_finishes_unless_it_endangers_a_call(next_call):
    async def work(cluster):
        poll = await start_poll(cluster, 8)
        await chat(cluster).end("deactivate")

        if next_call == "cancelled":
            call = asyncio.ensure_future(chat(cluster, 4).count_stops())
            await asyncio.sleep(1)
            call.cancel()
        elif next_call == "has time":
            assert await chat(cluster, 20).count_stops() == 1
        return await poll

    assert run_on_member(work, plain_stage(Chat)) == "finished"


def test_reentrant_method_that_forgets_still_responds():
    async def work(cluster):
        deleting = asyncio.ensure_future(chat(cluster).delete_and_notify())
        await asyncio.sleep(0.5)

        assert await chat(cluster, 10).count_stops() == 0
        return await deleting

    assert run_on_member(work, plain_stage(Chat)) == "notified"
