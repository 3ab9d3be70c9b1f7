"""CPU-bound turns do not starve the event loop."""

import asyncio
import time

import pytest

from dbgrains import ActorSystem, Props


@pytest.mark.gate
async def test_cpu_bound_turns_yield_to_event_loop():
    system = ActorSystem()
    rounds = 0

    async def receive(context) -> int | None:
        if context.message == "wait":
            await asyncio.sleep(0.01)
        if context.message == "compute":
            time.sleep(0.001)  # noqa: ASYNC251  stands for a computation
            return rounds
        return None

    pid = system.root.spawn(Props.from_function(receive))
    system.root.send(pid, "wait")
    answers = [asyncio.create_task(system.root.request_async(pid, "compute", timeout=30.0)) for _ in range(300)]
    while not all(answer.done() for answer in answers):
        await asyncio.sleep(0)
        rounds += 1

    assert len({answer.result() for answer in answers}) > 10
    await system.shutdown()
