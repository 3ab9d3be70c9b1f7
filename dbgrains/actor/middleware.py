"""Middleware: functions around receiving, sending and spawning.

A middleware gets the operation and `next`, which carries it out:

    def count(context, next):                       async def timed(context, next):
        received.inc()                                  with histogram.time():
        return next(context)                                return await next(context)

Receive middleware is a plain `def` or an `async def`:

- An `async def` always gets an awaitable `next`.
- A plain `def` gets what the actor returns: the response if the actor cannot wait, otherwise an awaitable that the
  middleware must return.

So an actor that cannot wait stays fast with plain middleware, but not with an `async def` that awaits. Middleware of
sending and spawning is always plain, because these never wait.

This module builds the chains. An actor without middleware has no chain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import reduce
from inspect import (
    CORO_CLOSED,
    CORO_CREATED,
    CORO_SUSPENDED,
    getcoroutinestate,
    isawaitable,
    iscoroutine,
    iscoroutinefunction,
)
from typing import TYPE_CHECKING, Any, TypeVar

from dbgrains.util.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of

if TYPE_CHECKING:
    from dbgrains.actor.context import Context
    from dbgrains.actor.props import ContextDecorator, Receive, ReceiveMiddleware

T = TypeVar("T")


def compose_receive(
    middleware: Sequence[ReceiveMiddleware], receive: Receive, handling: Handling
) -> tuple[Receive, Handling]:
    """Return `receive` inside all of `middleware`, the first outermost, and how turns of the result are run.

    With middleware that is either PLAIN (a call returns the response) or MAY_WAIT.
    """
    if not middleware:
        return receive, handling
    if handling is Handling.ASYNC_CANNOT_WAIT and handling_of(middleware[-1]) is not Handling.MAY_WAIT:
        receive, handling = _finished(receive), Handling.PLAIN
    for layer in reversed(middleware):
        receive, handling = _wrap(layer, receive, handling)
    return receive, handling


def _wrap(layer: ReceiveMiddleware, inner: Receive, handling: Handling) -> tuple[Receive, Handling]:
    # What can wait         layer           inner           the layer's next      the whole
    # nothing               def             plain           plain                 plain
    # nothing               async, no await plain           plain                 plain, stepped to its end
    # the layer             async           plain           made awaitable        may wait
    # the actor             def             may wait        as it is              may wait
    # the actor             async, no await may wait        as it is              may wait; both are awaited
    # both                  async           may wait        made awaitable        may wait
    own = handling_of(layer)
    if own is Handling.MAY_WAIT:
        return _checked(layer, inner if iscoroutinefunction(inner) else _awaitable(inner)), own
    if handling is Handling.MAY_WAIT:
        return _checked(layer, inner), handling
    if own is Handling.PLAIN:
        return (lambda context: layer(context, inner)), handling
    return _finished(lambda context: layer(context, inner)), Handling.PLAIN


def _checked(layer: ReceiveMiddleware, inner: Receive) -> Receive:
    """Return `inner` inside `layer`. A message fails if the layer calls `next` and drops the result.

    The function is a plain `def`, so that an outer plain layer gets the errors and answers of this one directly.
    """

    def checked(context: Context) -> object:
        turns: list[Coroutine[Any, Any, object]] = []

        def following(context: Context) -> object:
            if iscoroutine(turn := inner(context)):
                turns.append(turn)
            return turn

        result = layer(context, following)
        if iscoroutine(result) and turns == [result]:  # the layer has returned what `next` gave it
            return result
        if not iscoroutine(result) and not turns:  # it has answered by itself
            return result
        return _await_and_check(context, layer, result, turns)

    return checked


async def _await_and_check(
    context: Context, layer: ReceiveMiddleware, result: Any, turns: list[Coroutine[Any, Any, object]]
) -> object:
    """Await what a layer has returned. Raises TypeError if it has dropped one of the `turns` that `next` gave it."""
    try:
        if isawaitable(result):
            result = await result
        # An `async def` may return what `next` gave it, or a future of that. After the turn, a future is the response.
        while iscoroutine(result) or (isawaitable(result) and _any_open(turns)):
            result = await result
    except Exception:
        await _warn_if_running(context, layer, turns)
        raise
    for turn in turns:
        if getcoroutinestate(turn) == CORO_CREATED:
            await asyncio.sleep(0)  # the layer may have made a task of it
        if getcoroutinestate(turn) == CORO_CREATED:
            turn.close()
            raise TypeError(f"receive middleware {layer!r} must return or await what `next` returns")
    if _any_open(turns):
        await _warn_if_running(context, layer, turns)
    return result


def _any_open(turns: list[Coroutine[Any, Any, object]]) -> bool:
    return any(getcoroutinestate(one) != CORO_CLOSED for one in turns)


async def _warn_if_running(
    context: Context, layer: ReceiveMiddleware, turns: list[Coroutine[Any, Any, object]]
) -> None:
    if _any_open(turns):
        await asyncio.sleep(0)  # the layer may have cancelled its task
        if any(getcoroutinestate(one) == CORO_SUSPENDED for one in turns):
            about = {"middleware": repr(layer), "help": "await or cancel it: `context` belongs to the next message now"}
            context.system.summary.warning("receive middleware has left a handler running", about)


def _awaitable(receive: Receive) -> Callable[[Context], Coroutine[Any, Any, object]]:
    async def awaitable(context: Context) -> object:
        result: Any = receive(context)
        if result is not None and isawaitable(result):
            result = await result
        while iscoroutine(result):  # a future is the response
            result = await result
        return result

    return awaitable


def _finished(receive: Receive) -> Receive:
    """Turn an `async def` that cannot wait into a plain function."""
    return lambda context: step_to_end(receive(context))


def compose(middleware: Sequence[Callable[..., T]], innermost: Callable[..., T]) -> Callable[..., T]:
    """Return `innermost` inside all of `middleware`, the first outermost. Each gets the next one as its last argument.

    Used for sending and spawning, which never wait. Without middleware the result is `innermost` itself.
    """
    return reduce(_around, reversed(middleware), innermost)


def _around(inner: Callable[..., T], layer: Callable[..., T]) -> Callable[..., T]:
    return lambda *arguments: layer(*arguments, inner)


def compose_decorators(decorators: Sequence[ContextDecorator]) -> ContextDecorator | None:
    """Return all of `decorators` as one, the first outermost; None if there are none."""
    if not decorators:
        return None
    if len(decorators) == 1:
        return decorators[0]
    return lambda context: reduce(lambda inner, decorate: decorate(inner), reversed(decorators), context)
