"""Writes several grains atomically, for a transaction across grains. Start with `write_several`.

The usual commit is part of a batch, so a paused member holds no lock. If that skips any write, it applies none. A
database transaction then waits for the rows, and explains a rejection.
"""

from collections.abc import Sequence

from dbgrains.backends.postgres.maps import GrainKey
from dbgrains.backends.postgres.write_statement import CHANGED_READS, ReadGrain, changes_of, needs_transaction
from dbgrains.interfaces.several_writes import FencedWrite, Rejection
from dbgrains.interfaces.state_store import SaveCode, SaveReply, Write
from dbgrains.model.identity import key_form
lazy from dbgrains.backends.postgres.driver import Connection
lazy from dbgrains.backends.postgres.state import PostgresStateStore
lazy from dbgrains.backends.postgres.transaction import PostgresTransaction
lazy from dbgrains.interfaces.state_store import FencedContext

_Written = tuple[ReadGrain, Write]


async def write_several(
    states: PostgresStateStore, activation: FencedContext, parts: Sequence[FencedWrite]
) -> Rejection | None:
    writes, reads = _rows_of(states, parts)
    if not writes:
        async with states.pool.connection() as connection:
            return await _check_reads(states, connection, reads, first_position=0)

    rejection = None
    if not await _try_in_batch(states, writes, reads):
        transaction = await states._begin(await states.pool.take(), activation, isolation="read_committed")
        try:
            rejection = await _write_in(states, transaction, writes, reads)
        except BaseException:
            await transaction.end(commits=False)
            raise
        await transaction.end(commits=rejection is None)
    for row, write in writes:
        if write.forgets and rejection is None:
            states._empty_rows.add(row.grain, row.token + 1)
    return rejection


async def _try_in_batch(states: PostgresStateStore, writes: Sequence[_Written], reads: Sequence[ReadGrain]) -> bool:
    if not states.pool.reads_committed or any(needs_transaction(write) for _, write in writes):
        return False
    changes = [changes_of(write, row.grain, token=row.token, version=row.version) for row, write in writes]
    return await states._batches.try_commit([write for _, write in writes], changes, reads)


async def _write_in(
    states: PostgresStateStore, transaction: PostgresTransaction, writes: Sequence[_Written], reads: Sequence[ReadGrain]
) -> Rejection | None:
    for position, (row, write) in enumerate(writes):
        own = transaction.for_grain(GrainKey(states.cluster, row.grain), row.token)
        may_be_retry = position == 0 and (await own.check(row.version)).code is not SaveCode.OK
        reply = await own.write(row.version, write)
        if reply.code is not SaveCode.OK:
            return Rejection(position, reply)
        if may_be_retry:
            return None
    with states.pool.translated(transaction.connection):
        return await _check_reads(states, transaction.connection, reads, first_position=len(writes))


async def _check_reads(
    states: PostgresStateStore, connection: Connection, reads: Sequence[ReadGrain], *, first_position: int
) -> Rejection | None:
    """This takes no lock. A transaction that changes such a grain afterwards is simply the later one."""
    changed = await connection.fetchrow(CHANGED_READS, states.cluster, *zip(*reads, strict=True)) if reads else None
    if changed is None:
        return None
    grain, is_fenced, version = changed
    position = first_position + [read.grain for read in reads].index(grain)
    return Rejection(position, SaveReply(SaveCode.FENCED) if is_fenced else SaveReply(SaveCode.CONFLICT, version))


async def write_several_in(
    states: PostgresStateStore, transaction: PostgresTransaction, parts: Sequence[FencedWrite]
) -> Rejection | None:
    """Like `write_several`, but in a transaction that has the application's own statements, and stays open."""
    return await _write_in(states, transaction, *_rows_of(states, parts)) if parts else None


def _rows_of(states: PostgresStateStore, parts: Sequence[FencedWrite]) -> tuple[list[_Written], list[ReadGrain]]:
    grains = [key_form(part.cluster_identity.kind, part.cluster_identity.identity) for part in parts]
    rows = [
        ReadGrain(grain, part.token + states._token_offsets.get(grain, 0), part.version, reader=grains[0])
        for grain, part in zip(grains, parts, strict=True)
    ]
    writes = [(row, part.write) for row, part in zip(rows, parts, strict=True) if part.write is not None]
    return writes, rows[len(writes) :]
