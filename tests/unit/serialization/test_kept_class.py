"""The copies of an error with `keep_class=True`, in a reply and in a journal."""

import enum
import sys
import threading
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic
import pytest

from dbgrains import ConfigError, GrainError
from dbgrains.remote.failure import decode_failure, encode_failure
from dbgrains.serialization.exceptions import failure_copy, recorder


class BankError(GrainError, keep_class=True):
    pass


class FlatError(GrainError):
    pass


class Tier(enum.Enum):
    GOLD = 1


class Card(pydantic.BaseModel):
    expires: date


@dataclass(slots=True)
class LimitError(BankError):
    tier: Tier
    cards: list[Card]
    note: str | None = None


class MissingError(BankError, KeyError):
    pass


class LateError(BankError, TimeoutError):
    pass


class LockedError(BankError):
    def __new__(cls, *, lock):
        return super().__new__(cls)

    def __init__(self, *, lock):
        self._lock = lock

    def __str__(self):
        return f"locked: {self._lock.locked()}"


def sent(error):
    return decode_failure(encode_failure(1, error))


def journaled(error):
    return failure_copy.decode_failure(recorder.encode_failure(error))


def error_of(module, name="OtherError", base=BankError):
    return type(name, (base,), {"__module__": module})("no")


def renamed(error, old, new):
    """The error as a process receives it whose peer has another name of the same length."""
    failure = encode_failure(1, error)
    failure.grain_class = failure.grain_class.replace(old, new)
    return decode_failure(failure)


@pytest.fixture(params=[sent, journaled])
def copy_of(request):
    return lambda error: request.param(request.param(error)).again()


def test_standard_types_need_no_annotation(copy_of):
    times = [datetime(2026, 1, 2, tzinfo=zone) for zone in (None, UTC, timezone(timedelta(hours=9)))]
    for value in [Decimal("2.50"), UUID(int=7), date.min, timedelta(1), (1, 2), {3}, {"a": [1]}, 2**70, None, *times]:
        error = BankError("no")
        error.value = value

        assert repr(copy_of(error).value) == repr(value)


def test_annotated_attributes_keep_their_types(copy_of):
    error = LimitError(Tier.GOLD, [Card(expires=date(2030, 1, 1))])

    assert copy_of(error) == error


@pytest.mark.parametrize("error", [MissingError("ada"), LateError("late"), LockedError(lock=threading.Lock())])
def test_unusual_class_keeps_its_text(copy_of, error):
    copy = copy_of(error)

    assert isinstance(copy, type(error))
    assert str(copy) == str(error)


def test_attribute_may_differ_from_the_parameter_of_its_name(copy_of):
    class ExpiredError(BankError):
        def __init__(self, card: Card):
            self.card = [card.expires.year]

    assert copy_of(ExpiredError(Card(expires=date(2030, 1, 1)))).card == [2030]


def test_large_and_unserializable_attributes_are_omitted_with_one_warning(caplog):
    error = error_of(__name__, "LargeError")
    vars(error).update(larger="x" * 10_000, large="x" * 9000, lock=threading.Lock(), _lock=threading.Lock())

    sent(error)
    copy = sent(error)

    assert vars(copy).keys() & {"larger", "large", "lock", "_lock"} == {"large"}
    assert [record.dbgrains["attribute"] for record in caplog.records] == ["larger", "lock"]


def test_reply_omits_the_cause():
    error = BankError("no")
    error.__cause__ = ValueError("secret")

    assert b"secret" not in encode_failure(1, error).SerializeToString()


@pytest.mark.parametrize(("old", "new", "nearest"), [(b"Limit", b"Newer", BankError), (b"Error", b"Fault", GrainError)])
def test_unknown_class_arrives_as_the_nearest_and_is_passed_on(copy_of, old, new, nearest):
    error = LimitError(Tier.GOLD, [])

    received = renamed(error, old, new)

    assert type(received) is nearest
    assert renamed(copy_of(received), new, old) == error


def test_name_from_the_wire_is_not_imported():
    assert type(renamed(error_of("that"), b"that.", b"this.")) is BankError
    assert "this" not in sys.modules


def test_callers_class_must_opt_in_too():
    assert type(renamed(BankError("no"), b"BankError", b"FlatError")) is GrainError


def test_class_of_a_script_does_not_match_an_unrelated_module():
    error = error_of("__main__", "ScriptError")

    assert type(renamed(error, b"__main__.", b"invoices.")) is BankError


def test_damaged_record_gives_the_plain_error():
    copy = renamed(BankError("no", code="declined"), b"classes", b"\xc1")

    assert (type(copy), str(copy), copy.code) == (GrainError, "no", "declined")


def test_keep_class_must_be_a_bool():
    with pytest.raises(ConfigError, match="expected True or False"):
        type("WrongError", (GrainError,), {}, keep_class="yes")


@pytest.mark.parametrize(
    ("name", "classes", "is_found"),
    [
        ("Moved", [(BankError, "low"), (BankError, "other")], True),
        ("Recoded", [(BankError, "other")], False),
        ("Ambiguous", [(BankError, "low"), (BankError, "low")], False),
        ("Unrelated", [(GrainError, "low")], False),
    ],
)
def test_a_replay_finds_a_moved_class_by_name_and_code(name, classes, is_found):
    loaded = [
        type(name, (base,), {"__module__": f"errors{number}", "code": code}, keep_class=True)
        for number, (base, code) in enumerate(classes)
    ]
    failure = recorder.flat_record(BankError("only 5 left", code="low"))
    failure.classes.insert(0, f"wallets.{name}")
    record = msgspec.msgpack.encode(failure)

    copy = failure_copy.decode_failure(record)

    assert type(copy) is (loaded[0] if is_found else BankError)
