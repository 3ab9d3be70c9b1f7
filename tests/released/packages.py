"""Unpack a released version, and run processes of it."""

from __future__ import annotations

import os
import tarfile
from pathlib import Path

ROOT = Path(__file__).parents[2]

VERSIONS = ["0.1.0", "e41f445", "0.2.0", "0.3.0", "0.4.0", "0.5.0"]
"""What has been released, by its version or its commit."""

PREVIOUS = VERSIONS[-1]
"""The only release whose members can share a cluster with those of the checkout."""


def unpack(version: str, folder: Path) -> Path:
    """The source tree of `version`, below `folder`."""
    with tarfile.open(_archive(version)) as package:
        package.extractall(folder, filter="data")
    return folder / f"dbgrains-{version}"


def pages_with_python(version: str) -> list[str]:
    """The pages of its documentation that show Python, as paths in its source tree."""
    with tarfile.open(_archive(version)) as package:
        pages = [member for member in package if member.name.endswith(".md")]
        texts = {page.name.partition("/")[2]: package.extractfile(page) for page in pages}
        return sorted(name for name, text in texts.items() if text and b"```python" in text.read())


def modules_of(version: str) -> list[str]:
    """The names of its modules, without programs (`__main__`)."""
    with tarfile.open(_archive(version)) as package:
        paths = [Path(member.partition("/")[2]) for member in package.getnames()]
    modules = [path.with_suffix("") for path in paths if path.suffix == ".py" and path.parts[0] == "dbgrains"]
    names = [path.parent if path.name == "__init__" else path for path in modules if path.name != "__main__"]
    return sorted(".".join(path.parts) for path in names)


def environment_of(tree: Path) -> dict[str, str]:
    """The environment in which `import dbgrains` finds the package of `tree`, and `import tests` these tests."""
    # PYTHONSAFEPATH: otherwise the working folder comes first, and has the package of the checkout.
    return {"PYTHONPATH": os.pathsep.join([str(tree), str(ROOT)]), "PYTHONSAFEPATH": "1"}


def _archive(version: str) -> Path:
    return Path(__file__).with_name(f"dbgrains-{version}.tar.gz")
