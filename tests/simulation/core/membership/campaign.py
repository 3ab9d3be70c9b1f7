"""Thousands of storms in which members are wrong about each other, in parallel processes: part of `make sim`, or
`python -m tests.simulation.core.membership.campaign --seeds 20000 --jobs 2`.
"""

import sys

from tests.simulation.core.membership.random_faults import storm_of
from tests.simulation.support.campaign import Block, campaign, storms


def run_block(seeds: range) -> Block:
    return storms(storm_of, seeds)


if __name__ == "__main__":
    sys.exit(
        campaign(run_block, program="tests.simulation.core.membership.campaign", description=__doc__, seeds=20_000)
    )
