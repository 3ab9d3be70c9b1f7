"""Runs a measurement in a new process, so that its memory and garbage collection are not shared with another.

For example, `python -m benchmarks.activations.garbage_collection 5000` measures, prints the results and exits.
"""

import logging
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import structlog
import uvloop

from dbgrains.testing.member_process import MemberProcess, announce


async def figures_of(module: str, count: int, *, timeout_s: float) -> dict[str, float]:
    """The figures that `module` measures with so many things, in another process."""
    async with await MemberProcess.start(module, str(count), ready_timeout_s=timeout_s) as process:
        return {name: float(value) for name, value in process.announcement.items()}


def say_figures(measure: Callable[[int], Coroutine[Any, Any, dict[str, float]]]) -> None:
    """Measure as the command line asks for; the end of a module that `figures_of` names."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    announce(**uvloop.run(measure(int(sys.argv[1]))))
