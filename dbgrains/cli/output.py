"""Output and exit codes of all commands.

With `--json`, stdout holds exactly one JSON value, even after an error. Otherwise it holds text and tables. Logs and
progress go to stderr.

Print all data from a cluster with `say`, `table` or `show_json`, which prevent terminal escape injection.
"""

import asyncio
import json
import logging
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Final, NoReturn

lazy import structlog
lazy from rich.console import Console, ConsoleOptions
lazy from rich.table import Table
lazy from rich.text import Text

from dbgrains.cli.streams import is_utf8
from dbgrains.concurrency.event_loop import loop_factory
from dbgrains.errors import AccessDeniedError, DbgrainsError
from dbgrains.util.visible_text import one_line, one_line_of_json
lazy from dbgrains.testing.member_process import ProcessFailedError
lazy from dbgrains.testing.redis_server import RedisServerError

EXIT_GOOD: Final = 0
EXIT_PROBLEM_FOUND: Final = 1
"""The command ran and found a problem, such as no members, lost data or a failed check."""
EXIT_COULD_NOT_RUN: Final = 2
"""The command could not run: an argument is invalid, or Redis, a member or a permission is missing."""
EXIT_INTERRUPTED: Final = 130
LOG_WIDTH: Final = 120
WIDTH_MAX: Final = 1_000
"""Width used to measure the natural size of a table."""


def console(*, stderr: bool = False) -> Console:
    """Return a Rich console. Without a terminal it is `LOG_WIDTH` wide, so that logs do not wrap at 80 columns."""
    found = Console(stderr=stderr)
    return found if found.is_terminal else Console(stderr=stderr, width=LOG_WIDTH)


def carry_out[T](
    work: Callable[[], Coroutine[Any, Any, T]], *, as_json: bool, if_denied: int = EXIT_COULD_NOT_RUN
) -> T:
    """Run a command's coroutine. Expected errors exit with a message instead of a traceback.

    `if_denied` is the exit code without permission. Commands that query all members use `EXIT_PROBLEM_FOUND`, as they
    do for any member that sends no report.
    """
    _log_only_errors()
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(work())
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
    except AccessDeniedError as error:
        _show_error(str(error), type(error).__name__, as_json=as_json)
        sys.exit(if_denied)
    except (DbgrainsError, RedisServerError, ProcessFailedError, TimeoutError) as error:
        could_not_run(str(error) or type(error).__name__, type(error).__name__, as_json=as_json)


def _log_only_errors() -> None:
    """Send the library's log to stderr, even if the application of `--program` has configured another target."""
    if "structlog" in sys.modules:  # it is slow to import, and gets no events otherwise
        structlog.configure(
            wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
            logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        )
    else:
        handler, library = logging.StreamHandler(), logging.getLogger("dbgrains")
        handler.setLevel(logging.ERROR)
        library.handlers, library.propagate = [handler], False


def could_not_run(text: str, kind: str, *, as_json: bool) -> NoReturn:
    """Print an error and exit with `EXIT_COULD_NOT_RUN`."""
    _show_error(text, kind, as_json=as_json)
    sys.exit(EXIT_COULD_NOT_RUN)


def _show_error(text: str, kind: str, *, as_json: bool) -> None:
    if as_json:
        show_json({"error": {"type": kind, "text": text}})
    else:
        first, *others = text.splitlines() or [""]
        say(first, stderr=True)
        for line in others:  # indented, so that quoted text cannot pose as our output
            say(f"  {line}", stderr=True)


def show_json(value: object, *, indent: int | None = 2) -> None:
    """Print a JSON value. `indent=None` prints a single line, for JSON Lines output."""
    print("\n".join(json_lines(value, indent=indent)), flush=True)


def json_lines(value: object, *, indent: int | None = 2) -> list[str]:
    """Format a JSON value for stdout. Unless that is in UTF-8, other characters than ASCII become JSON escapes."""
    text = json.dumps(value, indent=indent, ensure_ascii=not is_utf8(sys.stdout))
    return [one_line_of_json(line) for line in text.split("\n")]


def say(line: str, *, stderr: bool = False) -> None:
    console(stderr=stderr).print(plain(line), soft_wrap=True)


def plain(text: str) -> Text:
    """Return literal text, with markup disabled and control characters escaped."""
    return Text(one_line(text))


class FittingTable:
    """A table that omits optional columns on a narrow terminal. String cells are escaped with `plain`."""

    def __init__(self, title: str, columns: Sequence[str]) -> None:
        self._title = title
        self._columns = columns
        self._rows: list[Sequence[str | Text]] = []

    def add_row(self, *cells: str | Text) -> None:
        """Add a row. Missing trailing cells stay empty."""
        self._rows.append(cells)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Table]:
        whole = self._render(with_optional=True)
        is_too_wide = console.measure(whole, options=options.update(max_width=WIDTH_MAX)).maximum > options.max_width
        yield self._render(with_optional=False) if is_too_wide else whole

    def _render(self, *, with_optional: bool) -> Table:
        made = Table(title=plain(self._title), title_justify="left")
        # A column name starts with up to two markers: `?` for optional, and `>` for right-aligned.
        kept = [index for index, name in enumerate(self._columns) if with_optional or "?" not in name[:2]]
        for index in kept:
            name = self._columns[index]
            made.add_column(name.lstrip("?>"), justify="right" if ">" in name[:2] else "left", overflow="fold")
        for cells in self._rows:
            chosen = [cells[index] for index in kept if index < len(cells)]
            made.add_row(*(plain(cell) if isinstance(cell, str) else cell for cell in chosen))
        return made


def table(title: str, *columns: str) -> FittingTable:
    """Create a table. A `>` before a column name aligns it right, and a `?` makes it optional."""
    return FittingTable(title, columns)


def short_id(member_id: str) -> str:
    """Abbreviate a member ID like the dashboard does: the node name and the last four characters, as in `vm BAZ9`."""
    node, dot, number = member_id.rpartition(".")
    return f"{node} {number[-4:]}" if dot else member_id


def counted(count: int, thing: str) -> str:
    """Format a count with its noun: 1 member, 1,200 members."""
    return f"{count:,} {thing}" if count == 1 else f"{count:,} {thing}s"
