"""CallStep: a grain call as a step. It is resent with one idempotency key until its outcome is known."""

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar, Final, NamedTuple, cast
from zlib import crc32

from dbgrains.api.grain import GrainCell
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import (
    AccessDeniedError,
    ActorFailedError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    MessageTooLargeError,
    Outcome,
    StateConflictError,
    StorageUnavailableError,
)
from dbgrains.errors.bugs import is_transient
from dbgrains.errors.failure_text import headline_of
from dbgrains.errors.transient import OUTAGES
from dbgrains.jobs.queue.calls import skips_duplicates
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.model.headers import IDEMPOTENCY_HEADER, KEEP_HEADER, RUN_HEADER
from dbgrains.serialization.references import in_name_of
from dbgrains.util.backoff import backoff_s
from dbgrains.workflows.replay.attempt import NO_RETRIES, Attempt, RetryPolicy
from dbgrains.workflows.replay.matching import Signature
from dbgrains.workflows.steps.step_function import RESULT_BYTES_MAX
lazy from dbgrains.core.cluster.timeline import Epochs
lazy from dbgrains.workflows.records import AttemptEnded
lazy from dbgrains.workflows.runs.store import RunStore, StoredRun

KEEP_KEY_S: Final = 7 * 86_400

DOUBT_MAX: Final = timedelta(days=6)
"""A call that may have run is not resent after this time, because its receiver is about to delete the key."""

RESEND_MIN_S: Final = 0.25
RESEND_MAX_S: Final = 10.0
FAILING_AFTER: Final = timedelta(minutes=1)
"""A call that is still resent after this time counts as a step that keeps failing."""

_LOST_RESULTS: Final = ("idempotency_key_reused", "idempotency_result_lost")


class Call(NamedTuple):
    identity: str
    message: CallMessage


