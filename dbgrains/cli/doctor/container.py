"""Check the container that runs `dbgrains doctor`: resource limits and signal delivery.

Run it next to a member: `kubectl exec deploy/shop -- dbgrains doctor`. The checks read /proc and /sys, and report
nothing outside a container.
"""

import os
from pathlib import Path
from typing import Final

from dbgrains.cli.doctor.finding import Finding

SHELLS: Final = frozenset({"ash", "bash", "busybox", "dash", "sh", "zsh"})

MEMORY_SHARE_MAX: Final = 0.9

_MARKS: Final = (".dockerenv", "run/.containerenv")
"""Marker files created by Docker and Podman."""

PLATFORMS: Final = {"KUBERNETES_SERVICE_HOST": "pods", "ECS_CONTAINER_METADATA_URI_V4": "tasks"}
"""Environment variables that identify Kubernetes and Amazon ECS, with each platform's term for its workloads."""


def examine_container(root: Path = Path("/")) -> list[Finding]:
    """Check the CPU and memory limits, and whether PID 1 forwards SIGTERM."""
    found = [_first_process(root)] if _is_container(root) else []
    group = _control_group(root)
    return [finding for finding in (*found, _cpu(group), _memory(group)) if finding is not None]


def _is_container(root: Path) -> bool:
    return any((root / mark).exists() for mark in _MARKS) or any(name in os.environ for name in PLATFORMS)


def _first_process(root: Path) -> Finding | None:
    """Check which process receives SIGTERM. A shell does not forward it to its child."""
    command = _text(root / "proc/1/cmdline").replace("\0", " ").strip()
    if not command:
        return None
    program = Path(command.split()[0]).name.removeprefix("-")
    if program not in SHELLS:
        return Finding("SIGTERM", "ok", f"goes to {program}, the first process of this container")
    advice = 'a shell does not forward SIGTERM: use ENTRYPOINT ["uvicorn", ...], or `exec uvicorn` in the script'
    return Finding("SIGTERM", "warning", f"goes to a shell: {command:.60}", advice)


def _control_group(root: Path) -> Path:
    """Return the cgroup v2 directory of this process."""
    mount = root / "sys/fs/cgroup"
    for line in _text(root / "proc/self/cgroup").splitlines():
        if line.startswith("0::"):  # the v2 hierarchy has the ID 0 and lists no controllers
            return mount / line.removeprefix("0::").lstrip("/")
    return mount


def _cpu(group: Path) -> Finding | None:
    quota, _, period = _text(group / "cpu.max").partition(" ")
    if not quota.isdecimal():
        return None  # "max", or no cgroups
    processors = int(quota) / int(period)
    throttled_s = _counters(group / "cpu.stat").get("throttled_usec", 0) / 1e6
    found = f"limited to {processors:g} CPUs"
    if not throttled_s:
        return Finding("processor time", "ok", f"{found}, not throttled so far")
    advice = "set a CPU request instead of a limit: a throttled member can be declared dead"
    return Finding("processor time", "warning", f"{found}, throttled for {throttled_s:.1f} s in total", advice)


def _memory(group: Path) -> Finding | None:
    limit = _text(group / "memory.max")
    if not limit.isdecimal():
        return None
    files = _counters(group / "memory.stat").get("inactive_file", 0)  # reclaimable page cache
    used = int(_text(group / "memory.current") or 0) - files
    found = f"{used / 2**20:,.0f} MiB used of {int(limit) / 2**20:,.0f} MiB"
    if killed := _counters(group / "memory.events").get("oom_kill", 0):
        return Finding("memory", "problem", f"{found}; {killed} processes were OOM-killed", "raise the limit")
    if used > MEMORY_SHARE_MAX * int(limit):
        return Finding("memory", "warning", found, "raise the limit: beyond it the member is killed")
    return Finding("memory", "ok", found)


def _counters(path: Path) -> dict[str, int]:
    """Parse a file of `name number` lines."""
    return {name: int(number) for name, _, number in (line.partition(" ") for line in _text(path).splitlines())}


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
