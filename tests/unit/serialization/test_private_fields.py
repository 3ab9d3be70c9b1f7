"""Fields of attrs classes that start with an underscore are sent and persisted."""

import dataclasses
from typing import Any

import attrs
import msgspec
import pytest

from dbgrains import Cluster, Grain, GrainError
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.state.encoding.codec import StateCodec


@attrs.define
class Account:
    owner: str
    _balance: int = 0
    _text: str | None = attrs.field(default=None, init=False)

    def text(self) -> str:
        """The account as text, which is kept for the next time."""
        self._text = self._text or f"{self.owner}: {self._balance}"
        return self._text


@attrs.frozen
class Named:
    _name: str = attrs.field(alias="called")


@dataclasses.dataclass(frozen=True)
class Pair:
    left: Account
    right: Account | None = None


class Book(msgspec.Struct, frozen=True, rename="camel", tag="book", omit_defaults=True):
    all_accounts: list[Account]
    owner: Named | None = None


VALUES = [
    (Account, Account("Ann", 5)),
    (Named, Named(called="Ann")),
    (dict[str, Account | None], {"a": Account("Ann", 5), "b": None}),
    (tuple[int, Account], (1, Account("Ann", 5))),
    (Pair, Pair(Account("Ann", 5), Account("Bob", -5))),
    (list[Book], [Book([Account("Ann", 5)], Named("Ann")), Book([])]),
]


@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_survive_in_arguments_and_state(annotation: Any, value: Any):
    for codec in (AnnotationCodec(annotation), StateCodec("state", annotation)):
        assert codec.decode(codec.encode(value)) == value


def test_cached_attributes_are_ignored():
    account = Account("Ann", 5)
    account.text()

    codec = StateCodec("state", Account)

    assert codec.decode(codec.encode(account)) == Account("Ann", 5)
    assert b"_text" not in codec.encode(account)


@pytest.mark.parametrize("codec", ["msgpack", "json"])
def test_survive_in_actor_messages(codec: Any):
    serializers = Serializers()
    serializers.register(Pair, codec=codec)
    pair = Pair(Account("Ann", 5), Account("Bob", -5))

    wire, payload = serializers.encode(pair)

    assert serializers.decoder(wire)(payload) == pair


class Bank(Grain):
    async def double(self, account: Account) -> Account:
        return Account(account.owner, 2 * account._balance)


async def test_survive_grain_call():
    async with Cluster("bank", kinds=[Bank]) as cluster:
        assert await cluster.grain(Bank, "a").double(Account("Ann", 5)) == Account("Ann", 10)


class Teller(Grain):
    async def open(self, account: Account) -> str:
        return account.text()


async def test_difference_causes_key_conflict():
    async with Cluster("bank", kinds=[Teller]) as cluster:
        teller = cluster.grain(Teller, "1", idempotency_key="request 1")
        assert await teller.open(Account("ada", 1)) == await teller.open(Account("ada", 1))

        with pytest.raises(GrainError, match="other arguments"):
            await teller.open(Account("ada", 2))
