"""CallNotes: what a grain notes beside its states about the calls that an outbox makes to it.

    @call <grain> <number>             the call has saved all that it changes, and must not run again
    @call <grain> <number> <step>      the result of a step, or the reason why there is none

`grain` is the one with which the call is stored. A note is saved by the activation, in one step with states or by
itself, so no older activation can write one. It is removed some time after the call is gone from the outbox: one that
is still on its way then finds no call stored, and doesn't run.
"""

from __future__ import annotations

import asyncio
import inspect
import typing
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dbgrains.config import described
from dbgrains.errors import ConfigError, DbgrainsError, GrainError
from dbgrains.reminders.calls import CallId
from dbgrains.sansio.identity import encoded
from dbgrains.state.changes import Changes
from dbgrains.storage.state_codec import StateCodec

if TYPE_CHECKING:
    from dbgrains.state.session import StateSession

PREFIX: Final = "@call "
"""Begins the names of notes. No state has a name with a space."""

RESULT_BYTES_MAX: Final = 1_000_000
"""Largest result of a step. All of them are read when the grain starts."""

FORGET_S: Final = 10.0
"""Time between two looks for calls that are gone. A database that has just lost its last writes may have them again."""

FORGET_MAX_S: Final = 600.0

NEXT_PAGE_S: Final = 0.01
"""Time until the next look if there may be more than `FORGOTTEN_MAX`: a busy grain would gather notes without end."""

FORGOTTEN_MAX: Final = 256
"""Calls that are looked for together."""

BACKLOG_MAX: Final = 16
BACKLOG_BYTES_MAX: Final = 64_000
"""A grain that loads more records or bytes than this prunes them before it starts."""

_RESULT: Final = b"="
_NO_RESULT: Final = b"!"


