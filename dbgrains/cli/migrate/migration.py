"""The steps of a check and of a migration, which is a check that also writes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from dbgrains.api.cluster import Cluster
from dbgrains.cli.backup.databases import ExportBackend, schemas_in
from dbgrains.cli.commands.workflows_check import RunReport
from dbgrains.cli.migrate.members import members_with_code
from dbgrains.cli.migrate.stored_state import StateScan
from dbgrains.cli.migrate.stored_work import check_work
from dbgrains.cli.observer import Address
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Finding
from dbgrains.migration.checks.state_check import Goals
from dbgrains.migration.checks.work_check import WorkCheck
from dbgrains.migration.schemas.edits import edits_of, is_named
from dbgrains.migration.schemas.record import SchemaRecord
from dbgrains.migration.schemas.schema import ANY, Schema
from dbgrains.migration.schemas.type_changes import moves_fields
from dbgrains.workflows.checks.check import RunChecker


class Accepted(NamedTuple):
    """The names of intended edits, and of defaults that come from settings."""

    edits: Sequence[str] = ()
    settings: Sequence[str] = ()


class Result(msgspec.Struct):
    """The output of `--json`."""

    grains: int
    writes: int
    findings: list[Finding]
    outdated: dict[str, int]
    """By state, the number of values that a migration would rewrite."""
    removed: dict[str, int]
    """By field or state, the number of stored values that the code lacks."""
    unchecked: list[str]
    workflows: RunReport
    obsolete_upgrades: dict[str, int] = {}
    """The states whose upgrade functions can go, with the version that each must keep."""

    @property
    def has_problem(self) -> bool:
        return bool(self.findings) or self.workflows.has_problem


async def check_data(backend: ExportBackend, program: Cluster, accepted: Accepted) -> Result:
    check = await _read_record(backend, program, accepted)
    return await _scan(backend, check, StateScan(check))


async def migrate_data(
    backend: ExportBackend, address: Address, accepted: Accepted, goals: Goals, confirm: Callable[[str], None]
) -> Result:
    """`confirm` gets the reason why a rollback will be impossible, and raises to stop the migration."""
    assert address.program is not None
    check, store = await _read_record(backend, address.program, accepted), schemas_in(backend)
    _check_goals(check, goals)
    if reasons := list(_irreversible(check, goals)):
        confirm(" ".join(reasons))  # blocks the event loop, so it comes before any connection to a member
    async with members_with_code(address, check) as sender:
        for edit in check.edits:
            if edit.is_accepted:
                check.record.accept(edit.since, edit.id)
        await check.record.save(store)
        result = await _scan(backend, check, StateScan(check, goals, sender))
    _retire_schemas(check)
    await check.record.save(store)
    finished = (schema for subject, schema in check.schemas.items() if subject not in check.report.damaged)
    result.obsolete_upgrades = {str(schema.subject): schema.version for schema in finished if schema.upgrades}
    return result


async def _read_record(backend: ExportBackend, program: Cluster, accepted: Accepted) -> ProgramCheck:
    record = await SchemaRecord.read(schemas_in(backend))
    record.add_settings(accepted.settings)
    check = ProgramCheck(program, record, accepted.edits)
    owners = {subject.kind or subject.name for subject in (*check.schemas, *record.subjects)}
    for name in accepted.edits:
        if not is_named(name, owners):
            raise ConfigError(f"--accept: got {name!r}; expected a name from a warning, such as account.credits")
    defaults = {name for schema in check.schemas.values() for name in schema.defaults()}
    if unknown := sorted(set(accepted.settings) - defaults):
        raise ConfigError(f"--accept-setting: {unknown[0]!r} has no default; expected a name such as account.credits")
    return check


def _check_goals(check: ProgramCheck, goals: Goals) -> None:
    for edit in check.edits:
        if edit.is_accepted or edit.subject.role != "state":
            continue
        if goals.stores_defaults and edit.change.cause == "default" and not edit.is_rollback:
            raise ConfigError(
                f"--store-defaults would store the new default of {edit.name}. Deploy the old default first, or add "
                f"--accept {edit.name}"
            )
        if goals.erases and edit.change.cause == "renamed":
            raise ConfigError(
                f"--erase-removed would erase {edit.name}: {edit.change.consequence}. First {edit.remedy}"
            )


def _irreversible(check: ProgramCheck, goals: Goals) -> Iterator[str]:
    for subject, schema in check.schemas.items():
        if schema.version > min((one.oldest_version for one in check.record.of(subject)), default=1):
            yield f"Code without version {schema.version} of {subject} will not load it any more."
        elif any(moves_fields(one.schema.type, schema.type) for one in check.record.of(subject)):
            yield f"Code without the aliases of {subject} will not find its fields any more."
    if goals.erases:
        yield "Erased fields and states can be restored only from a backup."


async def _scan(backend: ExportBackend, check: ProgramCheck, states: StateScan) -> Result:
    await states.run(backend)
    work, report = WorkCheck(check), check.report
    workflows = await check_work(backend, RunChecker(check.program), work)
    outdated = {str(subject): count for subject, count in report.outdated.items() if count and subject.role == "state"}
    unchecked = list(_unchecked(check, states, work))
    return Result(states.grains, states.writes, report.findings, outdated, dict(report.removed), unchecked, workflows)


def _unchecked(check: ProgramCheck, states: StateScan, work: WorkCheck) -> Iterator[str]:
    for kind in sorted(states.kinds):
        if kind not in check.program.kinds or check.program.kinds[kind].class_with_states is None:
            yield f"{kind}: the program has no class that declares its state"
        elif not check.record.states_of(kind):
            yield (
                f"{kind}: no schema is recorded, so changed defaults, key types and enum values, renamed states and "
                "deleted upgrade functions can go unnoticed. A member records it when it starts"
            )
    yield from (f"{subject}: {reason}" for subject, reason in check.skipped.items())
    yield from (f"messages of type {name}: the program has no such class" for name in sorted(work.unknown_messages))


def _retire_schemas(check: ProgramCheck) -> None:
    """Remove the schemas of which no data remains, and accept the edits that have turned out to damage nothing."""
    record, report, damaged = check.record, check.report, check.report.damaged
    record.add(check.schemas.values())
    for subject in report.totals.keys() - damaged - set(record.subjects):
        if report.removed[str(subject)]:  # a removed state that is older than the record, and is known to be no rename
            siblings = {one.name for one in check.schemas if one[:2] == subject[:2]} | {subject.name}
            record.add([Schema(subject, ANY, siblings=tuple(sorted(siblings)))])
    for subject in record.subjects:
        current = check.schemas.get(subject)
        is_checked = subject not in check.skipped and (current is not None or subject.kind in check.program.kinds)
        has_old_data = report.outdated[subject] or report.removed[str(subject)]
        if is_checked and subject not in damaged and not has_old_data:
            record.retire(subject, current)
    for edit in edits_of(check.schemas, record):
        if edit.subject not in damaged:
            record.accept(edit.since, edit.id)
