"""Which calls of a grain may interleave with which turns."""

import pytest

from dbgrains.core.grains.reentrancy import TurnDecision, TurnMode, admit

EXCLUSIVE, SHARED, FREE = TurnMode.EXCLUSIVE, TurnMode.SHARED, TurnMode.FREE
START, WAIT, CYCLE = TurnDecision.START, TurnDecision.WAIT, TurnDecision.CYCLE

CASES = [
    # mode, running turns, own turns in the chain, the kind allows chain reentrancy, other calls wait -> decision
    (EXCLUSIVE, {}, (), False, False, START),
    (EXCLUSIVE, {}, (), False, True, WAIT),
    (EXCLUSIVE, {1: EXCLUSIVE}, (), False, False, WAIT),
    (EXCLUSIVE, {1: SHARED}, (), False, False, WAIT),
    (EXCLUSIVE, {1: FREE}, (), False, False, START),
    (SHARED, {1: SHARED, 2: SHARED}, (), False, False, START),
    (SHARED, {1: SHARED}, (), False, True, WAIT),
    (SHARED, {1: EXCLUSIVE}, (), False, False, WAIT),
    (FREE, {1: EXCLUSIVE, 2: SHARED}, (), False, True, START),
    # the call comes from a turn of this grain
    (EXCLUSIVE, {1: EXCLUSIVE}, (1,), False, True, CYCLE),
    (EXCLUSIVE, {1: EXCLUSIVE}, (1,), True, True, START),
    (SHARED, {1: EXCLUSIVE}, (1,), False, True, CYCLE),
    (EXCLUSIVE, {1: SHARED}, (1,), False, True, CYCLE),
    (SHARED, {1: SHARED}, (1,), False, True, START),
    (EXCLUSIVE, {1: FREE, 2: EXCLUSIVE}, (1,), False, True, WAIT),
    (EXCLUSIVE, {1: FREE}, (1,), False, True, WAIT),
    (EXCLUSIVE, {1: FREE}, (1,), False, False, START),
    (EXCLUSIVE, {1: FREE, 2: EXCLUSIVE}, (1,), True, True, WAIT),
    (EXCLUSIVE, {1: FREE, 2: EXCLUSIVE}, (1, 2), True, True, START),
    # that turn has ended
    (EXCLUSIVE, {2: EXCLUSIVE}, (1,), True, True, WAIT),
    (EXCLUSIVE, {2: EXCLUSIVE}, (1,), False, False, WAIT),
]


@pytest.mark.parametrize(("mode", "running", "chain", "enter", "others", "expected"), CASES)
def test_admission_decisions(
    mode: TurnMode,
    running: dict[int, TurnMode],
    chain: tuple[int, ...],
    enter: bool,
    others: bool,
    expected: TurnDecision,
):
    assert admit(mode, running, chain, chain_may_enter=enter, others_wait=others) is expected


def test_exclusive_turns_overlap_only_in_call_chain():
    for mode in TurnMode:
        for other in TurnMode:
            alone = admit(mode, {1: other}, (), chain_may_enter=True, others_wait=False)
            assert (alone is START) == (FREE in (mode, other) or (mode is SHARED and other is SHARED))
