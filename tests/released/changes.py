"""Read the tables of behavior.md, and check their programs. README.md has the rules."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.released.packages import releases_since

PROGRAMS = Path(__file__).with_name("programs")
CHECKOUT = "checkout"

_ENTRY = re.compile(r"`(?P<file>[\w-]+\.py)`(, (?P<mark>security fix|corrected result|restores (?P<restored>\S+)))?")
_TABLE_HEAD = re.compile(r"^\|[-:| ]+\|\n|^\| If you \|.*\n", re.MULTILINE)


@dataclass(frozen=True)
class Change:
    """One program of a row."""

    program: Path
    before: str
    """The last release without the change."""
    mark: str | None
    """Why the output may differ from that of `before`."""
    restored: str | None


@dataclass(frozen=True)
class Outcome:
    """How a program ended."""

    output: str
    error: str | None = None
    """Its stderr, if it failed."""


def changes_in(notes: str, folder: Path = PROGRAMS) -> list[Change]:
    """The programs of all rows since 0.6.0. Earlier tables have none."""
    changes = []
    for release in releases_since("0.6.0"):
        tables = _section(notes, f"From {release}")
        for row in re.findall(r"^\|.*", _TABLE_HEAD.sub("", tables), re.MULTILINE):
            for text in row.rstrip().removesuffix("|").rpartition("|")[2].split(";"):
                entry = _ENTRY.fullmatch(text.strip())
                assert entry, f"this row names no program, or has an unknown mark (see tests/released/README.md): {row}"
                changes.append(Change(folder / entry["file"], release, entry["mark"], entry["restored"]))
    return changes


def check(change: Change, run_on: Callable[[str], Outcome]) -> None:
    """Compare the program's outcomes. `run_on` takes a version or `CHECKOUT`."""
    now = run_on(CHECKOUT)
    assert now.error is None, f"the program fails on the checkout:\n{now.error}"
    assert now.output, "the program prints nothing"
    if change.mark is None:
        _check_same(now, run_on(change.before), change.before)
        return
    expected = change.program.with_suffix(".txt")
    assert expected.exists(), f"a marked row needs {expected.name}, with the right output. It is now:\n{now.output}"
    _check_same(now, Outcome(expected.read_text(encoding="utf-8")), expected.name)
    if change.restored:
        _check_same(now, run_on(change.restored), change.restored)
    assert run_on(change.before) != now, f"{change.before} prints the same, so the program does not show the change"


def _check_same(now: Outcome, other: Outcome, source: str) -> None:
    assert other.error is None, f"the program fails on {source}:\n{other.error}"
    assert now == other, f"the output differs from {source}:\n{other.output}\nThe checkout prints:\n{now.output}"


def _section(text: str, title: str) -> str:
    found = re.search(rf"^## {re.escape(title)}.*?(?=^## |\Z)", text, re.MULTILINE | re.DOTALL)
    assert found, f"behavior.md lacks a section '## {title}'"
    return found[0]
