"""ProcessLock: the file locks by which members of one host find out that a process is dead.

`cleanup.DeadProcessReaper` ends the leases of such processes at once.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dbgrains.errors import ConfigError

PROCESSES_MAX: Final = 256
"""Members of one cluster on one host."""
_CONTENT_MAX: Final = 1024

_OF_ONE_HOST: Final = frozenset(
    ("tmpfs", "ramfs", "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "jfs", "bcachefs", "overlay")
)
"""File systems that no two hosts have mounted at a time. Safe ones are named, because a list of shared ones is
never complete (nfs, virtiofs, vboxsf, gpfs, beegfs, anything by FUSE)."""

_PROC: Final = Path("/proc")


@dataclass(frozen=True, slots=True)
class DeadProcess:
    """An incarnation whose process is gone. This process holds its lock until `ProcessLock.settled`."""

    member_id: str
    nonce: str
    slot: int
    descriptor: int


class ProcessLock:
    """The file lock of this process, among the locks of its cluster on this host. A free lock proves a death.

    Each member process holds `flock` on one file for its life, and the file names its incarnation. The kernel releases
    such a lock only when the last process that has the file open is gone: not when the process hangs, is stopped or is
    cut off. So a process that gets the lock of another one may end the leases of that other one at once (RETIRE).

    The proof is valid only if both processes have met the same kernel. So the folder must be on a file system that one
    host alone has mounted: on a shared one two hosts can hold the same lock. And a file that was written before the
    last boot proves nothing: it may have come with a copy of the disk, while the original still runs on another host.
    """

    def __init__(self, folder: str | Path, cluster: str) -> None:
        self._folder = Path(folder)
        self._cluster = cluster
        self._own: int | None = None
        self._own_slot = -1
        self._boot = _boot_id()

    def acquire(self, member_id: str, nonce: str) -> list[DeadProcess]:
        """Take the first free lock and write this incarnation into it. Returns its former owner, which is dead."""
        self._check_folder()
        for slot in range(PROCESSES_MAX):
            descriptor = self._lock(slot, create=True)
            if descriptor is None:
                continue
            dead = self._found(slot, descriptor)
            self._own, self._own_slot = descriptor, slot
            # This overwrites the name of the former owner, so the caller must act on what we return.
            _write(descriptor, json.dumps({"member": member_id, "nonce": nonce, "boot": self._boot}))
            return [] if dead is None else [dead]
        raise ConfigError(f"process_lock_folder: all {PROCESSES_MAX} locks in {self._folder} are taken")

    def dead(self) -> Iterator[DeadProcess]:
        """Processes whose lock is free now. This process holds each lock until `settled`."""
        for slot in self._slots():
            if slot == self._own_slot:
                continue
            descriptor = self._lock(slot, create=False)
            if descriptor is None:
                continue
            found = self._found(slot, descriptor)
            if found is None:
                os.close(descriptor)
            else:
                yield found

    def settled(self, dead: DeadProcess, *, done: bool) -> None:
        """Release the lock of a dead process, unless it has become ours.

        If not `done`, the leases of the process may still run, and `dead` finds it again.
        """
        if dead.descriptor == self._own:
            return
        if done:
            _write(dead.descriptor, "")
        os.close(dead.descriptor)

    def release(self) -> None:
        """Release our own lock and empty its file: this incarnation has left in order."""
        own, self._own = self._own, None
        self._own_slot = -1
        if own is not None:
            _write(own, "")
            os.close(own)

    def _lock(self, slot: int, *, create: bool) -> int | None:
        import fcntl  # Windows lacks it, and must still import this module

        path = self._folder / f"{self._cluster}.{slot}.lock"
        flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_CREAT if create else 0)
        try:
            descriptor = os.open(path, flags, 0o600)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigError(f"process_lock_folder: cannot open {path}: {error.strerror}") from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            return None
        return descriptor

    def _found(self, slot: int, descriptor: int) -> DeadProcess | None:
        try:
            content = json.loads(os.pread(descriptor, _CONTENT_MAX, 0))
            if content["boot"] != self._boot:
                return None  # written in another boot, or by a release that did not name its boot: the leases run out
            return DeadProcess(str(content["member"]), str(content["nonce"]), slot, descriptor)
        except (ValueError, KeyError, TypeError):
            return None  # empty: the process left in order; half written: it died before it had joined

    def _slots(self) -> Iterator[int]:
        for path in self._folder.glob(f"{self._cluster}.*.lock"):
            slot = path.name[len(self._cluster) + 1 : -len(".lock")]
            if slot.isdigit():
                yield int(slot)

    def _check_folder(self) -> None:
        try:
            self._folder.mkdir(mode=0o755, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"process_lock_folder: cannot make {self._folder}: {error.strerror}") from error
        mount = _mount_of(self._folder)
        if mount is not None and mount.file_system not in _OF_ONE_HOST:
            raise ConfigError(
                f"process_lock_folder: {self._folder} is on {mount.file_system} (mounted at {mount.point}), which "
                "other hosts may share, and then two of them can hold one lock. Choose a folder on tmpfs or on a local "
                "disk, such as /run/dbgrains; in a container, mount a tmpfs or a local folder of the host there"
            )

    def __repr__(self) -> str:
        return f"ProcessLock({self._folder}, {self._cluster!r}, slot={self._own_slot})"


def _write(descriptor: int, text: str) -> None:
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, text.encode(), 0)


@dataclass(frozen=True, slots=True)
class _Mount:
    number: str
    point: Path
    file_system: str


def _mount_of(folder: Path) -> _Mount | None:
    """The mount that `folder` is on, or None on a system without `/proc`.

    The kernel names the mount of an open file. Where it doesn't (gVisor), the longest mount point above the folder is
    taken, and the later one of two at the same place.
    """
    try:
        table = (_PROC / "self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return None
    mounts = [_parsed(line) for line in reversed(table.splitlines())]
    number = _mount_number(folder)
    above = [mount for mount in mounts if folder.resolve().is_relative_to(mount.point)]
    found = [mount for mount in mounts if mount.number == number] or above
    return max(found, key=lambda mount: len(mount.point.parts), default=None)


def _parsed(line: str) -> _Mount:
    """Parse a line of mountinfo: number, parent, device, root, point, options, ... - file system, source, options."""
    before, _, after = line.partition(" - ")
    number, _, _, _, point, *_ = before.split(" ")
    plain = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), point)
    return _Mount(number, Path(plain), after.split(" ")[0])


def _mount_number(folder: Path) -> str:
    """The number of the mount that the folder is on, or '' where the kernel doesn't name it."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            told = (_PROC / f"self/fdinfo/{descriptor}").read_text()
        finally:
            os.close(descriptor)
    except OSError:
        return ""
    found = re.search(r"^mnt_id:\s*(\d+)", told, re.MULTILINE)
    return found[1] if found else ""


def _boot_id() -> str:
    """The id of this boot of the host, or '' where it can't be read."""
    try:
        return (_PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
