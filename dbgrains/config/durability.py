"""Durability: which Redis servers must have a write before it is acknowledged."""

from typing import Literal

from dbgrains.errors import ConfigError

Durability = Literal["primary", "replicated"]
"""A write is acknowledged when the primary has it, or only when a replica has it as well."""


def check_durability(durability: Durability) -> Durability:
    if durability not in ("primary", "replicated"):
        raise ConfigError(f"durability: got {durability!r:.80}; expected 'primary' or 'replicated'")
    return durability
