"""Reads a package's lazy exports from its stub, so that type checkers and `__getattr__` share one list."""

from __future__ import annotations

import re
from importlib.resources import files


def exports_in_stub(package: str) -> dict[str, str]:
    """The module of each name, from the lines `from MODULE import NAME as NAME` in the package's `__init__.pyi`."""
    stub = (files(package) / "__init__.pyi").read_text(encoding="utf-8")
    return {name: module for module, name in re.findall(r"^from (\S+) import (\w+) as", stub, re.MULTILINE)}
