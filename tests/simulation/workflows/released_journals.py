"""Prints journals of edited workflows with their replays: python -m tests.simulation.workflows.released_journals COUNT

Tests run it on a released package. Half of the runs have continued after their edit, so they mix two programs.
"""

import sys
from random import Random

import msgspec

from dbgrains.testing.simulation.storm import quiet
from tests.simulation.workflows.editable_programs import source_of
from tests.simulation.workflows.edits import BLOCKING, SAFE, UNDETECTED, interrupted_run
from tests.simulation.workflows.offline_run import execute


def source_and_replay(seed):
    draw = Random(seed)
    _, new, run = interrupted_run(draw.choice(SAFE + BLOCKING + UNDETECTED), draw)
    source = source_of(new)
    journal = execute(source, draw, run.journal, inputs=draw.choice((0, 5))).journal
    return source, execute(source, Random(seed), journal)


if __name__ == "__main__":
    with quiet():
        sys.stdout.buffer.write(msgspec.json.encode([source_and_replay(seed) for seed in range(int(sys.argv[1]))]))
