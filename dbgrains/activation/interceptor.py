"""Interceptors: extensions that run code around the calls of a cluster.

An extension that has the methods of `Interceptor` gets a place on both sides of each call: around the request of the
caller, and around the method in the process of the grain. Only a cluster with such an extension has its request
function and its handlers of methods wrapped, so no other pays for it.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, runtime_checkable

from dbgrains.activation.invoker import MethodHandler
from dbgrains.actor.mailbox import NO_HEADERS
from dbgrains.actor.process import Headers

if TYPE_CHECKING:
    from dbgrains.activation.activation import TypedCell
    from dbgrains.grains.method import GrainMethod


class Request(Protocol):
    """`Cluster.send_request`, or a function around it. The message can't change any more."""

    def __call__(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any:
        """Return an awaitable that leads to the answer."""


Around: TypeAlias = Callable[["TypedCell", Headers], AbstractContextManager[object] | None]
"""`around(context, headers)` returns a context manager, in which the method runs that an activation was called for.
None: nothing is to be done when the method ends. The headers are those of the call: give them to other calls only
through `passed_on`, or these get its idempotency key."""


@runtime_checkable
class Interceptor(Protocol):
    """An `Extension` that also runs code around calls. Of several, the first in `extensions` is the outermost.

    If its attribute `needs_headers` is true, a method that was called without headers may run as if it were not there.
    """

    def around_request(self, request: Request) -> Request:
        """Return the function that calls go through; it has to call `request`. Asked once, when the cluster is made."""

    def around_method(self, method: GrainMethod) -> Around:
        """Return what to enter for each call of `method` on this member. Asked once for each method of a grain class.

        The code runs in the turn of the method, with its context variables, and must not wait. An error that it raises
        is that of the method.
        """


def intercepted(
    handlers: Mapping[type, MethodHandler], interceptors: Iterable[Interceptor]
) -> Mapping[type, MethodHandler]:
    """Return `handlers` of a grain class whose methods run inside those of the interceptors."""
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
    """Run `around` around the calls of a method that begin from now on, until `end_around`.

    Costs nothing before and after. Clusters of one process may share the handler, and each gets the calls of all.
    """
    handler.temporary = (*handler.temporary, around)
    handler.invoke = _wrap(handler, handler.invoke, around)


def end_around(handler: MethodHandler, around: Around) -> None:
    handler.temporary = tuple(one for one in handler.temporary if one is not around)
    handler.invoke = reduce(partial(_wrap, handler), handler.temporary, handler.own_invoke)


def _wrapped(handler: MethodHandler, around: Around, *, is_for_all: bool) -> MethodHandler:
    invoke = _wrap(handler, handler.invoke, around, is_for_all=is_for_all)
    return MethodHandler(handler.method, invoke, later=handler.answers_later, waits=handler.waits)


def _wrap(
    handler: MethodHandler, invoke: Callable[[Any, Any], Any], around: Around, *, is_for_all: bool = True
) -> Callable[[Any, Any], Any]:
    if handler.method.is_stream:
        return _around_stream(invoke, around)
    if handler.answers_later:
        return _around_later(invoke, around)
    return _around_method(invoke, around, is_for_all)


def _around_method(invoke: Callable[[Any, Any], Any], around: Around, is_for_all: bool) -> Callable[[Any, Any], Any]:
    def run(grain: Any, call: Any) -> Any:
        context = grain.context
        headers = context._headers if context._running_turns is None else context.headers
        if headers or is_for_all:
            surroundings = around(context, headers or NO_HEADERS)
            if surroundings is not None:
                return _within(surroundings, invoke, grain, call)
        return invoke(grain, call)

    return run


async def _within(
    surroundings: AbstractContextManager[object], invoke: Callable[[Any, Any], Any], grain: Any, call: Any
) -> Any:
    with surroundings:
        return await invoke(grain, call)


def _around_stream(invoke: Callable[[Any, Any], Any], around: Around) -> Callable[[Any, Any], Any]:
    async def run(context: TypedCell, items: Any) -> AsyncIterator[Any]:
        with around(context, context.headers) or nullcontext():
            async with aclosing(items):
                async for item in items:
                    yield item

    return lambda grain, call: run(grain.context, invoke(grain, call))


def _around_later(invoke: Callable[[Any, Any], Any], around: Around) -> Callable[[Any, Any], Any]:
    """Wrap a `_reenter` form. What it does after its turn, such as its answer, is outside."""

    def bind(grain: Any, call: Any) -> Callable[..., Any]:
        begin = invoke(grain, call)

        async def run(**answers: Any) -> None:
            context = grain.context
            with around(context, context.headers) or nullcontext():
                result = begin(**answers)
                if inspect.isawaitable(result):
                    await result

        return run

    return bind
