"""Thousands of storms over whole clusters, in parallel processes: part of `make sim`, or
`python -m tests.simulation.core.cluster.campaign --seeds 20000 --jobs 2`.

Prints a line per hundred seeds and process, a full report of the first failures, and how many there were.
"""

import sys

from tests.simulation.support.campaign import Block, campaign, storms
from tests.simulation.support.workload import storm_of


def run_block(seeds: range) -> Block:
    return storms(storm_of, seeds)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.core.cluster.campaign", description=__doc__, seeds=20_000))
