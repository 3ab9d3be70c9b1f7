"""Large messages let other tasks run between two steps of decoding."""

import asyncio
import datetime

import msgspec
import pytest

from dbgrains.remote.frame import Received
from dbgrains.remote.large_messages import LARGE_BYTES, decode_large
from dbgrains.remote.serializer import Serializers


async def test_yields_around_each_message():
    happened: list[object] = []

    def decode(payload: bytes) -> object:
        happened.append(len(payload))
        return payload[:1]

    async def somebody_else() -> None:
        while True:
            happened.append("others")
            await asyncio.sleep(0)

    large, received = b"a" * LARGE_BYTES, Received()
    received.deliveries = [(1, "x", decode, 0, large), (2, "y", decode, 0, b"small")]
    received.replies = [(3, decode, large)]
    others = asyncio.create_task(somebody_else())

    await decode_large(received)

    others.cancel()
    assert happened == ["others", LARGE_BYTES, "others", "others", LARGE_BYTES, "others"]
    assert [row[2](row[4]) for row in received.deliveries] == [b"a", b"s"]
    assert [row[1](row[2]) for row in received.replies] == [b"a"]
    assert happened[-1] == len(b"small")


async def test_decode_error_surfaces_at_delivery():
    def decode(_: bytes) -> object:
        raise ValueError("no number")

    received = Received()
    received.replies = [(1, decode, b"a" * LARGE_BYTES)]

    await decode_large(received)

    with pytest.raises(ValueError, match="no number"):
        received.replies[0][1](b"")


MANY = 100_000


async def arrived(type_name: str, payload: bytes) -> tuple[object, int]:
    """Return the decoded payload, and the event-loop iterations that ran during decoding."""
    rounds = 0

    async def count_rounds() -> None:
        nonlocal rounds
        while True:
            rounds += 1
            await asyncio.sleep(0)

    received = Received()
    received.replies = [(1, Serializers().decoder(f"2:{type_name}"), payload)]
    others = asyncio.create_task(count_rounds())
    await decode_large(received)
    others.cancel()
    [(_, decode, payload)] = received.replies
    return decode(payload), rounds


@pytest.mark.slow
@pytest.mark.parametrize(
    "message",
    [
        list(range(4 * MANY)),
        tuple(range(MANY)),
        [{"id": number, "name": f"user {number}", "tags": []} for number in range(MANY // 5)],
        {str(number): [number, None] for number in range(MANY)},
        {number: float(number) for number in range(MANY)},
        {"page": 1, "rows": [[number, "a"] for number in range(MANY)], "text": "b" * 5 * MANY},
        [[[b"a" * 3 * MANY, 1], {b"key": "c" * 3 * MANY}], "d" * 3 * MANY],
        [{"e" * 3 * MANY: list(range(MANY))}],
    ],
    ids=["ints", "tuple", "records", "dict", "dict by numbers", "large within small", "large bytes", "large key"],
)
async def test_containers_decode_incrementally(message: object):
    wire, payload = Serializers(message_bytes_max=2**30).encode(message)

    decoded, rounds = await arrived(wire.removeprefix("2:"), payload)

    assert decoded == message
    assert type(decoded) is type(message)
    assert rounds > len(payload) / LARGE_BYTES


@pytest.mark.parametrize(
    ("type_name", "payload"),
    [
        ("list", msgspec.msgpack.encode([datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)] * MANY)),
        ("dict", b"\xdf" + MANY.to_bytes(4, "big") + b"\x92\x01\x02\xc3" * MANY),
        ("dict", b"\xdf" + MANY.to_bytes(4, "big") + b"\x01\xc3\xc3\xc2" * (MANY // 2)),
        ("list", b"\x91" * 60 + msgspec.msgpack.encode(list(range(MANY)))),
        ("list", b"\x91" * 100 + msgspec.msgpack.encode(list(range(MANY)))),
    ],
    ids=["times", "arrays as keys", "keys twice", "deep", "deeper than we send"],
)
async def test_incremental_decode_matches_whole(type_name: str, payload: bytes):
    decoded, _ = await arrived(type_name, payload)

    assert decoded == Serializers().decoder(f"2:{type_name}")(payload)


@pytest.mark.parametrize(
    "payload",
    [
        msgspec.msgpack.encode(list(range(MANY)))[:-1],
        msgspec.msgpack.encode(list(range(MANY))) + b"\x01",
        msgspec.msgpack.encode(dict.fromkeys(range(MANY))),
        msgspec.msgpack.encode("a" * 3 * MANY),
        b"\xdd\xff\xff\xff\xff" + b"\x01" * 3 * MANY,
        b"\x91" * 3 * MANY,
        b"\xc1" * 3 * MANY,
    ],
    ids=["cut off", "too long", "a dict", "a text", "a wrong number", "nested without end", "no msgpack"],
)
async def test_container_error_matches_decoder(payload: bytes):
    with pytest.raises((msgspec.DecodeError, RecursionError)) as expected:
        Serializers().decoder("2:list")(payload)

    with pytest.raises(type(expected.value)) as told:
        await arrived("list", payload)

    assert str(told.value) == str(expected.value)


async def test_extension_hook_is_used():
    decode = msgspec.msgpack.Decoder(list, ext_hook=lambda code, _: code).decode
    payload, received = msgspec.msgpack.encode([msgspec.msgpack.Ext(7, b"a" * 100)] * 3_000), Received()
    received.replies = [(1, decode, payload)]

    await decode_large(received)

    assert received.replies[0][1](payload) == [7] * 3_000
