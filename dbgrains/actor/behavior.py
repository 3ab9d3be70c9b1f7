"""Behavior: a message handler that changes over time.

An actor with states, such as locked and unlocked, reads best with one handler per state. A `Behavior` holds the current
handler, and a stack of earlier handlers to return to.

    class Door:
        def __init__(self) -> None:
            self.behavior = Behavior(self.shut)

        def receive(self, context: Context) -> object:
            return self.behavior(context)

Call it as above if all handlers are plain functions. If some are `async def`, write `async def receive(...): return
await self.behavior.receive(context)`. A `Behavior` can also be the actor itself: `Props.from_producer(lambda:
Behavior(shut))`.
"""

from collections.abc import Callable
from inspect import isawaitable
from typing import Any

from dbgrains.config import check_function
lazy from dbgrains.actor.context import Context

type Handler = Callable[["Context"], object]


class Behavior:
    """A stack of handlers. The top one receives messages, and a change applies from the next message."""

    __slots__ = ("_covered", "_current")

    def __init__(self, handler: Handler) -> None:
        check_function("Behavior", handler, "the context")
        self._current = handler
        self._covered: list[Handler] | None = None

    def __call__(self, context: Context) -> object:
        """Call the current handler. Its result is the response, or a coroutine if the handler is async."""
        return self._current(context)

    async def receive(self, context: Context) -> object:
        """Call the current handler, which may be a plain function or an `async def`."""
        result: Any = self._current(context)
        return await result if result is not None and isawaitable(result) else result

    def become(self, handler: Handler) -> None:
        """Replace the whole stack with `handler`."""
        self._current = handler
        self._covered = None

    def become_stacked(self, handler: Handler) -> None:
        """Push `handler`, which receives messages until `unbecome_stacked`."""
        if self._covered is None:
            self._covered = []
        self._covered.append(self._current)
        self._current = handler

    def unbecome_stacked(self) -> None:
        """Pop the current handler, and return to the previous one."""
        if not self._covered:
            raise RuntimeError(
                f"unbecome_stacked: {_name(self._current)} has no previous handler; "
                "each unbecome_stacked needs a become_stacked since the last become"
            )
        self._current = self._covered.pop()

    def __repr__(self) -> str:
        return f"Behavior({' > '.join(map(_name, [*(self._covered or ()), self._current]))})"


def _name(handler: Handler) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)
