"""Run the example as its README says, with each lookup and each transport."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    copy = shutil.copytree(Path(__file__).parent, tmp_path_factory.mktemp("example") / "cluster")
    subprocess.run([sys.executable, "-m", "dbgrains.codegen", "counter.proto"], cwd=copy, check=True)
    return copy


def run_example(folder, *flags):
    command = [sys.executable, "main.py", *flags]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            output, _ = process.communicate(timeout=180)  # also waits for the members, which share the pipe
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, output
    return output


@pytest.mark.parametrize("transport", ["native", "grpcio"])
@pytest.mark.parametrize(
    ("lookup", "lookup_class", "surviving_count"),
    [
        ("db", "DbIdentityLookup", 101),
        ("partition", "PartitionIdentityLookup", 0),
        ("hash", "ConsistentHashIdentityLookup", 0),
    ],
)
def test_grain_moves_after_kill(folder, lookup, lookup_class, surviving_count, transport):
    output = run_example(folder, "--lookup", lookup, "--transport", transport)

    before, after = (set(re.findall(r"Gossip: member (\S+)", part)) for part in output.split("kill -9"))
    (old_owner, old_token), (new_owner, new_token) = re.findall(r"owner (\S+), fencing token (\d+)", output)
    counts = [int(count) for count in re.findall(r"Count .*: (\d+)", output)]
    assert lookup_class in output
    assert before - after == {old_owner}
    assert new_owner in after
    assert int(new_token) > int(old_token)
    assert counts == [1, 101, surviving_count, surviving_count + 100]
