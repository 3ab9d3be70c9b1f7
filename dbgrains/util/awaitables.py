"""Helpers for results of user code that may be awaitable."""

from __future__ import annotations

from collections.abc import Coroutine
from types import CoroutineType
from typing import Any


def is_awaitable(result: object) -> bool:
    """True if `result` can be awaited. Fast for the usual results."""
    return hasattr(type(result), "__await__")


def as_coroutine(awaitable: Any) -> Coroutine[Any, Any, Any]:
    return awaitable if type(awaitable) is CoroutineType else _awaiting(awaitable)


async def _awaiting(awaitable: Any) -> Any:
    return await awaitable
