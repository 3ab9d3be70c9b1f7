"""docs/figures.md: each question with its method and its figures.

`make bench ARGS="--page"` measures all of them, `make bench ARGS="states --page"` one, and leaves the others as they
are: a quiet quarter of an hour needn't come all at once. The last section is for commands that are no benchmarks, and
is written by hand.
"""

from __future__ import annotations

import importlib
import inspect
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from benchmarks.questions import NAMES
from benchmarks.report import Row, quantity

PAGE: Final = Path(__file__).parent.parent / "docs" / "figures.md"

_HEAD: Final = """\
# Figures

Each section names the command that measures it, and the machine. `make bench ARGS="--page"` writes all sections but the
last anew; those without a column for the floor were copied from the output of their command. The floor is the same work
by the bare parts underneath, measured alternately with ours: a machine's speed varies within an hour, the ratio hardly
does.
"""

_BY_HAND: Final = "What do other commands measure?"


def update(answers: Mapping[str, Sequence[Row]], machine: str) -> None:
    """Replace the sections of the questions that were asked."""
    sections = _sections(PAGE.read_text(encoding="utf-8")) if PAGE.exists() else {}
    for name, rows in answers.items():
        title, method = _question(name)
        sections[title] = "\n\n".join(filter(None, [method, _table(rows), f"`make bench ARGS={name}`, {machine}."]))
    titles = [*(_question(name)[0] for name in NAMES), _BY_HAND]
    parts = [f"## {title}\n\n{sections[title]}\n" for title in titles if title in sections]
    PAGE.write_text("\n".join([_HEAD, *parts]), encoding="utf-8")


def _question(name: str) -> tuple[str, str]:
    """The first line of a question's docstring, and the rest."""
    title, _, method = (inspect.getdoc(importlib.import_module(f"benchmarks.{name}")) or name).partition("\n")
    return title, method.strip()


def _sections(text: str) -> dict[str, str]:
    """The text below each heading."""
    parts = re.split(r"^## (.*)\n", text, flags=re.MULTILINE)
    return {title: body.strip() for title, body in zip(parts[1::2], parts[2::2], strict=True)}


def _table(rows: Sequence[Row]) -> str:
    lines = ["| | measured | floor | ratio | |", "|---|---:|---:|---:|---|"]
    for row in rows:
        floor = "" if row.floor is None else quantity(row.floor, row.unit)
        ratio = "" if row.ratio is None else f"{row.ratio:.2f}"
        lines.append(f"| {row.name} | {quantity(row.value, row.unit)} | {floor} | {ratio} | {row.note} |")
    return "\n".join(lines)
