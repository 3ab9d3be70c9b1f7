"""Errors as fields of a log event: type and text, and the traceback as text of bounded length.

Nothing in this package logs with `exc_info`, because the application decides how that is rendered. A renderer that
shows the local variables of every frame (structlog's default if rich is installed) would print messages and state,
which are secret. It would also walk through the whole actor system, which can block the event loop for seconds. Leases
would end meanwhile.

When a database is away, thousands of calls fail at the same time and in the same place. Finding the source of a frame
takes a tenth of a millisecond, so the text of each place in the code is kept.
"""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Iterator
from types import CodeType, TracebackType
from typing import Final

from dbgrains.util.failure import is_failure
from dbgrains.util.visible_text import one_line

FRAMES_MAX = 12
"""Frames shown of each error: the innermost ones."""
LINKS_MAX = 5
"""Errors shown of a chain of causes: the last ones."""
ERROR_CHARACTERS_MAX = 1000
TRACEBACK_CHARACTERS_MAX = 16_000
PLACES_MAX = 2_000
"""Places in the code whose text is kept."""

_places: Final[dict[tuple[int, int], tuple[CodeType, str]]] = {}
"""Texts of frames by the id of their code and the instruction. Each has the code too, so that its id stays its own."""


def failure_fields(error: BaseException) -> dict[str, str]:
    """Return the fields that describe `error`: log.error("renewal failed", **failure_fields(error))."""
    return {"error": headline_of(error), "stack": traceback_of(error)}


def traceback_of(error: BaseException) -> str:
    """Return the innermost frames of `error`, after those of its causes."""
    texts = [
        "".join([*map(_text_of_frame, _innermost(link.__traceback__)), one_line(headline_of(link))])
        for link in _chain(error)
    ]
    return "\n\nthat led to\n\n".join(reversed(texts))[-TRACEBACK_CHARACTERS_MAX:]


def _innermost(frame: TracebackType | None) -> Iterator[TracebackType]:
    """Yield the last FRAMES_MAX entries of a traceback."""
    frames = deque[TracebackType](maxlen=FRAMES_MAX)
    while frame is not None:
        frames.append(frame)
        frame = frame.tb_next
    yield from frames


def _text_of_frame(frame: TracebackType) -> str:
    """Return file, line, function and source of one entry of a traceback."""
    code = frame.tb_frame.f_code
    place = id(code), frame.tb_lasti
    if (known := _places.get(place)) is not None:
        return known[1]
    text = "".join(traceback.format_tb(frame, limit=1))
    if len(_places) >= PLACES_MAX:
        _places.clear()
    _places[place] = code, text
    return text


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and its causes. Of an exception group, only the first error counts."""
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


def text_of(error: BaseException) -> str:
    """Return `str(error)`. If that fails, as it may for errors of users' code, return a text that says so."""
    try:
        return str(error)
    except BaseException as defect:  # whatever it is, it says nothing about the first one
        if not is_failure(defect):
            raise
        return f"(its text is not to be had: {type(defect).__name__})"


def summary_of(error: BaseException) -> str:
    """Return type and text of `error`: "ValueError: no such account"."""
    return f"{type(error).__name__}: {text_of(error)}"


def repr_of(value: object) -> str:
    """Return `repr(value)`. If that fails, as it may for objects of users' code, return the name of its class."""
    try:
        return repr(value)
    except BaseException as defect:
        if not is_failure(defect):
            raise
        return f"{type(value).__qualname__}(...)"


def headline_of(error: BaseException) -> str:
    """Return type and text of `error`, the type with its module; a long text is cut."""
    kind = type(error)
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    text = text_of(error)
    if len(text) > ERROR_CHARACTERS_MAX:
        text = f"{text[:ERROR_CHARACTERS_MAX]}... ({len(text)} characters)"
    return f"{name}: {text}" if text else name
