"""Reads a package's lazy exports from its stub, so that type checkers and `__getattr__` share one list."""

from __future__ import annotations

import re
from pathlib import Path


def exports_in_stub(init_file: str) -> dict[str, str]:
    """The module of each name, from the lines `from MODULE import NAME as NAME` in the package's `__init__.pyi`."""
    stub = Path(init_file).with_suffix(".pyi").read_text(encoding="utf-8")
    return {name: module for module, name in re.findall(r"^from (\S+) import (\w+) as", stub, re.MULTILINE)}
