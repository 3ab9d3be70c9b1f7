"""The group commit statement: saves the values of several grains, each with its own token and version check."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

SAVE_BATCH: Final = """
WITH locked AS (
    SELECT asked.*
    FROM unnest($2::text[], $3::bigint[], $4::bigint[], $5::text[]) AS asked (grain, token, version, write_id),
    LATERAL (
        SELECT FROM dbgrains_grains
        WHERE cluster = $1 AND grain = asked.grain AND token = asked.token AND version = asked.version
        FOR NO KEY UPDATE SKIP LOCKED
    ) AS known
), saved AS (
    INSERT INTO dbgrains_grains AS known (cluster, grain, token, version, write_id)
    SELECT $1, grain, token, version + 1, write_id FROM locked
    ON CONFLICT (cluster, grain) DO UPDATE SET version = excluded.version, write_id = excluded.write_id
    WHERE known.token = excluded.token AND known.version = excluded.version - 1
    RETURNING grain
), put AS (
    INSERT INTO dbgrains_values SELECT $1, made.*
    FROM unnest($6::text[], $7::text[], $8::bytea[]) AS made (grain, name, value) JOIN saved USING (grain)
    ON CONFLICT (cluster, grain, name) DO UPDATE SET value = excluded.value
)
SELECT array_agg(grain) FROM saved
"""
"""Rows that another transaction has locked are skipped, so a batch neither waits for one grain nor deadlocks. The first
upsert always finds its locked row. Unlike an UPDATE with a join, it cannot be planned as a scan of the table."""


class ValueWrite(NamedTuple):
    """New values for a grain, if its row has this token and version."""

    grain: str
    token: int
    version: int
    write_id: str
    names: list[str]
    values: list[Any]


async def save_batch(connection: Any, cluster: str, writes: Sequence[ValueWrite]) -> list[bool | None]:
    """True for each write that was applied. None if its row is locked, or has another token or version."""
    chosen = {one.grain: one for one in reversed(writes)}  # a statement can change a row only once
    rows = [one[:4] for one in chosen.values()]
    values = [(one.grain, *pair) for one in chosen.values() for pair in zip(one.names, one.values, strict=True)]
    # An unnamed statement is planned each time. A cached plan from when the table was small would scan all of it for
    # each write, until the next ANALYZE.
    statement = await connection.prepare(SAVE_BATCH, name="")
    saved = set(await statement.fetchval(cluster, *zip(*rows, strict=True), *zip(*values, strict=True)) or ())
    return [True if one.grain in saved and chosen[one.grain] is one else None for one in writes]
