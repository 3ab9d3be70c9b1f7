"""The gateway and pydantic's strict types."""

from datetime import date
from pathlib import PurePosixPath
from uuid import UUID

import httpx
import pytest
from pydantic import BaseModel, Field, StrictBool, model_validator

from dbgrains import Cluster, Grain
from dbgrains.asgi import gateway


class Price(BaseModel, strict=True):
    cents: int
    since: date = date(2020, 1, 1)
    offer: UUID | None = None
    sizes: tuple[int, ...] = ()
    by_count: dict[int, float] = {}


class Listing(BaseModel):
    prices: list[Price] = []
    stock: int = 0
    is_public: StrictBool = False
    default: int = Field(0, strict=True)


class Note(BaseModel):
    count: int
    path: PurePosixPath = PurePosixPath()
    options: dict[str, bool] = {"strict": True}

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return data if "count" in data else {"count": data.pop("n")}


class Offer(BaseModel, strict=True):
    until: date

    @classmethod
    def model_validate(cls, data, **options):
        if (offer := super().model_validate(data, **options)).until.year < 2020:
            raise ValueError("it has expired")
        return offer


class Product(Grain):
    async def price(self, value: Price) -> Price:
        return value

    async def publish(self, value: Listing) -> Listing:
        return value

    async def note(self, value: Note) -> Note:
        return value

    async def offer(self, value: Offer) -> Offer:
        return value


async def post(method, value):
    async with Cluster("shop", kinds=[Product]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Product]))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            return await client.post(f"/product/tea/{method}", json={"value": value})


@pytest.mark.parametrize(
    ("method", "value", "problem"),
    [
        ("price", {"cents": False}, "value.cents"),
        ("price", {"cents": "12", "since": "2024-05-01"}, "value.cents"),
        ("price", {"cents": 1, "since": 0}, "value.since"),
        ("publish", {"prices": [{"cents": 1.0}]}, "value.prices[0].cents"),
        ("publish", {"is_public": "yes"}, "value.is_public"),
        ("publish", {"default": "1"}, "value.default"),
        ("note", {"n": "many"}, "value.count"),
        ("offer", {"until": "2019-01-01"}, "it has expired"),
    ],
)
async def test_invalid_value_is_rejected(method, value, problem):
    response = await post(method, value)

    assert response.status_code == 422
    assert problem in response.json()["error"]


async def test_strict_model_accepts_the_json_form_of_its_types():
    price = {"cents": 1, "since": "2024-05-01", "offer": str(UUID(int=7)), "sizes": [1, 2], "by_count": {"3": 2}}

    assert (await post("price", price)).json() == price
    assert (await post("offer", {"until": "2024-05-01"})).json() == {"until": "2024-05-01"}


async def test_lax_field_beside_a_strict_one_is_converted():
    listing = (await post("publish", {"stock": "12", "prices": [{"cents": 1, "since": "2024-05-01"}]})).json()

    assert listing["stock"] == 12
