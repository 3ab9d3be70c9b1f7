"""Grains are deactivated after their idle timeout."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import copy
from types import SimpleNamespace
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.core.activation.lifecycle.collector import collect_idle
from tests.unit.support.actors import cell_of, in_virtual_time


class AsGrain:
    """An actor's cell with the identity that the collector expects of a grain."""

    identity = "a"

    def __init__(self, cell: object) -> None:
        self._cell = cell

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cell, name)


@asynccontextmanager
async def swept(system: ActorSystem, pid: PID) -> AsyncIterator[list[object]]:
    """Yield the list of activations that are deactivated after 10 s of idleness."""
    gone: list[object] = []
    activator: Any = SimpleNamespace(system=system, write_behind=None, passivate=gone.append)
    hosted: Any = SimpleNamespace(active={"a": AsGrain(cell_of(system, pid))}, kind=SimpleNamespace(always=()))
    sweep = asyncio.create_task(collect_idle(activator, hosted, 10.0))
    yield gone
    sweep.cancel()


def test_idle_time_starts_after_turn() -> None:
    async def receive(context: Context) -> object:
        await asyncio.sleep(30.0)
        return "slept"

    async def scenario(system: ActorSystem) -> None:
        pid = system.root.spawn(Props.from_function(receive, messages_only=True))
        async with swept(system, pid) as gone:
            await system.root.request_async(pid, "sleep", 60.0)
            await asyncio.sleep(9.0)
            assert gone == []
            await asyncio.sleep(5.0)
            assert gone

    in_virtual_time(scenario)


async def quick(context: Context) -> object:
    if context.message == "begin":
        context.timers.send_repeatedly(1.0, context.self, "look after yourself")
        context.set_receive_timeout(0.3)
    return 1


async def waiting(context: Context) -> object:
    await asyncio.sleep(0.1)
    return await quick(context)


async def asking(context: Context) -> object:
    if context.message == "begin":
        context.timers.request_repeatedly(1.0, context.self, "look after yourself")
    return 1


async def by_a_copy_of_its_pid(context):
    if context.message == "begin":
        context.timers.send_repeatedly(1.0, copy(context.self), "look after yourself")
    return 1


@pytest.mark.parametrize("receive", [quick, waiting, asking, by_a_copy_of_its_pid])
def test_self_messages_and_timeouts_are_not_activity(receive: Any) -> None:
    async def scenario(system: ActorSystem) -> None:
        pid = system.root.spawn(Props.from_function(receive, messages_only=True))
        async with swept(system, pid) as gone:
            await system.root.request_async(pid, "begin")
            await asyncio.sleep(7.0)
            await system.root.request_async(pid, "again")
            await asyncio.sleep(8.0)
            assert gone == []
            await asyncio.sleep(30.0 if receive is waiting else 6.0)  # any sweep may find `waiting` in a turn
            assert gone

    in_virtual_time(scenario)
