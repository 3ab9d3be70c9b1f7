"""The docs as a website."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.architecture.source import ROOT, listed

MADE_FROM_OTHER_FILES = ["index.md", "reference.md"]
"""The pages that docs/site.py adds."""


def test_each_page_of_the_docs_is_in_the_menu_once_and_nothing_else_is():
    menu = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
    files = [page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")]

    there, shown = Counter(files + MADE_FROM_OTHER_FILES), Counter(_pages(menu))

    missing, surplus = sorted((there - shown).elements()), sorted((shown - there).elements())
    assert not missing, listed("add to `nav` in mkdocs.yml:", missing)
    assert not surplus, listed("in `nav` of mkdocs.yml, but no such file, or twice:", surplus)


def test_the_readme_names_the_pages_in_the_order_of_the_menu():
    menu = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
    groups = [(name, list(_pages(pages))) for entry in menu if isinstance(entry, dict) for name, pages in entry.items()]
    tables = re.findall(r"^\| ([\w ]+) \| \|\n\|---\|---\|\n((?:\|.*\n)+)", _more(), flags=re.MULTILINE)

    assert [name for name, _ in tables] == [name for name, _ in groups if name != "Inside"]
    for (name, pages), (_, table) in zip(groups, tables, strict=False):
        linked = [page for page in re.findall(r"\(docs/([\w./-]+\.md)\)", table) if page != "design/README.md"]
        assert linked == [page for page in pages if page != "reference.md"], name


@pytest.mark.thorough
def test_the_website_has_no_broken_link_and_a_reference_of_all_public_names(tmp_path: Path):
    built = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", tmp_path],
        cwd=ROOT, capture_output=True, text=True, timeout=170, check=False,
    )  # fmt: skip

    assert built.returncode == 0, built.stderr
    reference = (tmp_path / "reference.html").read_text(encoding="utf-8")
    assert all(f'id="dbgrains.{name}"' in reference for name in ("Cluster", "Grain", "Topics", "run"))


def _more() -> str:
    return (ROOT / "README.md").read_text(encoding="utf-8").partition("## More\n")[2]


def _pages(menu: object) -> Iterator[str]:
    """The pages of a menu and of the menus within it."""
    match menu:
        case str():
            yield menu
        case list() | dict():
            for entry in menu.values() if isinstance(menu, dict) else menu:
                yield from _pages(entry)
