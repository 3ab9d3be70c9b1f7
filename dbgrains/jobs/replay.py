"""Replay: the steps, waits and sleeps of one attempt of a job.

Every attempt runs the job's method from the top. What the `Journal` has a record of returns or raises as it did before.
Everything else runs, and is recorded.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from msgspec.structs import replace

from dbgrains.activation.job_attempt import IN_STEP, JobAttempt, JobSuspended
from dbgrains.errors import ConfigError, DbgrainsError, GrainError, NonRetryableError
from dbgrains.jobs.entries import find_job, park_job, remove_job
from dbgrains.jobs.journal import WAIT_MARK, Journal, OpenWait
from dbgrains.jobs.signal_inbox import signal_codec
from dbgrains.jobs.step_failure import decode_failure, encode_failure, has_recorded_class
from dbgrains.jobs.step_function import StepFunction
from dbgrains.model.identity import encoded
from dbgrains.reminders.calls import is_acknowledged
from dbgrains.reminders.rules import Waiting
from dbgrains.state.changes import Changes
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.util.tasks import new_task

if TYPE_CHECKING:
    from dbgrains.activation.turn import Turn
    from dbgrains.reminders.calls import CallId
    from dbgrains.reminders.store import StoredReminder

RESULT_BYTES_MAX: Final = 1_000_000
"""Largest result of a step. All results are loaded when the grain is activated."""

MANY_WAITS: Final = 1_000
"""A job with more waits and sleeps is reported. Each resume replays all of them."""

_RESULT: Final = b"="
_NO_RESULT: Final = b"!"
_TIMED_OUT: Final = b"-"


class Replay:
    def __init__(self, journal: Journal, job: CallId, turn: Turn, attempt: JobAttempt) -> None:
        self.reached: set[str] = set()
        """The journal keys of the steps and waits so far."""
        self._journal, self._session, self._context = journal, journal.session, journal.session.context
        self._job, self._turn, self._attempt = job, turn, attempt
        self._failures: dict[str, Exception] = {}
        """The errors of steps in this attempt, by their journal keys."""
        self._wait_counts = Counter[str]()

    # --- steps --------------------------------------------------------------------------------------------

    async def step(self, name: str, call: partial[Any]) -> Any:
        """Return the recorded result of a step, or run `call` and record its result."""
        what, key = f"outbox.step({name!r:.80}) of {self._session.what}", encoded(name)
        function = StepFunction(call, what)
        codec = StateCodec(f"{what}: the result", function.result_type, self._context)
        if key in self.reached:
            raise ConfigError(f"{what}: this job has a step of that name already; give each one its own")
        self.reached.add(key)
        while (earlier_run := self._journal.running_steps.get((self._job, key))) is not None:
            await earlier_run.wait()
            if self._turn.is_over:
                raise GrainError(f"{what} was not run: its attempt ended while it waited for the step's earlier run")
        self._journal.running_steps[self._job, key] = asyncio.Event()
        if not function.needs_thread:
            return await self._step(name, function, codec)
        # A thread cannot be cancelled. So the step outlives a cancelled attempt and records its result, and the next
        # attempt waits for that instead of starting a second thread.
        task = new_task(self._step(name, function, codec), name="dbgrains step")
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(task)

    async def _step(self, name: str, function: StepFunction, codec: StateCodec) -> Any:
        key = encoded(name)
        try:
            if (record := await self._journal.read(self._job, key)) is not None:
                self._warn_if_changed(name, function)
                if record.startswith(_NO_RESULT):
                    raise GrainError(record[1:].decode(), code="step_without_result")
                return codec.decode(record[1:])
            if (record := await self._journal.read(self._job, f"{key} error")) is not None:
                error = self._failures[f"{key} error"] = decode_failure(record)
                raise error
            await self._save(self._caught_failures())
            self._attempt.check_not_suspended()
            if (transaction := function.transaction_on(self._context.actor.grain)) is None:
                with _in_step():
                    return await self._run(key, function, codec)
            # The records of a deleted job are pruned, so a late duplicate of that job would commit a second time.
            if not is_acknowledged(self._turn):
                await self._stored_job()
            with _in_step():
                async with transaction:
                    payload, result = _encoded(await self._result_of(key, function), codec)
                    await self._save({key: _RESULT + payload, f"{key} function": function.name.encode()})
            return result
        finally:
            self._journal.running_steps.pop((self._job, key)).set()

    async def _run(self, key: str, function: StepFunction, codec: StateCodec) -> Any:
        """Run a step whose effects cannot be rolled back."""
        is_after_forget = self._is_forgotten
        if is_after_forget:
            self._warn("a step runs after forget: once its call has run a step, it may not be retried if it fails",
                       help="call `forget` last")  # fmt: skip
        result = await self._result_of(key, function)
        if is_after_forget:  # no result can be recorded, so another attempt would repeat the step
            await remove_job(self._store, self._job)
        try:
            payload, result = _encoded(result, codec)
        except Exception as error:  # a validator may raise anything
            why = f"{error}. The step has run, and is not repeated; give it another name to let it run again"
            await self._save({key: _NO_RESULT + why.encode(errors="backslashreplace")})
            raise GrainError(why, code="step_without_result") from error
        await self._save({key: _RESULT + payload, f"{key} function": function.name.encode()})
        return result

    async def _result_of(self, key: str, function: StepFunction) -> Any:
        try:
            return await function.run()
        except Exception as error:
            self._failures[f"{key} error"] = error
            raise

    def _warn_if_changed(self, name: str, function: StepFunction) -> None:
        recorded = self._journal.get(self._job, f"{encoded(name)} function")
        if recorded is not None and recorded.decode() != function.name:
            self._warn(
                "replayed step has another function, and returns the result of the recorded one",
                {"step": name, "recorded": recorded.decode(), "function": function.name},
                help="make the code between steps deterministic, or name each step after its function",
            )

    # --- failures of steps --------------------------------------------------------------------------------
    #
    # A method that continues after a failed step has taken a branch, and its retry must take the same one: otherwise
    # both the step and its fallback take effect. So the failure is recorded before the next step or wait starts.
    # The method may still re-raise it later. Then the record is deleted, or the job could never recover. After a crash
    # before that deletion, one more attempt replays the failure, ends with it, and deletes the record.

    def _caught_failures(self) -> dict[str, bytes | None]:
        if self._turn.is_over:  # a task has outlived the attempt, so nothing caught these
            return {}
        unrecorded = (key for key in self._failures if self._journal.get(self._job, key) is None)
        return {key: encode_failure(self._failures[key]) for key in unrecorded}

    async def failed(self, error: BaseException) -> None:
        """Let the next attempt rerun the steps whose failures have ended this one with `error`."""
        failures, self._failures = self._failures, {}
        if isinstance(error, NonRetryableError) or not failures:
            return
        keys = {id(failure): key for key, failure in failures.items()}
        records = {key: record for key in _causes(error, keys) if (record := self._journal.get(self._job, key))}
        for key, record in records.items():
            # An inexact replay has ended the attempt. A rerun of the step could take effect on top of its fallback.
            lacks_attribute = isinstance(error, AttributeError) and error.obj is failures[key]
            if lacks_attribute or not has_recorded_class(failures[key], record):
                raise NonRetryableError(
                    f"Cannot replay the failure of step {unquote(key.removesuffix(' error'))!r:.80}: its class or "
                    "attributes cannot be restored from plain data. Catch the exception inside the step, and return "
                    f"what the job needs. The replay raised: {error}"
                ) from error
        with suppress(DbgrainsError):
            await self._save(dict.fromkeys(records))

    # --- waits --------------------------------------------------------------------------------------------

    async def wait(self, signal: str, value_type: Any, timeout_us: int) -> Any:
        """Return the value of the next signal of this name, or raise TimeoutError. Suspends until either is due."""
        what = f"outbox.wait({signal!r:.80}) of {self._session.what}"
        codec = signal_codec(what, value_type, self._context)
        record = await self._outcome(f"{WAIT_MARK}wait {encoded(signal)}", signal, timeout_us)
        if record == _TIMED_OUT:
            raise TimeoutError(f"{what}: no signal arrived before the timeout")
        try:
            return codec.decode(record[1:])[0]
        except Exception as error:  # a validator may raise anything
            raise NonRetryableError(f"The signal has another type than its wait expects: {error}") from error

    async def sleep(self, duration_us: int) -> None:
        await self._outcome(f"{WAIT_MARK}sleep", "", duration_us)

    # Signal against suspension. Both hold the grain's write lock, and both are fenced writes, so they have an order.
    # If the signal is first, the wait finds it in the inbox. If the wait is first, the signal finds its open record and
    # commits a wake-up, which `jobs.entries` delivers whether or not the job is parked by then.
    #
    # Signal against deadline. One write records the outcome and consumes the signal. Every replay reads that record.
    #
    # Crashes and lost replies. The job is parked last. Until then it is due, so its queue runs it again, and the
    # deadline of the first run applies.
    async def _outcome(self, name: str, signal: str, timeout_us: int) -> bytes:
        """The record of a wait that has ended. Raises JobSuspended if it has not."""
        journal, job = self._journal, self._job
        key = f"{name} {self._wait_counts[name]}"
        self._wait_counts[name] += 1
        self.reached.add(key)
        if (record := await journal.read(job, key)) is not None and (job, key) not in journal.open_waits:
            return record
        self._context.system.cluster.reminders.require_jobs("outbox.wait" if signal else "outbox.sleep")
        if self._wait_counts.total() > MANY_WAITS:
            self._warn(
                "job has waited many times, and its journal keeps growing",
                help="for periodic work, use a reminder, or end the job with `outbox.call_later` of its own method",
            )
        stored = await self._stored_job()
        async with journal.locked():
            now_us, earlier = self._store.now_us, journal.open_waits.get((job, key))
            wait = earlier or OpenWait(signal, now_us, now_us + timeout_us, stored.version)
            changes, outcome = Changes(), None
            if signal and (found := self._session.signals.take(wait, is_new=earlier is None)) is not None:
                outcome, changes = _RESULT + found[0], found[1]
            elif now_us >= wait.until_us:
                outcome = _TIMED_OUT
            record = outcome or replace(wait, job_version=stored.version).as_record()
            changes.add(journal.changes(job, {**self._caught_failures(), key: record}))
            await self._session.writer.write(changes, is_locked=True)
        if outcome is not None:
            return outcome
        with suppress(DbgrainsError):  # a job that was not parked is replayed, and tries again
            await park_job(self._store, stored, Waiting(signal, wait.until_us, stored.version))
        raise self._suspension()

    async def _stored_job(self) -> StoredReminder:
        """The job's entry. Ends the attempt if the job was cancelled, has finished or has failed permanently."""
        stored = await find_job(self._store, self._job)
        if stored is None or stored.read()[1].failed:
            raise self._suspension()
        return stored

    def _suspension(self) -> JobSuspended:
        self._attempt.is_suspended = True
        return JobSuspended()

    # --- helpers ------------------------------------------------------------------------------------------

    async def _save(self, records: dict[str, bytes | None]) -> None:
        if records and not self._is_forgotten:  # a rejected save would repeat the step in each attempt
            await self._session.save(self._journal.changes(self._job, records))

    @property
    def _is_forgotten(self) -> bool:
        return getattr(getattr(self._context.actor, "grain", None), "__dbgrains_is_forgotten__", False)

    @property
    def _store(self) -> Any:
        return self._context.system.cluster.reminders.store

    def _warn(self, event: str, details: dict[str, str] | None = None, *, help: str) -> None:
        about = {"identity": self._context.identity, **(details or {})}
        self._context.system.summary.warning(event, about, kind=self._context.kind, help=help)


