"""LimitBlock: the context manager that `workflow.limit` returns. It runs in the method, and does no I/O."""

import asyncio

from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.usage import check_numbers
from dbgrains.model.identity import check_name
from dbgrains.workflows.replay.claims import ENCLOSING, SIGNAL_PREFIX, Claim
from dbgrains.workflows.replay.execution import Execution
from dbgrains.workflows.replay.task import current_task
from dbgrains.workflows.run import NAME_BYTES_MAX


class LimitBlock:
    """The `async with` block of `workflow.limit`, a cluster-wide semaphore. It does no I/O: it registers a *claim*,
    which the run's next write queues with the limit, and the grant arrives as a signal in the run's journal.

    Like a semaphore, one instance may be entered repeatedly, and by several tasks of its run.
    """

    def __init__(self, execution: Execution, name: str, concurrency: int | None, per_second: float | None) -> None:
        self._execution, self._name, self._concurrency, self._per_second = execution, name, concurrency, per_second
        self._entered: list[Claim] = []

    async def __aenter__(self) -> None:
        execution = self._execution
        enclosing = execution.claims.still_open(ENCLOSING.get())  # the limits that this task is already inside
        try:
            self._check(enclosing)
        except (ConfigError, TypeError, ValueError) as error:
            # Suspend the run until its code is fixed. The method could catch an exception, and undo its earlier steps.
            await execution.block_forever(str(error))
        claim = Claim(
            limit=self._name,
            concurrency=self._concurrency,
            per_second=self._per_second,
            # Unique to this entry, but the same in each replay, which therefore finds the recorded grant.
            signal=f"{SIGNAL_PREFIX}{self._name} {execution.unique(f'limit {self._name}')[:12]}",
            since_us=execution.loop.now_us,
            enclosing=enclosing,
        )
        execution.claims.open[claim.signal] = claim
        try:
            await self._wait_for_grant(claim)
        except BaseException:
            self._close(claim)
            raise
        claim.has_entered = True
        self._entered.append(claim)
        ENCLOSING.set((*enclosing, claim))

    async def __aexit__(self, *_: object) -> None:
        own = (claim for claim in reversed(ENCLOSING.get()) if claim in self._entered)
        claim = next(own, self._entered[0])  # an exit stack may be closed by another task
        self._entered.remove(claim)
        self._close(claim)

    def _check(self, enclosing: tuple[Claim, ...]) -> None:
        self._name = check_name("workflow.limit: name", self._name, NAME_BYTES_MAX)
        what = f"workflow.limit {self._name!r}"
        if self._concurrency is None and self._per_second is None:
            raise ConfigError(f"{what} limits nothing. Pass `concurrency`, `per_second` or both")
        check_numbers(what, self._concurrency, self._per_second)
        if any(outer.limit == self._name and outer.concurrency for outer in enclosing):
            raise ConfigError(
                f"{what} is nested in itself, which deadlocks once the outer blocks have all slots. Remove one of the "
                "two, or give it another name"
            )

    async def _wait_for_grant(self, claim: Claim) -> None:
        """Wait for the signal that grants the slot. This can be cancelled, except in a cleanup block such as `finally`.

        There, a cancellation would skip the cleanup's steps, such as a refund. So it is deferred, and redelivered
        later.
        """
        execution, task = self._execution, current_task()
        cancelling_before, has_deferred_cancellation = task.cancelling(), False
        with task.shield_if_in_cleanup() as shield:
            while True:
                try:
                    received = await execution.next_signal(claim.signal)
                    break
                except asyncio.CancelledError:
                    if execution.is_closed or not shield.is_active():  # closed: the run is leaving memory
                        raise
                    has_deferred_cancellation = True
        execution.note_taken(received, "limit", task=None)
        if has_deferred_cancellation:
            task.redeliver_cancellation(cancelling_before)

    def _close(self, claim: Claim) -> None:
        if not self._execution.is_closed:  # a run that leaves memory unwinds its blocks, but is still inside them
            del self._execution.claims.open[claim.signal]
