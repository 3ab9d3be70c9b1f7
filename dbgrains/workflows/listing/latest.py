"""Lists the runs of a workflow, latest first, from the times in the index of their states (`state_index`).

Each state and cause is a range of the index, and a page merges the first entries of these ranges. A run's *position* is
the end of its entry: its time and identity. That is also the cursor, so a run keeps its place while it alternates
between running and waiting.

An index build writes untimed entries, and older indexes have them too. A listing first adds the time to these
entries. That changes no stored value, and activates no run.
"""

import asyncio
from base64 import b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, cast
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from dbgrains.core.grains.search import Page, read_batches
from dbgrains.errors import ConfigError, StorageCorruptError
from dbgrains.interfaces.state_index import END_OF_VALUE, FindGrains, IndexedStore, IndexWrite, identity_in
from dbgrains.interfaces.state_store import SCAN_MAX, StoredValues
from dbgrains.model.identity import ClusterIdentity, encoded
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.reader import StateReader
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.listing.search import CAUSES, STATES, Filter, find_runs, find_within, query_for
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Record
from dbgrains.workflows.runs.state_index import TIME_MARK, encode_state, encode_time, indexed_state
from dbgrains.workflows.runs.store import StoredRun
lazy from dbgrains.core.cluster.cluster import CoreCluster

CURSOR_MARK: Final = "."
"""Starts each cursor, and no cursor of a `Search`. Alone, it is the cursor of the first page."""

ADD_TIMES_S: Final = 1.5
"""The time that one request spends on adding times. It is well below the default timeout of a command."""

ADD_TIMES_CONCURRENCY: Final = 50

FEW_RUNS: Final = 200

_RECORD: Final = msgspec.msgpack.Decoder(Record)


