"""Bytes and digests are stored and compared, so a value must keep those that it had in 0.6.0."""

import os
import re
import subprocess
import sys

import pytest

from tests.released.packages import ROOT, environment_of, unpack

pytestmark = pytest.mark.slow

COUNT = 150

ERROR = re.compile(r"'\w+Error'")


def outcomes_in(tree, seed):
    done = subprocess.run(
        [sys.executable, "-m", "tests.released.random_values", str(seed), str(COUNT)],
        env=os.environ | environment_of(tree) | {"PYTHONHASHSEED": "0"},  # sets are encoded in their own order
        stdout=subprocess.PIPE, text=True, timeout=55, check=True,
    )  # fmt: skip
    return done.stdout.splitlines()


def test_random_values_keep_their_bytes_and_digests(seed, tmp_path):
    released = outcomes_in(unpack("0.6.0", tmp_path), seed)

    current = outcomes_in(ROOT, seed)

    for before, now in zip(released, current, strict=True):
        has_become_encodable = ERROR.fullmatch(before) and not ERROR.fullmatch(now)
        assert now == before or has_become_encodable or now == "'Refused'"
    assert current.count("'Refused'") < len(current) / 10
    assert sum("Error" not in line for line in released) > len(released) / 2
