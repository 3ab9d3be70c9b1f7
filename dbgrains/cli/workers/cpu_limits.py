"""How many CPUs this process can use, given its affinity and the quotas of its control groups."""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cpus(root: Path = Path("/")) -> int:
    """Return the number of whole CPUs, at least 1. A quota is rounded down, because a throttled member looks dead."""
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return max(1, min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[int]:
    try:
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, group = line.split(":", 2)
        if not controllers:  # cgroup v2
            yield from _quotas_above(root / "sys/fs/cgroup", group, "cpu.max")
        elif "cpu" in controllers.split(","):
            yield from _quotas_above(root / "sys/fs/cgroup/cpu", group, "cpu.cfs_quota_us", "cpu.cfs_period_us")


def _quotas_above(mount: Path, group: str, *files: str) -> Iterator[int]:
    """Yield the quotas of a group and its ancestors. In a container, the group itself may be mounted as the root."""
    own = Path(group.lstrip("/"))
    for folder in (own, *own.parents):
        with suppress(OSError, ValueError):  # v2 writes "max" for no quota, and v1 writes -1
            quota, period = (int(word) for file in files for word in (mount / folder / file).read_bytes().split())
            if quota > 0:
                yield quota // period
