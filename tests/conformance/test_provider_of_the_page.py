"""The providers that docs/providers.md shows pass the suites, as the page says: its classes are collected here."""

from __future__ import annotations

import sys

import pytest

from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT

pytestmark = pytest.mark.thorough

PAGE = ROOT / "docs" / "providers.md"

_shown = empty_module("provider_of_the_page")
sys.modules[_shown.__name__] = _shown
for _block in examples(PAGE):
    if "SqliteRegistry" in _block.text or "FolderProvider" in _block.text:
        exec(compile("\n" * _block.line + _block.text, str(PAGE), "exec"), _shown.__dict__)

TestSqlite = _shown.TestSqlite
TestOrderOfSqlite = _shown.TestOrderOfSqlite
TestFolder = _shown.TestFolder
