"""Long lists as results, streams and states."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal

import msgspec
from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, TypeAdapter
from redis.asyncio import Redis

from benchmarks.fixtures.asgi_client import post
from benchmarks.harness.pairs import Pair
from dbgrains import Cluster, Grain, State, SyncCluster
from dbgrains.asgi import gateway

COUNT: Final = 2_000


@dataclass
class Product:
    """A small record."""

    id: int
    name: str
    price: float
    tags: list[str]


class ProductModel(BaseModel):
    """The same record, as a model."""

    id: int
    name: str
    price: float
    tags: list[str]


class Quote(BaseModel):
    """A member of a union without a tag."""

    text: str


class Link(BaseModel):
    """The other member."""

    url: str


class Paragraph(BaseModel):
    """Has a union without a tag."""

    id: int
    part: Quote | Link


class Words(BaseModel):
    """A part of a chat message."""

    type: Literal["text"] = "text"
    text: str


class Picture(BaseModel):
    """Another part of a chat message."""

    type: Literal["image"] = "image"
    url: str


class ChatMessage(BaseModel):
    """A message in the form that language models take."""

    role: Literal["user", "assistant"]
    content: str | list[Words | Picture]


def product(number: int) -> dict[str, Any]:
    return {"id": number, "name": f"product {number}", "price": 1.5, "tags": ["new", "red"]}


DICTS: Final = [product(number) for number in range(COUNT)]
PRODUCTS: Final = [Product(**one) for one in DICTS[:500]]
MODELS: Final = [ProductModel(**one) for one in DICTS]


class Catalog(Grain):
    """Returns the same lists in each call."""

    async def products(self) -> list[Product]:
        return PRODUCTS

    async def models(self) -> list[ProductModel]:
        return MODELS

    async def dicts(self) -> list[dict[str, Any]]:
        return DICTS

    async def numbers(self) -> AsyncIterator[int]:
        for number in range(COUNT):
            yield number


def _web_app(cluster: Cluster) -> FastAPI:
    app = FastAPI()

    @app.post("/models")
    async def models() -> list[ProductModel]:
        return MODELS

    @app.post("/numbers")
    async def numbers() -> StreamingResponse:
        async def events() -> AsyncIterator[bytes]:
            for number in range(COUNT):
                yield b"data: %b\n\n" % msgspec.json.encode(number)

        return StreamingResponse(events())

    app.mount("/grains", gateway(cluster, kinds=[Catalog]))
    return app


def _through_gateway(app: FastAPI, title: str, method: str, ratio_max: float) -> Pair:
    ours, plain = (partial(post, app, path, b"{}") for path in (f"/grains/catalog/one/{method}", f"/{method}"))
    return Pair(title, ours, plain, ratio_max)


async def results() -> AsyncGenerator[Pair]:
    async def round_trip(encode: Callable[[Any], bytes], decode: Callable[[bytes], object], value: object) -> None:
        decode(encode(value))

    pack, adapter = msgspec.msgpack.encode, TypeAdapter(list[ProductModel])
    products = partial(round_trip, pack, msgspec.msgpack.Decoder(list[Product]).decode, PRODUCTS)
    dicts = partial(round_trip, pack, msgspec.msgpack.decode, DICTS)
    models = partial(round_trip, adapter.dump_json, adapter.validate_json, MODELS)
    async with Cluster("results", kinds=[Catalog]) as cluster:
        catalog = cluster.grain(Catalog, "one")
        yield Pair(f"result of {len(PRODUCTS)} dataclasses", catalog.products, products, 3)
        yield Pair(f"result of {COUNT:,} JSON dicts", catalog.dicts, dicts, 3)
        yield Pair(f"result of {COUNT:,} models", catalog.models, models, 3)
        yield _through_gateway(_web_app(cluster), f"result of {COUNT:,} models, gateway", "models", 3)


async def streams() -> AsyncGenerator[Pair]:
    blocking = await asyncio.to_thread(SyncCluster("blocking", kinds=[Catalog]).__enter__)

    def read_blocking() -> list[int]:
        return list(blocking.grain(Catalog, "one").numbers())

    async def read() -> list[int]:
        return [number async for number in cluster.grain(Catalog, "one").numbers()]

    try:
        async with Cluster("streams", kinds=[Catalog]) as cluster:
            yield _through_gateway(_web_app(cluster), f"stream of {COUNT:,} items, gateway", "numbers", 2.5)
            yield Pair(f"stream of {COUNT:,} items, SyncCluster", partial(asyncio.to_thread, read_blocking), read, 2.5)
    finally:
        await asyncio.to_thread(blocking.close)


def _holder(kind: str, annotation: Any, make: Callable[[int], object], *, counts: bool) -> Any:
    """A grain class with a list, to which `append` adds an item. If it `counts`, that changes a second state."""

    class Holder(Grain, kind=kind, transactional=True):
        items = State(annotation, default_factory=list)
        totals = State(dict[str, int], default_factory=dict)

        async def fill(self, count: int) -> None:
            self.items.value = [make(number) for number in range(count)]

        async def append(self) -> None:
            self.items.value.append(make(0))
            if counts:
                self.totals.value["items"] = len(self.items.value)

    return Holder


async def states(redis_url: str) -> AsyncGenerator[Pair]:
    def chat_message(_: int) -> ChatMessage:
        return ChatMessage(role="user", content=[Words(text="hello " * 20)])

    lists: list[tuple[str, Any, Callable[[int], object], int, float]] = [
        ("JSON dicts", list[dict[str, Any]], product, 3_000, 3),
        ("dataclasses, with a second state", list[Product], lambda n: Product(**product(n)), 3_000, 3),
        ("chat messages", list[ChatMessage], chat_message, 500, 4),
        ("models with an untagged union", list[Paragraph], lambda n: Paragraph(id=n, part=Quote(text="a")), 1_000, 4),
    ]
    async with Redis.from_url(redis_url) as redis:

        async def store(encode: Callable[[Any], bytes], value: object) -> None:
            await redis.set("baseline", encode(value))

        for number, (title, annotation, make, count, ratio_max) in enumerate(lists):
            values = [make(one) for one in range(count)]
            encode = TypeAdapter(annotation).dump_json if isinstance(values[0], BaseModel) else msgspec.msgpack.encode
            cls = _holder(f"holder-{number}", annotation, make, counts=annotation == list[Product])
            async with Cluster(f"states-{number}", kinds=[cls], redis=redis_url) as cluster:
                holder = cluster.grain(cls, "one")
                await holder.fill(count)
                yield Pair(f"append to {count:,} {title}", holder.append, partial(store, encode, values), ratio_max)
