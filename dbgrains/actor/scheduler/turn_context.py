"""Isolation of turns: what a turn does with context variables stays with it.

`contextvars` keeps the variables of Tasks apart. But a turn has no Task of its own: it runs in the step of its caller,
or in the Task of a worker that runs many turns. So each turn gets a `Context`. It begins with the variables that were
set when the system was made or its cluster was started (`StartContext`). The caller's variables are not in it, because
the caller may be in another process. What the turn sets is gone when it ends.

A `Context` can be entered only by `Context.run(function)`, and stepping a coroutine from there to its end costs an
exception per turn: more than a tenth of a local call. A `TurnRunner` therefore has a generator that awaits one turn
after the other, and hands out their results. Each worker has a `WaitingTurnRunner`, whose turns may wait.
"""

from __future__ import annotations

import decimal
from asyncio import isfuture
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from types import CoroutineType, GeneratorType, coroutine
from typing import Any, Final, cast

from dbgrains.util.awaitables import as_coroutine, is_awaitable

_DECIMAL_SETTINGS: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")


def _variables_of_decimal() -> tuple[object, ...]:
    """The context variable in which `decimal` keeps its settings; none if Python was built without it."""
    context = Context()
    context.run(decimal.getcontext)
    return tuple(context)


_OF_DECIMAL: Final = _variables_of_decimal()


class StartContext:
    """The context variables with which turns begin."""

    __slots__ = ("new",)

    new: Callable[[], Context]

    def __init__(self) -> None:
        self.take()

    def take(self) -> None:
        """Let turns begin with the variables that are set now."""
        start = Context()
        self.new = start.copy
        for variable, value in copy_context().items():
            if variable not in _OF_DECIMAL:
                start.run(variable.set, value)
            elif any(getattr(value, name) != getattr(decimal.DefaultContext, name) for name in _DECIMAL_SETTINGS):
                self.new = partial(_with_decimals, start, value.copy())


def _with_decimals(start: Context, decimals: decimal.Context) -> Context:
    """Return a copy of `start` with settings for decimals of its own: `getcontext().prec = 4` changes them in place."""
    context = start.copy()
    context.run(decimal.setcontext, decimals.copy())
    return context


class TurnRunner:
    """Runs turns that cannot wait, one after the other, each with context variables of its own.

    After a turn that has set a variable, `renew` the context; after one that has raised, `reset`.
    """

    __slots__ = ("_start", "context", "run", "send", "turns")

    turns: GeneratorType[Any, Any, Any]
    context: Context
    run: Callable[..., Any]
    """`run(function, *arguments)` calls a function in the context of the present turn."""
    send: Callable[[Any], Any]
    """`run(send, coroutine)` awaits a coroutine, and returns its result."""

    def __init__(self, start: StartContext) -> None:
        self._start = start
        self.reset()

    def reset(self) -> None:
        """Make ready for the next turn after one that has raised: its exception has ended the generator."""
        self.turns = turns = self._new_turns()
        turns.send(None)
        self.send = turns.send
        self.renew()

    def _new_turns(self) -> GeneratorType[Any, Any, Any]:
        return cast("GeneratorType[Any, Any, Any]", _await_each())

    def renew(self) -> None:
        self.context = context = self._start.new()
        self.run = context.run


class WaitingTurnRunner(TurnRunner):
    """Runs turns that may wait.

    `run(send, (handler, argument))` begins a turn: it calls the handler, and awaits what that returns if need be. Its
    value is the turn's result, or what the turn yields if it then `waits`. In that case `finish` runs the rest of it,
    and no other turn can begin here before that.
    """

    __slots__ = ("is_closed",)

    is_closed: bool
    """True if the worker's own coroutine was closed while a turn waited. A turn may raise GeneratorExit otherwise."""

    def __init__(self, start: StartContext) -> None:
        self.is_closed = False
        super().__init__(start)

    def _new_turns(self) -> GeneratorType[Any, Any, Any]:
        return cast("GeneratorType[Any, Any, Any]", _run_each())

    @property
    def waits(self) -> bool:
        return self.turns.gi_yieldfrom is not None

    def first_step(self, handler: Callable[[Any], Any], argument: Any) -> Any:
        """Begin a turn. Returns its result, or what it yields if it `waits`."""
        try:
            return self.run(self.send, (handler, argument))
        except BaseException:
            self.reset()
            raise

    @coroutine
    def finish(self, yielded: Any, error: BaseException | None = None) -> Generator[Any, Any, Any]:
        """Run the rest of a turn that waits, and return its result. Its last step has yielded `yielded`.

        If that is a future which ends with GeneratorExit, Python closes this generator, and raises the exception in the
        coroutine of the Task. The turn then still `waits`: finish it with an `error`, which is raised there at once.
        """
        turns, run = self.turns, self.run
        try:
            while True:
                try:
                    if error is None:
                        yield yielded
                except GeneratorExit:
                    if _has_ended_with_generator_exit(yielded):
                        return None
                    self.is_closed = True
                    raise
                except BaseException as raised:  # noqa: BLE001 - whatever it is, it is raised where the turn waits
                    error = raised
                yielded = run(turns.send, None) if error is None else run(turns.throw, error)
                error = None  # its traceback has this frame, and would keep the variables of the handler
                if turns.gi_yieldfrom is None:
                    return yielded
        except BaseException:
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


# No variable of these two keeps a result, a handler or its argument alive until the next turn.


@coroutine
def _await_each() -> Generator[Any, Any, Any]:
    """Await the coroutines that are sent, and yield their results."""
    turn: Coroutine[Any, Any, Any] = yield
    while True:
        turn = yield (yield from turn)


@coroutine
def _run_each() -> Generator[Any, Any, Any]:
    """Call the handlers that are sent with their arguments, await what can be awaited, and yield the results."""
    handler, argument = yield
    while True:
        turn = handler(argument)
        handler = argument = None
        if type(turn) is CoroutineType:
            handler, argument = yield (yield from turn)  # type: ignore[misc]  # a generator made by `coroutine` can
        elif turn is None or not is_awaitable(turn):
            result = [turn]
            turn = None
            handler, argument = yield result.pop()
        else:
            handler, argument = yield (yield from as_coroutine(turn))
