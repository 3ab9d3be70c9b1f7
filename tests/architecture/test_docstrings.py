"""Every module and exported name has a docstring that can be read alone."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import dbgrains
from tests.architecture.source import PACKAGE, ROOT, Source, listed, sources

RIDDLE = re.compile(
    r"""(it|its|who|whom|whose|whoever|whatever|which|as|from|the\ same|others|those|these
    |(some|no|any|every)(body|one|thing))\b""",
    re.VERBOSE | re.IGNORECASE,
)
"""First words that make a reader look elsewhere for the subject."""

PERSON = re.compile(r"\b((some|no|any|every)(body|one)|who(so)?ever)\b", re.IGNORECASE)
"""Words that leave open which part of the system is meant: a peer, a caller, a member, a subscriber."""

ELSEWHERE = re.compile(r"\b(likewise|for the same reason|as above)\b", re.IGNORECASE)
"""Words that lean on another docstring, which an editor doesn't show."""

CORE = PACKAGE / "core"
FILE = re.compile(r"`([a-z_]+(?:/[a-z_0-9]+)+(?:\.[a-z]+)?)[`:]")
"""A file in backticks, such as `messaging/retry`, with or without its ending."""


def test_modules_are_documented():
    bare = [source.name for source in sources(PACKAGE, ROOT / "benchmarks") if not ast.get_docstring(source.tree)]

    assert not bare, listed("say in a docstring what the module is for:", bare)


def test_reference_entries_are_documented():
    exported = {(getattr(dbgrains, name).__module__, name) for name in dbgrains.__all__ if name != "__version__"}

    bare = [
        f"{source.name}:{node.lineno} {node.name}"
        for source in sources(PACKAGE)
        for node in source.public_definitions()
        if (source.module, node.name) in exported and not ast.get_docstring(node)
        if "overload" not in map(ast.unparse, node.decorator_list)  # the last definition has it
    ]

    assert not bare, listed("write a docstring:", bare)


def test_no_leading_pronoun():
    riddles = [
        f"{source.name}:{line} {text:.60}"
        for source in sources(PACKAGE)
        for line, text in _docstrings(source)
        if RIDDLE.match(text)
    ]

    assert not riddles, listed("write `True if ...`, `Time that ...`, `Return ...`, or name the subject:", riddles)


def test_acting_component_is_named():
    unnamed = [
        f"{source.name}:{line} {match.group()}"
        for source in sources(PACKAGE)
        for line, text in _docstrings(source)
        for match in PERSON.finditer(text)
    ]

    assert not unnamed, listed("write `peer`, `caller`, `member`, `subscriber`, ... instead:", unnamed)


def test_one_liner_is_self_contained():
    leaning = [
        f"{source.name}:{line} {text}"
        for source in sources(PACKAGE)
        for line, text in _docstrings(source)
        if "\n" not in text and ELSEWHERE.search(text)
    ]

    assert not leaning, listed("say it in this line:", leaning)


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


def _docstrings(source: Source) -> Iterator[tuple[int, str]]:
    """All docstrings with their lines, those of attributes and constants included."""
    for node in source.nodes:
        body = getattr(node, "body", None)
        for statement in body if isinstance(body, list) else ():
            match statement:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    yield statement.lineno, text
