"""Edits generated workflows in mid-run, and checks the guide's table of edits.

* A safe edit changes no past outcome and blocks no run. Neither does its rollback.
* A blocking edit changes no past outcome, or else blocks the run until a rollback.
* The guide promises nothing for other edits, unless they are under `patched`.
"""

import sys
from copy import deepcopy
from random import Random

from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.campaign import Block, campaign, measured
from tests.simulation.workflows import editable_programs as programs
from tests.simulation.workflows.editable_programs import generate, source_of
from tests.simulation.workflows.offline_run import execute

SAFE = (
    programs.change_nothing,
    programs.change_duration,
    programs.change_all_durations,
    programs.add_jitter,
    programs.add_default_field,
    programs.add_under_patched,
)
BLOCKING = (
    programs.add_step,
    programs.remove_step,
    programs.add_timeout,
    programs.remove_timeout,
    programs.rename_signal,
    programs.add_required_field,
    programs.rename_functions,
)
UNDETECTED = (programs.add_sleep, programs.remove_sleep, programs.swap_statements, programs.swap_branches)


def interrupted_run(edit, draw):
    """A program, its edited copy, and an unfinished run of the original."""
    while True:
        old = generate(draw)
        new = deepcopy(old)
        try:
            edit(new, draw)
        except IndexError:
            continue
        run = execute(source_of(old), draw, inputs=draw.randint(3, 25))
        assert not run.problem, run.problem
        if not run.has_ended:
            return old, new, run


def difference(run, replay, program):
    """Describes how `replay` contradicts the past of `run`. Empty if it does not."""
    if replay.problem:
        return f"blocked: {replay.problem}"
    for node in program.walk():
        before, after = run.outcomes.get(node.id, []), replay.outcomes.get(node.id, [])
        if before != after[: len(before)]:
            return f"rewritten: statement {node.id} had {before}, and now has {after}"
    return ""


def violation_of(edit, seed):
    draw = Random(seed)
    old, new, run = interrupted_run(edit, draw)

    def replay(past, program):
        return difference(past, execute(source_of(program), draw, past.journal), program)

    edited = execute(source_of(new), draw, run.journal, inputs=draw.randint(1, 8))
    if edited.problem and edit not in SAFE:
        found = difference(run, execute(source_of(old), draw, edited.journal), old)
    else:
        found = difference(run, edited, new) or replay(edited, new)
        if edit in SAFE and edit is not programs.add_under_patched:  # the old code lacks what the patch has added
            found = found or replay(edited, old)
    return found and f"{found}\n{edit.__name__}, seed {seed}:\n{source_of(old)}\nbecame\n{source_of(new)}"


def run_block(seeds: range) -> Block:
    def run(seed: int, block: Block) -> None:
        edits = SAFE + BLOCKING
        block.answered += 1
        if violation := violation_of(edits[seed % len(edits)], seed):
            block.failures.append(violation)

    with quiet():
        return measured(seeds, run)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.workflows.edits", description=__doc__, seeds=10_000))
