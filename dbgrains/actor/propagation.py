"""Context propagation: a message brings the context of its sender, and whatever follows from it has that context too.

The context is a set of headers: the trace, and values of the application. Calls carry it to the methods of grains (see
`activation.interceptor`). This module is for everything else that code leads to: messages that are no calls, those of
topics and timers, callbacks, reminders, and the start of a grain.

    carried    asks the propagators for the headers of the running code
    run        runs a function with the context that a message came with

An actor system without propagators has no `Propagation`, and pays nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

from dbgrains.actor.fence import with_header
from dbgrains.actor.messages import STARTED, Lifecycle
from dbgrains.actor.process import Headers
from dbgrains.util.awaitables import is_awaitable

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from dbgrains.actor.props import ReceiveMiddleware

TRACE_NAMES: Final = frozenset({"traceparent", "tracestate"})

W3C_NAMES: Final = TRACE_NAMES | {"baggage"}
"""Values that are headers under their own names, because tools of other makers write and read them."""

PREFIX: Final = "context-"
"""Begins the names of all other headers with values."""

QUEUED_HEADER: Final = "dbgrains-queued"
"""Time at which a message began to wait for its turn, in nanoseconds since 1970; only in traces that are recorded."""


SAMPLED_FLAGS: Final = frozenset("13579bdf")
"""Last digits of a `traceparent` whose trace is recorded."""

CAUSE_HEADER: Final = "dbgrains-cause"
"""The `traceparent` of the code that has asked for a call which comes much later, as that of a reminder does."""

UNTRACED_HEADER: Final = "dbgrains-untraced"
"""Header that this process adds to a request whose sender does not trace: a trace may begin here. A sender that traces
names each trace that is recorded. So without a name and without this header, the trace of a request is not recorded."""

UNTRACED: Final[Headers] = {UNTRACED_HEADER: "1"}


def carried_headers(headers: Headers | None) -> Headers | None:
    """Return the part of a message's headers that goes on to what follows from it; None when there is none."""
    if not headers:
        return None
    return {name: text for name, text in headers.items() if name in W3C_NAMES or name.startswith(PREFIX)} or None


def without_trace(headers: Headers | None) -> Headers | None:
    """Return the part of carried headers for what happens again and again: it would make a trace without an end."""
    if not headers:
        return None
    return {name: text for name, text in headers.items() if name not in TRACE_NAMES} or None


def headers_for_later(headers: Headers | None) -> dict[str, str]:
    """Return carried headers for a call that comes much later. It begins a trace of its own, linked to this one."""
    later = dict(without_trace(headers) or {})
    if headers and "traceparent" in headers:
        later[CAUSE_HEADER] = headers["traceparent"]
    return later


def queued(headers: Headers) -> Headers:
    """Return the headers of a message that begins to wait, with the time if its trace is recorded."""
    trace = headers.get("traceparent")
    if trace is None or trace[-1:] not in SAMPLED_FLAGS or QUEUED_HEADER in headers:
        return headers
    return with_header(headers, QUEUED_HEADER, str(time.time_ns()))


@runtime_checkable
class Propagator(Protocol):
    """Source and reader of some of these headers."""

    def carry(self, headers: Headers) -> Headers:
        """Return `headers` with those of the running code."""

    def around_message(self, context: Any, method: str, headers: Headers) -> AbstractContextManager[object]:
        """Return what to enter while code runs for a message that came with `headers`.

        `context` is that of the actor. `method` names the code: a hook or function, or else the message's type.
        """

    def around_step(self, context: Any, step: str) -> AbstractContextManager[object]:
        """Return what to enter while dbgrains itself works for the running code, as in `save state`."""


class Propagation:
    """The propagators of one actor system. The first one is the outermost."""

    def __init__(self, propagators: Sequence[Propagator]) -> None:
        self._propagators = tuple(propagators)
        self.traces = any(getattr(propagator, "traces", False) for propagator in propagators)
        """True if a propagator lets requests name their trace."""

    def carried(self) -> Headers | None:
        """Return the headers for what follows from the running code."""
        headers: Headers = {}
        for propagator in self._propagators:
            headers = propagator.carry(headers)
        return headers or None

    def carried_recurring(self, context: Any) -> Headers | None:
        """Return the headers for what happens again and again after the running code of `context`.

        A trace would have no end. What a grain sets up when it starts belongs to no caller: it is for all who call.
        """
        return None if getattr(context, "message", None) is STARTED else without_trace(self.carried())

    def run(self, context: Any, method: str, headers: Headers | None, function: Callable[[], Any]) -> Any:
        """Return what `function` returns. If that is awaitable, the context lasts until it was awaited."""
        with ExitStack() as stack:
            for propagator in self._propagators:
                stack.enter_context(propagator.around_message(context, method, headers or {}))
            result = function()
            if result is None or not is_awaitable(result):
                return result
            return _awaited(stack.pop_all(), result)

    @contextmanager
    def step(self, context: Any, step: str) -> Iterator[None]:
        """Surround work that dbgrains itself does for the running code."""
        with ExitStack() as stack:
            for propagator in self._propagators:
                stack.enter_context(propagator.around_step(context, step))
            yield

    def resumed(self, context: Any, method: str, callback: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return `callback` with the context that the running code has now."""
        headers = self.carried()
        return lambda argument: self.run(context, method, headers, lambda: callback(argument))

    def middleware(self, name: str = "") -> ReceiveMiddleware:
        """Return receive middleware for actors that are no grains with methods. `name` is that of their function."""

        def receive(context: Any, following: Callable[[Any], Any]) -> Any:
            message = context.message
            if isinstance(message, Lifecycle):
                return following(context)
            return self.run(context, name or type(message).__name__, context.headers, lambda: following(context))

        return receive


def around_step(context: Any, step: str) -> AbstractContextManager[object]:
    """Return what to enter while dbgrains itself works for an actor."""
    propagation: Propagation | None = getattr(context.system, "propagation", None)
    return nullcontext() if propagation is None else propagation.step(context, step)


async def _awaited(stack: ExitStack, result: Awaitable[Any]) -> Any:
    with stack:
        return await result
