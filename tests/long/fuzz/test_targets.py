"""Runs each fuzz target on seeded mutations of its samples. The inputs are the same in every run."""

from random import Random

import pytest

from tests.long.fuzz.targets import TARGETS, TOKENS, Target
from tests.support.parameters import thorough_after_first


def mutated(sample, random):
    data = bytearray(sample)
    for _ in range(random.randint(1, 3)):
        start = random.randint(0, len(data))
        part = slice(start, start + random.choice([0, 1, 1, 1, 2, 8]))
        data[part] = random.choice([b"", random.randbytes(1), random.choice(TOKENS), data[part] * 2, data[part] * 5000])
    return bytes(data)


def findings(target, seed):
    random, found = Random(seed), {}
    for _ in range(500):
        data = mutated(random.choice(target.samples), random)
        try:
            target.accepts(data)
        except Exception as error:  # noqa: BLE001  every undocumented error is a finding
            found[data] = error
    return found


@pytest.mark.parametrize("name", TARGETS)
def test_samples_are_valid(name):
    assert all(map(TARGETS[name].accepts, TARGETS[name].samples))


@pytest.mark.parametrize("fixed_seed", thorough_after_first(range(4)))
@pytest.mark.parametrize("name", TARGETS)
def test_damaged_input_raises_only_documented_errors(name, fixed_seed):
    assert findings(TARGETS[name], fixed_seed) == {}


def test_undocumented_error_is_finding():
    frames = TARGETS["frames"]

    assert findings(Target(frames.parse, frames.samples, errors=()), seed=0)
