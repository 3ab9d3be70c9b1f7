"""States that a released version and ours leave to each other.

python -m tests.multiprocess.extensions.versioning.saved_states REDIS_URL

Run with the released package, it starts a member, and for each of `VALUES` a grain that loads its state and then saves
the value. It prints which values were there already. Like `shop_member`, it uses only what 0.1.0 has documented.
"""

import asyncio
import datetime
import enum
import json
import sys
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import structlog

import dbgrains
from dbgrains import (
    Cluster,
    DbIdentityLookup,
    Grain,
    RedisIdentityStorage,
    RedisProvider,
    RemoteConfig,
)

IDENTITY = "Zürich {1}/a b"


class Color(enum.Enum):
    RED = "red"


@dataclass
class Line:
    sku: str
    price: Decimal = Decimal("1.50")
    due: datetime.date | None = None
    parts: list[Line] = field(default_factory=list)


class Cat(msgspec.Struct, tag=True):
    lives: int


class Dog(msgspec.Struct, tag=True):
    name: str


class Point(NamedTuple):
    x: int
    y: int


VALUES: list[tuple[Any, Any]] = [
    (int, -5),
    (float, 0.1),
    (str, "x" * 2_000_000),
    (bytes, b"\xc1\x00\xff"),
    (int | None, 2**63),
    (dict[str, int], {"a": 1}),
    (dict[tuple[int, int], Color], {(1, 2): Color.RED}),
    (dict[uuid.UUID, list[Line]], {uuid.UUID(int=7): [Line("tea", due=datetime.date(2024, 2, 29), parts=[Line("")])]}),
    (set[str], {"a", "b"}),
    (datetime.datetime, datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC)),
    (datetime.timedelta, datetime.timedelta(days=-1, microseconds=1)),
    (list[Cat | Dog], [Cat(9), Dog("rex")]),
    (Point, Point(1, 2)),
    (dict, {"a": [1, None, {"b": 1.5}], 7: b"x"}),
    (Any, [1, "a"]),
]
"""Annotation and value. The kind of the grain is the place in this list."""


def member(redis_url: str, kinds: Sequence[type[Grain]]) -> Cluster:
    return Cluster(
        name="saved",
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        kinds=kinds,
        remote=RemoteConfig.bind_to_localhost(),
    )


def saver(number: int) -> type[Any]:
    """A class that keeps one of the values as 0.1.0 does, or in a `State` since `RedisGrainState` is gone."""
    annotation, value = VALUES[number]

    if not hasattr(dbgrains, "RedisGrainState"):

        class Declaring(Grain, kind=f"kind-{number}", transactional=False):
            state = dbgrains.State(annotation)

            async def save(self) -> bool:
                was_there = self.state.value == value
                await self.state.save(value)
                return was_there

        return Declaring

    class Saver(Grain, kind=f"kind-{number}"):
        async def save(self) -> bool:
            state = dbgrains.RedisGrainState(self.context, annotation)
            was_there = await state.load() == value
            await state.save(value)
            return was_there

    return Saver


async def main(redis_url: str) -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    kinds = [saver(number) for number in range(len(VALUES))]
    async with member(redis_url, kinds) as cluster:
        found = [await cluster.grain(kind, IDENTITY).save() for kind in kinds]
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
