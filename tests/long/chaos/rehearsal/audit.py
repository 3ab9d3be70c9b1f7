"""Compares every stored grain, run and key of the savers with what the rehearsal's events must have left."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from msgspec import msgpack

from dbgrains.workflows.records import Record
from tests.long.chaos.rehearsal.savers import Cohorts
from tests.long.chaos.rehearsal.stored import Stored

WAITING = "waiting"

VERSION_2 = b"\xc1dbgrains\x00\x02"
"""The prefix of a stored value whose type has that version, by docs/design/formats.md."""


class SavingsAudit:
    def __init__(self, cohorts: Cohorts) -> None:
        self._bookings = {str(number): ["opening"] for number in cohorts.everyone}
        self._key_counts = Counter[str]()
        self._runs = defaultdict[str, dict[str, str]](dict)
        """By kind and identity, the result of each run, or `WAITING`."""
        self._notices = len(cohorts.statements["live"])

        self._expect_runs("welcome", cohorts.welcome)
        self._expect_runs("interest", cohorts.interest)
        self._expect_bookings(cohorts.interest, "interest")
        self._expect_runs("statement", cohorts.statements["live"], key="live")
        for key, numbers in cohorts.statements.items():
            self._expect_bookings(numbers, f"{key} deposit", has_key=key == "live")
        self._expect_bookings(chain(*cohorts.old_loans, *cohorts.new_loans), "application")
        self._expect_bookings(chain(*cohorts.new_loans), "fee")
        self._expect_bookings(cohorts.rollback_loans, "application")
        self._expect_bookings(cohorts.rollback_loans, "payout")
        self._expect_runs("loan", cohorts.rollback_loans)
        for *approved, never in (cohorts.old_loans, cohorts.new_loans):
            self._expect_bookings(chain(*approved), "payout")
            self._expect_runs("loan", chain(*approved))
            self._runs["saver.loan"] |= {f"{number}/only": WAITING for number in never}

    def expect_booking(self, number: int, reason: str) -> None:
        """Add an acknowledged booking without a key, for a saver that has no runs."""
        self._expect_bookings([number], reason, has_key=False)

    def violations(self, stored: Stored) -> list[str]:
        found = self.expiry_violations(stored)
        numbered = {
            saver: [{"number": number, "reason": reason} for number, reason in enumerate(reasons)]
            for saver, reasons in self._bookings.items()
        }
        bookings = {saver: _converted(value) for saver, value in stored.values("saver", "").items()}
        found += _differences("bookings of saver", numbered, bookings)
        for kind, expected in self._runs.items():
            outcomes = {run: _outcome(record) for run, record in stored.values(kind, "record").items()}
            found += _differences(f"run of {kind}", expected, outcomes)
        return found

    def expiry_violations(self, stored: Stored) -> list[str]:
        """The expired data that is still stored, and the live data that is not."""
        live, found = self._runs["saver.statement"].keys(), stored.grains("saver.statement")
        return [
            *(f"expired run still stored: {run}" for run in found - live),
            *(f"live run deleted: {run}" for run in live - found),
            *_differences("keys of saver", self._key_counts, stored.key_counts("saver")),
            *_differences("messages of", {"notices": self._notices}, {"notices": stored.message_count("notices")}),
        ]

    def __str__(self) -> str:
        runs = sum(map(len, self._runs.values()))
        return f"{len(self._bookings):,} savers with {runs:,} runs and {self._key_counts.total():,} keys"

    def _expect_runs(self, workflow: str, numbers: Iterable[int], key: str = "only") -> None:
        self._runs[f"saver.{workflow}"] |= {f"{number}/{key}": f"letter {number}" for number in numbers}

    def _expect_bookings(self, numbers: Iterable[int], reason: str, *, has_key: bool = True) -> None:
        """A workflow's call stores a key for seven days."""
        for saver in map(str, numbers):
            self._bookings[saver].append(reason)
            if has_key:
                self._key_counts[saver] += 1


def unconverted_savers(stored: Stored) -> set[str]:
    """The savers whose bookings are still stored in version 1."""
    return {saver for saver, value in stored.values("saver", "").items() if not value.startswith(VERSION_2)}


def _converted(value: bytes) -> object:
    return msgpack.decode(value.removeprefix(VERSION_2)) if value.startswith(VERSION_2) else f"unconverted {value!r}"


def _outcome(stored: bytes) -> str:
    record = msgpack.decode(stored, type=Record)
    return msgpack.decode(record.ending.payload) if record.state == "done" else record.state


def _differences(subject: str, expected: Mapping[str, object], found: Mapping[str, object]) -> Iterator[str]:
    for name in sorted(expected.keys() | found.keys()):
        if expected.get(name) != found.get(name):
            yield f"{subject} {name}: expected {expected.get(name)}, found {found.get(name)}"
