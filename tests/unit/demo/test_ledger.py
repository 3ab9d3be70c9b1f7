"""The ledger detects lost and duplicated writes. The demo's exit code depends on it."""

import pytest

from dbgrains.demo.load import Ledger
from dbgrains.errors import ActorFailedError, ConnectionLostError, OverloadedError, RequestTimeoutError


@pytest.fixture
def ledger() -> Ledger:
    ledger = Ledger()
    for _ in range(3):
        ledger.acknowledge("a")
    return ledger


def test_acknowledged_count_passes(ledger):
    assert ledger.check({"a": 3}) == []


@pytest.mark.parametrize("value", [2, 4])
def test_off_by_one_is_detected(ledger, value):
    (found,) = ledger.check({"a": value})

    assert str(found) == f"counter 'a' holds {value}, expected 3"


def test_missing_counter_reads_as_zero(ledger):
    (found,) = ledger.check({})

    assert (found.counter, found.value) == ("a", 0)


def test_untouched_counter_must_be_zero(ledger):
    (found,) = ledger.check({"a": 3, "stray": 1})

    assert found.counter == "stray"


@pytest.mark.parametrize(
    "error",
    [
        RequestTimeoutError("late"),
        ConnectionLostError("cut"),
        ActorFailedError("raised", type_name="X", text=""),
        ValueError("not ours"),
    ],
)
def test_unknown_outcome_allows_one_extra(ledger, error):
    ledger.failed("a", error)

    assert ledger.check({"a": 3}) == []
    assert ledger.check({"a": 4}) == []
    assert [str(found) for found in ledger.check({"a": 5})] == ["counter 'a' holds 5, expected 3 to 4"]


def test_unstarted_call_allows_no_extra(ledger):
    ledger.failed("a", OverloadedError("full"))

    assert ledger.not_done == 1
    assert len(ledger.check({"a": 4})) == 1


def test_initial_value_counts_as_acknowledged():
    ledger = Ledger({"a": 10})
    ledger.acknowledge("a")

    assert ledger.check({"a": 11}) == []
    assert len(ledger.check({"a": 1})) == 1
