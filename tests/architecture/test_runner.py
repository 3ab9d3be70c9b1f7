"""`python -m tests` selects the right tier, and reruns only thorough tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.source import ROOT

pytestmark = pytest.mark.thorough

FAILS_ONCE = """
from pathlib import Path
import pytest

{mark}
def test_it():
    first = not Path("ran").exists()
    Path("ran").touch()
    assert not first
"""


def run(folder: Path, files: dict[str, str], *arguments: str) -> tuple[int, str]:
    """Run the tests of a project that consists of `files`; return the exit code and the output."""
    conftest = 'pytest_plugins = ["tiers"]\nimport hypothesis\nhypothesis.settings.register_profile("quick")'
    plugin = (ROOT / "tests" / "tiers.py").read_text(encoding="utf-8")
    for name, text in {"pytest.ini": "", "conftest.py": conftest, "tiers.py": plugin, **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-P", ROOT / "tests" / "__main__.py", "--workers", "0", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=150, process_group=0)
    return done.returncode, done.stdout


def test_make_test_reruns_nothing(tmp_path: Path):
    code, output = run(tmp_path, {"test_a.py": FAILS_ONCE.format(mark="")})

    assert code == 1
    assert output.splitlines()[-1].startswith("1 failed")


def test_only_passing_thorough_rerun_is_flaky(tmp_path: Path):
    flaky = FAILS_ONCE.format(mark="@pytest.mark.thorough")
    broken = "import pytest\n@pytest.mark.thorough\ndef test_it():\n    assert False"

    code, output = run(tmp_path, {"test_flaky.py": flaky, "test_broken.py": broken}, "--thorough")

    assert code == 1
    assert [line for line in output.splitlines() if "FLAKY" in line] == ["FLAKY test_flaky.py::test_it"]


def test_unreached_rerun_stays_failed(tmp_path: Path):
    exits = FAILS_ONCE.format(mark="@pytest.mark.thorough").replace("not first", "not first and os._exit(0)")
    broken = "import pytest\n@pytest.mark.thorough\ndef test_it():\n    assert False"

    code, _ = run(tmp_path, {"test_a.py": f"import os\n{exits}", "test_b.py": broken}, "--thorough")

    assert code == 1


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
        "tests/long/chaos/test_unmarked.py": test,
    }

    assert "1 passed" in run(tmp_path, files, "-x")[1]
    assert not (tmp_path / "imported").exists()
    assert "4 passed" in run(tmp_path, files, "--thorough")[1]
