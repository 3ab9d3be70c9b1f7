"""The Pythons of this machine."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

VERSIONS = ("3.15",)
"""The versions that pyproject.toml names."""


def interpreters() -> dict[str, str]:
    """A program for each version that is found. The others are named on standard output."""
    found = {version: python for version in VERSIONS if (python := interpreter(version))}
    for version in VERSIONS:
        if version not in found:
            print(f"CPython {version} is not on this machine, and is skipped", flush=True)
    return found


def interpreter(version: str) -> str | None:
    """A CPython of this version: on PATH, or one of pyenv's that no directory has chosen."""
    candidates = [shutil.which(f"python{version}")]
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    candidates += [str(path) for path in sorted(pyenv.glob(f"{version}.*/bin/python"), reverse=True)]
    for candidate in candidates:
        if candidate and answer(candidate, "import sys; print('%d.%d' % sys.version_info[:2])") == version:
            return answer(candidate, "import sys; print(sys.executable)")
    return None


def answer(python: str, program: str) -> str:
    """The output of a program."""
    done = subprocess.run([python, "-c", program], capture_output=True, text=True, check=False)
    return done.stdout.strip()
