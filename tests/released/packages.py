"""Take a released version from the git history, and run processes of it.

Without that history, a test that asks for a release is skipped. As a program, this module then fails.
"""

import io
import os
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import SkipTest  # pytest honors it, and members that import this module need not load pytest

ROOT = Path(__file__).parents[2]

COMMITS = {
    "0.1.0": "012d43895d3ac2fabbb8645a8b5f6e9cdf963995",
    "e41f445": "e41f4451a84556f4e1039fecf10a78888b070799",
    "0.2.0": "31beb793802a555d0a5fa2701b412310d49e6bc3",
    "0.3.0": "6ae1c092aa1c954ffcf5b5c82ccae13921bbe4bf",
    "0.4.0": "31cd4e8726060ea045a23e466773ca0aabb482f5",
    "0.5.0": "781b629d2c8130539f690b10496abe20e8e07cee",
    "0.6.0": "260d0d6b658cc787fda6ae41fbc9bb461f8f1ae5",
    "0.7.0": "8eae371d317f9868223d307d908f870d3afbe157",
    "0.8.0": "643c60ae9d5e47d076cbcff80908dc44f508e105",
    "0.9.0": "1f89f235a8e8662711df223d6458ba5e40483134",
    "0.10.0": "9c58720af1bbf1d7f12772177e57265dcaaa5774",
    "0.11.0": "e6b7a891142bda7f2dff8bad83ffec139f2ba589",
}

VERSIONS = list(COMMITS)
"""What has been released, by its version or its commit."""

PREVIOUS = VERSIONS[-1]
"""The only release whose members can share a cluster with those of the checkout."""

NO_HISTORY = "old releases come from the git history: use a full clone, or run `git fetch --unshallow`"

_PACKAGES = ROOT / ".matrix" / "released"

_SOURCES = ("CHANGELOG.md", "README.md", "docs", ":!docs/images", "protos", "tests/typing/protos")


def releases_since(version: str) -> list[str]:
    """That release and all later ones."""
    return VERSIONS[VERSIONS.index(version) :]


def has_history() -> bool:
    """False in a shallow clone that lacks a release, in a copy without `.git`, and without git itself."""
    try:
        _git("rev-list", "--no-walk", *COMMITS.values())
    except FileNotFoundError, subprocess.CalledProcessError:
        return False
    return True


def unpack(version: str, folder: Path) -> Path:
    """The source tree of `version`, below `folder`. Its package is shared between tests, so do not edit that."""
    tree = folder / f"dbgrains-{version}"
    _extract(version, _SOURCES if version == "0.1.0" else (*_SOURCES, "examples"), tree)
    with suppress(FileExistsError):
        (tree / "dbgrains").symlink_to(_package_of(version))
    return tree


def _package_of(version: str) -> Path:
    """Extracted once per checkout, because compiling a new copy takes each test several seconds of CPU time."""
    package = _PACKAGES / COMMITS[version] / "dbgrains"
    if not package.exists():
        package.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=_PACKAGES) as staging:
            _extract(version, ["dbgrains"], Path(staging))
            with suppress(OSError):  # another worker was faster
                Path(staging, "dbgrains").rename(package)
    return package.resolve(strict=True)


def _extract(version: str, paths: Sequence[str], tree: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(_git("archive", _commit_of(version), *paths))) as archive:
        archive.extractall(tree, filter="data")


def text_of(version: str, path: str) -> str:
    """Any file of the repository, as it was in `version`."""
    return _git("cat-file", "blob", f"{_commit_of(version)}:{path}").decode()


def environment_of(tree: Path) -> dict[str, str]:
    """The environment in which `import dbgrains` finds the package of `tree`, and `import tests` these tests."""
    # PYTHONSAFEPATH: otherwise the working folder comes first, and has the package of the checkout.
    return {"PYTHONPATH": os.pathsep.join([str(tree), str(ROOT)]), "PYTHONSAFEPATH": "1"}


def _commit_of(version: str) -> str:
    if not has_history():
        raise SkipTest(NO_HISTORY)
    return COMMITS[version]


def _git(*arguments: str) -> bytes:
    # Without --git-dir, a copy that lies inside another repository would use that one.
    return subprocess.run(["git", "--git-dir=.git", *arguments], cwd=ROOT, capture_output=True, check=True).stdout


if __name__ == "__main__":
    sys.exit(0 if has_history() else NO_HISTORY)
