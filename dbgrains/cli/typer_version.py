"""Detects an old Typer with a newer Click. Typer declares no upper limit, so pip installs such pairs."""

from __future__ import annotations

import re
import sys
from importlib import metadata

import typer


def check_typer() -> None:
    """Exit if no command can work, and warn if only help and usage errors fail."""
    typer_release = _release(typer.__version__)
    if typer_release >= (0, 16):
        return
    click_version = metadata.version("click")
    pair = f"typer {typer.__version__} does not support click {click_version}"
    advice = "Run: pip install 'typer>=0.16', or pip install 'click<8.2'"
    if typer_release < (0, 13) and _release(click_version) >= (8, 3):
        sys.exit(f"{pair}. {advice}")  # flags are inverted, so each command would print the version and exit with 0
    if _release(click_version) >= (8, 2):
        print(f"warning: {pair}, so --help fails. {advice}", file=sys.stderr)


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))
