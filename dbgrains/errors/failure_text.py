"""Formats exceptions as log fields: type, message, and a traceback of limited length.

Only `Logger.bug` logs with `exc_info`, and never to structlog. A renderer that shows local variables, as structlog does
if rich is installed, would leak messages and state. It would also traverse the whole actor system, which can block the
event loop long enough for leases to expire.
"""

from collections import deque
from collections.abc import Iterator
from types import TracebackType
from typing import Final

from dbgrains.errors.failure import is_failure
from dbgrains.errors.tracebacks import format_frame
from dbgrains.util.visible_text import escape_surrogates, one_line

FRAMES_MAX = 12
"""How many of the innermost frames are shown for each exception."""
LINKS_MAX = 5
"""How many exceptions of a cause chain are shown, counting from the last."""
LEAVES_MAX = 3
"""How many exceptions of a group are named in its summary."""
TEXT_CHARACTERS_MAX: Final = 4096
"""The limit for the strings of an error that is sent or stored."""
ERROR_CHARACTERS_MAX = 1000
TRACEBACK_CHARACTERS_MAX = 16_000

STATE_FIELD_CLASS: Final = "DbgrainsStateField"
"""The name of the generated classes of state fields. It must not occur in an application's own errors."""
_VALUE_HINT: Final = " (this is a state field: did you forget .value?)"


def failure_fields(error: BaseException) -> dict[str, str]:
    """Return log fields for `error`: `log.error("renewal failed", **failure_fields(error))`."""
    return {"error": headline_of(error), "stack": traceback_of(error)}


def traceback_of(error: BaseException) -> str:
    """Format the innermost frames of `error`, preceded by those of its causes."""
    texts = []
    for link in _chain(error):
        frames = "".join(map(format_frame, _innermost(link.__traceback__)))
        texts.append(frames + one_line(headline_of(link)))
    return "\n\nthat led to\n\n".join(reversed(texts))[-TRACEBACK_CHARACTERS_MAX:]


def _innermost(frame: TracebackType | None) -> Iterator[TracebackType]:
    """Yield the last FRAMES_MAX entries of a traceback."""
    frames = deque[TracebackType](maxlen=FRAMES_MAX)
    while frame is not None:
        frames.append(frame)
        frame = frame.tb_next
    yield from frames


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and its causes. For an exception group, follow only its first exception."""
    link: BaseException | None = error
    for _ in range(LINKS_MAX):
        if link is None:
            return
        yield link
        if link.__cause__ is not None:
            link = link.__cause__
        elif isinstance(link, BaseExceptionGroup):
            link = link.exceptions[0]
        else:
            link = None if link.__suppress_context__ else link.__context__


def text_of(error: object) -> str:
    """Return `str(error)`, or a placeholder if a user's `__str__` raises."""
    try:
        return str(error)
    except BaseException as defect:  # it must not hide the original error
        if not is_failure(defect):
            raise
        return f"(str() failed: {type(defect).__name__})"


def cut_text(text: str, characters_max: int = TEXT_CHARACTERS_MAX) -> str:
    """Truncate a string, and escape characters that UTF-8 cannot encode."""
    return escape_surrogates(text[:characters_max])


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and its nested groups, or `error` itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in leaves_of(inner)]
    return [error]


def group_details(error: BaseException) -> str:
    """Return a suffix that names the first exceptions in a group, whose own message only counts them. Else empty."""
    if not isinstance(error, BaseExceptionGroup):
        return ""
    return ": " + "; ".join(summary_of(leaf) for leaf in leaves_of(error)[:LEAVES_MAX])


def value_hint(text: str) -> str:
    """Return a suffix for a message that names the class of a state field, which was probably used as its value."""
    return _VALUE_HINT if STATE_FIELD_CLASS in text and _VALUE_HINT not in text else ""


def message_of(error: BaseException) -> str:
    """Return `text_of(error)` with its hint, for people to read."""
    text = text_of(error)
    return text + value_hint(text)


def summary_of(error: BaseException) -> str:
    """Return the type and message of `error`, as in "ValueError: no such account"."""
    return f"{type(error).__name__}: {message_of(error)}{group_details(error)}"


def repr_of(value: object) -> str:
    """Return `repr(value)`, or the class name if a user's `__repr__` raises."""
    try:
        return repr(value)
    except BaseException as defect:
        if not is_failure(defect):
            raise
        return f"{type(value).__qualname__}(...)"


def headline_of(error: BaseException) -> str:
    """Return the qualified type and the truncated message of `error`, in a form that UTF-8 can encode."""
    kind = type(error)
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    text = message_of(error) + group_details(error)
    if len(text) > ERROR_CHARACTERS_MAX:
        text = f"{text[:ERROR_CHARACTERS_MAX]}... ({len(text)} characters)"
    return escape_surrogates(f"{name}: {text}") if text else name


class Placeholder(str):
    """The `repr` of an object, in that object's place in the copy of an exception.

    It prints without quotes, as the object did. Applications may pass it on, so it is stored as an ordinary string.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)
