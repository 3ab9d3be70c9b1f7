"""Rewind: rewrites the end of a failed run's journal, as if its failed step had further attempts.

The result must be a history that could have happened. So a failure can be taken back only if nothing has acted on it:
a run that has refunded an order must not ship it. Two trial replays, which run no step, establish that. The first finds
the step whose error ended the run. The second makes new decisions from that step's outcome on.

Further attempts of concurrent steps do not prevent a retry, if the new decisions start them too. Otherwise two refunds
that fail in the same outage could not both be retried.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, aclosing
from functools import partial
from typing import NoReturn

from msgspec.structs import replace

from dbgrains.errors import GrainError
from dbgrains.workflows.records import AttemptEnded, Cancel, Decision, Entry, Timer
from dbgrains.workflows.replay.execution import Execution
from dbgrains.workflows.replay.timers import BACKOFF
from dbgrains.workflows.runs.store import Change, RunStore


class Rewind:
    """Rewrites the end of a failed run's journal, so that its failed step is retried. That is safe only if the workflow
    has not acted on the failure: a run that has refunded an order must not ship it.
    """

    def __init__(
        self,
        store: RunStore,
        open_trial: Callable[[], AbstractContextManager[Execution]],
        run_in_callback: Callable[[Callable[[], None]], Awaitable[None]],
    ) -> None:
        self._store, self._open_trial, self._run_in_callback = store, open_trial, run_in_callback
        reopened = replace(store.record, ending=None, has_notified=None, timer_us=None, is_running=True, losses=0)
        self._change = Change(reopened)

    async def change(self) -> Change:
        """The write that reopens the run. Raises a GrainError with the reason if there is none."""
        record = self._store.record
        if record.has_notified:
            self._refuse("another run has received its failure, and may have compensated for it")
        if record.has_notified is None and (record.parent or record.other_parents):
            self._refuse("dbgrains 0.4.0 did not record whether its parent has received the failure")
        first = await self._find_failure()
        with self._open_trial() as execution:
            await self._replay(execution, rewrite_from=first)
            await self._run_in_callback(partial(self._check_present, execution))
        return self._change

    async def _find_failure(self) -> int:
        """Return the number of the earliest journal entry with a failure that has ended the run, and can be taken back.

        The journal does not say which step's error has escaped from the method. A replay that runs no step finds out.
        """
        with self._open_trial() as execution:
            await self._replay(execution, rewrite_from=self._store.record.entries)  # rewrites nothing
            causes = set() if execution.error is None else execution.verdicts.attempts_behind(execution.error)
        first, step, reason = None, "", "no step's error has ended it"
        async for batch in self._store.batches():
            for number, entry in batch.items():
                if first is None and isinstance(entry.input, AttemptEnded) and entry.input.id in causes:
                    first, step = number, entry.input.id.name
                if first is not None and (event := _irreversible_event(entry)):
                    # This failure is final. A later one may still qualify, such as that of the refund itself.
                    first, reason = None, f"after step {step!r} failed, {event}"
        if first is None:
            self._refuse(reason)
        return first

    async def _replay(self, execution: Execution, *, rewrite_from: int) -> None:
        def deliver(batch: dict[int, Entry]) -> None:
            for number, entry in batch.items():
                if number < rewrite_from:
                    self._deliver(execution, entry)
                else:
                    self._change.rewrite(number, entry, self._rewritten(execution, entry))

        async with aclosing(self._store.batches()) as batches:
            async for batch in batches:
                await self._run_in_callback(partial(deliver, batch))

    def _rewritten(self, execution: Execution, entry: Entry) -> Entry:
        """Concurrent steps that have failed too are renewed as well, or they would end the run again."""
        received = entry.input
        if isinstance(received, AttemptEnded):
            if not execution.awaits_attempt(received.id):
                self._refuse(f"step {received.id.name!r} has made an attempt only because of the failure")
            if received.outcome == "failed":
                received = replace(received, outcome="retry", payload=b"", renews=True)
        return Entry(entry.at_us, received, self._decide(execution, Entry(entry.at_us, received)))

    def _check_present(self, execution: Execution) -> None:
        """Refuse a run that has missed a timer, or the end of a child, while it was failed."""
        self._decide(execution, self._change.new_entry(Timer(), self._store.now_us))
        if execution.awaits_child:
            self._refuse("it was also waiting for another run, whose result it may have missed")

    def _decide(self, execution: Execution, entry: Entry) -> Decision:
        decision = self._deliver(execution, entry)
        for fired in (*decision.fired_before, *decision.fired_after):
            if fired.kind != BACKOFF:
                self._refuse(f"a {fired.kind} in `{fired.function}` has expired since, so the step would run too late")
        return decision

    def _deliver(self, execution: Execution, entry: Entry) -> Decision:
        if (decision := execution.deliver(entry, self._store.now_us)) is None:
            self._refuse(f"it would block, because {execution.problem}")
        return decision

    def _refuse(self, reason: str) -> NoReturn:
        raise GrainError(f"run {self._store.name.id} cannot be retried: {reason}", code="run_not_retryable")


def _irreversible_event(entry: Entry) -> str:
    """Describes what makes earlier failures final, if anything. Further attempts of a concurrent step do not."""
    if isinstance(entry.input, Cancel):
        return "the run was cancelled"
    if (decision := entry.decision) is None:
        return ""
    for started in decision.started:
        if started.id.attempt == 1:
            return f"the run started {started.id.name!r}, which may have compensated for it"
    if decision.taken:
        return f"the run consumed the signal {decision.taken[0].name!r}"
    if decision.ended_waits and not decision.is_exact:
        return "the run may have consumed a signal"
    return ""
