"""`dbgrains migrate --schema-file`: compares the code with a file, and writes that file. It opens no database."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec.structs import replace

from dbgrains.api.cluster import Cluster
from dbgrains.cli.migrate.migration import Accepted
from dbgrains.cli.migrate.result import Result, print_details
from dbgrains.cli.output import say
from dbgrains.cli.program import load_cluster
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.report import Report
from dbgrains.migration.schemas.acceptance import Acceptance, check_accepted_names, check_setting_names
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.schema_file import SchemaFile, changed_subjects, notes_between, risks_between
from dbgrains.serialization.defaults import READABLE

SECOND_RUN_DELAY_S: Final = 1.0
"""So that `int(time.time())` has another value in the second run."""

SUBJECTS_NAMED_MAX: Final = 10


def compare_with_file(program: Cluster, program_name: str, path: Path, accepted: Accepted, *, writes: bool) -> Result:
    """With `writes`, replace the file, unless a finding is not accepted."""
    old, description = _read(path), describe(program, READABLE)
    check_setting_names(accepted.settings, description.schemas.values())
    check_accepted_names(accepted.names, (*old.schemas().values(), *description.schemas.values()))
    new = SchemaFile.of(description, [*old.settings, *accepted.settings])
    if changed_subjects(old, new) and (second_run := _describe_again(program_name, new.settings)) is not None:
        new = new.without_varying_defaults(second_run)

    risks, report = list(risks_between(old, new)), Report()
    acceptance = Acceptance(accepted.names, {risk.path for risk in risks})
    for risk in risks:
        if not acceptance.covers(risk):
            report.add(risk)
    if writes and not report.findings:
        newly_accepted = {f"{risk.path}: {risk.consequence}" for risk in risks if acceptance.covers(risk)}
        _write(path, replace(new, accepted=sorted({*old.accepted, *newly_accepted})))
    return Result(
        findings=report.findings,
        questions=report.questions,
        notes=list(notes_between(old, new)),
        unchecked=[f"{subject.path}: {reason}" for subject, reason in description.failures.items()],
        unrecorded=changed_subjects(old, new) if report.findings or not writes else [],
    )


def print_file_result(result: Result, path: Path) -> None:
    print_details(result)
    if not result.unrecorded:
        say(f"{path} matches the code.")
        return
    more = ", ..." if len(result.unrecorded) > SUBJECTS_NAMED_MAX else ""
    say(f"{path} differs from the code in: {', '.join(result.unrecorded[:SUBJECTS_NAMED_MAX])}{more}")
    if result.findings:
        say("Fix each finding or add --accept NAME for it, and write the file by running the command without --check.")
    else:
        say("Write the file by running the command without --check, and commit it.")


def _read(path: Path) -> SchemaFile:
    try:
        return SchemaFile.parse(path.read_text(encoding="utf-8-sig"))
    except FileNotFoundError:
        return SchemaFile()
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from error
    except ValueError as error:
        advice = "After a merge conflict, restore one side's version, and write it again"
        raise ConfigError(f"{path} is not a schema file of this release: {error}. {advice}") from error


def _write(path: Path, file: SchemaFile) -> None:
    """Replace the file in one step, so that a failure leaves the old one."""
    target = path.resolve()
    draft = target.with_name(f"{target.name}.{os.getpid()}.tmp")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        draft.write_text(file.text(), encoding="utf-8", newline="\n")
        draft.replace(target)
    except OSError as error:
        raise ConfigError(f"{path} can't be written: {error.strerror}") from error


def _describe_again(program_name: str, settings: list[str]) -> SchemaFile | None:
    """Import the program in another process, to see which defaults vary. None if it cannot be imported twice."""
    time.sleep(SECOND_RUN_DELAY_S)
    with TemporaryDirectory() as folder:
        output = Path(folder, "schema.json")
        command = [sys.executable, "-m", __name__, program_name, str(output), *settings]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        run = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        return _read(output) if run.returncode == 0 else None


def _second_run(program_name: str, output: str, *settings: str) -> None:
    _write(Path(output), SchemaFile.of(describe(load_cluster(program_name), READABLE), settings))


if __name__ == "__main__":
    _second_run(*sys.argv[1:])
