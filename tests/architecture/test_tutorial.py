"""The files that a reader assembles from the tutorial pass the tutorial's own tests."""

import re
import subprocess
import sys

from tests.architecture.pages import examples
from tests.architecture.source import ROOT

PAGE = ROOT / "docs" / "tutorial" / "service.md"


def test_the_service_passes_its_tests(tmp_path):
    *service, tests = (block.text for block in examples(PAGE))
    [imports] = re.findall(r"`(from tickets import .*?)`", PAGE.read_text(encoding="utf-8"))
    (tmp_path / "tickets.py").write_text("\n".join(service), encoding="utf-8")
    (tmp_path / "test_tickets.py").write_text(f"{imports}\n{tests}", encoding="utf-8")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, env={}, capture_output=True, text=True, check=False
    )

    assert "3 passed" in done.stdout, done.stdout + done.stderr
