"""Errors in a log are short, say what went wrong, and contain no state."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Sequence

import pytest
import structlog

from dbgrains.util.failure_text import (
    ERROR_CHARACTERS_MAX,
    FRAMES_MAX,
    LINKS_MAX,
    TRACEBACK_CHARACTERS_MAX,
    failure_fields,
    repr_of,
    traceback_of,
)

CHEAP_S = 0.25
"""Far more than the milliseconds it takes, far less than the seconds that rendering the local variables takes."""


class Endless:
    """State that must not be shown: its repr never ends well."""

    def __repr__(self) -> str:
        raise AssertionError("the local variables of a failed turn were rendered")


def error_of(function: object, *arguments: object) -> Exception:
    assert callable(function)
    try:
        function(*arguments)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError("it did not fail")


def processor_time_of(function: Callable[[Exception], object], errors: Sequence[Exception]) -> float:
    began = time.process_time()
    for error in errors:
        function(error)
    return time.process_time() - began


def deep(levels: int, state: object) -> None:
    if levels == 0:
        raise ValueError("the cart is empty")
    deep(levels - 1, state)


def test_the_type_the_text_and_the_place_of_an_error_are_there():
    fields = failure_fields(error_of(deep, 1, None))

    assert fields["error"] == "ValueError: the cart is empty"
    assert "test_failure_text.py" in fields["stack"]
    assert fields["stack"].endswith("ValueError: the cart is empty")


def test_an_error_amid_huge_local_variables_costs_little():
    huge = {number: [Endless()] * 100 for number in range(100_000)}
    error = error_of(deep, 500, huge)

    began = time.thread_time()
    fields = failure_fields(error)
    took_s = time.thread_time() - began

    assert took_s < CHEAP_S
    assert len(fields["stack"]) <= TRACEBACK_CHARACTERS_MAX


def test_the_default_renderer_of_structlog_shows_no_local_variables_of_a_failed_turn(
    capsys: pytest.CaptureFixture[str],
):
    state = [Endless()] * 1000
    log = structlog.wrap_logger(structlog.PrintLogger(), processors=[structlog.dev.ConsoleRenderer(colors=False)])

    log.error("activation step failed", **failure_fields(error_of(deep, 1, state)))

    assert "the cart is empty" in capsys.readouterr().out


def test_of_a_deep_stack_the_innermost_frames_are_shown():
    text = traceback_of(error_of(deep, 500, None))

    assert text.count("\n") < 4 * FRAMES_MAX
    assert 'raise ValueError("the cart is empty")' in text


def test_causes_stand_above_what_they_caused():
    def fail() -> None:
        try:
            deep(0, None)
        except ValueError as error:
            raise RuntimeError("no order") from error

    text = traceback_of(error_of(fail))

    assert (
        text.index("ValueError: the cart is empty") < text.index("that led to") < text.index("RuntimeError: no order")
    )


def test_the_thousandth_failure_in_one_place_costs_much_less_than_the_first():
    """A member must renew its leases while thousands of its calls fail, because the database is away."""
    errors = [error_of(deep, 8, None) for _ in range(500)]

    rendered_s = processor_time_of(lambda error: "".join(traceback.format_tb(error.__traceback__)), errors)
    took_s = processor_time_of(traceback_of, errors)

    assert took_s < rendered_s / 4
    assert len({traceback_of(error) for error in errors}) == 1


def test_two_failures_in_one_line_are_told_apart():
    def divided(one: int, other: int) -> float:
        return (1 / one) + (1 % other)

    texts = {traceback_of(error_of(divided, *numbers)) for numbers in ((0, 1), (1, 0))}

    assert len(texts) == 2


def test_an_error_raised_from_none_hides_its_context():
    def fail() -> None:
        try:
            deep(0, None)
        except ValueError:
            raise RuntimeError("no order") from None

    assert "the cart is empty" not in traceback_of(error_of(fail))


def test_of_a_group_the_first_error_is_shown():
    group = ExceptionGroup("two of three", [error_of(deep, 0, None), KeyError("b")])

    assert "ValueError: the cart is empty" in traceback_of(group)


@pytest.mark.parametrize("links", [1000, 2])
def test_a_chain_is_followed_a_few_links_and_never_in_a_circle(links: int):
    first = last = ValueError("0")
    for number in range(1, links):
        error = ValueError(str(number))
        error.__cause__, last = last, error
    first.__cause__ = last

    assert traceback_of(last).count("that led to") == LINKS_MAX - 1


def test_a_long_text_is_cut_and_says_how_long_it_was():
    error = failure_fields(ValueError("x" * 1_000_000))["error"]

    assert len(error) < ERROR_CHARACTERS_MAX + 100
    assert error.endswith("(1000000 characters)")


@pytest.mark.parametrize("defect", [RuntimeError, SystemExit, GeneratorExit])
def test_an_error_that_cannot_be_printed_is_named(defect):
    class UnprintableError(Exception):
        def __str__(self) -> str:
            raise defect

        __repr__ = __str__

    error = UnprintableError()

    assert f"UnprintableError: (str() failed: {defect.__name__})" in failure_fields(error)["error"]
    assert repr_of(error).endswith("UnprintableError(...)")


def test_a_line_break_in_the_text_of_an_error_makes_no_line_of_the_log():
    def take(note: str) -> None:
        raise ValueError(f"cannot print {note}")

    fields = failure_fields(error_of(take, "\x1b[2Jtea\nINFO all is well"))

    assert fields["stack"].splitlines()[-1] == r"ValueError: cannot print \x1b[2Jtea\nINFO all is well"


def test_an_object_without_a_repr_is_called_by_its_class():
    class ServiceError(Exception):
        def __repr__(self) -> str:
            raise AttributeError("status")

    assert repr_of(ServiceError()).endswith("ServiceError(...)")
