"""Each docstring can be read alone. `make lint` runs this file; its name keeps it out of `make test`."""

import ast
import re
from collections.abc import Iterator

from tests.architecture.source import PACKAGE, Source, listed, sources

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


def _docstrings(source: Source) -> Iterator[tuple[int, str]]:
    """All docstrings with their lines, those of attributes and constants included."""
    for node in source.nodes:
        body = getattr(node, "body", None)
        for statement in body if isinstance(body, list) else ():
            match statement:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    yield statement.lineno, text