@contextmanager
def _in_step() -> Iterator[None]:
    token = IN_STEP.set(True)
    try:
        yield
    finally:
        IN_STEP.reset(token)


def _encoded(result: object, codec: StateCodec) -> tuple[bytes, Any]:
    payload, copy = codec.encode_and_copy(result)
    if len(payload) > RESULT_BYTES_MAX:
        raise TypeError(f"The result of a step has {len(payload):,} bytes; expected at most {RESULT_BYTES_MAX:,}")
    return payload, copy


def _causes(error: BaseException, failures: dict[int, str]) -> Iterator[str]:
    """The keys of the step failures that `error` is, groups, or was raised in place of.

    The search stops at a step's failure: if a fallback step fails, the failure before it is still a caught one.
    """
    pending, seen = [error], set[int]()
    while pending:
        error = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        if id(error) in failures:
            yield failures[id(error)]
        elif isinstance(error, BaseExceptionGroup):
            pending += error.exceptions
        elif error.__cause__ is not None:
            pending.append(error.__cause__)
        elif error.__context__ is not None and _is_raised_by_handler(error, error.__context__):
            pending.append(error.__context__)


def _is_raised_by_handler(error: BaseException, caught: BaseException) -> bool:
    """True if the function that caught `caught` raised `error` itself. False if something that it called failed."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and caught.__traceback__ is not None and frames[-1] is caught.__traceback__.tb_frame
