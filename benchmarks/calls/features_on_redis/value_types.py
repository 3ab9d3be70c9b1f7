"""Frozen dicts, closed typed dicts, missing fields and zoned times, as states, results and requests."""

from collections.abc import AsyncGenerator, Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, ReadOnly, TypedDict
from zoneinfo import ZoneInfo

import msgspec
from fastapi import FastAPI
from pydantic import MISSING, BaseModel, TypeAdapter
from redis.asyncio import Redis

from benchmarks.fixtures.asgi_client import post
from benchmarks.harness.pairs import Pair
from dbgrains import Cluster, Grain, State
from dbgrains.asgi import gateway

SIZES: Final = (100, 1_000)

START: Final = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Lisbon"))


class Line(TypedDict, closed=True):
    """Has no other keys."""

    sku: ReadOnly[str]
    quantity: int


class Patch(BaseModel):
    """May omit its title."""

    id: int
    title: str | MISSING = MISSING


class Lines(BaseModel):
    """The body of the plain route."""

    lines: list[Line]


def _line(number: int) -> Line:
    return {"sku": f"sku-{number}", "quantity": number}


def _patch(number: int) -> Patch:
    return Patch(id=number) if number % 2 else Patch(id=number, title="new")


_PATCHES: Final = {size: list(map(_patch, range(size))) for size in SIZES}
_PATCH_LIST: Final = TypeAdapter(list[Patch])


class Editor(Grain):
    """Takes and returns long lists."""

    async def count(self, lines: list[Line]) -> int:
        return len(lines)

    async def patches(self, size: int) -> list[Patch]:
        return _PATCHES[size]


def _holder(kind: str, annotation: Any, make: Callable[[int], object]) -> Any:
    """A grain class with a list, in which `change` replaces an item."""

    class Holder(Grain, kind=kind, transactional=True):
        items = State(annotation, default_factory=list)
        changes = 0

        async def fill(self, size: int) -> None:
            self.items.value = list(map(make, range(size)))

        async def change(self) -> None:
            self.changes += 1
            self.items.value[0] = make(self.changes)

    return Holder


_STATES: Final[dict[str, tuple[Any, Callable[[int], object], Callable[[Any], bytes]]]] = {
    "frozen dicts": (list[frozendict[str, int]], lambda number: frozendict(id=number, rank=1), msgspec.msgpack.encode),
    "closed typed dicts": (list[Line], _line, msgspec.msgpack.encode),
    "models with missing fields": (list[Patch], _patch, _PATCH_LIST.dump_json),
    "zoned times": (list[datetime], lambda number: START + timedelta(hours=number), msgspec.msgpack.encode),
}
"""The type of each state, its item for a number, and the baseline's encoder."""


def _web_app(cluster: Cluster) -> FastAPI:
    app = FastAPI()

    @app.post("/count")
    async def count(body: Lines) -> int:
        return len(body.lines)

    app.mount("/grains", gateway(cluster, kinds=[Editor]))
    return app


async def pairs(redis_url: str) -> AsyncGenerator[Pair]:
    async def store(encode: Callable[[Any], bytes], value: object) -> None:
        await redis.set("state", encode(value))

    async def round_trip(size: int) -> None:
        _PATCH_LIST.validate_json(_PATCH_LIST.dump_json(_PATCHES[size]))

    holders = {title: _holder(f"holder{index}", *state[:2]) for index, (title, state) in enumerate(_STATES.items())}
    async with (
        Redis.from_url(redis_url) as redis,
        Cluster("types", kinds=[Editor, *holders.values()], redis=redis_url) as cluster,
    ):
        for title, (_, make, encode) in _STATES.items():
            for size in SIZES:
                holder = cluster.grain(holders[title], str(size))
                await holder.fill(size)
                yield Pair(
                    f"state of {size:,} {title}", holder.change, partial(store, encode, [*map(make, range(size))])
                )

        editor, app = cluster.grain(Editor, "one"), _web_app(cluster)
        for size in SIZES:
            title = f"result of {size:,} models with missing fields"
            yield Pair(title, partial(editor.patches, size), partial(round_trip, size))
        for size in SIZES:
            body = msgspec.json.encode({"lines": list(map(_line, range(size)))})
            ours, plain = (partial(post, app, path, body) for path in ("/grains/editor/one/count", "/count"))
            yield Pair(f"argument of {size:,} closed typed dicts, gateway", ours, plain)
