"""Commands are serialized to the same bytes as by redis-py."""

import pytest
from redis.connection import Encoder, PythonRespSerializer
from redis.exceptions import DataError

from dbgrains.backends.redis.client.packing import pack

LARGE = b"x" * 100_000


@pytest.mark.parametrize(
    "command",
    [
        ("PING",),
        ("CLIENT SETINFO", "LIB-NAME", "two words"),
        (b"SET", "größe", b"", "", -5, 2**70, 1.5, b"%d\r\n\xff", memoryview(b"view")),
        ("MSET", LARGE, LARGE, "between", LARGE, "after"),
        ("SET", "last", LARGE),
    ],
    ids=range(5),
)
def test_bytes_match_redis_py(command):
    expected = PythonRespSerializer(6000, Encoder("utf-8", "strict", False).encode).pack(*command)

    assert b"".join(pack(command)) == b"".join(expected)


def test_large_argument_is_not_copied():
    assert any(chunk is LARGE for chunk in pack(("SET", "key", LARGE)))


@pytest.mark.parametrize("word", [None, True, object()], ids=["None", "True", "object"])
def test_other_types_are_rejected(word):
    with pytest.raises(DataError):
        pack(("SET", "key", word))
