"""A message with a custom codec is sent as it was at the time of the call."""

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest

from dbgrains import (
    PID,
    BatchingProducerConfig,
    Cluster,
    ClusterKind,
    ConfigError,
    Grain,
    GrainError,
    Props,
    PublishingErrorDecision,
    RemoteConfig,
    SerializationError,
)
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.waiting import until


class Price:
    def __init__(self, cents: Any) -> None:
        self.cents = cents


class Prices:
    """A serializer for them."""

    def type_name(self, cls: type) -> str | None:
        return "Price" if cls is Price else None

    def encode(self, message: Price) -> bytes:
        return b"%d" % message.cents

    def decode(self, type_name: str, payload: bytes) -> Price:
        return Price(int(payload))


class MemberPair(NamedTuple):
    here: Cluster
    pid: PID
    """An actor of the other member."""
    got: list[int]
    there: Cluster
    is_registered: bool


@pytest.fixture(params=["registered", "serializer"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[MemberPair]:
    got: list[int] = []

    async def receive(context: Any) -> str:
        got.append(context.message.cents)
        return "noted"

    props = Props.from_function(receive, messages_only=True)
    async with cluster_of(2, kinds=[ClusterKind("till", props)], topics=True) as cluster:
        for member in cluster.members:
            serializers, prices = member.remote.serializers, Prices()
            if request.param == "serializer":
                serializers.add(16, prices)
            else:
                serializers.register(Price, encode=prices.encode, decode=lambda payload: Price(int(payload)))
        here, there = cluster.members
        await there.subscribe("prices", receive)
        yield MemberPair(here, there.system.root.spawn(props), got, there, request.param == "registered")


WAYS: dict[str, Callable[[MemberPair, Price], Any]] = {
    "publish": lambda pair, price: pair.here.publisher().publish("prices", price),
    "publish_batch": lambda pair, price: pair.here.publisher().publish_batch("prices", [price]),
    "produce": lambda pair, price: pair.here.batching_producer("prices").produce(price),
    "produce_wait": lambda pair, price: pair.here.batching_producer("prices").produce_wait(price),
    "request": lambda pair, price: pair.here.request("one", "till", price),
    "request_or_none": lambda pair, price: pair.here.request_or_none("one", "till", price),
    "request_async": lambda pair, price: pair.here.system.root.request_async(pair.pid, price),
    "request_future": lambda pair, price: pair.here.system.root.request_future(pair.pid, price),
    "send": lambda pair, price: pair.here.system.root.send(pair.pid, price),
    "send_wait": lambda pair, price: pair.here.system.root.send_wait(pair.pid, price),
    "timer": lambda pair, price: pair.here.system.root.timers.send_once(0.001, pair.pid, price),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
async def test_call_snapshots_argument(pair: MemberPair, way: str):
    price, calls = Price(0), []

    for price.cents in range(5):
        calls.append(WAYS[way](pair, price))
    await asyncio.gather(*filter(asyncio.iscoroutine, calls))
    await until(lambda: len(pair.got) == 5)

    assert sorted(pair.got) == [0, 1, 2, 3, 4]


async def test_generator_may_reuse_object(pair: MemberPair):
    price = Price(0)
    prices = (price for price.cents in (1, "no number", 3))

    result = await pair.here.publisher().publish_batch("prices", prices, wait_for="delivered")

    assert pair.got == [1, 3]
    assert [(place, type(error)) for place, error in result.refused] == [(1, SerializationError)]


async def test_encode_error_raises_on_await(pair: MemberPair):
    publishing = pair.here.publisher().publish("prices", Price("no number"))

    with pytest.raises(SerializationError, match="Price"):
        await publishing


async def test_cached_response_is_unchanged():
    price = Price(0)

    async def receive(_: Any) -> Price:
        price.cents += 1
        return price

    async with cluster_of(1, kinds=[ClusterKind("till", Props.from_function(receive, messages_only=True))]) as cluster:
        [member] = cluster.members
        member.remote.serializers.add(16, Prices())
        await member.request("one", "till", "add", idempotency_key="first")
        await member.request("one", "till", "add")

        again = await member.request("one", "till", "add", idempotency_key="first")

    assert again.cents == 1


async def test_codec_may_reuse_buffer(pair: MemberPair):
    buffer = bytearray()

    def encode(price: Price) -> Any:
        buffer[:] = b"%d" % price.cents
        return buffer

    offer = offers_written_by(encode, pair)

    for cents in range(3):
        pair.here.system.root.send(pair.pid, offer(cents))
    await pair.here.system.root.request_async(pair.pid, Price(3))

    assert pair.got == [0, 1, 2, 3]


async def test_string_output_fails_one_message(pair: MemberPair):
    offer, root = offers_written_by(lambda price: str(price.cents), pair), pair.here.system.root

    root.send(pair.pid, Price(1))
    with pytest.raises(SerializationError, match=r"Offer could not be encoded.*bytes"):
        root.send(pair.pid, offer(2))
    await root.request_async(pair.pid, Price(3))

    assert pair.got == [1, 3]


async def test_error_handler_gets_original_messages(pair: MemberPair):
    failed, price = [], Price(0)

    async def refuse(_: Any) -> None:
        raise ValueError("no price is right")

    def note(retries: int, error: Exception, batch: Any) -> PublishingErrorDecision:
        failed.extend(one.cents for one in batch.messages)
        return PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE

    await pair.there.subscribe("offers", refuse)
    config = BatchingProducerConfig(wait_for="delivered", on_error=note)
    async with pair.here.batching_producer("offers", config) as producer:
        for price.cents in range(3):
            producer.produce(price)

    assert failed == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("in_batch", [False, True])
async def test_publish_key_covers_snapshot(pair: MemberPair, in_batch: bool):
    def publish(price: Price, key: str) -> Any:
        if in_batch:
            return pair.here.publisher().publish_batch("prices", [price], idempotency_key=key)
        return pair.here.publisher().publish("prices", price, idempotency_key=key)

    price = Price(0)
    first, _ = await asyncio.gather(*[publish(price, str(price.cents)) for price.cents in range(2)])

    assert (await publish(Price(0), "0")).sequence == first.sequence
    with pytest.raises(GrainError, match="key"):
        await publish(Price(1), "0")


async def test_batch_key_covers_accepted_messages(pair: MemberPair):
    publish_batch = pair.here.publisher().publish_batch
    first = await publish_batch("prices", [Price(1), object()], idempotency_key="first")

    again = await publish_batch("prices", [Price(1)], idempotency_key="first")

    assert (len(first.refused), again.sequence) == (1, first.sequence)


class Shop(Grain):
    async def on_started(self) -> None:
        self.price = Price(1)

    async def on_receive(self, cents: int | None) -> Price:
        return self.price if cents is None else Price(cents)


class SlowShop(Shop):
    async def on_receive(self, cents: int | None) -> Price:
        await asyncio.sleep(0)
        return await super().on_receive(cents)


ANSWERS: dict[str, Callable[[Any, Price], Any]] = {
    "return": lambda context, price: price,
    "respond": lambda context, price: context.respond(price),
    "kept sender": lambda context, price: context.sender.reply(price),
    "callback": lambda context, price: context.reenter_after(asyncio.sleep(0), lambda _: price),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", ANSWERS)
@pytest.mark.parametrize("kind", ["quick", "slow", "plain"])
async def test_local_caller_gets_copy(kind: str, way: str):
    price = Price(1)

    class Quick(Grain):
        async def on_receive(self, message: str) -> Any:
            return ANSWERS[way](self.context, price)

    class Slow(Grain):
        async def on_receive(self, message: str) -> Any:
            await asyncio.sleep(0)
            return ANSWERS[way](self.context, price)

    plain = Props.from_function(lambda context: ANSWERS[way](context, price), messages_only=True)
    async with cluster_of(1, kinds=[Quick, Slow, ClusterKind("plain", plain)]) as cluster:
        [member] = cluster.members
        member.remote.serializers.add(16, Prices())
        for _ in range(2):  # the first call waits for activation, and the second runs inline
            (await member.request("one", kind, "price")).cents += 1

        assert price.cents == 1


@pytest.mark.parametrize("kind", ["shop", "slow_shop"])
async def test_dbgrains_error_fails_one_response(kind: str):
    def encode(price: Price) -> bytes:
        if price.cents < 0:
            raise GrainError("a price is not negative")
        return b"%d" % price.cents

    async with cluster_of(1, client=True, kinds=[Shop, SlowShop]) as cluster:
        for one in (*cluster.members, cluster.client):
            one.remote.serializers.register(Price, encode=encode, decode=lambda payload: Price(int(payload)))

        with pytest.raises(SerializationError, match="a price is not negative"):
            await cluster.client.request("one", kind, -1)
        assert (await cluster.client.request("one", kind, 2)).cents == 2


async def test_undecodable_object_is_never_shared():
    got = []

    async def note(context: Any) -> None:
        got.append(context.message)

    async with cluster_of(1, topics=True) as cluster:
        [member] = cluster.members
        member.remote.serializers.register(
            Price, encode=lambda price: str(price.cents).encode(), decode=lambda payload: Price(int(payload))
        )
        await member.subscribe("prices", note)
        prices = [Price(1), Price("no number"), Price(3)]
        result = await member.publisher().publish_batch("prices", prices, wait_for="delivered")

    assert ([price.cents for price in got], result.failed) == ([1, 3], 1)


async def test_key_conflict_without_decoder():
    def refuse(payload: bytes) -> Price:
        raise PermissionError("only subscribers have the key")

    async with cluster_of(1, topics=True) as cluster:
        [member] = cluster.members
        member.remote.serializers.register(Price, encode=Prices().encode, decode=refuse)
        await member.publisher().publish("prices", Price(1), idempotency_key="first")

        with pytest.raises(GrainError) as raised:
            await member.publisher().publish("prices", Price(2), idempotency_key="first")

    assert raised.value.code == "idempotency_key_reused"


def offers_written_by(encode: Callable[[Price], Any], pair: MemberPair) -> type[Price]:
    """Return a new class, registered on both members in the same way as `Price`."""
    offer = type("Offer", (Price,), {})
    offers: Any = SimpleNamespace(
        type_name=lambda cls: "Offer" if cls is offer else None, encode=encode, decode=Prices().decode
    )
    for member in (pair.here, pair.there):
        if pair.is_registered:
            member.remote.serializers.register(offer, encode=encode, decode=lambda payload: Price(int(payload)))
        else:
            member.remote.serializers.add(17, offers)
    return offer


async def test_publish_snapshots_custom_model_field(pair: MemberPair):
    written = pydantic.PlainValidator(lambda one: one), pydantic.PlainSerializer(lambda one: one.cents, return_type=int)
    offer = pydantic.create_model("Offer", cents=(Annotated[Price, *written], ...))
    for member in (pair.here, pair.there):
        member.remote.serializers.register(offer)
    publish, price, publishes = pair.here.publisher().publish, Price(0), []
    for price.cents in range(3):
        publishes.append(publish("prices", offer(cents=price), wait_for="delivered"))

    for one in publishes:
        await one

    assert pair.got == [0, 1, 2]


@pytest.mark.parametrize("half", ["encode", "decode"])
def test_half_a_codec_is_rejected(half):
    serializers = Cluster("shop", remote=RemoteConfig()).remote.serializers

    with pytest.raises(ConfigError, match="Price: got only one of encode= and decode=; pass both"):
        serializers.register(Price, **{half: bytes})


def test_codec_for_a_registered_class_is_rejected():
    class Note(NamedTuple):
        text: str

    serializers = Cluster("shop", remote=RemoteConfig(), messages=[Note]).remote.serializers

    with pytest.raises(ConfigError, match=r"Note is already registered without encode=.*; remove one"):
        serializers.register(Note, encode=lambda note: note.text.encode(), decode=lambda data: Note(data.decode()))
