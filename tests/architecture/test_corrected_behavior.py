"""Each program in tests/released/programs shows a fault of an earlier release, and prints the text beside it."""

import os
import re
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import binaries
from tests.released.packages import ROOT, environment_of

OUTPUTS = sorted((ROOT / "tests/released/programs").glob("*.txt"))


@pytest.mark.slow
@pytest.mark.parametrize("expected", OUTPUTS, ids=[one.stem for one in OUTPUTS])
def test_program_prints_its_text(expected, tmp_path):
    program = expected.with_suffix(".py")
    if binaries() is None and re.search("PostgresServer|django_on_postgres", program.read_text("utf-8")):
        pytest.skip("PostgreSQL is not installed")

    done = subprocess.run(
        [sys.executable, program], env=os.environ | environment_of(ROOT), cwd=tmp_path,
        capture_output=True, text=True, timeout=55, check=False,
    )  # fmt: skip

    assert (done.returncode, done.stdout) == (0, expected.read_text("utf-8")), done.stderr
