"""Generate docs/contents.md from the menu in mkdocs.yml, so that a checkout lists every page too."""

from collections.abc import Iterator
from typing import Any

import yaml

from tests.architecture.source import ROOT

DOCS = ROOT / "docs"
PAGE = DOCS / "contents.md"

INTRODUCTION = """# Contents

<!-- Generated from mkdocs.yml by `make docs`. -->"""

Menu = list[dict[str, Any]]
"""Each entry maps one title to a page or to a submenu."""


def render() -> str:
    menu = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
    sections = [(title, target) for entry in menu for title, target in entry.items() if isinstance(target, list)]
    return "\n\n".join([INTRODUCTION, *(f"## {title}\n\n" + "\n".join(_items(one)) for title, one in sections)]) + "\n"


def _items(menu: Menu, indent: str = "") -> Iterator[str]:
    for entry in menu:
        ((title, target),) = entry.items()
        if isinstance(target, list):
            yield f"{indent}- {title}"
            yield from _items(target, indent + "    ")
        elif path := _path(target):
            yield f"{indent}- [{title}]({path})"


def _path(page: str) -> str | None:
    """The page's file or directory, relative to docs/. None if only the website has that page."""
    found = (path for path in (page, f"../{page}", f"../{page.removesuffix('/README.md')}") if (DOCS / path).exists())
    return next(found, None)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
