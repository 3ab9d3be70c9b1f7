"""Generate docs/reference/api/essentials.md, which explains the API's labels, from docs/api.yml."""

import inspect
import os
import pkgutil
from collections.abc import Iterator

import yaml

from tests.architecture.markdown import anchor
from tests.architecture.source import ROOT

PAGE = ROOT / "docs" / "reference" / "api" / "essentials.md"
API = yaml.safe_load((ROOT / "docs" / "api.yml").read_text(encoding="utf-8"))

INTRODUCTION = """# Core API

<!-- Generated from docs/api.yml by `make docs`. -->

Each public name has one of two labels. The [compatibility promise](../../operations/upgrades.md) covers both.

- **Core:** the names in the tables below, and the objects that they give you, such as a grain's `outbox`. Most
  applications need no others.
- **Advanced:** all names that this page does not list, such as actors, gossip, placement, simulation and custom stores.

Import them from `dbgrains`, or from the submodule that is shown. `make site` builds the full reference. Some parts have
[run only against imitations](../../explanation/guarantees.md#what-the-tests-do-not-show)."""


def render() -> str:
    return "\n\n".join([INTRODUCTION, *_tables()]) + "\n"


def _tables() -> Iterator[str]:
    for section, names in API["essentials"]["summaries"].items():
        rows = (f"| [`{name.removeprefix('run.')}`]({_target(name)}) | {text} |" for name, text in names.items())
        yield "\n".join([f"## {section}\n\n| Name | Purpose |\n|---|---|", *rows])


def _target(name: str) -> str:
    """An error's cause, or the file with the name's docstring. The website links the latter to its entry instead."""
    found = pkgutil.resolve_name(f"dbgrains.{name}")
    if inspect.isclass(found) and issubclass(found, Exception):
        return f"../errors.md#{anchor(name)}"
    definition = found if inspect.isclass(found) or inspect.isfunction(found) else type(found)
    return os.path.relpath(inspect.getfile(inspect.unwrap(definition)), PAGE.parent)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
