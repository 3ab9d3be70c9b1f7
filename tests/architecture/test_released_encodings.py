"""Bytes and digests are stored and compared, so a value must keep those that it had in 0.6.0."""

import os
import re
import subprocess
import sys
from itertools import batched

import pytest

from tests.released.packages import PREVIOUS, ROOT, environment_of, unpack

pytestmark = pytest.mark.slow

COUNT = 150

ERROR = re.compile(r"'\w+Error'")
NOT_DECODED = re.compile(r"'TypeError'\)$")


def outcomes_in(tree, module, *arguments):
    done = subprocess.run(
        [sys.executable, "-m", f"tests.released.{module}", *map(str, arguments)],
        env=os.environ | environment_of(tree) | {"PYTHONHASHSEED": "0"},  # sets are encoded in their own order
        stdout=subprocess.PIPE, text=True, timeout=55, check=True,
    )  # fmt: skip
    return done.stdout.splitlines()


@pytest.mark.parametrize("version", ["0.6.0", PREVIOUS])
def test_random_values_keep_their_bytes_and_digests(version, seed, tmp_path):
    released = outcomes_in(unpack(version, tmp_path), "random_values", seed, COUNT)

    current = outcomes_in(ROOT, "random_values", seed, COUNT)

    for lines in batched(zip(released, current, strict=True), len(released) // COUNT, strict=True):
        if readable := [(old, now) for old, now in lines if NOT_DECODED.search(old) and not NOT_DECODED.search(now)]:
            # The release failed each call with this value, so only its bytes can be stored.
            assert all(now.startswith(NOT_DECODED.sub("", old)) or now == "'Refused'" for old, now in readable)
            continue
        for before, now in lines:
            has_become_encodable = ERROR.fullmatch(before) and not ERROR.fullmatch(now)
            assert now == before or has_become_encodable or now == "'Refused'"
    assert current.count("'Refused'") < len(current) / 10
    assert sum("Error" not in line for line in released) > len(released) / 2


def test_newer_types_load_in_both_directions_and_keep_their_schemas(tmp_path):
    def stored_and_schemas(tree, stored=()):
        return zip(*(line.split(" ", 1) for line in outcomes_in(tree, "newer_types", *stored)), strict=True)

    tree = unpack("0.11.0", tmp_path)
    old_bytes, old_schemas = stored_and_schemas(tree)

    new_bytes, new_schemas = stored_and_schemas(ROOT, old_bytes)
    stored_and_schemas(tree, new_bytes)

    assert new_schemas == old_schemas
    assert new_bytes[:2] == old_bytes[:2]  # the others are in a model, whose frozendicts pydantic has written
