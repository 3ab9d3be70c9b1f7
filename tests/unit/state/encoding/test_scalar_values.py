"""A save of an int, str or bool is not decoded, so these must round-trip in every case."""

from __future__ import annotations

import pytest

from dbgrains.state.encoding.codec import StateCodec

VALUES = [0, -1, 2**63, 2**64, -(2**200), True, False, "", "größe\0", "\ud800", "\ud83d\ude00"]


@pytest.mark.parametrize("value", VALUES, ids=ascii)
def test_scalar_round_trips(value):
    codec = StateCodec("state", type(value))

    loaded = codec.decode(codec.encode(value))

    assert (type(loaded), loaded) == (type(value), value)


@pytest.mark.parametrize(("declared", "value"), [(int, True), (int, "1"), (bool, 1), (str, b"x"), (str, None)])
def test_wrong_type_is_rejected(declared, value):
    with pytest.raises(TypeError, match="state must be"):
        StateCodec("state", declared).encode(value)
