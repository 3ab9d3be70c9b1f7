"""`python -m tests` selects the right tier, and reruns nothing."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.source import ROOT

pytestmark = pytest.mark.thorough

PROMISES = "tests/architecture/promises.toml"

FAILS_ONCE = """
from pathlib import Path
import pytest

@pytest.mark.{mark}
def test_it():
    first = not Path("ran").exists()
    Path("ran").touch()
    assert not first
"""


def run(folder: Path, files: dict[str, str], *arguments: str) -> tuple[int, str]:
    """Run the tests of a project that consists of `files`; return the exit code and the output."""
    conftest = 'pytest_plugins = ["tests.tiers"]\nimport hypothesis\nhypothesis.settings.register_profile("quick")'
    runner = {
        name: (ROOT / name).read_text("utf-8") for name in ("tests/__main__.py", "tests/gate.py", "tests/tiers.py")
    }
    setup = {"pytest.ini": "", "conftest.py": conftest, "tests/__init__.py": "", PROMISES: ""}
    for name, text in (setup | runner | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "tests", "--workers", "0", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=150, process_group=0)
    return done.returncode, done.stdout


@pytest.mark.parametrize(("mark", "tier"), [("smoke", []), ("thorough", ["--thorough"])])
def test_nothing_is_rerun(tmp_path: Path, mark, tier):
    code, output = run(tmp_path, {"test_a.py": FAILS_ONCE.format(mark=mark)}, *tier)

    assert code == 1
    assert output.splitlines()[-1].startswith("1 failed")


def test_each_case_is_in_one_tier_and_gate_has_one_per_database(tmp_path: Path):
    tests = """
import pytest

@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.slow), 1])
def test_has_quick_case(seed): pass

@pytest.mark.thorough
@pytest.mark.parametrize("case", ["redis-kill", "redis-pause", "postgres-kill", "postgres-pause"])
def test_promised(case): pass

@pytest.mark.thorough
def test_other(): pass
"""
    files = {"tests/test_a.py": tests, PROMISES: '[Calls]\n"In order" = ["test_has_quick_case", "test_promised"]'}

    quick, gate, nightly = (
        re.findall(r"::test_(.+)", run(tmp_path, files, "--collect-only", *tier)[1])
        for tier in ([], ["--gate"], ["--nightly"])
    )

    assert quick == ["has_quick_case[1]"]
    assert gate == ["promised[redis-kill]", "promised[postgres-kill]"]
    assert nightly == ["has_quick_case[0]", "promised[redis-pause]", "promised[postgres-pause]", "other"]


def test_mark_moves_only_the_quick_cases_to_the_gate(tmp_path: Path):
    tests = """
import pytest

@pytest.mark.gate
@pytest.mark.parametrize(
    "seed", [pytest.param(0, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.thorough), 2, 3]
)
def test_{name}(seed): pass
"""
    files = {
        **{f"tests/test_{name}.py": tests.format(name=name) for name in ("other", "promised")},
        PROMISES: '[Calls]\n"In order" = ["test_promised"]',
    }

    quick, gate, nightly, matrix, short_lease = (
        re.findall(r"::test_(.+)", run(tmp_path, files, "--collect-only", *tier)[1])
        for tier in ([], ["--gate"], ["--nightly"], ["-m", "only_slow", "-k", "other"], ["-m", "short_lease"])
    )

    assert quick == []
    assert gate == ["other[2]", "other[3]", "promised[2]", "promised[3]"]
    assert nightly == ["other[0]", "other[1]", "promised[0]", "promised[1]"]
    assert matrix == ["other[0]", "other[2]", "other[3]"]
    assert short_lease == ["other[1]", "promised[1]"]


def test_ctrl_c_waits_for_teardown_and_reports_failures(tmp_path: Path):
    tests = """
import os, signal, time
import pytest

@pytest.fixture
def server():
    yield
    time.sleep(1)  # longer than `subprocess.run` waits before it kills
    open("stopped", "w").close()

def test_broken():
    assert False

def test_interrupted(server):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    os.killpg(0, signal.SIGINT)
"""

    code, output = run(tmp_path, {"test_a.py": tests})

    assert code == pytest.ExitCode.INTERRUPTED
    assert (tmp_path / "stopped").exists()
    assert "FAILED test_a.py::test_broken" in output


def test_quick_tier_runs_smoke_and_groups_skips(tmp_path: Path):
    tests = """
import pytest

def test_thorough():
    assert False

@pytest.mark.smoke
@pytest.mark.parametrize("number", [1, 2])
def test_smoke(number):
    pytest.skip("no server")
"""

    code, output = run(tmp_path, {"tests/multiprocess/test_a.py": tests})

    assert code == 0
    assert "   2  no server" in output.splitlines()


def test_only_the_thorough_tier_imports_thorough_files(tmp_path: Path):
    test = "open('imported', 'w').close()\ndef test_it(): pass"
    files = {
        "test_quick.py": "import pytest\ndef test_it(): pass\n@pytest.mark.slow\ndef test_slow(): pass",
        "test_slow.py": f"import pytest\npytestmark = pytest.mark.slow\n{test}",
        "test_marked.py": f"import pytest\npytestmark = pytest.mark.thorough\n{test}",
        "test_listed.py": f"import pytest\npytestmark = [\n    pytest.mark.smoke,\n    pytest.mark.gate,\n]\n{test}",
        "tests/long/chaos/test_unmarked.py": test,
    }

    assert "1 passed" in run(tmp_path, files, "-x")[1]
    assert not (tmp_path / "imported").exists()
    assert "5 passed" in run(tmp_path, files, "--thorough")[1]
