"""Retention: deletes a run, but keeps its result for the parents that have not ended.

A parent may call `result()` long after its child has expired. So the child's grain retains the ending under the child's
seed, and the key is free for another run. The grain asks the parents for their status until they have ended.

Sending each result to its parent instead would fill the journals of parents that never read their children.

An unreachable parent counts as running. If the same parent starts another child under the freed key, both handles refer
to the new one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from dbgrains.errors import DbgrainsError, GrainError
from dbgrains.errors.full_database import freeing_memory
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.workflows.records import Ending, Record, Retained
from dbgrains.workflows.runs.store import Change, RunStore

OTHER_PARENTS_MAX: Final = 100
"""If more runs start one child by its key, the earliest ones are dropped."""

CHECK_US: Final = 7 * 86_400 * SECOND_US
"""The interval at which a grain without a run checks the parents. Otherwise the run's deletion checks them."""

_SEED_UNKNOWN: Final = ""
"""Takes the place of a parent's seed until the parent has responded."""


class Retention:
    """Deletes a run. Its *parents*, the runs that have started it, may ask for its result long after it has expired. So
    its grain *retains* the result until they have ended. A key can be reused, so each result is stored by its run's
    unique `seed`.

    Call the methods within `Driver.locked`. Two runs cannot deadlock, because `status` takes no lock.
    """

    def __init__(self, store: RunStore, status_of: Callable[[str], Awaitable[Record]]) -> None:
        self._store, self._status_of = store, status_of

    async def add_parent(self, parent: str) -> None:
        record = self._store.record
        others = (*record.other_parents, parent)[-OTHER_PARENTS_MAX:]
        await self._store.write(Change(replace(record, other_parents=others)))

    async def ending_for(self, parent: str) -> Ending | None:
        """The ending of the latest run that `parent` has started under this key, if that run has expired."""
        record = self._store.record
        if parent in (record.parent, *record.other_parents):
            return None
        for retained in (await self._store.retained()).values():
            if parent in retained.parents and await self._live_seed(parent, retained.parents[parent]) is not None:
                return retained.ending
        return None

    async def delete_run(self, *, retains_result: bool) -> None:
        """Delete the run, if there is one. Only results that an unfinished parent may still ask for stay stored.

        For example, an order's run starts a payment run, and asks for its result a month later. The payment's journal
        is deleted when it expires, but with `retains_result` its result stays until the order's run has ended.
        """
        record = self._store.record
        results = await self._store.retained()  # of earlier runs with this key
        # A parent that has started this key several times gets only the latest result, so it needs no earlier one.
        for earlier in results.values():
            for parent in (record.parent, *record.other_parents):
                earlier.parents.pop(parent, None)
        if retains_result and record.ending is not None:
            # `readers` are the parents that called `start`, and may ask for the result later. A parent's key can be
            # reused too, so `_unfinished` looks up its seed, to tell it from a later run with the same id.
            seeds_by_parent = dict.fromkeys(record.readers, _SEED_UNKNOWN)
            results[record.seed] = Retained(record.ending, seeds_by_parent)
        needed = {
            seed: replace(result, parents=parents)
            for seed, result in results.items()
            if (parents := await self._unfinished(result.parents))
        }
        if needed:
            with freeing_memory():  # allow this write on a full database. The parents are checked again at `check_us`
                await self._store.delete_except(needed, check_us=self._store.now_us + CHECK_US)
        else:
            await self._store.delete()

    async def _unfinished(self, parents: dict[str, str]) -> dict[str, str]:
        seeds = await asyncio.gather(*(self._live_seed(parent, seed) for parent, seed in parents.items()))
        return {parent: seed for parent, seed in zip(parents, seeds, strict=True) if seed is not None}

    async def _live_seed(self, parent: str, known_seed: str) -> str | None:
        """The parent's seed, or None if it has ended or restarted. An unreachable parent counts as live."""
        try:
            record = await self._status_of(parent)
        except DbgrainsError as error:
            return None if isinstance(error, GrainError) and error.code == "run_not_found" else known_seed
        return record.seed if record.ending is None and known_seed in (_SEED_UNKNOWN, record.seed) else None
