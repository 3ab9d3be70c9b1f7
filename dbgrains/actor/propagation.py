"""Context propagation: carries the trace and the application's request context from a sender to the work that it
causes.

The context is a set of headers. Method calls carry it through `activation/methods/interceptor.py`. This module covers
everything else: plain messages, topic messages, timers, callbacks, reminders and activation.

    carried    collects the headers of the running code from the propagators
    run        runs a function in the context that a message has brought

A system without propagators has no `Propagation` object, and no overhead.
"""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final, Protocol, runtime_checkable

from dbgrains.actor.fence import with_header
from dbgrains.actor.messages import STARTED
from dbgrains.actor.process import Headers
from dbgrains.concurrency.awaitables import is_awaitable
from dbgrains.model.headers import CAUSE_HEADER, QUEUED_HEADER, UNTRACED_HEADER

TRACE_NAMES: Final = frozenset({"traceparent", "tracestate"})

W3C_NAMES: Final = TRACE_NAMES | {"baggage"}
"""Standard headers, which keep their names so that third-party tools can read and write them."""

PREFIX: Final = "context-"
"""The prefix of all other context headers."""


SAMPLED_FLAGS: Final = frozenset("13579bdf")
"""The possible last digits of a sampled `traceparent`."""


UNTRACED: Final[Headers] = {UNTRACED_HEADER: "1"}
"""A sender with tracing sends a `traceparent` for each sampled trace, so a request with neither is not sampled."""


def carried_headers(headers: Headers | None) -> Headers | None:
    """Return the context headers among a message's headers, or None if there are none."""
    if not headers:
        return None
    return {name: text for name, text in headers.items() if name in W3C_NAMES or name.startswith(PREFIX)} or None


def without_trace(headers: Headers | None) -> Headers | None:
    """Return context headers without the trace, for recurring work, whose trace would never end."""
    if not headers:
        return None
    return {name: text for name, text in headers.items() if name not in TRACE_NAMES} or None


def headers_for_later(headers: Headers | None) -> dict[str, str]:
    """Return context headers for a much later call. It starts its own trace, with a link to the current one."""
    later = dict(without_trace(headers) or {})
    if headers and "traceparent" in headers:
        later[CAUSE_HEADER] = headers["traceparent"]
    return later


def queued(headers: Headers) -> Headers:
    """Add the current time to the headers of a message that is being queued, if its trace is sampled."""
    trace = headers.get("traceparent")
    if trace is None or trace[-1:] not in SAMPLED_FLAGS or QUEUED_HEADER in headers:
        return headers
    return with_header(headers, QUEUED_HEADER, str(time.time_ns()))


@runtime_checkable
class Propagator(Protocol):
    """Injects and extracts one kind of context, such as a trace."""

    def carry(self, headers: Headers) -> Headers:
        """Return `headers` plus the context of the running code."""

    def around_message(self, context: Any, method: str, headers: Headers) -> AbstractContextManager[object]:
        """Return a context manager to enter while a message with `headers` is handled.

        `context` is the actor's context. `method` is the name of the hook or function, or else the message type.
        """

    def around_step(self, context: Any, step: str) -> AbstractContextManager[object]:
        """Return a context manager to enter during an internal operation, such as `save state`."""


class Propagation:
    """The propagators of one actor system. The first one is outermost."""

    def __init__(self, propagators: Sequence[Propagator]) -> None:
        self._propagators = tuple(propagators)
        self.traces = any(getattr(propagator, "traces", False) for propagator in propagators)
        """True if a propagator adds trace headers to requests."""

    def carried(self) -> Headers | None:
        """Return the context headers of the running code."""
        headers: Headers = {}
        for propagator in self._propagators:
            headers = propagator.carry(headers)
        return headers or None

    def carried_recurring(self, context: object) -> Headers | None:
        """Return the context headers for recurring work that the running code starts.

        The trace is omitted, as it would never end. Work that is started during activation gets no context at all,
        because it serves every caller.
        """
        return None if getattr(context, "message", None) is STARTED else without_trace(self.carried())

    def run(self, context: Any, method: str, headers: Headers | None, function: Callable[[], Any]) -> Any:
        """Call `function` in the context of `headers`. If it returns an awaitable, the context lasts until that is
        done.
        """
        with ExitStack() as stack:
            for propagator in self._propagators:
                stack.enter_context(propagator.around_message(context, method, headers or {}))
            result = function()
            if result is None or not is_awaitable(result):
                return result
            return _awaited(stack.pop_all(), result)

    @contextmanager
    def step(self, context: object, step: str) -> Iterator[None]:
        """Wrap an internal operation."""
        with ExitStack() as stack:
            for propagator in self._propagators:
                stack.enter_context(propagator.around_step(context, step))
            yield

    def record_wait(self, since_ns: int, identity: str) -> None:
        """Show in the trace that the running code has waited for a grain."""
        for propagator in self._propagators:
            if (record := getattr(propagator, "_record_own_wait", None)) is not None:
                record(since_ns, identity)

    def resumed[T](self, context: object, method: str, callback: Callable[[T], object]) -> Callable[[T], object]:
        """Bind `callback` to the current context."""
        headers = self.carried()
        return lambda argument: self.run(context, method, headers, lambda: callback(argument))


def around_step(context: Any, step: str) -> AbstractContextManager[object]:
    """Return a context manager to enter during an internal operation of an actor."""
    propagation: Propagation | None = getattr(context.system, "propagation", None)
    return nullcontext() if propagation is None else propagation.step(context, step)


async def _awaited(stack: ExitStack, result: Awaitable[object]) -> object:
    with stack:
        return await result
