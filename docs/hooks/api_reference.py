"""Generate the pages under reference/api/ from docs/api.yml. mkdocstrings fills in signatures and docstrings."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

API = Path(__file__).parents[1] / "api.yml"

WORKFLOW_CLASS = "workflows.functions.WorkflowFunctions"
"""Applications see only its instance, `workflow`."""

AS_TYPED: dict[str, dict[str, object]] = {
    "run.run": {"heading": "dbgrains.run"},  # the function has the name of its module
    "workflow": {"heading": "dbgrains.workflow", "separate_signature": False, "show_labels": False},
    WORKFLOW_CLASS: {"heading": "@workflow", "toc_label": "@workflow", "separate_signature": False},
}
"""Options for the entries whose definitions differ from what users type."""


def on_files(files: Files, config: MkDocsConfig) -> None:
    for name, page in yaml.safe_load(API.read_text(encoding="utf-8")).items():
        if not page["sections"]:  # the committed page is complete
            continue
        uri = f"reference/api/{name}.md"
        if committed := files.get_file_from_path(uri):
            files.remove(committed)
            start = _with_classes(committed.content_string, page["sections"].pop("Settings classes"))
        else:
            start = f"# {page['title']}\n\n{page['text']}"
        files.append(File.generated(config, uri, content="\n\n".join([start, *_sections(page)])))


def _sections(page: dict[str, Any]) -> Iterator[str]:
    for section, names in page["sections"].items():
        yield f"## {section}"
        for name, members in names.items():
            if name == WORKFLOW_CLASS:
                yield _entry(name, [])
                yield from _member_entries(name, members, shown_as="workflow", heading_level=3)
            else:
                yield _entry(name, members, **page.get("options", {}))


def _with_classes(markdown: str, classes: dict[str, list[str]]) -> str:
    """Turn the heading above each table of settings into the entry of its class, and add the methods below it."""
    names = {name.rpartition(".")[2]: name for name in classes}

    def expanded(section: re.Match[str]) -> str:
        name = names[section["name"]]
        anchor = f'<a id="{section["name"].lower()}"></a>'  # the heading's anchor in a checkout
        methods = _member_entries(name, classes[name], shown_as=section["name"], heading_level=4)
        return "\n\n".join([anchor, _entry(name, []), section["table"], *methods, ""])

    return re.sub(r"### `(?P<name>\w+)`\n\n.*\n\n(?P<table>(\|.*\n)+)", expanded, markdown)


def _member_entries(name: str, members: list[str], *, shown_as: str, heading_level: int) -> Iterator[str]:
    for member in members:
        if member != "__init__":
            label = f"{shown_as}.{member}"
            yield _entry(f"{name}.{member}", [], heading=label, toc_label=label, heading_level=heading_level)


def _entry(name: str, members: list[str], **options: object) -> str:
    shown = [member for member in members if member != "__init__"]
    options |= {
        "members": shown,
        "inherited_members": bool(shown),  # with no members listed, True would show all inherited ones
        "merge_init_into_class": "__init__" in members,
        **AS_TYPED.get(name, {}),
    }
    return f"::: dbgrains.{name}\n    options: {json.dumps(options)}"
