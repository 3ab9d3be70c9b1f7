"""No field of a write is ignored: it changes the statement's rows, or sends the write to a transaction."""

from dataclasses import fields, replace

import pytest

from dbgrains.backends.postgres.write_statement import changes_of, needs_transaction
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, Write

OTHER_VALUES = {
    Write: {
        "values": {"a": b""},
        "maps": {"m": MapWrite({b"key": None})},
        "reminders": {"job": ReminderWrite()},
        "forgets": True,
        "index": IndexWrite("~1"),
        "id": "other",
        "done_calls": [("k/1", "7")],
        "_keeps_keys": True,
    },
    MapWrite: {"entries": {b"key": b""}, "drops_before": b"key", "clears": True},
    ReminderWrite: {"due_us": 2, "at_us": 2, "plan": "other", "progress": "other", "before": 2},
    IndexWrite: {"versions": "~1", "values": {"a": b""}},
}

NOT_STORED = {(ReminderWrite, "asked"), (Write, "_keeps_reminders")}  # a batch deletes no reminder that is not named

FIELDS = [(cls, one.name) for cls in OTHER_VALUES for one in fields(cls) if (cls, one.name) not in NOT_STORED]


def effects(cls, **changed):
    write = Write(id="same")
    if cls is MapWrite:
        changed = {"maps": {"m": MapWrite(**changed)}}
    elif cls is ReminderWrite:
        changed = {"reminders": {"job": replace(ReminderWrite(at_us=1), **changed)}}
    elif cls is IndexWrite:
        changed = {"index": IndexWrite(**changed)}
    writes = [replace(one, **changed) for one in (write, replace(write, forgets=True))]
    return [needs_transaction(one) or changes_of(one, "k/0", token=1, version=1) for one in writes]


@pytest.mark.parametrize(("cls", "name"), FIELDS)
def test_each_field_has_effect(cls, name):
    assert name in OTHER_VALUES[cls], "handle the new field in write_statement.py, and add a value for it here"
    assert effects(cls, **{name: OTHER_VALUES[cls][name]}) != effects(cls)