class LatestRuns:
    """One request for a page of runs, latest first. A run's *position* is the end of its index entry: its time, encoded
    so that later times sort first, and its identity. A listing backfills the time of an untimed entry.

    `via` is a workflow that this member hosts.
    """

    def __init__(
        self, cluster: CoreCluster, workflow: str, *, state: Filter | None, identity: str | None, via: str
    ) -> None:
        self._cluster, self._workflow, self._via = cluster, workflow, via
        self._state: Filter | None = state
        self._identity = identity
        self._store = declared_state_store(cluster)
        self._ranges = [query_for(workflow, value) for value in _indexed_states(state)]

    async def page(self, size: int, *, after: str, since_us: int) -> Page[RunName] | None:
        """Return the runs after the cursor, back to `since_us`. None if the backfill needs another request first."""
        first = _position_in(after) + b"\x00"  # the least position after the cursor's
        until = encode_time(since_us) + b"\xff"  # beyond all positions with that time
        found = await self._positions_of_few_runs()
        if found is None:  # the request is not for a single grain with few runs, so read the index
            not_backfilled = await self._add_times()
            if not_backfilled is None:  # the backfill has used up this request's time
                return None
            found = not_backfilled  # their entries still lack the time, so the reads below would miss them
            for state_range in self._ranges:  # one extra run shows whether there is a next page
                found += await self._first_positions(state_range, first, until, size + 1)
        # A run may have changed its state between two reads, and is then found twice.
        positions = sorted({run for run in found if first <= run < until and self._is_selected(run)})
        runs = [self._run_at(position) for position in positions[:size]]
        return Page(runs, _cursor_of(positions[size - 1]) if len(positions) > size else None)

    async def _positions_of_few_runs(self) -> list[bytes] | None:
        """Read the records of one grain's runs, unless it has many. That is faster than filtering the whole index."""
        if self._identity is None:
            return None
        search = find_runs(self._cluster, self._workflow, state=self._state, identity=self._identity, via=self._via)
        if (page := await search.page(FEW_RUNS)).next is not None:
            return None
        return await asyncio.gather(*(self._read_position(run._name) for run in page.items))

    async def _first_positions(self, whole: FindGrains, first: bytes, until: bytes, count: int) -> list[bytes]:
        """At least `count` selected positions in the range of one state, if it has so many."""
        prefix, positions = whole.first + TIME_MARK, list[bytes]()
        batch_size = count if self._identity is None else SCAN_MAX
        query = replace(whole, first=prefix + first, until=prefix + until)
        async with aclosing(self._batches(query, batch_size)) as batches:
            async for entries in batches:
                positions += (entry.removeprefix(prefix) for entry in entries if self._is_selected(entry))
                if len(positions) >= count:
                    break
        return positions

    async def _add_times(self) -> list[bytes] | None:
        """Returns the positions of the runs whose entries remain without a time, or None after `ADD_TIMES_S`."""
        deadline, positions = self._cluster.system.now() + ADD_TIMES_S, list[bytes]()
        for whole in self._ranges:
            query = replace(whole, until=whole.first + TIME_MARK)
            async with aclosing(self._batches(query, ADD_TIMES_CONCURRENCY)) as batches:
                async for entries in batches:
                    positions += filter(None, await asyncio.gather(*map(self._add_time, map(self._run_at, entries))))
                    if entries and self._cluster.system.now() > deadline:
                        return None
        return positions

    async def _add_time(self, run: RunName) -> bytes | None:
        """Backfill the time into a run's index entry. Returns None once that is done, or if the run no longer exists.

        It fails if the run is being written or is damaged. The run's position is then returned, so that it is still
        listed.
        """
        reader = self._reader_of(run)
        with suppress(StorageCorruptError):
            stored = await reader.stored()
            if not (state := StoredRun.run_state._stored_value(stored, self._cluster, has_single_state=False)):
                return None  # the run was deleted
            values = {StoredRun.run_state.name: encode_state(state, _record_in(stored).listed_us)}
            write = IndexWrite(stored.index_versions, values)
            is_written = await cast("IndexedStore", self._store).add_to_indexes(reader, stored.version, write)
            if is_written:  # only if the run still has the version that was read
                return None
        return await self._read_position(run)

    async def _read_position(self, run: RunName) -> bytes:
        """A run without a readable record comes last."""
        time_us = 0
        with suppress(StorageCorruptError):
            time_us = _record_in(await self._reader_of(run).stored()).listed_us
        return encode_time(time_us) + END_OF_VALUE + encoded(run.identity).encode()

    def _batches(self, query: FindGrains, size: int) -> AsyncGenerator[list[bytes]]:
        find = partial(find_within, self._cluster, self._via, [query])
        return read_batches(find, query, None, bytes, batch_size=size)

    def _is_selected(self, entry: bytes) -> bool:
        return self._identity is None or self._run_at(entry).owner_identity == self._identity

    def _run_at(self, entry: bytes) -> RunName:
        return RunName(self._workflow, unquote(identity_in(entry)))

    def _reader_of(self, run: RunName) -> StateReader:
        return StateReader(ClusterIdentity(run.kind, run.identity), self._cluster.system, self._store)


def _indexed_states(wanted: Filter | None) -> list[str]:
    plain = [state for state in STATES if wanted in (None, state)]
    caused = [
        indexed_state(failure, cause)
        for cause in CAUSES
        for failure in CAUSES[cause]
        if wanted in (None, failure, cause)
    ]
    return [*plain, *caused]


def _record_in(stored: StoredValues) -> Record:
    return decode_stored(_RECORD, stored.values.get(StoredRun.record.name, b""), "the record of a run")


def _cursor_of(position: bytes) -> str:
    return CURSOR_MARK + urlsafe_b64encode(position).decode().rstrip("=")


def _position_in(cursor: str) -> bytes:
    text = cursor.removeprefix(CURSOR_MARK)
    try:
        return b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise ConfigError(f"the cursor is {cursor!r:.80}; expected the `next` cursor of a page of runs") from None
