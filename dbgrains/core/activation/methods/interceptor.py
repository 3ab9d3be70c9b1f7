"""Interceptors: extensions that run code around calls.

An `Interceptor` wraps both sides of a call: the caller's request, and the method on the grain's member. Nothing is
wrapped in a cluster without interceptors, so it pays nothing.
"""

import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from functools import partial, reduce
from typing import Any, Protocol, runtime_checkable

from dbgrains.actor.mailbox import NO_HEADERS
from dbgrains.actor.process import Headers
from dbgrains.core.activation.methods.method_handler import Around, Invoke, MethodHandler
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.context import ActivationContext, GrainBase
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod


class Request(Protocol):
    """Sends a request: the cluster's own function, or a wrapper around it. The message must not be mutated."""

    def __call__(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any:
        """Return an awaitable for the reply."""


@runtime_checkable
class Interceptor(Protocol):
    """An `Extension` that also runs code around calls. The first one in `extensions` is the outermost.

    If its attribute `needs_headers` is true, it may be skipped for calls without headers.
    """

    def around_request(self, request: Request) -> Request:
        """Return a wrapper that calls `request`. Called once, when the cluster is constructed.

        Both take `(identity, kind, message, timeout=None, headers=None)`, and return an awaitable for the reply.
        """

    def around_method(self, method: GrainMethod) -> Around:
        """Return a function `around(context, headers)` for the calls of `method`. Called once per method of a class.

        That function returns the context manager to run the method in, or None. It runs in the method's turn, with its
        context variables, and must not await. If it raises, the call fails.
        """


def intercepted(
    handlers: Mapping[type, MethodHandler], interceptors: Iterable[Interceptor]
) -> Mapping[type, MethodHandler]:
    """Return copies of `handlers` that run inside the interceptors."""
    methods = {handler.method: handler.method for handler in handlers.values()}
    found = dict(handlers)
    for interceptor in reversed(list(interceptors)):
        around = {method: interceptor.around_method(method) for method in methods}
        is_for_all = not getattr(interceptor, "needs_headers", False)
        found = {
            call: _wrapped(handler, around[handler.method], is_for_all=is_for_all) for call, handler in found.items()
        }
    return found


def begin_around(handler: MethodHandler, around: Around) -> None:
    """Wrap the method's future calls in `around`, until `end_around`. Costs nothing before or after.

    Clusters in one process may share the handler, and `around` then sees the calls of all of them.
    """
    handler.temporary = (*handler.temporary, around)
    handler.invoke = _wrap(handler, handler.invoke, around)


def end_around(handler: MethodHandler, around: Around) -> None:
    handler.temporary = tuple(other for other in handler.temporary if other is not around)
    set_invoke(handler, handler.own_invoke)


def set_invoke(handler: MethodHandler, invoke: Invoke) -> None:
    """Replace the function that calls the method, and keep the temporary wrappers around it."""
    handler.own_invoke = invoke
    handler.invoke = reduce(partial(_wrap, handler), handler.temporary, invoke)


def _wrapped(handler: MethodHandler, around: Around, *, is_for_all: bool) -> MethodHandler:
    invoke = _wrap(handler, handler.invoke, around, is_for_all=is_for_all)
    return MethodHandler(handler.method, invoke, responds_later=handler.responds_later, waits=handler.waits)


def _wrap(handler: MethodHandler, invoke: Invoke, around: Around, *, is_for_all: bool = True) -> Invoke:
    if handler.method.is_stream:
        return _around_stream(invoke, around)
    if handler.responds_later:
        return _around_later(invoke, around)
    return _around_method(invoke, around, is_for_all)


def _around_method(invoke: Invoke, around: Around, is_for_all: bool) -> Invoke:
    """Wrap `invoke`, which calls a grain method, so that it runs in the context manager that `around` returns.

    Unless `is_for_all`, calls without headers skip `around`.
    """

    def run(grain: GrainBase, call: CallMessage) -> object:
        context: GrainCell = grain.context  # type: ignore[assignment]  # a cast would cost a call
        # `context.headers` has to find out which concurrent call is running. With only one, skip that lookup.
        is_only_turn = context._running_turns is None and context._mailbox_turn is None
        headers = context._headers if is_only_turn else context.headers
        if headers or is_for_all:
            manager = around(context, headers or NO_HEADERS)
            if manager is not None:
                return _within(manager, invoke, grain, call)
        return invoke(grain, call)

    return run


async def _within(
    manager: AbstractContextManager[object], invoke: Invoke, grain: GrainBase, call: CallMessage
) -> object:
    with manager:
        return await invoke(grain, call)


def _around_stream(invoke: Invoke, around: Around) -> Invoke:
    async def run(context: ActivationContext, items: AsyncGenerator[object]) -> AsyncIterator[object]:
        with around(context, context.headers) or nullcontext():
            async with aclosing(items):
                async for item in items:
                    yield item

    return lambda grain, call: run(grain.context, invoke(grain, call))


def _around_later(invoke: Invoke, around: Around) -> Invoke:
    """Wrap a `_reenter` method, which replies through callbacks instead of returning a result.

    It is called in two stages: `invoke` binds the call's arguments, and the function that it returns takes the
    callbacks `respond` and `on_error`. `around` covers the second stage, but nothing that the method leaves for later.
    """

    def bind(grain: GrainBase, call: CallMessage) -> Callable[..., object]:
        method_with_arguments = invoke(grain, call)

        async def run(**callbacks: object) -> None:
            context = grain.context
            with around(context, context.headers) or nullcontext():
                result = method_with_arguments(**callbacks)
                if inspect.isawaitable(result):
                    await result

        return run

    return bind
