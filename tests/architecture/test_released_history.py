"""Without the git history, tests of old releases are skipped, and no release can be built."""

import shutil
import subprocess
from unittest import SkipTest

import pytest

from tests.long.matrix import release
from tests.released import packages


@pytest.fixture(params=["copy", "copy inside a repository", "clone without the releases", "no git"])
def _no_history(request, tmp_path, monkeypatch):
    monkeypatch.setattr(packages, "ROOT", packages.ROOT / "docs" if "inside" in request.param else tmp_path)
    if request.param == "no git":
        monkeypatch.setenv("PATH", str(tmp_path))
    elif "clone" in request.param and shutil.which("git"):
        subprocess.run(["git", "init", "--quiet", tmp_path], check=True)


@pytest.mark.usefixtures("_no_history")
def test_tests_skip_and_release_fails(tmp_path, capsys):
    with pytest.raises(SkipTest, match="git history"):
        packages.unpack(packages.PREVIOUS, tmp_path)

    assert release.main() == 2
    assert "git fetch --unshallow" in capsys.readouterr().out