class CallNotes:
    """The notes of one activation."""

    def __init__(self, session: StateSession, stored: Mapping[str, bytes]) -> None:
        """`stored` are all values that were loaded."""
        self._session = session
        self._notes = {name: value for name, value in stored.items() if name.startswith(PREFIX)}
        self._steps: dict[Any, set[str]] = {}
        """The names of the steps so far, by the turn in which their call runs."""
        self._running: dict[str, asyncio.Event] = {}
        """For each running step, an event that is set at its end. A step runs on if another one fails the attempt."""
        self._looks_in_s = 0.0
        """Time until the next look for calls that are gone; 0 while there is none."""
        if self._notes:
            self._look_later(FORGET_S)

    async def is_done(self, call: CallId) -> bool:
        """True if the call has saved what it changes.

        StateConflictError when the database doesn't know that any more: the grain starts again with what is stored.
        """
        await self._session.settle_note(_name_of(call))
        if _name_of(call) not in self._notes:
            return False
        await self._session.check_stored(_name_of(call))
        return True

    async def note_done(self, call: CallId) -> None:
        """Note, in the atomic step that the running code is in, that the call is done."""
        await self._save({_name_of(call): b""})

    async def run_step(
        self, call: CallId, name: str, function: Callable[..., Awaitable[Any]], args: Any, kwargs: Mapping[str, Any]
    ) -> Any:
        """Return the result that a step of the call had before, or run it and keep its result."""
        text = f"outbox.step({name!r:.80}) of {self._session.what}"
        codec = StateCodec(f"{text}: the result", _result_type(function, text), self._session.context)
        self._steps = {turn: names for turn, names in self._steps.items() if not turn.is_over}
        turn = self._session.context.current_turn()
        names = self._steps.setdefault(turn, set())
        if name in names:
            raise ConfigError(f"{text}: this call has a step of that name already; give each one its own")
        names.add(name)
        note = f"{_name_of(call)} {encoded(name)}"
        while note in self._running:
            await self._running[note].wait()
            if turn.is_over:
                raise GrainError(f"{text} was not run: its attempt ended while it waited for the step's earlier run")
        self._running[note] = asyncio.Event()
        try:
            return await self._result_of(note, partial(function, *args, **kwargs), codec, text)
        finally:
            self._running.pop(note).set()

    async def _result_of(self, note: str, step: Callable[[], Awaitable[Any]], codec: StateCodec, text: str) -> Any:
        await self._session.settle_note(note)
        if (kept := self._notes.get(note)) is not None:
            if kept[:1] == _NO_RESULT:
                raise GrainError(kept[1:].decode(), code="step_without_result")
            return codec.decode(kept[1:])
        is_after_forget = self._is_forgotten
        if is_after_forget:
            self._warn_of_step_after_forget()
        result = await step()
        if is_after_forget:  # no result can be kept, so another attempt would run the step again
            await self._session.context.system.cluster.reminders.store.cancel(*_call_of(note))
        try:
            payload, result = codec.encode_and_copy(result)
            if len(payload) > RESULT_BYTES_MAX:
                raise TypeError(f"{text}: the result has {len(payload):,} bytes; expected at most {RESULT_BYTES_MAX:,}")
        except Exception as error:  # also of a validator
            why = f"{error}. The step has run, and is not repeated; give it another name to let it run again"
            await self._keep(note, _NO_RESULT + why.encode(errors="backslashreplace"))
            raise GrainError(why, code="step_without_result") from error
        await self._keep(note, _RESULT + payload)
        return result

    async def _keep(self, note: str, result: bytes) -> None:
        if not self._is_forgotten:  # a refused save would repeat the step in each attempt
            await self._save({note: result})

    @property
    def _is_forgotten(self) -> bool:
        return getattr(getattr(self._session.context.actor, "grain", None), "__dbgrains_is_forgotten__", False)

    def _warn_of_step_after_forget(self) -> None:
        context = self._session.context
        context.system.summary.warning(
            "a step runs after forget: once its call has run a step, it may not be tried again if it fails",
            {"identity": context.identity},
            kind=context.kind,
            help="call `forget` last",
        )

    async def _save(self, notes: Mapping[str, bytes | None]) -> None:
        await self._session.save(Changes(values=notes, saved=partial(self._saved, notes)))

    def _saved(self, notes: Mapping[str, bytes | None]) -> None:
        for name, value in notes.items():
            if value is None:
                self._notes.pop(name, None)
            else:
                self._notes[name] = value
        if self._notes and not self._looks_in_s:
            self._look_later(FORGET_S)

    # --- forgetting ---------------------------------------------------------------------------------------

    async def done_calls(self) -> list[CallId]:
        """The calls that are noted as done. Some may still be in their outboxes."""
        for name in [name for name in self._session.unanswered_values if name.startswith(PREFIX)]:
            await self._session.settle_note(name, has_begun=True)
        return [_call_of(name) for name in self._notes if not _is_of_step(name)]

    def calls_with_steps(self) -> set[CallId]:
        """The calls that have a running step, or the result of one. Some may have ended."""
        return {_call_of(name) for name in (*self._notes, *self._running) if _is_of_step(name)}

    async def prune_backlog(self) -> None:
        """Prune now if many records were loaded: the timer never fires in activations shorter than `FORGET_S`."""
        while len(self._notes) > BACKLOG_MAX or sum(map(len, self._notes.values())) > BACKLOG_BYTES_MAX:
            if await self._prune() < FORGOTTEN_MAX // 2:
                return

    def _look_later(self, seconds: float) -> None:
        self._session.context.run_later(seconds, self._prune_periodically)
        self._looks_in_s = seconds

    async def _prune_periodically(self) -> None:
        next_s = min(max(2 * self._looks_in_s, FORGET_S), FORGET_MAX_S)
        has_more = len(self._notes) >= FORGOTTEN_MAX
        try:
            if await self._prune():
                next_s = NEXT_PAGE_S if has_more else FORGET_S
        finally:
            self._looks_in_s = 0.0
        if self._notes:
            self._look_later(next_s)

    async def _prune(self) -> int:
        """Check one page of calls, and delete the records of those that have left their outbox. Returns their count."""
        calls = list(dict.fromkeys(map(_call_of, self._notes)))[:FORGOTTEN_MAX]
        try:
            store = self._session.context.system.cluster.reminders.store
            found = await asyncio.gather(*(store.get(*call) for call in calls))
            gone = {call for call, stored in zip(calls, found, strict=True) if stored is None}
            if gone:
                await self._save({name: None for name in self._notes if _call_of(name) in gone})
        except DbgrainsError:
            return 0  # the timer retries
        checked = set(calls)
        for name in [name for name in self._notes if _call_of(name) in checked]:
            self._notes[name] = self._notes.pop(name)  # the next page starts with the unchecked calls
        return len(gone)

    def __repr__(self) -> str:
        return f"CallNotes({len(self._notes)})"


def _name_of(call: CallId) -> str:
    return f"{PREFIX}{call.grain} {call.number}"


def _is_of_step(name: str) -> bool:
    """True for the note of a step; False for the note that a call is done."""
    return name != _name_of(_call_of(name))


def _call_of(name: str) -> CallId:
    _, grain, number, *_ = name.split(" ")
    return CallId(grain, number)


def _result_type(function: Any, text: str) -> Any:
    """The type that the annotation of a function says it returns. ConfigError without one."""
    reference = getattr(function, "__self__", None)
    written = getattr(getattr(reference, "__class__", None), getattr(function, "__name__", ""), function)
    try:
        found = typing.get_type_hints(written, include_extras=True)["return"]
        is_awaited = typing.get_origin(found) in (Awaitable, Coroutine) and not inspect.iscoroutinefunction(written)
        return typing.get_args(found)[-1] if is_awaited else found
    except (LookupError, NameError, TypeError) as error:
        raise ConfigError(
            f"{text}: got {described(function)}, whose annotation says no type for its result; expected one such as "
            "`async def charge(card: str) -> str`, so that the result can be kept"
        ) from error
