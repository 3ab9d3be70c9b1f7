"""The journal records of steps, waits and sleeps.

    @call <grain> <number> <step>               the result of a step, or the reason why it has none
    @call <grain> <number> <step> function      the name of the function that returned this result
    @call <grain> <number> <step> error         a failure of the step that the job caught
    @call <grain> <number> <step> cancelled     the job cancelled the step after so many seconds, and continued
    @call <grain> <number> <step> type          the type of a result whose function has no annotation
    @call <grain> <number> <step> nested        the step ran inside another one, so a replay may skip it
    @call <grain> <number> @wait <signal> <n>   the job's nth wait for a signal: open, or its outcome
    @call <grain> <number> @sleep <n>           its nth sleep

`step` is a name, followed by a number from its second use on. 0.2.0 reads only the first form, and prunes all of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from dbgrains.model.identity import encoded
from dbgrains.reminders.calls import CallId, job_of
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.receipts.job_journal import DONE, PREFIX, Journal, parse_name

if TYPE_CHECKING:
    from dbgrains.core.activation.turns.turn import Turn

WAIT_MARK: Final = "@"
"""Starts the keys of waits and sleeps. Step names are percent-encoded, so they cannot start with it."""

# The first byte of the record of a step or wait.
RESULT: Final = b"="
NO_RESULT: Final = b"!"
TIMED_OUT: Final = b"-"
_OPEN: Final = b"?"


class StepKey(NamedTuple):
    """Identifies a step in its job. The properties are the keys of its records."""

    name: str
    repetition: int

    @property
    def result(self) -> str:
        return f"{encoded(self.name)} {self.repetition}" if self.repetition else encoded(self.name)

    @property
    def function(self) -> str:
        return f"{self.result} function"

    @property
    def error(self) -> str:
        return f"{self.result} error"

    @property
    def cancelled(self) -> str:
        return f"{self.result} cancelled"

    @property
    def type(self) -> str:
        return f"{self.result} type"

    @property
    def nested(self) -> str:
        return f"{self.result} nested"

    def __str__(self) -> str:
        return repr(self.name[:40]) + (f" #{self.repetition + 1}" if self.repetition else "")


class OpenWait(msgspec.Struct, frozen=True):
    """A wait or sleep that has no outcome yet."""

    signal: str
    """Empty for a sleep."""
    since_us: int
    until_us: int
    job_version: int
    """The version of the job's entry that the last suspension replaces: see `reminders/job_steps/parking`."""

    def as_record(self) -> bytes:
        return _OPEN + msgspec.json.encode(self)

    @classmethod
    def from_record(cls, record: bytes, name: str) -> OpenWait:
        return decode_stored(msgspec.json.Decoder(cls), record[1:], f"the journal record {name!r}")


def is_open_wait(key: str, record: bytes) -> bool:
    return key.startswith(WAIT_MARK) and record.startswith(_OPEN)


def count_finished_steps(journal: Journal, job: CallId) -> int:
    return sum(key.endswith(" function") for key in journal.records.get(job, ()))


def steps_of(journal: Journal, job: CallId) -> list[str]:
    """The keys of a job's finished steps, except the nested ones, which a replay may skip."""
    records = journal.records.get(job, {})
    return [key for key in records if f"{key} function" in records and f"{key} nested" not in records]


def waits_of(journal: Journal, job: CallId) -> list[str]:
    """The keys of a job's waits and sleeps, open or ended."""
    return [key for key in journal.records.get(job, ()) if key.startswith(WAIT_MARK)]


def jobs_with_steps(stored: Mapping[str, bytes]) -> list[CallId]:
    """The jobs that have a step, wait or sleep in these values of a grain. Some may have ended."""
    records = (parse_name(name) for name in stored if name.startswith(PREFIX))
    return sorted({job for job, key in records if key != DONE})


def warn_of_skipped_records(journal: Journal, turn: Turn) -> None:
    """Warn if the job of `turn` has returned without reaching a wait or step that an earlier attempt reached."""
    records = journal.records
    job = job_of(turn.headers) if records else None
    if job is None or turn.job is None or records.get(job, {}).keys() <= {DONE}:
        return
    reached = () if turn.job.replay is None else turn.job.replay.reached
    if skipped := [key for key in (*waits_of(journal, job), *steps_of(journal, job)) if key not in reached]:
        warn_of_mistake(
            journal,
            turn,
            "replayed job returned before a recorded wait or step, and is now finished",
            {"skipped": skipped[0].removeprefix(WAIT_MARK)},
            help="a resumed job runs from the top: read state that may change in a step, and do not rename steps",
        )


def warn_of_mistake(journal: Journal, turn: Turn, event: str, details: Mapping[str, str], *, help: str) -> None:
    """Log a mistake in the method that `turn` runs, once."""
    context = journal.session.context
    about = {"identity": context.identity, **details}
    context.system.summary.warning_once(event, about, kind=context.kind, method=turn.method, help=help)
