"""A handed-over write arrives whole, or is refused."""

from dataclasses import MISSING, fields

import msgspec
import pytest

from dbgrains.interfaces.several_writes import FencedWrite
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, Write
from dbgrains.model.identity import ClusterIdentity
from dbgrains.state.across.messages import Prepared, decode_prepared, encode_prepared

MAP = MapWrite({b"kept": b"1", b"gone": None}, drops_before=b"a", clears=True)
REMINDER = ReminderWrite(1, 2, "plan", "progress", before=3, asked=object())
INDEX = IndexWrite("~v", {"coins": b"1", "name": None})
WRITE = Write({"a": b"1", "b": None}, {"m": MAP}, {"r": REMINDER}, True, INDEX, "id", [("grain", "7")], True, True)
PART = FencedWrite(ClusterIdentity("account", "ada"), "member", 4, 5, WRITE)


def test_every_field_of_a_write_arrives():
    arrived = decode_prepared(encode_prepared(Prepared(PART))).part

    assert (arrived, arrived.write.id) == (PART, "id")
    for sample in (MAP, REMINDER, INDEX, WRITE):  # a new field needs a value here, and a place in the message
        for field in fields(sample):
            default = field.default if field.default_factory is MISSING else field.default_factory()
            assert getattr(sample, field.name) != default, field.name


def test_a_field_of_a_newer_release_is_refused():
    plain = msgspec.msgpack.decode(encode_prepared(Prepared(PART)))
    plain["part"]["write"]["maps"]["m"]["expires"] = 1

    with pytest.raises(msgspec.ValidationError, match="unknown field `expires`"):
        decode_prepared(msgspec.msgpack.encode(plain))
