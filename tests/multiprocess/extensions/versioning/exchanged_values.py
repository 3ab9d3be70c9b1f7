"""Values that members of a released version exchange with ours.

python -m tests.multiprocess.extensions.versioning.exchanged_values

Run with the released package, it reads one payload per line, and writes for each what it has decoded, and that encoded
again. With arguments, it does the same for the payloads of the messages `Joined` and `Left`.
"""

import datetime
import sys
import zoneinfo
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pydantic

from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec

MORNING = datetime.datetime(2026, 7, 2, 8, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))


@dataclass
class Visit:
    at: datetime.datetime
    count: pydantic.PositiveInt


class Address(pydantic.BaseModel):
    zip_code: str = pydantic.Field(alias="zipCode")
    city: str = "Wien"


class Update(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")

    title: str | None = None
    cost: int = pydantic.Field(default=0, exclude=True)
    price: Decimal = Decimal("1.50")
    address: Address | None = None
    tags: list[str] = pydantic.Field(default_factory=list)
    generated: int = pydantic.Field(default_factory=lambda: 7)


class Entry(pydantic.BaseModel):
    made_at: datetime.datetime = pydantic.Field(default_factory=lambda: MORNING)
    updates: dict[str, list[Update]] = {}


VALUES: list[tuple[Any, Any]] = [
    (datetime.datetime, MORNING),
    (list[Visit], [Visit(MORNING, 5)]),
    (Update, Update()),
    (Update, Update(title=None, cost=5, address=Address(zipCode="1010"))),
    (Entry | None, Entry(updates={"a": [Update(tags=["b"])]})),
]
"""Pairs of an annotation and a value."""


@pydantic.dataclasses.dataclass
class Login:
    name: str
    password: str

    @pydantic.model_serializer
    def shown(self) -> dict[str, str]:
        return {"name": self.name}


class Joined(pydantic.BaseModel, extra="forbid"):
    data: dict[str, Any]


@dataclass
class Left:
    data: dict[str, Any]
    at: datetime.datetime = MORNING


def echo_message(cls: Any, payload: bytes | None = None) -> tuple[Any, bytes]:
    """Decode `payload`, and encode a message that web clients see differently."""
    serializers = Serializers()
    serializers.register(cls)
    wire, own = serializers.encode(cls(data={"login": Login("ada", "s3")}))
    return payload and serializers.decoder(wire)(payload).data, own


def main() -> int:
    if sys.argv[1:]:
        for cls, payload in zip((Joined, Left), sys.argv[1:], strict=True):
            data, own = echo_message(cls, bytes.fromhex(payload))
            sys.stdout.write(f"{data['login']['password']} {own.hex()}\n")
        return 0
    for (annotation, expected), line in zip(VALUES, sys.stdin, strict=True):
        codec = AnnotationCodec(annotation)
        value = codec.decode(bytes.fromhex(line))
        fields_set = sorted(getattr(value, "model_fields_set", ()))
        sys.stdout.write(f"{value == expected} {fields_set} {codec.encode(value).hex()}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
