"""Output and exit codes of all commands.

With `--json` standard output holds exactly one JSON value, also after an error; without it, tables for people. Logs and
progress go to standard error.

All that a cluster tells is printed by `say`, `table` and `show_json`: a customer's text in it can't steer the terminal.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Final, NoReturn, TypeVar

import structlog
from rich.console import Console, ConsoleOptions
from rich.table import Table
from rich.text import Text

from dbgrains.errors import DbgrainsError
from dbgrains.member_process import loop_factory
from dbgrains.testing.member_process import ProcessFailedError
from dbgrains.testing.redis_server import RedisServerError
from dbgrains.util.visible_text import one_line, one_line_of_json

EXIT_GOOD: Final = 0
EXIT_BAD_NEWS: Final = 1
"""Exit code when the command did its work and found a problem: no members, a broken promise, a failed check."""
EXIT_COULD_NOT_RUN: Final = 2
"""Exit code for a wrong argument, or when something is missing: Redis, a member, a permission."""
EXIT_INTERRUPTED: Final = 130
LOG_WIDTH: Final = 120
WIDTH_MAX: Final = 1_000
"""Width in which each table is measured."""

T = TypeVar("T")


def console(*, stderr: bool = False) -> Console:
    """The console for tables. Without a terminal its lines are wide, so that logs are not wrapped at 80 columns."""
    found = Console(stderr=stderr)
    return found if found.is_terminal else Console(stderr=stderr, width=LOG_WIDTH)


def carry_out(work: Callable[[], Coroutine[Any, Any, T]], *, as_json: bool) -> T:
    """Run the work of a command on an event loop. Errors end the process with a sentence instead of a traceback."""
    # What the library logs on the way is for when something goes wrong.
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(work())
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
    except (DbgrainsError, RedisServerError, ProcessFailedError, TimeoutError) as error:
        could_not_run(str(error) or type(error).__name__, type(error).__name__, as_json=as_json)


def could_not_run(text: str, kind: str, *, as_json: bool) -> NoReturn:
    """Print the reason and end the process."""
    if as_json:
        show_json({"error": {"type": kind, "text": text}})
    else:
        first, *others = text.splitlines() or [""]
        say(first, stderr=True)
        for line in others:  # indented, so that none of a quoted text looks like ours
            say(f"  {line}", stderr=True)
    sys.exit(EXIT_COULD_NOT_RUN)


def show_json(value: object, *, indent: int | None = 2) -> None:
    """Print a JSON value: that of a command, or one line of many."""
    print("\n".join(json_lines(value, indent=indent)), flush=True)


def json_lines(value: object, *, indent: int | None = 2) -> list[str]:
    return [one_line_of_json(line) for line in json.dumps(value, indent=indent, ensure_ascii=False).split("\n")]


def say(line: str, *, stderr: bool = False) -> None:
    console(stderr=stderr).print(plain(line), soft_wrap=True)


def plain(text: str) -> Text:
    """Text that is shown as it is: names in it may look like markup, or have signs that steer a terminal."""
    return Text(one_line(text))


class FittingTable:
    """Table that leaves out columns where the terminal is too narrow for all. Its cells are `plain`."""

    def __init__(self, title: str, columns: Sequence[str]) -> None:
        self._title = title
        self._columns = columns
        self._rows: list[Sequence[str | Text]] = []

    def add_row(self, *cells: str | Text) -> None:
        """Add a row; columns without a cell stay empty."""
        self._rows.append(cells)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Table]:
        whole = self._made(leave_out="")
        is_too_wide = console.measure(whole, options=options.update(max_width=WIDTH_MAX)).maximum > options.max_width
        yield self._made(leave_out="?") if is_too_wide else whole

    def _made(self, leave_out: str) -> Table:
        made = Table(title=plain(self._title), title_justify="left")
        kept = [place for place, name in enumerate(self._columns) if not leave_out or leave_out not in name[:2]]
        for place in kept:
            name = self._columns[place]
            made.add_column(name.lstrip("?>"), justify="right" if ">" in name[:2] else "left")
        for cells in self._rows:
            chosen = [cells[place] for place in kept if place < len(cells)]
            made.add_row(*(plain(cell) if isinstance(cell, str) else cell for cell in chosen))
        return made


def table(title: str, *columns: str) -> FittingTable:
    """Make a table. Columns whose names begin with > hold numbers; those with ? are left out on a narrow terminal."""
    return FittingTable(title, columns)


def short_id(member_id: str) -> str:
    """The id of a member as the dashboard shows it: `vm BAZ9`, the node and the end of its number."""
    node, dot, number = member_id.rpartition(".")
    return f"{node} {number[-4:]}" if dot else member_id


def counted(count: int, thing: str) -> str:
    """Format a number of things: 1 member, 1,200 members."""
    return f"{count:,} {thing}" if count == 1 else f"{count:,} {thing}s"
