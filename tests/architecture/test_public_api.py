"""`__all__` alone defines the exports of a package. The exports of `dbgrains` come from its stub."""

import ast
import importlib
import re
import tomllib
from collections import Counter

import pytest

import dbgrains
from tests.architecture.source import PACKAGE, ROOT, Source, listed, sources


@pytest.fixture(scope="module")
def with_all() -> list[Source]:
    """The modules that have `__all__`. Not a constant: reading all files takes a second, and each worker would."""
    return [source for source in sources(PACKAGE) if source.dunder_all() is not None]


def test_package_matches_stub():
    assert len(dbgrains.__all__) > 150
    assert [name for name in dbgrains.__all__ if not hasattr(dbgrains, name)] == []


def test_everything_in_all_exists(with_all: list[Source]):
    missing = [
        f"{source.name}: {name}"
        for source in with_all
        for name in source.dunder_all() or []
        if not hasattr(importlib.import_module(source.module), name)
    ]

    assert not missing, listed("not in the module:", missing)


def test_nothing_is_listed_twice(with_all: list[Source]):
    twice = [
        f"{source.name}: {name}"
        for source in with_all
        for name, count in Counter(source.dunder_all()).items()
        if count > 1
    ]

    assert not twice, listed("more than once in `__all__`:", twice)


def test_reexports_match_all(with_all: list[Source]):
    packages = [source for source in with_all if source.path.stem == "__init__"]

    differing = [
        f"{source.name}: {name}"
        for source in packages
        for name in sorted(_re_exported(source) ^ set(source.dunder_all() or []))
    ]

    assert packages
    assert not differing, listed("either not in `__all__`, or only there:", differing)


def test_public_names_are_type_checked():
    """The error classes have identical typed interfaces, except for those that carry data."""
    checked = "\n".join(path.read_text(encoding="utf-8") for path in sorted((ROOT / "tests" / "typing").glob("*.py")))
    words = set(re.findall(r"\w+", checked))

    unused = [name for name in dbgrains.__all__ if name not in words]

    assert [name for name in unused if not issubclass(getattr(dbgrains, name), dbgrains.DbgrainsError)] == []


def test_version_matches_distribution():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]

    assert dbgrains.__version__ == project["version"]


def _imports(source: Source) -> list[ast.ImportFrom]:
    """The imports of a package that re-export something, also those for type checkers only."""
    body = [
        node
        for statement in source.tree.body
        for node in (
            statement.body
            if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING"
            else [statement]
        )
    ]
    return [node for node in body if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("dbgrains")]


def _re_exported(source: Source) -> set[str]:
    """Public names that the package imports, defines or assigns."""
    imported = {alias.asname or alias.name for node in _imports(source) for alias in node.names}
    defined = {node.name for node in source.public_definitions()}
    public = {name for name in imported | defined if name == "__version__" or not name.startswith("_")}
    return public | _assigned(source)


def _assigned(source: Source) -> set[str]:
    """Public names that the package assigns itself, such as a version."""
    names = set()
    for node in source.tree.body:
        targets = (
            node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
        )
        names |= {target.id for target in targets if isinstance(target, ast.Name)}
    return {name for name in names if name == "__version__" or not name.startswith("_")} - {"__all__"}
