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
    shared = [_row(option) for option in commands["members"].params if option.name in names]
    yield INTRODUCTION
    yield "## Connection options\n\nThese options select the cluster. They may come before or after the command."
    yield _table(shared)
    for name, command in commands.items():
        visible = [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]
        arguments = [_name(parameter) for parameter in visible if parameter.param_type_name == "argument"]
        rows = [_row(parameter) for parameter in visible]
        yield f"## dbgrains {name}\n\n```text\n{' '.join(['dbgrains', name, '[OPTIONS]', *arguments])}\n```"
        for paragraph in inspect.cleandoc(command.help).replace("\b\n", "").split("\n\n"):
            yield paragraph if paragraph.startswith("    ") else _escaped(paragraph)
        if set(shared) <= set(rows):
            rows = [row for row in rows if row not in shared]
            yield "Accepts the [connection options](#connection-options)."
        yield _table(rows)


def _name(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        name = (parameter.metavar or parameter.name.upper()).strip("[]")
        return name if parameter.required else f"[{name}]"
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {parameter.metavar or parameter.type.name.upper()}"


def _row(parameter: Any) -> str:
    text = _escaped(" ".join((parameter.help or "").split()))
    if choices := getattr(parameter.type, "choices", None):
        text += f" One of {', '.join(f'`{choice}`' for choice in choices)}."
    if parameter.show_default and parameter.default is not False and parameter.default not in (None, "", (), []):
        text += f" Default: `{parameter.default}`."
    if parameter.envvar:
        text += f" Environment: `{parameter.envvar}`."
    return f"| `{_name(parameter)}` | {text} |"


def _table(rows: list[str]) -> str:
    return "\n".join(["| Option | Description |", "|---|---|", *rows]) if rows else ""


def _escaped(text: str) -> str:
    """Escape help text for Markdown, except for its code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    parts[::2] = [re.sub(r"[*|]", r"\\\g<0>", html.escape(part, quote=False)) for part in parts[::2]]
    return "".join(parts)
