"""can_wait: finds out whether a handler can wait, once per function, from its bytecode.

An `async def` without `await`, `async for`, `async with` and async comprehension runs from its first line to its last
without a pause, exactly like a plain `def`. Such a turn can run in the step that posts the message. A turn that may
wait needs a Task.

Only the code of the function itself counts: an `await` in a nested function belongs to the nested function. A handler
whose code can't be read (compiled code, mocks, unknown objects) may wait.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Callable
from enum import Enum
from types import CodeType, FunctionType
from typing import Any, Final, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_WAITING: Final = frozenset(
    {
        "GET_AWAITABLE",
        "GET_AITER",
        "GET_ANEXT",
        "BEFORE_ASYNC_WITH",
        "END_ASYNC_FOR",
        "SEND",
        "YIELD_VALUE",
        "YIELD_FROM",
        "GET_YIELD_FROM_ITER",
    }
)
"""Bytecode instructions at which a coroutine can be suspended, in CPython 3.11 to 3.13."""

_WAITING_CODES: Final = frozenset(dis.opmap[name] for name in _WAITING if name in dis.opmap)


MARKS: Final = frozenset({"_never_suspends", "_may_suspend"})
"""Attributes of the functions that `cannot_wait` and `may_wait` have marked."""


class Handling(Enum):
    """Way in which the turns of a handler are run."""

    PLAIN = "plain"
    """A `def`: the return value is the result, and must not be awaitable."""

    ASYNC_CANNOT_WAIT = "async, cannot wait"
    """An `async def` that can never be suspended."""

    MAY_WAIT = "may wait"
    """Any other handler: the result is awaited if it is awaitable."""


def handling_of(handler: Callable[..., Any]) -> Handling:
    """Return how turns of `handler` are run. Raises TypeError if it can never handle a message."""
    function = function_behind(handler)
    if function is None or "_is_coroutine" in getattr(handler, "__dict__", ()):  # an AsyncMock says so
        return Handling.MAY_WAIT
    flags = function.__code__.co_flags
    if flags & inspect.CO_ASYNC_GENERATOR or (
        flags & inspect.CO_GENERATOR and not flags & inspect.CO_ITERABLE_COROUTINE
    ):
        raise TypeError(
            f"{function.__qualname__} contains `yield`, so calling it handles nothing: "
            "a handler is a `def` or an `async def` without yield"
        )
    if flags & inspect.CO_COROUTINE:
        if getattr(function, "_never_suspends", False) or not _has_waiting_instruction(function.__code__):
            return Handling.ASYNC_CANNOT_WAIT
        return Handling.MAY_WAIT
    if (
        flags & inspect.CO_ITERABLE_COROUTINE
        or getattr(function, "_may_suspend", False)
        or _stands_for_a_coroutine_function(function)
    ):
        return Handling.MAY_WAIT
    return Handling.PLAIN


def may_wait(function: F) -> F:
    """Mark a plain `def` whose result may be awaitable: its turns are run like those of an `async def`."""
    function._may_suspend = True  # type: ignore[attr-defined]
    return function


def cannot_wait(function: F) -> F:
    """Mark an `async def` that awaits only coroutines which cannot wait. Its author must make sure of that.

    Awaiting a coroutine that cannot wait takes half the time of stepping it to its end.
    """
    function._never_suspends = True  # type: ignore[attr-defined]
    return function


def function_behind(handler: Callable[..., Any]) -> FunctionType | None:
    """Return the Python function that runs when `handler` is called; None if there is none."""
    seen = 0
    found: Any = handler
    while not isinstance(found, FunctionType):
        seen += 1
        if isinstance(found, functools.partial):
            found = found.func
        elif inspect.ismethod(found):
            found = found.__func__
        elif isinstance(found, type) or seen > 16:
            return None
        else:
            found = getattr(type(found), "__call__", None)  # noqa: B004 - the function itself is wanted
    return found


def _has_waiting_instruction(code: CodeType) -> bool:
    # Every second byte is the code of an instruction. Inline caches are 0, which is no code in the set.
    return not _WAITING_CODES.isdisjoint(code.co_code[::2])


def _stands_for_a_coroutine_function(function: FunctionType) -> bool:
    """True if a plain `def` is marked as returning a coroutine.

    True for a decorator written as `def` with `functools.wraps` around an `async def`, and for a function marked with
    `inspect.markcoroutinefunction`.
    """
    wrapped: Any = function
    for _ in range(16):
        if inspect.iscoroutinefunction(wrapped) or getattr(wrapped, "_is_coroutine_marker", None) is not None:
            return True
        wrapped = getattr(wrapped, "__wrapped__", None)
        if wrapped is None:
            return False
    return False
