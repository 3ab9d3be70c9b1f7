"""The demo's output: a live table for terminals, plain lines for logs, or nothing."""

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Protocol, Self

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dbgrains.demo.load import DemoReport

SPARKS: Final = " ▁▂▃▄▅▆▇█"
SPARKLINE_LENGTH: Final = 48
PLAIN_INTERVAL_S: Final = 1.0


@dataclass(frozen=True)
class MemberLine:
    name: str
    pid: int
    state: str
    counters: int
    calls_per_s: float


@dataclass(frozen=True)
class ScreenView:
    """A snapshot of the cluster, as the client sees it."""

    members: Sequence[MemberLine]
    calls_per_s: float
    latency_p50_s: float
    latency_p99_s: float
    waiting: int
    """Number of counters that have not responded since their member was killed."""


class Screen(Protocol):
    def tell(self, text: str) -> None:
        """Print a line of narration."""

    def show(self, view: ScreenView) -> None:
        """Show the current state."""

    def finish(self, report: DemoReport) -> None:
        """Print the results."""

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class SilentScreen:
    """Prints nothing, for `--json`."""

    def tell(self, text: str) -> None:
        """Show nothing."""

    def show(self, view: ScreenView) -> None:
        """Show nothing."""

    def finish(self, report: DemoReport) -> None:
        """Show nothing."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Show nothing."""


class PlainScreen(SilentScreen):
    """Prints the narration and one status line per second, for logs."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = self._shown = time.monotonic()

    def tell(self, text: str) -> None:
        line = f"[{time.monotonic() - self._started:5.1f} s] {text}"
        self._console.print(line, markup=False, highlight=False, soft_wrap=True)

    def show(self, view: ScreenView) -> None:
        if time.monotonic() - self._shown < PLAIN_INTERVAL_S:
            return
        self._shown = time.monotonic()
        members = ", ".join(
            f"{member.name} {member.counters}" if member.state == "alive" else f"{member.name} {member.state}"
            for member in view.members
        )
        self.tell(f"  {_pace(view)} | counters: {members}")

    def finish(self, report: DemoReport) -> None:
        self._console.print(_numbers(report))


class LiveScreen:
    """Shows a live table below the narration."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = time.monotonic()
        self._rates: deque[float] = deque(maxlen=SPARKLINE_LENGTH)
        self._live = Live(console=console, refresh_per_second=8, transient=True)

    def tell(self, text: str) -> None:
        line = Text(f"{time.monotonic() - self._started:6.1f} s  ", style="dim")
        self._console.print(line.append(text, style="bold not dim"))

    def show(self, view: ScreenView) -> None:
        self._rates.append(view.calls_per_s)
        table = Table(box=None, padding=(0, 2, 0, 0))
        for heading in ("member", "pid", "state", "counters", "calls/s"):
            table.add_column(heading, justify="left" if heading in ("member", "state") else "right", style="none")
        for member in view.members:
            alive = member.state == "alive"
            style = "" if alive else "red"
            pace = f"{member.calls_per_s:,.0f}" if alive else ""
            table.add_row(
                member.name, str(member.pid), member.state, str(member.counters) if alive else "", pace, style=style
            )
        highest = max(*self._rates, 1.0)
        tallest = len(SPARKS) - 1
        sparks = "".join(SPARKS[min(tallest, round(tallest * rate / highest))] for rate in self._rates)
        self._live.update(Group(Text(), table, Text(), Text(_pace(view)), Text(sparks, style="green")))

    def finish(self, report: DemoReport) -> None:
        self._live.stop()
        self._console.print(_numbers(report))

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._live.stop()


def _pace(view: ScreenView) -> str:
    text = (
        f"{view.calls_per_s:7,.0f} calls/s   p50 {1000 * view.latency_p50_s:.1f} ms   "
        f"p99 {1000 * view.latency_p99_s:.1f} ms"
    )
    return f"{text}   awaiting failover: {view.waiting}" if view.waiting else text


def _numbers(report: DemoReport) -> Table:
    table = Table(title="Results", title_justify="left", title_style="bold", show_header=False, box=None)
    table.add_column(style="dim")
    table.add_column()
    spread = ", ".join(f"{name} {count}" for name, count in sorted(report.spread.items()))
    table.add_row("members, counters", f"{report.members}, {report.counters}  ({spread})")
    table.add_row("increments acknowledged", f"{report.acknowledged:,}")
    table.add_row("calls/s", f"{report.calls_per_s:,.0f} over {report.seconds:.1f} s, including the outage")
    table.add_row("latency p50, p99", f"{report.latency_p50_ms:.1f} ms, {report.latency_p99_ms:.1f} ms")
    if report.first_back_s is not None and report.last_back_s is not None:
        table.add_row(
            "after SIGKILL",
            f"{report.back_elsewhere} of {report.counters_of_killed} counters of {report.killed} failed over, "
            f"the first after {report.first_back_s:.2f} s, the last after {report.last_back_s:.2f} s",
        )
    if report.given_up_s is not None and report.replaced_s is not None and report.healed_s is not None:
        table.add_row(
            "recovery",
            f"{report.killed} was blocked after {report.given_up_s:.2f} s; its replacement joined in "
            f"{report.replaced_s:.2f} s, and membership converged {report.healed_s:.2f} s later",
        )
    failed = ", ".join(f"{name} {count}" for name, count in sorted(report.errors.items())) or "none"
    table.add_row("failed calls", f"{failed} (may have run: {report.unknown}, did not run: {report.not_done})")
    if report.retries:
        table.add_row("retries with the same key", f"{report.retries:,}")
    table.add_row("sum of all counters", f"{report.sum_of_counters:,}")
    if report.discrepancies:
        table.add_row("lost or duplicated", Text("\n".join(report.discrepancies[:20]), style="bold red"))
    else:
        table.add_row("lost or duplicated", Text("none: every acknowledged increment is stored", style="bold green"))
    if unclean := {name: code for name, code in report.exit_codes.items() if code != 0}:
        table.add_row("unclean exits", Text(str(unclean), style="bold red"))
    return table
