"""A campaign of seeded runs in parallel processes: its command line, progress and failure reports."""

import argparse
import gc
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from dbgrains.testing.simulation.storm import Storm, explain, run_storm
from tests.support.progress import say

BLOCK = 100
FULL_REPORTS_MAX = 3


@dataclass(kw_only=True)
class Block:
    """The results of a range of seeds that ran in one process, with a report for each failure."""

    seeds: int = 0
    answered: int = 0
    cpu_s: float = 0.0
    failures: list[str] = field(default_factory=list)


def measured(seeds: range, run: Callable[[int, Block], None]) -> Block:
    """Run each seed, and have it add to the block what it found."""
    # A third of the time went into looking for cycles among modules that stay, and objects that a seed still needs.
    gc.collect()  # `freeze` would keep the garbage of the block before for ever
    gc.freeze()
    gc.set_threshold(100_000, 20, 100)
    began, block = time.process_time(), Block(seeds=len(seeds))
    for seed in seeds:
        run(seed, block)
    block.cpu_s = time.process_time() - began
    return block


def storms(storm_of: Callable[[int], Storm], seeds: range) -> Block:
    """Run the storm of each seed; the first failures of a block get a full report."""

    def run(seed: int, block: Block) -> None:
        storm = storm_of(seed)
        report = run_storm(storm, seed)
        block.answered += report.answered
        if report.violations:
            whole = len(block.failures) < FULL_REPORTS_MAX
            text = explain(storm, report) if whole else str(report.violations[0])
            block.failures.append(f"--- seed {seed}\n{text}")

    return measured(seeds, run)


def answered_in(storm_of: Callable[[int], Storm], seeds: range) -> int:
    """How many calls were answered in these storms; raises AssertionError at the first violation."""
    answered = 0
    for seed in seeds:
        storm = storm_of(seed)
        report = run_storm(storm, seed)
        assert not report.violations, explain(storm, report)
        answered += report.answered
    return answered


def campaign(run_block: Callable[[range], Block], *, program: str, description: str | None, seeds: int) -> int:
    """Run the seeds given on the command line, `seeds` by default. Prints progress, and returns the exit code."""
    parser = argparse.ArgumentParser(prog=f"python -m {program}", description=description)
    parser.add_argument("--seeds", type=int, default=seeds, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="processes at a time")
    options = parser.parse_args()
    began, total = time.monotonic(), Block()
    with multiprocessing.Pool(options.jobs) as pool:
        for block in pool.imap_unordered(run_block, _blocks(options.first, options.seeds)):
            total.seeds += block.seeds
            total.answered += block.answered
            total.cpu_s += block.cpu_s
            total.failures += block.failures
            say(
                f"{total.seeds:6d} of {options.seeds} seeds, {total.answered} calls answered, "
                f"{total.cpu_s / total.seeds * 1e3:.0f} ms of CPU per seed, {time.monotonic() - began:.0f} s, "
                f"{len(total.failures)} failed"
            )
            for failure in block.failures:
                say(failure)
    verdict = f"FAILED: {len(total.failures)} broke a promise" if total.failures else "PASSED"
    say(f"{verdict}, {program}, {total.seeds} seeds from {options.first} in {time.monotonic() - began:.0f} s")
    return 1 if total.failures else 0


def _blocks(first: int, count: int) -> Iterator[range]:
    for start in range(first, first + count, BLOCK):
        yield range(start, min(start + BLOCK, first + count))
