"""Reads how much memory this process uses, and how much more it can get."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_STATM: Final = Path("/proc/self/statm")


def resident_bytes() -> int:
    """The resident memory of the process. 0 on platforms without /proc."""
    try:
        pages = int(_STATM.read_text(encoding="ascii").split()[1])
    except (OSError, ValueError, IndexError):
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")


def available_bytes(root: Path = Path("/")) -> int | None:
    """The memory that is left on the machine and within the limits of the process's cgroups. None without /proc."""
    machine_kib = _number(root / "proc/meminfo", "MemAvailable:")
    return None if machine_kib is None else min([1024 * machine_kib, *_available_in_cgroups(root)])


def _available_in_cgroups(root: Path) -> Iterator[int]:
    """The limit of each ancestor applies too. Inactive page cache is available, because the kernel reclaims it."""
    groups = _text(root / "proc/self/cgroup")
    for controller, limit_file, usage_file, cache_label in (
        ("", "memory.max", "memory.current", "inactive_file"),  # cgroup v2
        ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),  # cgroup v1
    ):
        match = re.search(rf"^\d+:{controller}:/(.*)", groups, re.MULTILINE)
        own = Path(match[1] if match else "")
        for group in (own, *own.parents):
            directory = root / "sys/fs/cgroup" / controller / group
            if (limit := _number(directory / limit_file)) is not None:
                cache = _number(directory / "memory.stat", cache_label) or 0
                yield limit - (_number(directory / usage_file) or 0) + cache


def _number(path: Path, label: str = "") -> int | None:
    match = re.search(rf"^{label}\s*(\d+)", _text(path), re.MULTILINE)
    return int(match[1]) if match else None


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
