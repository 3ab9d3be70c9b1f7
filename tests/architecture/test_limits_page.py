"""docs/reference/limits.md lists every configurable limit, with its default."""

from __future__ import annotations

import re
from dataclasses import fields
from typing import Any

from dbgrains import config
from tests.architecture.source import ROOT

PAGE = (ROOT / "docs" / "reference" / "limits.md").read_text(encoding="utf-8")

SIZE = re.compile(r"(count|bytes|subscribers|subscriber_queue|activations|parked_requests|pid_cache)(_bytes)?_max")

NO_LIMITS = {"GossipConfig", "ActorSystemConfig"}
"""They say how gossip is cut into messages, and how many lines are logged."""


def defaults() -> dict[str, str]:
    """The limits for counts and bytes among the settings, and for the end of a member, as the page writes them."""
    found = {"ClusterConfig.shutdown_timeout_s": f"{config.ClusterConfig().shutdown_timeout_s:g} s"}
    for name in config.__all__:
        if name.endswith("Config") and name not in NO_LIMITS:
            for field in fields(getattr(config, name)):
                if SIZE.search(field.name) and type(field.default) is int:
                    found[f"{name}.{field.name}"] = written(field.name, field.default)
    return found


def written(name: str, value: int) -> str:
    if "bytes" in name:
        for unit, size in {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}.items():
            if value % size == 0:
                return f"{value // size} {unit}"
    return f"{value:,}"


def test_limits_are_listed_with_defaults():
    rows: list[Any] = re.findall(r"^\| `(\w+\.\w+)` \| ([^|]+) \|", PAGE, flags=re.MULTILINE)

    assert dict(rows) == defaults()
