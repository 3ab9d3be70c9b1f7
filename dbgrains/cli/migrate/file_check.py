"""`dbgrains migrate --schema-file`: compares the code with a file, and writes that file. It opens no database."""

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec.structs import replace

from dbgrains.cli.migrate.migration import Accepted
from dbgrains.cli.migrate.result import Result, print_details
from dbgrains.cli.output import say
from dbgrains.cli.program import load_cluster
from dbgrains.cluster.cluster import Cluster
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.report import Report
from dbgrains.migration.schemas.acceptance import Acceptance, check_accepted_names, check_setting_names
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Role
from dbgrains.migration.schemas.schema_file import SchemaFile, changed_subjects, notes_between, risks_between
from dbgrains.serialization.defaults import READABLE

SECOND_RUN_DELAY_S: Final = 1.0
"""So that `int(time.time())` has another value in the second run."""

SUBJECTS_NAMED_MAX: Final = 10


def compare_with_file(program: Cluster, program_name: str, path: Path, accepted: Accepted, *, writes: bool) -> Result:
    """Compare the code with the file at `path`. With `writes`, update the file unless a finding is not accepted."""
    in_file, description = _read(path), describe(program, READABLE)
    check_setting_names(accepted.settings, description.schemas.values())
    check_accepted_names(accepted.names, (*in_file.schemas().values(), *description.schemas.values()))
    in_code = SchemaFile.of(description, [*in_file.settings, *accepted.settings])
    if changed_subjects(in_file, in_code):  # perhaps only by a default such as `time.time()`
        in_code = _without_varying_defaults(in_code, program_name)

    risks = list(risks_between(in_file, in_code))
    acceptance = Acceptance(accepted.names, {risk.path for risk in risks})
    report = _report_of(risk for risk in risks if not acceptance.covers(risk))
    updates_file = writes and not report.findings
    if updates_file:
        accepted_now = {f"{risk.path}: {risk.consequence}" for risk in risks if acceptance.covers(risk)}
        _write(path, replace(in_code, accepted=sorted({*in_file.accepted, *accepted_now})))
    return Result(
        findings=report.findings,
        questions=report.questions,
        notes=list(notes_between(in_file, in_code)),
        unchecked=[f"{subject.path}: {reason}" for subject, reason in description.failures.items()],
        unrecorded=[] if updates_file else changed_subjects(in_file, in_code),
    )


def _report_of(risks: Iterable[Risk]) -> Report:
    """Without data, each risk is a finding or a question. It is accepted in the file, and not in the database."""
    report = Report()
    for risk in risks:
        finding = report.add(risk)
        finding.remedy = f"{risk.advice}. To accept it, write the file with --accept {shlex.quote(risk.path)}"
        if risk.subject.role is Role.METHOD:
            finding.consequence = f"in pending jobs of this method, if it has any: {risk.consequence}"
    return report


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


def _without_varying_defaults(file: SchemaFile, program_name: str) -> SchemaFile:
    """Import the program in another process, to see which defaults vary. If that fails, all count as constant."""
    time.sleep(SECOND_RUN_DELAY_S)
    with TemporaryDirectory() as folder:
        output = Path(folder, "schema.json")
        command = [sys.executable, "-m", __name__, program_name, str(output), *file.settings]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        run = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        return file.without_varying_defaults(_read(output)) if run.returncode == 0 else file


def _second_run(program_name: str, output: str, *settings: str) -> None:
    """The other process of `_without_varying_defaults`."""
    _write(Path(output), SchemaFile.of(describe(load_cluster(program_name), READABLE), settings))


if __name__ == "__main__":
    _second_run(*sys.argv[1:])
