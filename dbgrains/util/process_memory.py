"""Reads how much memory this process uses, and how much more it can get."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

_STATM: Final = Path("/proc/self/statm")

_UNLIMITED_BYTES: Final = 2**62
"""Without a limit, cgroup v1 reports a number above this."""


def resident_bytes() -> int:
    """The resident memory of the process. 0 on platforms without /proc."""
    try:
        pages = int(_STATM.read_text(encoding="ascii").split()[1])
    except (OSError, ValueError, IndexError):
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")


class MemoryLimit(NamedTuple):
    """The memory of a cgroup or of the machine, and how much of it all their processes use."""

    limit_bytes: int
    used_bytes: int

    @property
    def available_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes


def tightest_limit(root: Path = Path("/")) -> MemoryLimit | None:
    """Of the machine and the process's cgroups, the one with the least memory left. None without /proc."""
    return min((*_machine_limit(root), *_cgroup_limits(root)), key=attrgetter("available_bytes"), default=None)


def available_bytes(root: Path = Path("/")) -> int | None:
    """The memory that is left under the tightest limit. None without /proc."""
    limit = tightest_limit(root)
    return None if limit is None else limit.available_bytes


def has_swap(root: Path = Path("/")) -> bool:
    return bool(_number(_text(root / "proc/meminfo"), "SwapFree:"))


def _machine_limit(root: Path) -> Iterator[MemoryLimit]:
    info = _text(root / "proc/meminfo")
    total_kib, available_kib = _number(info, "MemTotal:"), _number(info, "MemAvailable:")
    if total_kib and available_kib is not None:
        yield MemoryLimit(1024 * total_kib, 1024 * (total_kib - available_kib))


def _cgroup_limits(root: Path) -> Iterator[MemoryLimit]:
    """The limit of each ancestor applies too."""
    groups = _text(root / "proc/self/cgroup")
    for controller, limit_file, usage_file in (
        ("", "memory.max", "memory.current"),  # cgroup v2
        ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes"),  # cgroup v1
    ):
        match = re.search(rf"^\d+:{controller}:/(.*)", groups, re.MULTILINE)
        own = Path(match[1] if match else "")
        for group in (own, *own.parents):
            directory = root / "sys/fs/cgroup" / controller / group
            if (limit := _number(_text(directory / limit_file))) and limit < _UNLIMITED_BYTES:
                usage = _number(_text(directory / usage_file)) or 0
                yield MemoryLimit(limit, max(0, usage - _reclaimable_bytes(_text(directory / "memory.stat"))))


def _reclaimable_bytes(stat: str) -> int:
    """The caches that the kernel frees before it kills a process. Mapped files in use, such as code, must stay."""
    inactive = _number(stat, "total_inactive_file") or _number(stat, "inactive_file") or 0
    active = _number(stat, "total_active_file") or _number(stat, "active_file") or 0
    mapped = _number(stat, "total_mapped_file") or _number(stat, "file_mapped") or 0
    return inactive + max(0, active - mapped) + (_number(stat, "slab_reclaimable") or 0)


def _number(text: str, label: str = "") -> int | None:
    match = re.search(rf"^{label}\s*(\d+)", text, re.MULTILINE)
    return int(match[1]) if match else None


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