@dataclass(frozen=True, slots=True, kw_only=True)
class CallStep:
    """A grain call as a step of a workflow. It is resent with one idempotency key until its outcome is known. A
    database failover may undo a call that has already replied, and starts a new *epoch* of the database.
    """

    cell: GrainCell
    signature: Signature
    call_for: Callable[[str], Call]
    """Takes the step's `call_id`."""
    policy: RetryPolicy = NO_RETRIES
    key: str | None = None
    """The application's own idempotency key."""
    resend_window: timedelta = DOUBT_MAX
    """The time for which a call with an unknown outcome is resent. After that, the run is blocked."""
    starts_run: ClassVar[bool] = False

    async def run(self, attempt: Attempt) -> AttemptEnded:
        """Send the call until its outcome is known, or it is certain that it has not started.

        A call is *in doubt* once a request may have run, as after a timeout. The attempt must not end then, because a
        cancelled workflow would miss its effect. The receiver's key expires eventually, so the resends must stop
        before.
        """
        system = self.cell.system
        resends = itertools.count()
        # Once one request may have run, a later `NOT_STARTED` says nothing about the step, so this is never reset.
        is_in_doubt = attempt.may_have_run
        store = cast("StoredRun", grain_in(self.cell))._store
        while not (is_in_doubt and timedelta(microseconds=store.now_us - attempt.started_us) > self.resend_window):
            try:
                return attempt.done(await self._send(attempt, store.epochs))
            except DbgrainsError as error:
                if (ended := self._outcome_of(error, attempt)) is not None:
                    return ended
                is_in_doubt |= error.outcome is not Outcome.NOT_STARTED
                if not is_in_doubt:
                    return attempt.unsent(error)
                attempt.last_error = headline_of(error)
                if timedelta(microseconds=store.now_us - attempt.started_us) > FAILING_AFTER:
                    attempt.report_failing()
                about = {"identity": self.cell.identity, "step": attempt.id.name, "error": str(error)}
                system.summary.warning("workflow resends a call with an unknown outcome", about, kind=self.cell.kind)
            try:
                await self._wait_for_resend(store, resends)
            except StateConflictError as error:  # the activation has ended, so this outcome is never stored
                return attempt.unsent(error)
        return attempt.unusable(TimeoutError(f"its outcome has been unknown for {self.resend_window}"))

    async def _wait_for_resend(self, store: RunStore, resends: Iterator[int]) -> None:
        """Back off until the store confirms the run's version. A failover may have undone the earlier steps."""
        for resend in resends:
            draw = self.cell.system.random.random()
            await asyncio.sleep(backoff_s(resend, first_s=RESEND_MIN_S, max_s=RESEND_MAX_S, jitter=0.25, random=draw))
            with suppress(StorageUnavailableError):
                await store.check_stored()
                return

    async def _send(self, attempt: Attempt, epochs: Epochs) -> bytes:
        """Make the call once, and return its encoded result.

        Suppose that a deposit replies, and a failover then loses its write. The journal must not record it as done. So
        this sets `attempt.epoch`: if that epoch ends before the result is stored, the run is replayed and resends the
        call.
        """
        identity, message = self.call_for(attempt.call_id)
        method, cluster = message.method, core_cluster(self.cell.system)
        # The key changes after a failure, because the receiver would repeat its cached error.
        key = self.key or f"{attempt.call_id}.{attempt.failures}"
        run_hash = f"{crc32(self.cell.identity.encode()):x}"
        headers = {IDEMPOTENCY_HEADER: key, KEEP_HEADER: str(KEEP_KEY_S), RUN_HEADER: run_hash}
        timeout_s = REMINDERS.require(cluster).call_timeout_s
        # If the store can recognize a failover, read the epoch before the call, to also catch one during the call.
        if epochs.are_exact:
            attempt.epoch = epochs.current
        reply = await self.cell.cluster._request_detached(identity, method.kind, message, timeout_s, headers)
        # Other stores must treat every outage as a failover, so the call may be resent although nothing was lost. Allow
        # that only where a duplicate is harmless: the start of a run, or a transactional method. Their epoch is read
        # after the reply, so that an outage which the call has survived causes no resend.
        if not epochs.are_exact and (self.starts_run or skips_duplicates(cluster, method.kind, method.attribute)):
            attempt.epoch = epochs.current
        payload = b"" if method.result is None else method.result.pack(in_name_of(self.cell, method.value, reply))
        return checked_result(payload)

    def _outcome_of(self, error: DbgrainsError, attempt: Attempt) -> AttemptEnded | None:
        """Classify a failed call. None means that it must be resent, and `unusable` blocks the run until a fix."""
        # No resend can help with these, whatever their `outcome` says, so they come first.
        has_lost_result = isinstance(error, GrainError) and error.code in _LOST_RESULTS
        if has_lost_result or isinstance(error, AccessDeniedError | MessageTooLargeError):
            return attempt.unusable(error)
        if is_transient(error) or error.outcome in (Outcome.NOT_STARTED, Outcome.MAY_HAVE_RUN):
            return None

        # An outage inside the receiver's method is not the step's own failure, and must not reach the workflow.
        raised = error.raised if isinstance(error, ActorFailedError) else None
        if raised is StorageUnavailableError:
            # It is not retryable, so the method has had a side effect, which a resend would repeat.
            # `has_failed` makes a later `retry()` of the run use a new idempotency key.
            return attempt.unusable(error, has_failed=True)
        if raised is not None and issubclass(raised, OUTAGES):
            return None

        if isinstance(error, ActorFailedError | IdentityRefusedError):
            return attempt.failed(error, self.policy)
        return attempt.unusable(error)


def checked_result(payload: bytes) -> bytes:
    """Apply the size limit to the result of a step or a run."""
    if len(payload) > RESULT_BYTES_MAX:
        raise MessageTooLargeError(
            f"the result has {len(payload):,} bytes; expected at most {RESULT_BYTES_MAX:,}. Store large data "
            "elsewhere, and return its key"
        )
    return payload
