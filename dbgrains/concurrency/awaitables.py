"""Helpers for results of user code that may be awaitable."""

from collections.abc import Awaitable, Coroutine
from types import CoroutineType
from typing import Any, TypeGuard


def is_awaitable(result: object) -> TypeGuard[Awaitable[Any]]:
    """A faster `inspect.isawaitable`, which ignores generator-based coroutines."""
    return hasattr(type(result), "__await__")


def as_coroutine(awaitable: Any) -> Coroutine[Any, Any, Any]:
    return awaitable if type(awaitable) is CoroutineType else _awaiting(awaitable)


async def _awaiting[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


def step_to_end(coroutine: Any) -> Any:
    """Run a coroutine that cannot wait, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise RuntimeError(f"{coroutine.__qualname__} waited, although it contains no await")


def returned_awaitable(actor: object, result: object) -> TypeError:
    """The error for a plain `def` handler that has returned an awaitable."""
    if type(result) is CoroutineType:
        result.close()
    receive = getattr(actor, "receive", actor)
    name = getattr(receive, "__qualname__", None) or type(actor).__qualname__
    return TypeError(
        f"{name} is a plain def and returned {type(result).__name__}, which is never awaited. "
        "Write it as `async def` and await there."
    )
