"""Generate the pages under reference/api/ from docs/api.yml. mkdocstrings fills in signatures and docstrings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

API = Path(__file__).parents[1] / "api.yml"


def on_files(files: Files, config: MkDocsConfig) -> None:
    for name, page in yaml.safe_load(API.read_text(encoding="utf-8")).items():
        files.append(File.generated(config, f"reference/api/{name}.md", content="\n\n".join(_blocks(page))))


def _blocks(page: dict[str, Any]) -> Iterator[str]:
    yield f"# {page['title']}\n\n{page['text']}"
    for section, names in page["sections"].items():
        yield f"## {section}"
        for name, members in names.items():
            shown = [member for member in members if member != "__init__"]
            options = {
                **page.get("options", {}),
                "members": shown,
                "inherited_members": bool(shown),  # with no members listed, True would show all inherited ones
                "merge_init_into_class": "__init__" in members,
            }
            if name == "run.run":  # the function has the name of its module
                options["heading"] = "dbgrains.run"
            yield f"::: dbgrains.{name}\n    options: {json.dumps(options)}"
