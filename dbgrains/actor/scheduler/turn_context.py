"""Gives each turn its own context variables.

asyncio isolates context variables per task, but a turn has no task of its own: it runs inline, or on a worker that runs
many turns. So each turn gets a fresh `Context`, with the variables that were set when the system was created or its
cluster was started (`StartContext`). The caller's variables are not included, because the caller may be remote.

A `Context` can only be entered with `Context.run(function)`. Driving a coroutine to its end that way costs one
StopIteration per turn, which is over a tenth of a local call. A `TurnRunner` avoids it with a long-lived generator that
awaits one turn after another and yields their results. Each worker has a `WaitingTurnRunner`, whose turns may wait.
"""

import decimal
from asyncio import isfuture
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from types import CoroutineType, GeneratorType, coroutine
from typing import Any, Final, cast

from dbgrains.concurrency.awaitables import as_coroutine, is_awaitable

_DECIMAL_SETTINGS: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")


def _variables_of_decimal() -> tuple[object, ...]:
    """The context variable that holds the settings of `decimal`. Empty if Python was built without it."""
    context = Context()
    context.run(decimal.getcontext)
    return tuple(context)


_OF_DECIMAL: Final = _variables_of_decimal()


class StartContext:
    """The context variables with which every turn starts."""

    __slots__ = ("new",)

    new: Callable[[], Context]

    def __init__(self) -> None:
        self.take()

    def take(self) -> None:
        """Snapshot the current context variables for all later turns."""
        start = Context()
        self.new = start.copy
        for variable, value in copy_context().items():
            if variable not in _OF_DECIMAL:
                start.run(variable.set, value)
            elif any(getattr(value, name) != getattr(decimal.DefaultContext, name) for name in _DECIMAL_SETTINGS):
                self.new = partial(_with_decimals, start, value.copy())


def _with_decimals(start: Context, decimals: decimal.Context) -> Context:
    """Copy `start` with its own decimal settings, because `getcontext().prec = 4` mutates them."""
    context = start.copy()
    context.run(decimal.setcontext, decimals.copy())
    return context


class TurnRunner:
    """Runs turns that cannot wait, each with its own context variables.

    Call `renew` after a turn that has set a variable, and `reset` after a turn that has raised.
    """

    __slots__ = ("_start", "context", "run", "send", "turns")

    turns: GeneratorType[object, object, object]
    context: Context
    run: Callable[..., Any]
    """`run(function, *arguments)` calls a function in the current turn's context."""
    send: Callable[[Any], Any]
    """`run(send, coroutine)` runs a coroutine and returns its result."""

    def __init__(self, start: StartContext) -> None:
        self._start = start
        self.reset()

    def reset(self) -> None:
        """Replace the generator, which an exception has finished."""
        self.turns = turns = self._new_turns()
        turns.send(None)
        self.send = turns.send
        self.renew()

    def _new_turns(self) -> GeneratorType[object, object, object]:
        return cast("GeneratorType[object, object, object]", _await_each())

    def renew(self) -> None:
        self.context = context = self._start.new()
        self.run = context.run


class WaitingTurnRunner(TurnRunner):
    """Runs turns (calls of an actor's handler) that may wait. All run inside one long-lived generator, `turns`, which
    is advanced with `run(...)` so that each step sees the turn's own context variables.

    `run(send, (handler, argument))` starts a turn, and returns its result. If the turn `waits`, the value is what the
    turn has yielded instead, and `finish` must complete the turn before this runner starts another.
    """

    __slots__ = ("is_closed",)

    is_closed: bool
    """True if the worker's own coroutine was closed during a turn. This tells that case from a turn's GeneratorExit."""

    def __init__(self, start: StartContext) -> None:
        self.is_closed = False
        super().__init__(start)

    def _new_turns(self) -> GeneratorType[object, object, object]:
        return cast("GeneratorType[object, object, object]", _run_each())

    @property
    def waits(self) -> bool:
        return self.turns.gi_yieldfrom is not None

    def first_step[T](self, handler: Callable[[T], object], argument: T) -> object:
        """Start a turn. Returns its result, or what it has yielded if it `waits`."""
        try:
            return self.run(self.send, (handler, argument))
        except BaseException:
            self.reset()
            raise

    @coroutine
    def finish(self, yielded: object, error: BaseException | None = None) -> Generator[object, object, object]:
        """Await the rest of a turn that is suspended on the future `yielded`, and return the turn's result.

        A plain `await turn` would resume the turn with the context variables of the worker task, which many turns
        share. So this loop does what `await` does, but in the turn's own context:

        1. Yield the future to the task, which waits for it.
        2. Resume the turn. If the task has thrown an exception here, such as a cancellation, throw it into the turn.
        3. Repeat with the next future that the turn yields, until it has finished.

        `error` is only for the rare GeneratorExit case below. It is thrown into the turn without waiting first.
        """
        turns, run = self.turns, self.run
        try:
            while True:
                try:
                    if error is None:
                        yield yielded  # the task resumes this generator when the future is done
                except GeneratorExit:
                    # This has two causes. If the awaited future has failed with GeneratorExit, the task throws that,
                    # and Python closes this generator instead of passing it on. Leave the turn suspended: the worker
                    # calls `finish` again, with an ordinary `error` that the turn can catch.
                    if _has_ended_with_generator_exit(yielded):
                        return None
                    self.is_closed = True  # otherwise the worker's own coroutine is being closed, and the turn with it
                    raise
                except BaseException as raised:  # noqa: BLE001 - it is thrown into the turn
                    error = raised
                yielded = run(turns.send, None) if error is None else run(turns.throw, error)
                error = None  # break the cycle through its traceback, which would keep the handler's locals alive
                if turns.gi_yieldfrom is None:  # the turn awaits nothing any more, so it has yielded its result
                    return yielded
        except BaseException:  # the turn has raised or must be closed, so the next turn needs a new `turns`
            self.close()
            raise

    def close(self) -> None:
        try:
            self.run(self.turns.close)
        finally:
            self.reset()


def _has_ended_with_generator_exit(awaited: Any) -> bool:
    has_ended = isfuture(awaited) and awaited.done() and not awaited.cancelled()
    return has_ended and isinstance(awaited.exception(), GeneratorExit)


# These two generators are long-lived, so their locals must not keep a result, handler or argument alive between turns.


@coroutine
def _await_each() -> Generator[Any, Any, Any]:
    """Await each coroutine that is sent in, and yield its result."""
    turn: Coroutine[Any, Any, Any] = yield
    while True:
        turn = yield (yield from turn)


@coroutine
def _run_each() -> Generator[Any, Any, Any]:
    """Run one turn after another: receive `(handler, argument)`, call the handler, and yield its result.

    `yield (yield from turn)` does two things. The inner part awaits the turn, passing up the futures that it waits for.
    The outer part yields the result, and receives the next pair. This generator then stays suspended, possibly for a
    long time, so its locals must not keep the message or the result alive.
    """
    handler, argument = yield
    while True:
        turn = handler(argument)
        handler = argument = None
        if type(turn) is CoroutineType:  # an `async def`, the usual case
            handler, argument = yield (yield from turn)  # type: ignore[misc]  # a generator made by `coroutine` can
        elif turn is None or not is_awaitable(turn):  # a plain `def` has returned its result
            result = [turn]  # popped as it is yielded, so that no local refers to it while this generator is suspended
            turn = None
            handler, argument = yield result.pop()
        else:  # another awaitable, such as a future
            handler, argument = yield (yield from as_coroutine(turn))
