"""A hundred thousand storms over the lookups without a database, in parallel processes: part of `make sim`, or
`python -m tests.simulation.lookups.campaign --seeds 100000 --jobs 2`.
Every twentieth seed is also run over whole clusters.
"""

import logging
import sys

import structlog

from dbgrains.testing.simulation.storm import explain, run_storm
from tests.simulation.lookups.clusters import storm_of
from tests.simulation.lookups.random_faults import storm
from tests.simulation.support.campaign import Block, campaign, measured
from tests.simulation.support.lookup_registry import LOOKUPS

CLUSTERS_EVERY = 20


def run(seed: int, block: Block) -> None:
    storm_run = storm(seed)
    block.answered += storm_run.answers.get("ok", 0)
    if storm_run.cluster.violations:
        lookup = list(LOOKUPS)[seed % len(LOOKUPS)]
        block.failures.append(
            f"--- seed {seed}, {lookup}: {storm_run.cluster.violations[:3]}, schedule: {storm_run.schedule}"
        )
    if seed % CLUSTERS_EVERY == 0:
        whole = storm_of(seed // CLUSTERS_EVERY)
        report = run_storm(whole, seed)
        block.answered += report.answered
        if report.violations:
            block.failures.append(f"--- seed {seed}, whole clusters\n{explain(whole, report)}")


def run_block(seeds: range) -> Block:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    return measured(seeds, run)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.lookups.campaign", description=__doc__, seeds=100_000))
