"""The packages of a release: python -m tests.long.matrix.release (or: make release)

Nothing is published: the program ends with what is left to a person. It builds twice, in two folders, and compares.
"""

import hashlib
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.long.matrix import packages
from tests.released.packages import NO_HISTORY, has_history

ROOT = Path(__file__).parents[3]
DIST = ROOT / "dist"


def main() -> int:
    """Build, check and describe the version in pyproject.toml; the exit code."""
    if not has_history():
        print(f"the compatibility tests cannot run here, because {NO_HISTORY}")
        return 2
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    notes = notes_of(version, (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    if changed := _git("status", "--porcelain"):
        print(f"commit or remove these first, for packages are made of the last commit:\n{changed}")
        return 2
    if notes is None:
        print(
            f"CHANGELOG.md has no section '## [{version}] - YYYY-MM-DD', with the version of pyproject.toml: write it"
        )
        return 2
    if _git("tag", "--list", f"v{version}"):
        print(f"v{version} was released before: raise the version in pyproject.toml")
        return 2

    DIST.mkdir(exist_ok=True)
    for file in DIST.iterdir():
        file.unlink()
    sums = [_build(DIST), _build(None)]
    if sums[0] != sums[1]:
        print(f"two builds of one commit differ:\n{sums[0]}\n{sums[1]}")
        return 1
    if failed := packages.main(DIST):
        return failed
    (DIST / "SHA256SUMS").write_text(
        "".join(f"{digest}  {name}\n" for name, digest in sums[0].items()), encoding="utf-8"
    )
    (DIST / "notes.md").write_text(notes, encoding="utf-8")
    print(f"""
dbgrains {version} is in dist/: wheel, source package, SHA256SUMS, notes.md. Left to you:

  make ci                                       on this commit, if it hasn't passed yet
  git tag -s v{version} && git push origin v{version}
  python -m twine upload dist/*.whl dist/*.tar.gz
  a release in the repository, with the text of dist/notes.md and the files of dist/""")
    return 0


def notes_of(version: str, changelog: str) -> str | None:
    """The section of a version, without its heading; None if there is none with a date."""
    section = re.search(
        rf"^## \[{re.escape(version)}\] - \d{{4}}-\d\d-\d\d\n(.*?)(?=^## |\Z)",
        changelog,
        flags=re.MULTILINE | re.DOTALL,
    )
    return section and section[1].strip() + "\n"


def _build(folder: Path | None) -> dict[str, str]:
    """Build the last commit in a new clone; the SHA-256 of each file by its name."""
    with tempfile.TemporaryDirectory(prefix="dbgrains-release-") as home:
        checkout = Path(home) / "checkout"
        subprocess.run(["git", "clone", "--quiet", str(ROOT), str(checkout)], check=True)
        built = packages.build(checkout, folder or Path(home) / "dist")
        return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in sorted(built.glob("dbgrains*"))}


def _git(*command: str) -> str:
    return subprocess.run(["git", *command], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    sys.exit(main())
