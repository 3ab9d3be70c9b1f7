"""The list of benchmarks, and how much work they do."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.report import Row

NAMES: Final = (
    "local_request",
    "many_calls",
    "remote_request",
    "transports",
    "remote_peers",
    "gateway",
    "durable_http",
    "workflows",
    "steady_state",
    "long_workflows",
    "activation",
    "memory",
    "large_member",
    "large_topic",
    "large_database",
    "failover",
    "overload",
    "pubsub",
    "many_subscribers",
    "identity",
    "lookups",
    "handover",
    "gossip",
    "idle",
    "dashboard",
    "typed_calls",
    "traces",
    "states",
    "scaling",
    "find",
    "reminders",
    "outbox",
    "cheap_jobs",
    "backlog",
    "heavy_steps",
    "storage",
)


@dataclass(frozen=True)
class Description:
    """The parts of a benchmark's docstring: `Title: summary.` in the first line, then the method."""

    title: str
    summary: str
    method: str


def describe(name: str) -> Description:
    """Read the docstring of a benchmark without importing it, because its dependencies may be missing."""
    module = Path(__file__).with_name(f"{name}.py")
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


def question(name: str) -> Callable[[Effort], Awaitable[list[Row]]]:
    """The `rows` function of the benchmark `name`."""
    answer: Callable[[Effort], Awaitable[list[Row]]] = importlib.import_module(f"benchmarks.{name}").rows
    return answer
