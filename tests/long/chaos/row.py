"""Rows of the chaos table: an experiment, what was required, and what was seen."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from tests.long.chaos.member import CONSISTENT_HASH, DATABASE

Stand = Literal["redis", "redis with a file", "tls", "locks", "network", "sentinel", "redis cluster", "server only"]
"""What the processes of an experiment run on."""


@dataclass
class Finding:
    """One figure and whether it is as required."""

    what: str
    value: str
    required: str
    holds: bool
    in_each_row: bool = False
    """It is looked for whatever the fault is, so it is only worth saying when it does not hold."""

    def __str__(self) -> str:
        if self.required == self.value == "0":
            text = f"no {self.what}"
        elif self.required == self.value == "yes":
            text = self.what
        else:
            limit = f" ({self.required})" if self.required.startswith("≤") else ""
            text = f"{self.what}: {self.value}{limit}"
        return " ".join(text.replace("|", "\\|").split()) + ("" if self.holds else " **no**")


@dataclass
class Outcome:
    """What an experiment saw."""

    findings: list[Finding] = field(default_factory=list)

    def at_most(self, what: str, value: float, limit: float, unit: str = "s") -> None:
        """A figure with an upper limit."""
        self.findings.append(
            Finding(what, f"{value:.2f} {unit}".strip(), f"≤ {limit:.2f} {unit}".strip(), value <= limit)
        )

    def none_of(self, what: str, found: list[Any], *, in_each_row: bool = False) -> None:
        """Something that must not occur."""
        value = "0" if not found else f"{len(found)}: {found[0]!s:.200}"
        self.findings.append(Finding(what, value, "0", not found, in_each_row))

    def is_so(self, what: str, holds: bool, value: str = "") -> None:
        """A yes or no."""
        self.findings.append(Finding(what, value or ("yes" if holds else "no"), "yes", holds))

    def saw(self, what: str, value: str) -> None:
        """A figure without a limit."""
        self.findings.append(Finding(what, value, "-", holds=True))

    @property
    def holds(self) -> bool:
        return all(finding.holds for finding in self.findings)


@dataclass(frozen=True)
class Row:
    """One experiment. `number` is its place in the catalogue of faults."""

    number: str
    name: str
    stand: Stand
    run: Callable[[Any, Outcome], Awaitable[None]]
    keeps_state: bool = True
    """Whether acknowledged writes must survive it."""
    needs_records: bool = False
    """Whether it is about records of activations, which only the database lookup keeps."""
    needs_places: bool = False
    """Whether it needs a grain on a certain member, which the consistent-hash lookup can't give."""
    new_tasks: int = 0
    """Tasks that each member needs in addition afterwards."""

    def why_not_with(self, lookup: str) -> str:
        """The reason why there is no such fault with this lookup; empty if there is."""
        if self.needs_records and lookup != DATABASE:
            return "it keeps no records"
        return "it chooses the members itself" if self.needs_places and lookup == CONSISTENT_HASH else ""
