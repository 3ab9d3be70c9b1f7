"""Determines from a handler's bytecode whether it can suspend.

An `async def` without `await`, `async for`, `async with` or an async comprehension runs to completion like a plain
`def`. Its turns can run inline, without a task.

Only the function's own code counts, not that of nested functions. A handler whose bytecode is unavailable, such as
compiled code or a mock, is assumed to wait.
"""

import dis
import functools
import inspect
from collections.abc import Callable
from enum import Enum
from types import CodeType, FunctionType
from typing import Final

_WAITING_CODES: Final = frozenset(
    dis.opmap[name] for name in ("GET_AWAITABLE", "GET_AITER", "GET_ANEXT", "END_ASYNC_FOR", "SEND", "YIELD_VALUE")
)
"""The bytecode instructions at which a coroutine can suspend."""

_WRAPPERS_MAX: Final = 16
"""Limit on unwrapping a handler. A chain of `__call__` or `__wrapped__` attributes can be endless."""


MARKS: Final = frozenset({"_never_suspends", "_may_suspend"})
"""The function attributes that `cannot_wait` and `may_wait` set."""


class Handling(Enum):
    """The type of a handler, which determines how its turns are run."""

    PLAIN = "plain"
    """A `def`. Its return value is the result, and must not be awaitable."""

    ASYNC_CANNOT_WAIT = "async, cannot wait"
    """An `async def` that never suspends."""

    MAY_WAIT = "may wait"
    """Any other handler. Its result is awaited if it is awaitable."""


def handling_of(handler: Callable[..., object]) -> Handling:
    """Return the type of `handler`. Raises TypeError for a generator function."""
    function = function_behind(handler)
    if function is None or "_is_coroutine" in getattr(handler, "__dict__", ()):  # as on an AsyncMock
        return Handling.MAY_WAIT
    flags = function.__code__.co_flags
    is_plain_generator = flags & inspect.CO_GENERATOR and not flags & inspect.CO_ITERABLE_COROUTINE
    if flags & inspect.CO_ASYNC_GENERATOR or is_plain_generator:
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
        or _wraps_coroutine_function(function)
    ):
        return Handling.MAY_WAIT
    return Handling.PLAIN


def may_wait[F: Callable[..., object]](function: F) -> F:
    """Decorate a plain `def` that may return an awaitable, so that it is run like an `async def`."""
    function._may_suspend = True  # type: ignore[attr-defined]
    return function


def cannot_wait[F: Callable[..., object]](function: F) -> F:
    """Decorate an `async def` that only awaits coroutines which never suspend. This is not checked.

    Awaiting such a coroutine takes half the time of `step_to_end`.
    """
    function._never_suspends = True  # type: ignore[attr-defined]
    return function


def function_behind(handler: Callable[..., object]) -> FunctionType | None:
    """Unwrap partials, methods and callable objects to the Python function that runs. None if there is none."""
    seen = 0
    found: object = handler
    while not isinstance(found, FunctionType):
        seen += 1
        if isinstance(found, functools.partial):
            found = found.func
        elif inspect.ismethod(found):
            found = found.__func__
        elif isinstance(found, type) or seen > _WRAPPERS_MAX:
            return None
        else:
            found = getattr(type(found), "__call__", None)  # noqa: B004 - the function itself is wanted
    return found


def _has_waiting_instruction(code: CodeType) -> bool:
    # Every second byte is an opcode. Inline caches are 0, which is not in the set.
    return not _WAITING_CODES.isdisjoint(code.co_code[::2])


def _wraps_coroutine_function(function: FunctionType) -> bool:
    """True for a plain `def` that wraps an `async def` with `functools.wraps`, or uses `markcoroutinefunction`."""
    wrapped: object = function
    for _ in range(_WRAPPERS_MAX):
        if inspect.iscoroutinefunction(wrapped) or getattr(wrapped, "_is_coroutine_marker", None) is not None:
            return True
        wrapped = getattr(wrapped, "__wrapped__", None)
        if wrapped is None:
            return False
    return False
