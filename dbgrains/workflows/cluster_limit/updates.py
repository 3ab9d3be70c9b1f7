"""UpdateQueue: the calls that reach a limit during one transaction share the next one.

Each call returns only after its update has committed, and a grant is a job of that same commit. So nothing outside the
limit depends on uncommitted state.

Releases are chosen first. The limit recognizes a duplicate by its ticket. If a request is repeated after its release,
the run returns the second grant.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from dbgrains.backends.group_commit import FILL_ROUNDS
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import FencedError, Outcome, StateFencedError
from dbgrains.jobs.queue.calls import SKIPS_DUPLICATES, CallId, mark_acknowledged
from dbgrains.workflows.records import Ticket

UPDATES_MAX: Final = 200
"""The updates in one transaction."""


class Action(Enum):
    REQUEST = auto()
    CONFIRM = auto()
    RELEASE = auto()


@dataclass(eq=False, slots=True)
class Update:
    """One call's change to a ticket."""

    action: Action
    ticket: Ticket
    job: CallId | None = None
    """None for a direct call."""
    run_id: str = ""
    """Only a request has it."""
    is_committed: bool = False


type _Apply = Callable[[Sequence[Update]], Awaitable[None]]


class UpdateQueue:
    """The updates of a limit's running calls. One of these calls at a time commits for the others."""

    def __init__(self) -> None:
        self._waiting: dict[Update, None] = {}
        """In order of arrival. The job queues limit their number."""
        self._is_idle = asyncio.Event()
        self._is_idle.set()

    async def commit(self, update: Update, apply: _Apply) -> None:
        """Return once `apply` has succeeded for `update`, in this call or in another one."""
        self._waiting[update] = None
        try:
            while not update.is_committed:
                if self._is_idle.is_set():
                    await self._commit_batch(update, apply)
                else:
                    await self._is_idle.wait()
        except StateFencedError as error:
            # Usually the call arrived while the unused limit was deleting itself. The next activation gets the retry.
            raise InvalidValue(FencedError(str(error), outcome=Outcome.NOT_STARTED)) from None
        finally:
            self._waiting.pop(update, None)
        if update.job is not None and (turn := CURRENT_TURN.get()) is not None:
            mark_acknowledged(turn)  # so that a failover, which may lose the commit, prevents the job's removal

    def _take_batch(self, own: Update) -> list[Update]:
        """Requests are chosen last, so that a burst of them leaves no slot unused. A batch is in order of arrival."""
        if own not in self._waiting:  # its batch has failed, perhaps because of another update
            return [own]
        by_urgency = sorted(self._waiting, key=lambda waiting: (waiting is not own, waiting.action is Action.REQUEST))
        chosen = set(by_urgency[:UPDATES_MAX])
        batch = [waiting for waiting in self._waiting if waiting in chosen]
        for update in batch:
            del self._waiting[update]
        return batch

    async def _commit_batch(self, own: Update, apply: _Apply) -> None:
        self._is_idle.clear()
        try:
            for _ in range(FILL_ROUNDS):  # jobs that were read together start over several event-loop iterations
                await asyncio.sleep(0)
            await apply(batch := self._take_batch(own))
            for update in batch:
                update.is_committed = True
        finally:
            self._is_idle.set()


def repeatable_job[F](method: F) -> F:
    """Make a queue repeat this method's job if the database may have lost its commit, as for a `@transaction`."""
    setattr(method, SKIPS_DUPLICATES, True)
    return method
