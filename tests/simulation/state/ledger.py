"""Grains that record texts and count them in transactions, on a store whose writes can fail."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    State,
    StateMap,
    StorageUnavailableError,
    readonly,
    transaction,
)
from dbgrains.state.session import session_of
from tests.support.simulation import run_on_member, topic_stage


class Ledger(Grain, transactional=False):
    seen = State(list[str], default=[])
    counts = StateMap(str, int)

    @transaction
    async def on_receive(self, text: str) -> None:
        await self.add(text)

    @transaction
    async def add(self, text: str) -> None:
        await self._increment()
        self.seen.value.append(text)

    async def read(self) -> tuple[str, int]:
        return "".join(self.seen.value), await self.counts.get("all", 0)

    async def close(self) -> None:
        self.context.deactivate()

    async def fail_writes(self, count: int, arrives: bool) -> None:
        session = session_of(self)
        assert session is not None
        store: Any = session.store
        write, left = store.write, [None] * count

        async def failing(context: Any, *arguments: Any) -> Any:
            if not left or context is not self.context:
                return await write(context, *arguments)
            left.pop()
            if arrives:
                await write(context, *arguments)
            raise StorageUnavailableError("no answer")

        store.write = failing

    async def _increment(self) -> None:
        await self.counts.put("all", await self.counts.get("all", 0) + 1)


@dataclass
class Tally:
    count: int = 0


class TransactionalLedger(Ledger, transactional=True):
    """Counts by mutating a map entry."""

    tallies = StateMap(str, Tally)

    async def on_started(self) -> None:
        if await self.tallies.get("all") is None:
            await self.tallies.put("all", Tally())

    async def on_receive(self, text: str) -> None:
        await self.add(text)

    async def add(self, text: str) -> None:
        await self._increment()
        self.seen.value.append(text)

    @readonly
    async def read(self) -> tuple[str, int]:
        return "".join(self.seen.value), (await self.tallies.get("all")).count

    async def _increment(self) -> None:
        tally = await self.tallies.get("all")
        tally.count += 1


def stored_after(work: Callable[[Cluster], Coroutine[Any, Any, Any]], kind: type[Ledger]) -> tuple[str, int]:
    """Returns what the grain "x" has stored a minute after `work`."""

    async def work_and_read(cluster: Cluster) -> tuple[str, int]:
        await work(cluster)
        await asyncio.sleep(60)
        return await cluster.grain(kind, "x").read()

    return run_on_member(work_and_read, topic_stage(kind))


async def refuse(*_):
    error = StorageUnavailableError("no connection")
    error.was_sent = False
    raise error


def publish_in_outage(kind: type[Ledger], text: str, count: int, arrives: bool) -> tuple[str, int]:
    async def work(cluster: Cluster) -> None:
        await cluster.subscribe("kept", cluster.grain(kind, "x"), guarantee="at_least_once")
        await cluster.grain(kind, "x").fail_writes(count, arrives)
        await cluster.publisher().publish("kept", text)

    return stored_after(work, kind)


def store_is_back(grain):
    vars(session_of(grain).store).pop("write", None)


async def lose_a_write(grain):
    await grain.fail_writes(1000, arrives=True)
    with pytest.raises(GrainError):
        await grain.add("a")
