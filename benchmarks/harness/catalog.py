"""The list of benchmarks, and how much work they do."""

import ast
import importlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.harness.report import Row

ROOT: Final = Path(__file__).parents[2]

SUBJECTS: Final = {
    "calls": (
        "local_request", "many_calls", "remote_request", "transports", "remote_peers", "typed_calls", "members",
        "overload", "features", "features_on_redis",
    ),
    "http": ("gateway", "durable_http", "transfers", "steady_state"),
    "workflows": ("workflows", "long_workflows", "backlog", "heavy_steps", "cluster_limit"),
    "jobs": ("reminders", "outbox", "delays", "tenants", "cheap_jobs"),
    "state": ("states", "values", "scaling", "find", "list_page", "storage", "on_postgres", "checkout"),
    "topics": ("producer", "pubsub", "many_subscribers", "large_topic"),
    "activations": (
        "activation", "memory", "large_member", "garbage_collection", "large_database", "identity", "lookups",
    ),
    "membership": ("failover", "shutdown", "stop_together", "handover", "scale_out", "gossip", "idle"),
    "observability": ("dashboard", "traces"),
}  # fmt: skip
"""The benchmarks in each package. A benchmark's name on the command line is the name of its module."""

_SUBJECT_OF: Final = {name: subject for subject, names in SUBJECTS.items() for name in names}
NAMES: Final = tuple(_SUBJECT_OF)


@dataclass(frozen=True)
class Description:
    """The parts of a benchmark's docstring: `Title: summary.` in the first line, then the method."""

    title: str
    summary: str
    method: str


def describe(name: str) -> Description:
    """Read the docstring of a benchmark without importing it, because its dependencies may be missing."""
    module = ROOT / "benchmarks" / _SUBJECT_OF[name] / f"{name}.py"
    source = module if module.exists() else module.with_name(name) / "__init__.py"
    first_line, _, method = (ast.get_docstring(ast.parse(source.read_bytes())) or "").partition("\n")
    title, summary = first_line.split(": ", 1)
    return Description(title, summary[0].upper() + summary[1:], method.strip())


@dataclass(frozen=True)
class Effort:
    """How much to measure; less is quicker and noisier."""

    rounds: int = 5
    scale: float = 1.0
    """Multiplies the operations per round."""

    peers: bool = False
    """Measure other actor libraries as well, those that are installed."""

    def operations(self, usual: int) -> int:
        """How many operations one round has."""
        return max(100, int(usual * self.scale))


def load(name: str) -> Callable[[Effort], Awaitable[list[Row]]]:
    """The `rows` function of the benchmark `name`."""
    module = importlib.import_module(f"benchmarks.{_SUBJECT_OF[name]}.{name}")
    rows: Callable[[Effort], Awaitable[list[Row]]] = module.rows
    return rows
