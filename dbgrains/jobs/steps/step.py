"""Step: one call of `outbox.step`. It replays the recorded outcome, or runs the function and records its result.

Only the function's own exception reaches the job's method, which may compensate for it. Any other error, such as a
failed write of the result, says nothing about the step's effect, and so ends the attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NoReturn, TypeVar

from dbgrains.core.activation.turns.job_attempt import IN_STEP
from dbgrains.errors import GrainError, NonRetryableError
from dbgrains.jobs.step_function import RESULT_BYTES_MAX, SCALARS, StepFunction
from dbgrains.jobs.steps.caught_failures import Failure
from dbgrains.jobs.steps.replay import Replay
from dbgrains.serialization.exceptions.failure_copy import decode_failure
from dbgrains.serialization.exceptions.recorder import encode_failure
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.job_steps.records import NO_RESULT, RESULT
from dbgrains.util.tasks import new_task

T = TypeVar("T")

CANCEL_GRACE_S: Final = 60.0
"""How much longer than the original attempt a replay may take to cancel a step."""


class Step:
    """One step in one attempt of a job. Its outcome is recorded in the job's journal, and a later attempt *replays*
    that outcome instead of calling the function. `StepState.running` keeps two attempts from running it concurrently.
    """

    def __init__(self, replay: Replay, name: str, call: partial[object]) -> None:
        self._replay, self._journal, self._job = replay, replay.journal, replay.job
        self._what = f"outbox.step({name!r:.80}) of {replay.journal.session.what}"
        self._function = StepFunction(call, self._what)
        self._codec = self._codec_of(self._function.result_type)
        self._key = replay.reach_step(name)
        self._is_nested = IN_STEP.get()
        self._function_error: Exception | None = None
        """What the function has raised, in this attempt or in the recorded one."""

    async def result(self) -> object:
        """Return the function's result, or raise its exception.

        The job may catch that exception, or a cancellation, and take another branch. Both are added to
        `replay.failures`, so that a later attempt can take the same branch.
        """
        replay = self._replay
        try:
            result = await self._run_exclusively()
        except asyncio.CancelledError as error:
            # A replay waits to be cancelled again, and needs to know how long that may take.
            cancelled_after_s = repr(replay.elapsed_s).encode()
            replay.failures.add(Failure(self._key, error, cancelled_after_s))
            raise
        except Exception as error:
            if error is not self._function_error:
                # For example, the result could not be stored. The step may have succeeded, so the job must not catch
                # this error and compensate.
                replay.abort_in(self._key, error)
            record = self._journal.get(self._job, self._key.error) or encode_failure(error)
            replay.failures.add(Failure(self._key, error, record))
            raise
        replay.finished.append(self._key)
        return result

    async def _run_exclusively(self) -> object:
        """Wait for an earlier attempt's run of this step, then claim it. `_replay_or_run` releases the claim."""
        if (record := await self._journal.read(self._job, self._key.cancelled)) is not None:
            # An earlier attempt cancelled this step, as by a timeout, and continued. This call never returns.
            await self._replay_cancellation(cancelled_after_s=float(record))
        while (earlier_run := self._replay.steps.running.get((self._job, self._key))) is not None:
            await earlier_run.wait()
            if self._replay.turn.is_over:
                raise GrainError(f"{self._what} was not run: its attempt ended while it waited for an earlier run")
        self._replay.steps.running[self._job, self._key] = asyncio.Event()
        if not self._function.needs_thread:
            return await self._replay_or_run()
        # A thread cannot be cancelled. So the step outlives a cancelled attempt and records its result, and the next
        # attempt waits for that instead of starting a second thread.
        return await asyncio.shield(_detached(self._replay_or_run()))

    async def _replay_cancellation(self, cancelled_after_s: float) -> NoReturn:
        """Wait to be cancelled again. Only the method's own timeout or race can lead it into the same branch."""
        await asyncio.sleep(cancelled_after_s + CANCEL_GRACE_S)
        raise NonRetryableError(
            f"Cannot replay {self._what}: an earlier attempt cancelled it and continued, but this one awaits it. Put "
            "the timeout inside the step, or rename the step to let it run again"
        )

    async def _replay_or_run(self) -> object:
        """Replay the recorded result or error. Otherwise run the function, and record its result.

        Releases the claim that `_run_exclusively` has added to `running`. That must happen here, because this coroutine
        may outlive its cancelled caller.
        """
        try:
            if (record := await self._journal.read(self._job, self._key.result)) is not None:
                return self._decode(record)
            if (record := await self._journal.read(self._job, self._key.error)) is not None:
                self._function_error = decode_failure(record)
                raise self._function_error
            await self._replay.prepare_to_run(self._key)
            with _in_step():
                if (transaction := self._function.transaction_on(self._replay.grain)) is None:
                    return await self._run_without_transaction()
                async with transaction:  # a `@transaction` method of this grain commits together with its result
                    records, result = self._encode(await self._call())
                    await self._replay.save(records)
                return result
        finally:
            self._replay.steps.running.pop((self._job, self._key)).set()

    async def _run_without_transaction(self) -> object:
        """Call the function, and record its result in a separate write. A crash in between repeats the step."""
        was_grain_deleted = self._replay.is_forgotten  # by `forget()`
        result = await self._call()
        if was_grain_deleted:
            # A deleted grain has no journal, so `_record` below does nothing, and a retry would repeat the step.
            # Removing the job prevents retries. This attempt still continues.
            await self._replay.remove_job()
        try:
            records, result = self._encode(result)
        except Exception as error:  # a validator may raise anything
            why = f"{error}. The step has run, and is not repeated; give it another name to let it run again"
            await self._record({self._key.result: NO_RESULT + why.encode(errors="backslashreplace")})
            raise NonRetryableError(why) from error
        await self._record(records)
        return result

    async def _call(self) -> object:
        try:
            return await self._function.run()
        except Exception as error:
            self._function_error = error
            raise

    async def _record(self, records: dict[str, bytes]) -> None:
        """The step has taken effect, so a cancellation waits for this write."""
        write = _detached(self._replay.save(records))
        try:
            await asyncio.shield(write)
        except asyncio.CancelledError:
            await asyncio.wait([write])
            raise

    def _encode(self, result: object) -> tuple[dict[str, bytes], object]:
        """The journal records of a result by key, and the result as a replay will return it. `_decode` reads them."""
        records = {self._key.function: self._function.name.encode()}
        if self._is_nested:
            records[self._key.nested] = b""
        try:
            payload, copy = self._codec.encode_and_copy(result, self._journal.session.context)
        except TypeError:
            # Without a return annotation, a scalar such as a Decimal would not keep its type. So store the name of its
            # type too, by which `_decode` chooses the codec.
            if self._function.result_type is not Any or type(result) not in SCALARS.values():
                raise
            payload, copy = self._codec_of(type(result)).encode_and_copy(result, self._journal.session.context)
            records[self._key.type] = type(result).__name__.encode()
        if len(payload) > RESULT_BYTES_MAX:
            raise TypeError(f"The result of a step has {len(payload):,} bytes; expected at most {RESULT_BYTES_MAX:,}")
        return {self._key.result: RESULT + payload, **records}, copy

    def _decode(self, record: bytes) -> object:
        """Return the result that an earlier attempt has recorded.

        A record starts with a one-byte tag. `RESULT` is followed by the encoded value. `NO_RESULT` is followed by an
        error message: the step has run, but its result could not be encoded.
        """
        function = self._journal.get(self._job, self._key.function)
        if function is not None and function.decode() != self._function.name:
            self._replay.warn(
                "replayed step has another function, and returns the result of the recorded one",
                {"step": self._key.name, "recorded": function.decode(), "function": self._function.name},
                help="make the code between steps deterministic, or name each step after its function",
            )
        if record.startswith(NO_RESULT):
            raise NonRetryableError(record[1:].decode())
        # If a function without a return annotation has returned a value such as a Decimal, its type is recorded too.
        type_name = self._journal.get(self._job, self._key.type)
        codec = self._codec if type_name is None else self._codec_of(SCALARS[type_name])
        return codec.decode(record[1:], self._journal.session.context)

    def _codec_of(self, annotation: object) -> StateCodec:
        return StateCodec(f"{self._what}: the result", annotation)


def _detached(work: Coroutine[object, None, T]) -> asyncio.Task[T]:
    """A task whose exception is not logged if its waiter has been cancelled."""
    task = new_task(work, name="dbgrains step")
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


@contextmanager
def _in_step() -> Iterator[None]:
    token = IN_STEP.set(True)
    try:
        yield
    finally:
        IN_STEP.reset(token)
