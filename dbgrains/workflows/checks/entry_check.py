"""Finds the stored reminders and jobs that a program could not call. This follows `sending.call_from_here`."""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from typing import Final, Literal, NamedTuple, Protocol

import msgspec

from dbgrains.jobs.queue.calls import FORGET, CallId, id_of, is_publish
from dbgrains.jobs.queue.stepped_jobs import WAKE_UP, shows_steps
from dbgrains.jobs.queue.store import PAGE_MAX
from dbgrains.model.identity import ClusterIdentity, from_key_form
from dbgrains.state.receipts.job_journal import JobRecords
from dbgrains.workflows.names import RunName
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.rules import Plan
lazy from dbgrains.jobs.queue.store import StoredReminder

EntryOutcome = Literal["missing", "started", "has_steps", "unhosted"]
Role = Literal["reminder", "job", "failure handler"]

_NO_RECORDS: Final = JobRecords()


class StoredEntries(Protocol):
    def __aiter__(self) -> AsyncIterator[StoredReminder]: ...

    async def records_of(self, receiver: ClusterIdentity) -> JobRecords:
        """The stored journal of a grain."""
        ...


class EntryProblem(msgspec.Struct, frozen=True):
    """The result for one reminder or job. Its fields are the output of `--json`."""

    id: str
    role: Role
    calls: str
    """The method or workflow, such as `order.ship`."""
    outcome: EntryOutcome


class _Call(NamedTuple):
    role: Role
    receiver: ClusterIdentity
    method: str
    job: CallId | None = None
    """None for a call that cannot have started."""

    @property
    def is_for_run(self) -> bool:
        run = RunName(self.receiver.kind, self.receiver.identity)
        return self.role == "job" and bool(run.owner_kind and run.owner_identity)


class EntryChecker:
    """Finds the stored reminders and jobs that a program could not call. Each workflow is also a grain kind, named like
    its method (`order.fulfil`), whose grains are its runs.
    """

    def __init__(self, program: CoreCluster, workflows: Collection[str], entries: StoredEntries) -> None:
        self._kinds, self._workflows, self._entries = program.kinds, workflows, entries

    async def problems(self) -> AsyncIterator[EntryProblem]:
        page: list[StoredReminder] = []
        async for entry in self._entries:
            page.append(entry)
            if len(page) == PAGE_MAX:
                for problem in await self._problems_in(page):
                    yield problem
                page = []
        for problem in await self._problems_in(page):
            yield problem

    async def _problems_in(self, entries: Sequence[StoredReminder]) -> list[EntryProblem]:
        """Of an entry that has failed or has no due time left, only steps are reported: it would not be called."""
        calls = [(entry, call) for entry in entries for call in _calls_in(entry, entry.read()[0])]
        receivers = list({call.receiver for _, call in calls if call.job is not None})
        records = dict(zip(receivers, await asyncio.gather(*map(self._entries.records_of, receivers)), strict=True))
        problems = []
        for entry, call in calls:
            plan, progress = entry.read()
            job, journal = id_of(entry.grain, entry.name, plan.call), records.get(call.receiver, _NO_RECORDS)
            found: tuple[str, EntryOutcome] | None = None
            if call.job == job and (shows_steps(plan, progress) or job in journal.steps):
                found = f"{call.receiver.kind}.{call.method}", "has_steps"
            elif not (progress.failed or progress.over):
                found = self._problem_of(call, has_committed=call.job in journal.committed)
            if found is not None:
                problems.append(EntryProblem(str(job), call.role, *found))
        return problems

    def _problem_of(self, call: _Call, *, has_committed: bool) -> tuple[str, EntryOutcome] | None:
        """Return the name of what is called, and why this program could not call it. None if the call would work."""
        kind = call.receiver.kind
        full_name = f"{kind}.{call.method}"
        if kind in self._workflows or kind.startswith("dbgrains."):
            return None  # the receiver is a run or another built-in grain, whose methods the library provides
        if kind not in self._kinds:
            if call.is_for_run:  # its workflow is gone. Only a start is reported, because stored runs are checked too
                return (kind, "missing") if call.method == "start" else None
            return full_name, "unhosted"  # this program lacks the whole kind
        contract = self._kinds[kind].contract
        if contract is not None and call.method in contract.methods:
            return None
        if full_name not in self._workflows:
            return full_name, "missing"  # the method was removed or renamed
        # The method is a workflow, or has become one. If the job has already committed, a run would repeat its work.
        return (full_name, "started") if has_committed else None


def _calls_in(entry: StoredReminder, plan: Plan) -> Iterator[_Call]:
    """The calls of application code that a stored reminder or job may lead to. `plan` is its definition."""
    if plan.call is None:  # a reminder
        # Skip those that call no application code: an unreadable entry (no method), and the library's own entries.
        if plan.method not in ("", FORGET, WAKE_UP):
            yield _Call("reminder", from_key_form(entry.grain), plan.method)
        return
    if not is_publish(plan.call):  # a job that publishes calls only the library's topic
        yield _Call("job", from_key_form(plan.call.grain), plan.call.method, id_of(entry.grain, entry.name, plan.call))
    if (handler := plan.on_failure) is not None:
        yield _Call("failure handler", from_key_form(handler.grain), handler.method)
    if plan.successor is not None:  # the next job, which this one has stored under its own key
        yield from _calls_in(entry, plan.successor.plan)
