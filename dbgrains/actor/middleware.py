"""Builds the middleware chains around receiving, sending and spawning. An actor without middleware has no chain.

A middleware gets the operation's arguments and `next`, which performs the operation:

    def count(context, next):                       async def timed(context, next):
        received.inc()                                  with histogram.time():
        return next(context)                                return await next(context)

Receive middleware is a plain `def` or an `async def`:

- In an `async def`, `next` always returns an awaitable.
- In a plain `def`, `next` returns the response if the actor cannot wait. Otherwise it returns an awaitable, which the
  middleware must return.

Plain middleware therefore keeps an actor on the inline fast path, and an `async def` that awaits does not. Sender and
spawn middleware is always plain, because those operations never wait.

A handler that middleware leaves running in a task, as `asyncio.shield` does after a timeout, sees the context of later
messages. Sender middleware that delays an envelope must call the `next` that came with it, and one that replaces the
headers should keep those that start with `dbgrains-`. Spawn middleware does not apply to grains.
"""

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

from dbgrains.actor.messages import Lifecycle
from dbgrains.concurrency.awaitables import step_to_end
from dbgrains.util.can_wait import Handling, handling_of
lazy from dbgrains.actor.context import Context
lazy from dbgrains.actor.propagation import Propagation
lazy from dbgrains.actor.props import ContextDecorator, Receive, ReceiveMiddleware, ReceiveNext


def compose_receive(
    middleware: Sequence[ReceiveMiddleware], receive: Receive, handling: Handling
) -> tuple[Receive, Handling]:
    """Wrap `receive` in `middleware`, the first outermost. Returns the chain and its handler type.

    If there is any middleware, the type is PLAIN or MAY_WAIT.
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
    layer_handling = handling_of(layer)
    if layer_handling is Handling.MAY_WAIT:
        awaitable_inner = inner if iscoroutinefunction(inner) else _awaitable(inner)
        return _checked(layer, awaitable_inner), Handling.MAY_WAIT
    if handling is Handling.MAY_WAIT:
        return _checked(layer, inner), handling
    if layer_handling is Handling.PLAIN:
        return (lambda context: layer(context, inner)), handling
    return _finished(lambda context: layer(context, inner)), Handling.PLAIN


def _checked(layer: ReceiveMiddleware, inner: Receive) -> Receive:
    """Wrap `inner` in `layer`, and fail the message if the layer calls `next` but drops the result.

    The wrapper is a plain `def`, so that an outer plain layer gets this layer's responses and exceptions directly.
    """

    def checked(context: Context) -> object:
        turns: list[Coroutine[object, None, object]] = []  # the coroutines that `next` has returned to the layer

        def call_next(context: Context) -> object:
            if iscoroutine(turn := inner(context)):
                turns.append(turn)
            return turn

        result = layer(context, call_next)
        if iscoroutine(result) and turns == [result]:  # the layer has returned what `next` gave it
            return result
        if not iscoroutine(result) and not turns:  # the layer has responded itself
            return result
        # Whether the layer awaits those coroutines is known only after its own result has been awaited.
        return _await_and_check(context, layer, result, turns)

    return checked


async def _await_and_check(
    context: Context, layer: ReceiveMiddleware, result: object, turns: list[Coroutine[object, None, object]]
) -> object:
    """Await the result of a middleware `layer`, and check that it has run the handler coroutines (`turns`) that it got
    from `next`.

    A coroutine that never started means that the layer has forgotten an `await`, which raises TypeError. One that is
    still running after the layer has finished is only logged.
    """
    try:
        if isawaitable(result):
            result = await result
        # An async layer may end with `return next(context)`, or return a task of it, which must be awaited too. Once
        # the handler has finished, a future is the actor's response, and is passed on as it is.
        while iscoroutine(result) or (isawaitable(result) and _any_unfinished(turns)):
            result = await result
    except Exception:
        await _warn_if_running(context, layer, turns)
        raise
    for turn in turns:
        if _is_unstarted(turn):
            await asyncio.sleep(0)  # if the layer has wrapped it in a task, that task starts now
        if _is_unstarted(turn):
            turn.close()
            raise TypeError(f"receive middleware {layer!r} must return or await what `next` returns")
    if _any_unfinished(turns):
        await _warn_if_running(context, layer, turns)
    return result


def _is_unstarted(turn: Coroutine[object, None, object]) -> bool:
    return getcoroutinestate(turn) == CORO_CREATED


def _any_unfinished(turns: list[Coroutine[object, None, object]]) -> bool:
    return any(getcoroutinestate(turn) != CORO_CLOSED for turn in turns)


async def _warn_if_running(
    context: Context, layer: ReceiveMiddleware, turns: list[Coroutine[object, None, object]]
) -> None:
    if _any_unfinished(turns):
        await asyncio.sleep(0)  # the layer may have cancelled its task
        if any(getcoroutinestate(turn) == CORO_SUSPENDED for turn in turns):
            about = {"middleware": repr(layer), "help": "await or cancel it: `context` belongs to the next message now"}
            context.system.summary.warning("receive middleware has left a handler running", about)


def _awaitable(receive: Receive) -> Callable[[Context], Coroutine[object, None, object]]:
    async def awaitable(context: Context) -> object:
        result: object = receive(context)
        if result is not None and isawaitable(result):
            result = await result
        while iscoroutine(result):  # a future is the response
            result = await result
        return result

    return awaitable


def _finished(receive: Receive) -> Receive:
    """Turn an `async def` that cannot wait into a plain function."""
    return lambda context: step_to_end(receive(context))


def compose[T](middleware: Sequence[Callable[..., T]], innermost: Callable[..., T]) -> Callable[..., T]:
    """Wrap `innermost` in sender or spawn middleware, the first outermost. Each gets `next` as its last argument."""
    return reduce(_around, reversed(middleware), innermost)


def _around[T](inner: Callable[..., T], layer: Callable[..., T]) -> Callable[..., T]:
    return lambda *arguments: layer(*arguments, inner)


def compose_decorators(decorators: Sequence[ContextDecorator]) -> ContextDecorator | None:
    """Combine `decorators` into one, the first outermost. Returns None if there are none."""
    if not decorators:
        return None
    if len(decorators) == 1:
        return decorators[0]
    return lambda context: reduce(lambda inner, decorate: decorate(inner), reversed(decorators), context)


def restore_context(propagation: Propagation, name: str = "") -> ReceiveMiddleware:
    """Return receive middleware that restores the context for plain actors. `name` overrides the message type."""

    def receive(context: Context, following: ReceiveNext) -> object:
        message = context.message
        if isinstance(message, Lifecycle):
            return following(context)
        return propagation.run(context, name or type(message).__name__, context.headers, lambda: following(context))

    return receive
