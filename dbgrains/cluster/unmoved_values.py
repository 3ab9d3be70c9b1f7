"""Finds the values that the former `RedisGrainState` has left in Redis, although the state is elsewhere.

A `State` that replaces it reads only the state store, and would start at its default. Nothing is moved automatically,
because old members may still write to Redis. For the same reason an empty result is not remembered: only the operator's
*mark* ends the search for a kind. The mark is in Redis, so it lasts as long as the values.

Such a value is unnamed, and has no owner. A `State` normally records its name as the owner, so the data that remains in
Redis after a move to PostgreSQL is not mistaken for it. One with `name=""` records none, so its kind needs the mark.
"""

from collections import defaultdict
from collections.abc import Sequence
from shlex import quote

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.core.grains.kind import GrainKind
from dbgrains.errors import StorageConfigError
from dbgrains.interfaces.state_store import OWNER, UNNAMED
from dbgrains.migration.checks.report import Finding, FindingWithCommands
from dbgrains.migration.schemas.program import application_kinds
from dbgrains.migration.schemas.risks import Cause
from dbgrains.model.identity import encoded, from_key_form, shard_of
lazy from dbgrains.core.cluster.cluster import CoreCluster


async def check_values_are_moved(cluster: CoreCluster, redis: RedisIdentityStorage) -> None:
    """Raise StorageConfigError if a hosted kind has such values."""
    if findings := await find_unmoved_values(cluster, redis):
        reasons = (
            f"Kind {finding.name!r}: {finding.consequence}. To fix this, {finding.remedy}" for finding in findings
        )
        raise StorageConfigError("\n".join((f"cannot join cluster {cluster.name!r}.", *reasons)))


async def find_unmoved_values(cluster: CoreCluster, redis: RedisIdentityStorage) -> list[Finding]:
    """One finding for each hosted kind that has such values, and no mark. `redis` must be running."""
    if cluster.states is None:
        return []
    kinds = [name for name, kind in application_kinds(cluster).items() if _may_have_state(kind)]
    marks = await redis._command("HMGET", _marks_key(cluster.name), *map(encoded, kinds)) if kinds else ()
    unchecked = {kind for kind, mark in zip(kinds, marks, strict=True) if mark is None}
    if not unchecked:
        return []
    examples: dict[str, str] = {}
    async for grains in redis.keys("S", "*"):
        by_shard = defaultdict(list)
        for grain in grains:
            if (kind := from_key_form(grain).kind) in unchecked and kind not in examples:
                by_shard[shard_of(grain, redis.shards)].append(grain)
        for shard, candidates in by_shard.items():
            for grain in await _with_unowned_value(redis, shard, candidates):
                examples[from_key_form(grain).kind] = grain
    return [_finding(cluster.name, kind, example) for kind, example in sorted(examples.items())]


def _may_have_state(kind: object) -> bool:
    """A factory function reveals its class only at the first activation."""
    return isinstance(kind, GrainKind) and (kind.class_with_states is not None or not kind.classes)


async def _with_unowned_value(redis: RedisIdentityStorage, shard: int, grains: Sequence[str]) -> list[str]:
    """Owners are read first, so that the values of a `State` are not read at all."""
    owners = await redis._look_many(shard, grains, [OWNER])
    unowned = [grain for grain, owner in zip(grains, owners, strict=True) if not owner]
    values = await redis._look_many(shard, unowned, [UNNAMED]) if unowned else []
    return [grain for grain, value in zip(unowned, values, strict=True) if value]


def _marks_key(cluster: str) -> str:
    """A hash with a field for each marked kind. The cluster's ACL rules cover this name."""
    return f"{{dg:{cluster}:moved}}"


def _finding(cluster: str, kind: str, example: str) -> Finding:
    file = f"{encoded(kind)}.jsonl"
    consequence = (
        f'RedisGrainState or a State with name="" has stored values in Redis, as for {example}, and this program would '
        "not read them there"
    )
    remedy = (
        "stop any members that still write them, and move the values. Run both commands without --program or "
        "DBGRAINS_PROGRAM. The import skips and lists the grains that already have state.\n"
        f"    dbgrains export --cluster {cluster} --redis URL --kind {quote(kind)} --out {file}\n"
        f"    dbgrains import {file} --cluster {cluster} --postgres URL\n"
        "  Once the values are moved, now or by an earlier import, or if they are obsolete, mark that in Redis:\n"
        f"    HSET {_marks_key(cluster)} {encoded(kind)} 1"
    )
    return FindingWithCommands(kind, Cause.RENAMED, consequence, remedy, examples=[example])
