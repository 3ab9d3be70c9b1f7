"""Tests are where CONTRIBUTING.md says that they are."""

import re
from pathlib import Path

import pytest

from tests.architecture.source import PACKAGE, ROOT, listed, sources

TESTS = ROOT / "tests"
OUTSIDE_THE_PACKAGE = {"benchmarks", "deploy", "examples"}
IMPORT = re.compile(r"^ *(?:from|import) tests\b(?:[^(\n]*\([^)]*|.*)", re.MULTILINE)


def folders_of_tests(parent: Path) -> set[Path]:
    return {path.parent.relative_to(parent) for path in parent.rglob("test_*.py")}


@pytest.mark.parametrize("level", ["unit", "conformance", "integration", "simulation", "multiprocess"])
def test_folders_follow_the_package(level):
    unknown = [
        f"tests/{level}/{folder}"
        for folder in sorted(folders_of_tests(TESTS / level))
        if not (PACKAGE / folder / "__init__.py").exists() and str(folder) not in OUTSIDE_THE_PACKAGE
    ]

    assert not unknown, listed("move these tests to a folder that is named after a package of dbgrains:", unknown)


def test_diagram_names_every_package():
    diagram = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("```mermaid")[2].partition("```")[0]
    named = {name for row in re.findall(r'<br>(.*)"', diagram) for name in re.findall(r"\w+", row)}

    in_core = {path.parent.name for path in PACKAGE.glob("core/*/__init__.py")}
    packages = {path.parent.name for path in PACKAGE.glob("*/__init__.py")}
    assert packages <= named <= packages | in_core


@pytest.mark.gate
def test_nothing_imports_a_test_module():
    imports = [
        f"{source.name}: {statement.strip()}"
        for source in sources(TESTS, ROOT / "benchmarks", ROOT / "examples")
        for statement in IMPORT.findall(source.path.read_text(encoding="utf-8"))
        if re.search(r"\b(test_|conftest\b)", statement)
    ]

    assert not imports, listed("move the shared code to a support module:", imports)


def test_contributing_lists_every_folder():
    page = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    table = page.partition("| Directory in `tests/` |")[2].partition("\n\n")[0]
    files = (path for path in (ROOT / "tests").glob("*/**/*") if path.suffix in (".py", ".go"))

    assert set(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == {
        path.relative_to(ROOT / "tests").parts[0] for path in files
    }
