"""Generate reference/cli-options.md from the parser of the `dbgrains` command."""

from __future__ import annotations

import html
import inspect
import re
from collections.abc import Iterator
from typing import Any

import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from dbgrains.cli.application import application_for
from dbgrains.cli.options import address_options

INTRODUCTION = """# CLI options

All commands of `dbgrains`, with the same descriptions as `dbgrains COMMAND --help`. For examples, see
[Command line](cli.md)."""


def on_files(files: Files, config: MkDocsConfig) -> None:
    files.append(File.generated(config, "reference/cli-options.md", content="\n\n".join(_blocks())))


def _blocks() -> Iterator[str]:
    commands = typer.main.get_command(application_for([])).commands
    names = {option.name for option in address_options()}
    shared = {name: row for name, row in _rows(commands["members"]).items() if name in names}
    yield INTRODUCTION
    yield "## Connection options\n\nThese options select the cluster. They may come before or after the command."
    yield _table(shared)
    for name, command in commands.items():
        usage = " ".join(["dbgrains", name, *command.collect_usage_pieces(typer.Context(command))])
        usage = re.sub(r"[{}]", "", usage).replace("[[", "[").replace("]]", "]")
        yield f"## dbgrains {name}\n\n```text\n{usage}\n```"
        for paragraph in inspect.cleandoc(command.help).replace("\b\n", "").split("\n\n"):
            yield paragraph if paragraph.startswith("    ") else _escaped(paragraph)
        rows = _rows(command)
        if shared.items() <= rows.items():
            rows = {name: row for name, row in rows.items() if name not in shared}
            yield "Accepts the [connection options](#connection-options)."
        yield _table(rows)


def _rows(command: Any) -> dict[str, str]:
    """A table row for each visible argument and option, by the name of its parameter."""
    context = typer.Context(command)
    records = {parameter.name: parameter.get_help_record(context) for parameter in command.params}
    return {name: f"| `{record[0]}` | {_escaped(record[1])} |" for name, record in records.items() if record}


def _table(rows: dict[str, str]) -> str:
    return "\n".join(["| Option | Description |", "|---|---|", *rows.values()]) if rows else ""


def _escaped(text: str) -> str:
    """Escape help text for Markdown, except for its code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    parts[::2] = [re.sub(r"[][*|]", r"\\\g<0>", html.escape(part, quote=False)) for part in parts[::2]]
    return "".join(parts)
