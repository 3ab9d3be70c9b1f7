"""A result's JSON is the same with and without pydantic."""

import datetime as dt
import enum
import random
from contextlib import suppress
from typing import Annotated, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx
import pydantic
import pytest
from pydantic import BaseModel, Field, create_model
from pydantic.alias_generators import to_camel

from dbgrains import Cluster, Grain
from dbgrains.asgi import gateway
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.transcoding import json_transcoder
from dbgrains.serialization.tree import node_of
from dbgrains.serialization.web import shown_json
from tests.support.parameters import thorough_after_first

Size = enum.Enum("Size", {"SMALL": "s", "LARGE": "l"})

NOON = dt.datetime.fromisoformat("2027-01-02T12:00:00.120000")
ZONES = [None, dt.UTC, dt.timezone(dt.timedelta(hours=-3, minutes=-30)), ZoneInfo("Europe/Rome")]

FIELDS = [
    (int, [0, -1, 2**63, 2**70, True, "7", 1.0]),
    (float, [1.5, -0.0, 1e300, 3, float("nan"), float("inf")]),
    (str, ["", 'é"\n', 7]),
    (bool, [True, False, 1]),
    (str | None, [None, "a"]),
    (list[str], [[], ["a"], ("b",)]),
    (dict[str, float], [{}, {"b": 1, "a": 2.5}]),
    (Size, [*Size, "s"]),
    (Literal["a", "b"], ["a", "b", "c"]),
    (UUID, [UUID(int=7), UUID(int=7).hex]),
    (dt.date, [NOON.date(), "2027-01-02"]),
    (dt.datetime, [time.replace(tzinfo=zone) for time in (NOON, NOON.replace(microsecond=0)) for zone in ZONES]),
]
"""Annotations, each with valid values and with some that need a conversion or are invalid."""

UNUSUAL_FIELDS = [
    (pydantic.SecretStr, [pydantic.SecretStr("s3")]),
    (Annotated[str, Field(exclude=True)], ["s3"]),
    (Annotated[str, Field(exclude_if=bool)], ["s3"]),
    (Annotated[str, pydantic.PlainSerializer(len)], ["s3"]),
    (Annotated[str, pydantic.AfterValidator(str.upper)], ["a"]),
    (Annotated[str, Field(serialization_alias="other")], ["a"]),
    (Annotated[list[int], Field(max_length=1)], [[1, 2]]),
    (pydantic.PositiveInt, [0]),
    (bytes, [b"a"]),
]

CONFIGS = [
    *[{}] * 6, {"extra": "forbid"}, {"extra": "allow"}, {"alias_generator": to_camel}, {"str_to_upper": True},
    {"alias_generator": to_camel, "populate_by_name": True}, {"ser_json_inf_nan": "strings"}, {"strict": True},
]  # fmt: skip


def random_models(draw):
    """Two versions of a class, whose defaults may differ, and a function that makes unvalidated values of the first."""
    chosen = {name: draw.choice(UNUSUAL_FIELDS if draw.random() < 0.1 else FIELDS) for name in ("a_b", "c")}
    optional, config = draw.sample(list(chosen), draw.randrange(3)), draw.choice(CONFIGS)

    def version():
        fields = {name: (kind, draw.choice(some) if name in optional else ...) for name, (kind, some) in chosen.items()}
        return create_model("Model", __config__=config, **fields)

    def make():
        given = {name: draw.choice(some) for name, (_, some) in chosen.items()}
        return sender.model_construct(**{k: v for k, v in given.items() if k not in optional or draw.randrange(2)})

    sender = version()
    return sender, draw.choice([sender, version()]), make


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("count", thorough_after_first([100, 1500]))
def test_the_json_is_that_of_pydantic(count, seed):
    draw, compared = random.Random(seed), 0
    for _ in range(count):
        sender, reader, make = random_models(draw)
        annotation, value_of = list[create_model("Outer", inner=(reader | None, ...))], lambda one: [{"inner": one}]
        outer = create_model("Outer", inner=(sender | None, ...))
        transcode, codec = json_transcoder(node_of(annotation)), AnnotationCodec(annotation)
        for _ in range(5 if transcode else 0):
            text = None
            with suppress(ValueError):
                payload = AnnotationCodec(list[outer], adds_web_form=True).pack(value_of(make()))
                text = transcode(payload)
            if text is not None:
                compared += 1
                assert text == shown_json(as_shown(codec.decode, payload), node_of(annotation, is_web=True)), reader

    assert compared > count / 2


class Product(BaseModel):
    name: str
    size: Size = Size.SMALL
    tags: list[str] = []


class Taxed(Product):
    @pydantic.computed_field
    def tax(self) -> int:
        return 19


class Shop(Grain):
    async def products(self, name: str | int) -> list[Product]:
        return [Product.model_construct(name=name)]

    async def taxed(self) -> Taxed:
        return Taxed(name="tea")


async def test_the_gateway_uses_pydantic_only_where_it_matters(monkeypatch):
    async with (
        Cluster("shop", kinds=[Shop]) as cluster,
        httpx.AsyncClient(
            transport=httpx.ASGITransport(gateway(cluster, kinds=[Shop])), base_url="http://localhost"
        ) as web,
    ):
        invalid, computed = (
            await web.post("/shop/a/products", json={"name": 7}),
            await web.post("/shop/a/taxed", json={}),
        )
        monkeypatch.delattr("dbgrains.json_api.method.shown_json")
        plain = await web.post("/shop/a/products", json={"name": "tea"})

    assert plain.json() == [{"name": "tea", "size": "s", "tags": []}]
    assert (invalid.is_error, computed.json()["tax"]) == (True, 19)
