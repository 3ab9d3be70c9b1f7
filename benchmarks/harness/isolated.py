"""Runs each benchmark in a new process, so that neither its failure nor its garbage affects the next one."""

import asyncio
import logging
import multiprocessing
import sys
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

import structlog
import uvloop

from benchmarks.harness.catalog import Effort, load
from benchmarks.harness.report import Row

CLEANUP_S: Final = 20.0
"""Time that a benchmark has to stop after its timeout, before it is killed."""


def run_isolated(name: str, effort: Effort, timeout_s: float | None = None) -> list[Row] | None:
    """The rows of a benchmark, or None if it raised, timed out or crashed. Tracebacks go to stderr."""
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_child, args=(name, effort, timeout_s, sender), name=name)
    process.start()
    sender.close()
    with receiver:
        if timeout_s is not None and not receiver.poll(timeout_s + CLEANUP_S):
            process.kill()
        try:
            rows: list[Row] = receiver.recv()
        except EOFError:
            process.join()
            print(f"{name} failed with exit code {process.exitcode}", file=sys.stderr, flush=True)
            return None
    process.kill()  # the benchmark has cleaned up, and the exit handlers of some peers fail
    process.join()
    return rows


def _child(name: str, effort: Effort, timeout_s: float | None, results: Connection) -> None:
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )

    async def measure() -> list[Row]:
        try:
            async with asyncio.timeout(timeout_s) as limit:
                return await load(name)(effort)
        except TimeoutError:
            if limit.expired():
                sys.exit(f"{name} timed out after {timeout_s:.0f} s")
            raise

    with results, suppress(KeyboardInterrupt):
        results.send(uvloop.run(measure()))
