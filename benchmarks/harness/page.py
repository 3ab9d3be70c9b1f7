"""The pages of results: those that help to choose and to size in the manual, and the rest in benchmarks/README.md."""

import textwrap
from collections.abc import Iterable, Sequence
from typing import Final

from benchmarks.harness.catalog import NAMES, describe
from benchmarks.harness.results import Run
from benchmarks.harness.tables import table, tables

IN_MANUAL: Final = (
    "remote_peers", "producer", "durable_http", "transfers", "members", "workflows", "outbox", "delays", "failover",
    "memory", "scaling",
)  # fmt: skip

SELECTION: Final = (
    *IN_MANUAL, "lookups", "pubsub", "gossip", "activation", "steady_state", "local_request", "remote_request",
    "long_workflows", "gateway", "states", "transports", "overload", "features", "features_on_redis", "on_postgres",
    "checkout", "tenants",
)  # fmt: skip
"""The published benchmarks, most important first."""

SIZING: Final = "## Sizing\n"
"""Starts the end of benchmarks/README.md, which is written by hand."""

_MANUAL_INTRODUCTION: Final = """\
# Benchmarks

These results help you to choose a system and to [size a cluster](../operations/sizing.md).
[More benchmarks](../../benchmarks/README.md) has those of identity lookups, pub/sub, gossip and local calls, and the
commands that repeat them all on your machine.

Callers, members and databases share two cores of one machine, so expect higher latencies on a real network. We wrote
the programs for all systems, and know dbgrains best. Compare figures only within a table, because the speed of that
machine varies.

A figure is the median of several rounds, in which the systems take turns. Its *spread* is half the range of those
rounds: treat a difference within the spreads as a tie. Every round is in
[`benchmarks/results.json`](../../benchmarks/results.json), the source of these tables and the README's chart."""

_DETAILS_INTRODUCTION: Final = """\
# More benchmarks

`make bench` gives an overview of your machine in a few minutes. It always runs the core: calls, activations, lookups,
topics and failover. On a slow machine it shortens their rounds, and says so. `make bench ARGS=--help` lists all
benchmarks, including those without published results.

`make bench-page` installs the other systems, and measures everything that is published. That needs an idle machine for
30 to 50 minutes. It writes `benchmarks/results.json`, and from that this page, the manual's
[benchmarks](../docs/reference/benchmarks.md) and the README's chart. With `ARGS=workflows` it repeats one section.

The manual's page has the notation and the [environment](../docs/reference/benchmarks.md#environment). A *baseline* is
defined by its section. A *ratio* is the median, over the rounds, of the result divided by the baseline."""

_QUICK: Final = "**This run used `--quick`, which only checks that the benchmarks work. Do not rely on its figures.**"


def manual_page(runs: Sequence[Run]) -> str:
    environment = f"## Environment\n\n{table(['Item', 'Value'], runs[0].environment.items())}"
    return "\n\n".join([_MANUAL_INTRODUCTION, *_sections(IN_MANUAL, runs), environment]) + "\n"


def details_page(runs: Sequence[Run], previous_page: str) -> str:
    """benchmarks/README.md, with the part of its `previous_page` that is written by hand."""
    names = [name for name in dict.fromkeys([*SELECTION, *NAMES]) if name not in IN_MANUAL]
    by_hand = "".join(previous_page.partition(SIZING)[1:])
    return "\n\n".join([_DETAILS_INTRODUCTION, *_sections(names, runs), by_hand]).rstrip() + "\n"


def _sections(names: Iterable[str], runs: Sequence[Run]) -> list[str]:
    return [_section(name, run, main=runs[0]) for name in names for run in runs if name in run.rows]


def _section(name: str, run: Run, *, main: Run) -> str:
    about = describe(name)
    differences = [
        f"{item}: {value}." for item, value in run.environment.items() if main.environment.get(item) != value
    ]
    parts = [
        f"## {about.title}",
        _wrapped(f"{about.summary} {about.method}"),
        f"Benchmark: `{name}`.",
        _QUICK if "--quick" in run.environment.get("Command", "") else "",
        tables(run.rows[name]),
        _wrapped(" ".join(["Measured separately.", *differences])) if run is not main else "",
    ]
    return "\n\n".join(filter(None, parts))


def _wrapped(text: str) -> str:
    """Wrap each paragraph that is not a list."""
    paragraphs = text.split("\n\n")
    wrapper = textwrap.TextWrapper(120, break_on_hyphens=False)
    return "\n\n".join(one if one.startswith("- ") else wrapper.fill(one) for one in paragraphs)
