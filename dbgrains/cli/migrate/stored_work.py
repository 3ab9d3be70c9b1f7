"""Checks the runs, jobs, reminders and retained messages of a database. `workflows --check` shares the same reads."""

from collections.abc import AsyncIterator

import msgspec

from dbgrains.backends.topic_database import TopicDatabase
from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.queue_entries import EntriesInDatabase
from dbgrains.backup.runs import runs_in_database
from dbgrains.backup.topics import retained_pages
from dbgrains.cli.commands.workflows_check import RunReport, check_all
from dbgrains.jobs.queue.store import StoredReminder
from dbgrains.migration.checks.work_check import WorkCheck
from dbgrains.model.identity import from_key_form
from dbgrains.serialization.plain import unpacked
from dbgrains.workflows.checks.check import RunChecker, RunCopy, UnreadableRun
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Start, StartRequest
from dbgrains.workflows.replay.findings import RENAMED_FIELD
from dbgrains.workflows.replay.probe import check_python


async def check_work(backend: ExportBackend, runs: RunChecker, work: WorkCheck) -> RunReport:
    await check_python()
    report = await check_all(runs, _checked_runs(backend, work), _CheckedEntries(backend, runs, work))
    for run in report.runs:
        if warning := next((warning for warning in run.warnings if warning.endswith(RENAMED_FIELD.message)), None):
            work.count_renamed_field(RunName.parse(run.id).kind, warning, run.id)
    if backend.topics is not None:
        await _check_topics(backend.topics, work)
    return report


async def _checked_runs(backend: ExportBackend, work: WorkCheck) -> AsyncIterator[RunCopy | UnreadableRun]:
    """Yield all runs, and check the arguments of each on the way."""
    async for run in runs_in_database(backend, ""):
        if isinstance(run, RunCopy):
            kind, _, method = run.name.kind.rpartition(".")
            for entry in run.journal:
                if isinstance(entry.input, Start):
                    work.check_call(kind, method, entry.input.payload, run.record.parameters, run.name.id)
        yield run


class _CheckedEntries(EntriesInDatabase):
    """Yields all jobs and reminders, and checks the arguments of each on the way."""

    def __init__(self, backend: ExportBackend, runs: RunChecker, work: WorkCheck) -> None:
        super().__init__(backend, skipped_kinds=runs.hosts)
        self._workflows, self._work = runs.hosts, work

    async def __aiter__(self) -> AsyncIterator[StoredReminder]:
        async for entry in super().__aiter__():
            self._work.check_entry(entry)
            self._check_start(entry)
            yield entry

    def _check_start(self, entry: StoredReminder) -> None:
        """A job that starts a workflow calls the run's own grain, with the arguments inside a request."""
        call = entry.read()[0].call
        if call is not None and call.method == "start" and (run := from_key_form(call.grain)).kind in self._workflows:
            request = msgspec.convert(unpacked(call.arguments)[0], StartRequest)
            kind, _, method = run.kind.rpartition(".")
            self._work.check_call(kind, method, request.arguments, request.parameters, str(run))


async def _check_topics(database: TopicDatabase, work: WorkCheck) -> None:
    async with database.reading():
        log = database.store.log
        for name in await database.names():
            if (summary := await log.look(name)) is not None:
                async for page in retained_pages(log, name, summary):
                    for batch in page:
                        work.check_retained(batch.data, name)
