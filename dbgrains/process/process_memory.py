"""Reads how much memory this process uses and how much more it can get, and returns what it has freed."""

import os
import re
from collections.abc import Callable, Iterator
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

_STATM: Final = Path("/proc/self/statm")

_UNLIMITED_BYTES: Final = 2**62
"""Without a limit, cgroup v1 reports a number above this."""

_THROTTLING_FILE: Final = "memory.high"
"""Beyond this limit of cgroup v2, the kernel slows the processes almost to a halt, but kills none."""


def resident_bytes() -> int:
    """The resident memory of the process. 0 on platforms without /proc."""
    try:
        pages = int(_STATM.read_text(encoding="ascii").split()[1])
    except OSError, ValueError, IndexError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")


def return_freed_memory() -> None:
    """glibc keeps the freed memory of objects above 512 bytes until it is asked. Other allocators need no request."""
    if (malloc_trim := _malloc_trim()) is not None:
        malloc_trim(0)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    try:
        import ctypes

        function = ctypes.CDLL(None).malloc_trim
    except ImportError, OSError, AttributeError:
        return None
    function.argtypes = [ctypes.c_size_t]
    return function


class MemoryLimit(NamedTuple):
    """The memory of a cgroup or of the machine, and how much of it all their processes use."""

    limit_bytes: int
    used_bytes: int
    source: str = "host"
    """Where the limit is set: the name of a cgroup's file or field."""

    @property
    def available_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes


def tightest_limit(root: Path = Path("/")) -> MemoryLimit | None:
    """Of the machine and the process's cgroups, the one with the least memory left. None without /proc."""
    return min(_limits(root), key=attrgetter("available_bytes"), default=None)


def available_bytes(root: Path = Path("/"), *, until_killed: bool = False) -> int | None:
    """The memory that is left under the tightest limit. `until_killed` ignores `memory.high`. None without /proc."""
    limits = [limit for limit in _limits(root) if not (until_killed and limit.source == _THROTTLING_FILE)]
    return min((limit.available_bytes for limit in limits), default=None)


def has_swap(root: Path = Path("/")) -> bool:
    return bool(_number(_text(root / "proc/meminfo"), "SwapFree:"))


def _limits(root: Path) -> Iterator[MemoryLimit]:
    yield from _machine_limit(root)
    groups = _text(root / "proc/self/cgroup")
    for directory in _cgroup_directories(root, groups, controller=""):
        yield from _cgroup_v2_limits(directory)
    for directory in _cgroup_directories(root, groups, controller="memory"):
        yield from _cgroup_v1_limits(directory)


def _machine_limit(root: Path) -> Iterator[MemoryLimit]:
    info = _text(root / "proc/meminfo")
    total_kib, available_kib = _number(info, "MemTotal:"), _number(info, "MemAvailable:")
    if total_kib and available_kib is not None:
        yield MemoryLimit(1024 * total_kib, 1024 * (total_kib - available_kib))


def _cgroup_directories(root: Path, groups: str, controller: str) -> Iterator[Path]:
    """The process's own cgroup and its ancestors, whose limits apply too."""
    match = re.search(rf"^\d+:{controller}:/(.*)", groups, re.MULTILINE)
    own = Path(match[1] if match else "")
    for group in (own, *own.parents):
        yield root / "sys/fs/cgroup" / controller / group


def _cgroup_v2_limits(directory: Path) -> Iterator[MemoryLimit]:
    limits = {name: limit for name in ("memory.max", _THROTTLING_FILE) if (limit := _number(_text(directory / name)))}
    if limits:
        usage = _number(_text(directory / "memory.current")) or 0
        used = max(0, usage - _reclaimable_bytes(_text(directory / "memory.stat")))
        yield from (MemoryLimit(limit, used, name) for name, limit in limits.items())


def _cgroup_v1_limits(directory: Path) -> Iterator[MemoryLimit]:
    """A container cannot see its ancestors, such as an ECS task, but its statistics have their lowest limit."""
    source, limit = "memory.limit_in_bytes", _number(_text(directory / "memory.limit_in_bytes"))
    if not limit:
        return
    stat = _text(directory / "memory.stat")
    if (inherited := _number(stat, "hierarchical_memory_limit")) and inherited < limit:
        source, limit = "hierarchical_memory_limit", inherited
    if limit < _UNLIMITED_BYTES:
        usage = _number(_text(directory / "memory.usage_in_bytes")) or 0
        # v1 does not say how much of this is reclaimable. Only the caches of files and directories make it large.
        kernel = _number(_text(directory / "memory.kmem.usage_in_bytes")) or 0
        yield MemoryLimit(limit, max(0, usage - kernel - _reclaimable_bytes(stat)), source)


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
