"""Every module and exported name has a docstring, and the files that they mention exist."""

import ast
import re

import pytest

import dbgrains
from tests.architecture.source import PACKAGE, ROOT, listed, sources

CORE = PACKAGE / "core"
FILE = re.compile(r"`([a-z_]+(?:/[a-z_0-9]+)+(?:\.[a-z]+)?)[`:]")
"""A file in backticks, such as `messaging/retry`, with or without its ending."""


@pytest.mark.gate
def test_modules_are_documented():
    bare = [source.name for source in sources(PACKAGE, ROOT / "benchmarks") if not ast.get_docstring(source.tree)]

    assert not bare, listed("say in a docstring what the module is for:", bare)


def test_reference_entries_are_documented():
    exported = {(getattr(dbgrains, name).__module__, name) for name in dbgrains.__all__ if name != "__version__"}
    modules = {module for module, _ in exported}

    bare = [
        f"{source.name}:{node.lineno} {node.name}"
        for source in sources(PACKAGE)
        if source.module in modules
        for node in source.public_definitions()
        if (source.module, node.name) in exported and not ast.get_docstring(node)
        if "overload" not in map(ast.unparse, node.decorator_list)  # the last definition has it
    ]

    assert not bare, listed("write a docstring:", bare)


def test_mentioned_files_exist():
    pages = [ROOT / "ARCHITECTURE.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs" / "design").glob("*.md")]
    texts = [*pages, *PACKAGE.rglob("*.py")]
    folders = {path.name for path in (*ROOT.iterdir(), *PACKAGE.glob("*"), *CORE.glob("*")) if path.is_dir()} - {
        "build"
    }

    lost = [
        f"{text.relative_to(ROOT)}: {name}"
        for text in texts
        for name in FILE.findall(text.read_text(encoding="utf-8"))
        if name.partition("/")[0] in folders and not _exists(name)
    ]

    assert not lost, listed("no such file:", lost)


def _exists(name: str) -> bool:
    places = (PACKAGE, CORE, ROOT, ROOT / "protos")
    return any((place / name).exists() or (place / f"{name}.py").exists() for place in places)
