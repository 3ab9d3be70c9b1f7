"""The benchmarks of `make bench`, and how they fit into a few minutes on any machine."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from time import monotonic
from typing import Final

from benchmarks.harness.catalog import Effort

CORE: Final = {"local_request": 4, "remote_request": 9, "activation": 5, "lookups": 14, "pubsub": 10, "failover": 34}
"""The benchmarks that always run, each with the seconds that it takes with `EFFORT` on the published machine."""

FURTHER: Final = {"outbox": 5, "durable_http": 74, "workflows": 28}
"""The benchmarks that start only within `LIMIT_S`."""

EFFORT: Final = Effort(rounds=3, scale=0.2)

LIMIT_S: Final = 240.0
"""It leaves `make bench` time to install a fresh clone within five minutes."""

SHARE_MIN: Final = 0.25
"""Shorter rounds would mostly measure noise, and save little beside the time to start the processes."""


def plan(effort: Effort) -> Iterator[tuple[str, Effort]]:
    """Each benchmark, with rounds that are shortened as far as the time of the earlier ones suggests."""
    usual_s = CORE | FURTHER
    started, done_s = monotonic(), 0
    for name, own_s in usual_s.items():
        elapsed_s = monotonic() - started
        if name in FURTHER and elapsed_s >= LIMIT_S:
            _say(f"no time is left for {name}; run it with: make bench ARGS={name}")
            continue
        needed_s = (sum(usual_s.values()) - done_s) * (elapsed_s / done_s if done_s else 1)
        share = max(SHARE_MIN, (LIMIT_S - elapsed_s) / needed_s) if needed_s else 1
        if share < 1:
            _say(f"this machine is slow or busy, so the rounds of {name} are shortened to {share:.0%}")
        yield name, replace(effort, scale=effort.scale * min(1, share))
        done_s += own_s


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
