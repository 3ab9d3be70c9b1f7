"""Logged errors are short, name the cause, and contain no state."""

import traceback
from unittest import mock

import pytest
import structlog

from dbgrains.errors.failure_text import (
    ERROR_CHARACTERS_MAX,
    FRAMES_MAX,
    LINKS_MAX,
    TRACEBACK_CHARACTERS_MAX,
    failure_fields,
    repr_of,
    traceback_of,
)

pytestmark = pytest.mark.slow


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


def deep(levels: int, state: object) -> None:
    if levels == 0:
        raise ValueError("the cart is empty")
    deep(levels - 1, state)


def test_has_type_message_and_location():
    fields = failure_fields(error_of(deep, 1, None))

    assert fields["error"] == "ValueError: the cart is empty"
    assert "test_failure_text.py" in fields["stack"]
    assert fields["stack"].endswith("ValueError: the cart is empty")


def test_locals_are_not_rendered():
    error = error_of(deep, 500, Endless())

    with mock.patch.object(Endless, "__repr__", return_value="") as rendered:
        fields = failure_fields(error)

    rendered.assert_not_called()
    assert len(fields["stack"]) <= TRACEBACK_CHARACTERS_MAX


def test_structlog_shows_no_locals(
    capsys: pytest.CaptureFixture[str],
):
    state = [Endless()] * 1000
    log = structlog.wrap_logger(structlog.PrintLogger(), processors=[structlog.dev.ConsoleRenderer(colors=False)])

    log.error("activation step failed", **failure_fields(error_of(deep, 1, state)))

    assert "the cart is empty" in capsys.readouterr().out


def test_deep_stack_shows_innermost_frames():
    text = traceback_of(error_of(deep, 500, None))

    assert text.count("\n") < 4 * FRAMES_MAX
    assert 'raise ValueError("the cart is empty")' in text


def test_causes_come_first():
    def fail() -> None:
        try:
            deep(0, None)
        except ValueError as error:
            raise RuntimeError("no order") from error

    text = traceback_of(error_of(fail))

    assert (
        text.index("ValueError: the cart is empty") < text.index("that led to") < text.index("RuntimeError: no order")
    )


def test_recurring_failure_is_formatted_once():
    """A member must renew its leases while thousands of its calls fail because the database is unavailable."""
    errors = [error_of(deep, 8, None) for _ in range(500)]

    with mock.patch.object(traceback, "format_tb", wraps=traceback.format_tb) as formatted:
        texts = {traceback_of(error) for error in errors}

    assert formatted.call_count <= FRAMES_MAX
    assert len(texts) == 1


def test_failures_on_one_line_differ():
    def divided(one: int, other: int) -> float:
        return (1 / one) + (1 % other)

    texts = {traceback_of(error_of(divided, *numbers)) for numbers in ((0, 1), (1, 0))}

    assert len(texts) == 2


def test_from_none_hides_context():
    def fail() -> None:
        try:
            deep(0, None)
        except ValueError:
            raise RuntimeError("no order") from None

    assert "the cart is empty" not in traceback_of(error_of(fail))


def test_group_shows_first_error():
    group = ExceptionGroup("two of three", [error_of(deep, 0, None), KeyError("b")])

    assert "ValueError: the cart is empty" in traceback_of(group)


@pytest.mark.parametrize("links", [1000, 2])
def test_chain_is_bounded_and_acyclic(links: int):
    first = last = ValueError("0")
    for number in range(1, links):
        error = ValueError(str(number))
        error.__cause__, last = last, error
    first.__cause__ = last

    assert traceback_of(last).count("that led to") == LINKS_MAX - 1


def test_long_message_is_truncated():
    error = failure_fields(ValueError("x" * 1_000_000))["error"]

    assert len(error) < ERROR_CHARACTERS_MAX + 100
    assert error.endswith("(1000000 characters)")


@pytest.mark.parametrize("defect", [RuntimeError, SystemExit, GeneratorExit])
def test_unprintable_error_is_named(defect):
    class UnprintableError(Exception):
        def __str__(self) -> str:
            raise defect

        __repr__ = __str__

    error = UnprintableError()

    assert f"UnprintableError: (str() failed: {defect.__name__})" in failure_fields(error)["error"]
    assert repr_of(error).endswith("UnprintableError(...)")


def test_newline_cannot_forge_log_line():
    def take(note: str) -> None:
        raise ValueError(f"cannot print {note}")

    fields = failure_fields(error_of(take, "\x1b[2Jtea\nINFO all is well"))

    assert fields["stack"].splitlines()[-1] == r"ValueError: cannot print \x1b[2Jtea\nINFO all is well"


def test_broken_repr_falls_back_to_class():
    class ServiceError(Exception):
        def __repr__(self) -> str:
            raise AttributeError("status")

    assert repr_of(ServiceError()).endswith("ServiceError(...)")
