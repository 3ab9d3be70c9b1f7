"""A future resolves once, or fails at its deadline."""

import asyncio
import gc
from itertools import pairwise

import pytest

from dbgrains.actor.future import Future
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.actor.timer_wheel import EXPIRED_PER_STEP
from dbgrains.config import ActorSystemConfig
from dbgrains.errors import NotHereError, Outcome, RequestCancelledError, RequestTimeoutError
from tests.support.waiting import until
from tests.unit.support.actors import echo, in_virtual_time


async def test_first_response_wins(system: ActorSystem) -> None:
    future = Future(system, timeout=1.0)
    future.reply("first", {"key": "value"})
    future.reply("second")
    future.fail(NotHereError("third"))

    assert await future == "first"
    assert future.headers == {"key": "value"}
    assert future.result() == "first"
    assert len(system.pending) == 0


async def test_await_raises_error(system: ActorSystem) -> None:
    future = Future(system)
    future.fail(NotHereError("gone"))
    future.reply("late")

    for _ in range(2):
        with pytest.raises(NotHereError, match="gone"):
            await future


async def test_unawaited_error_is_silent(system: ActorSystem) -> None:
    complaints: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: complaints.append(what))
    future = Future(system, timeout=1.0)
    future.fail(NotHereError("unheard"))
    del future
    gc.collect()
    await asyncio.sleep(0)
    asyncio.get_running_loop().set_exception_handler(None)

    assert complaints == []


@pytest.mark.parametrize("timeout", [0.01, 0.06, 0.12])
def test_timeout_is_prompt_but_never_early(timeout: float) -> None:
    async def scenario(system: ActorSystem) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        future = Future(system, PID("local", "a"), str, timeout)
        with pytest.raises(RequestTimeoutError, match="no response to str from local/a") as caught:
            await future
        took = loop.time() - began

        assert caught.value.outcome is Outcome.MAY_HAVE_RUN
        assert isinstance(caught.value, TimeoutError)
        assert took >= timeout - 0.005
        assert took < timeout + 0.1

    in_virtual_time(scenario)


async def test_deadlines_need_no_timer_or_idle_sweep(system: ActorSystem) -> None:
    futures = [Future(system, timeout=0.06) for _ in range(1000)]
    handle = system.pending._handle
    assert handle is not None
    assert len(system.pending) == 1000
    for future in futures[:-1]:
        future.reply(1)
    assert len(system.pending) == 1
    with pytest.raises(RequestTimeoutError):
        await futures[-1]
    await until(lambda: system.pending._handle is None)

    assert system.pending.buckets == {}


@pytest.mark.gate
async def test_mass_expiry_runs_in_slices(system: ActorSystem) -> None:
    futures = [Future(system, timeout=0.06) for _ in range(5 * EXPIRED_PER_STEP)]
    ended_before = [0]
    while ended_before[-1] < len(futures):
        await asyncio.sleep(0)
        ended_before.append(sum(future.done for future in futures))

    assert max(after - before for before, after in pairwise(ended_before)) <= EXPIRED_PER_STEP
    assert all(isinstance(future.asyncio_future.exception(), RequestTimeoutError) for future in futures)


async def test_future_resolves_via_pid(system: ActorSystem) -> None:
    future = Future(system, timeout=1.0)
    pid = future.pid()
    assert pid == future.pid()
    system.root.send(pid, "answer", {"key": "value"})

    assert await future == "answer"
    assert system.registry.get(pid.id) is None
    system.root.send(pid, "late")  # a dead letter


async def test_finished_future_is_unregistered(system: ActorSystem) -> None:
    future = Future(system)
    future.reply(1)

    assert system.registry.get(future.pid().id) is None


async def test_request_to_missing_actor_fails_future(system: ActorSystem) -> None:
    future = Future(system, timeout=1.0)
    system.root.request(PID("local", "nobody"), "hello", future.pid())

    with pytest.raises(NotHereError, match="local/nobody"):
        await future


async def test_cancelled_future_is_abandoned(system: ActorSystem) -> None:
    future = Future(system, timeout=5.0)
    pid = future.pid()
    future.cancel()

    assert future.abandoned
    assert len(system.pending) == 0
    assert system.registry.get(pid.id) is None
    with pytest.raises(asyncio.CancelledError):
        await future


async def test_future_can_be_awaited_late_and_repeatedly(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_function(echo))
    future = system.root.request_future(pid, "hello")

    async def wait() -> object:
        return await future

    assert await asyncio.gather(wait(), wait(), future) == ["hello"] * 3


async def test_shutdown_fails_pending_futures(seed: int) -> None:
    system = ActorSystem("test", ActorSystemConfig(seed=seed))
    future = Future(system, timeout=30.0)
    await system.shutdown()

    with pytest.raises(RequestCancelledError, match="has stopped") as caught:
        await future
    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


async def test_repr_shows_state(system: ActorSystem) -> None:
    future = Future(system, PID("local", "a"))
    assert repr(future) == "Future(pending, target=local/a)"
    future.reply(1)
    assert repr(future) == "Future(done, target=local/a)"
