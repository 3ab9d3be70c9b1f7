"""File locks that prove that a member process on this host is dead. Used by `cleanup.DeadProcessReaper`."""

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
"""Limit on members of one cluster on one host."""
_CONTENT_MAX: Final = 1024

_LOCAL_FILE_SYSTEMS: Final = frozenset(
    ("tmpfs", "ramfs", "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "jfs", "bcachefs", "overlay")
)
"""File systems that only one host can mount at a time. This is an allowlist because a list of shared file systems (nfs,
virtiofs, vboxsf, gpfs, beegfs, FUSE) is never complete.
"""

_PROC: Final = Path("/proc")


@dataclass(frozen=True, slots=True)
class DeadProcess:
    """An incarnation whose process is gone. This process holds its lock until `ProcessLock.settled`."""

    member_id: str
    nonce: str
    slot: int
    descriptor: int


class ProcessLock:
    """One of the lock files of a cluster on this host.

    Each member process holds `flock` on a file that names its incarnation. The kernel releases the lock only when the
    last process with the file open exits, not when it hangs, is stopped or is partitioned. A process that acquires
    another's lock can therefore end that process's leases immediately (RETIRE).

    The proof requires both processes to share a kernel. The directory must be on a local file system, because two hosts
    can hold the same lock on a shared one. Files written before the last boot are ignored: they may come from a cloned
    disk whose original is still running on another host.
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
        """Yield the processes whose lock is free. This process holds each lock until `settled`."""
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
        """Release a dead process's lock, unless this process has taken it over.

        If `done` is False, its leases may still be valid, and `dead` yields it again.
        """
        if dead.descriptor == self._own:
            return
        if done:
            _write(dead.descriptor, "")
        os.close(dead.descriptor)

    def release(self) -> None:
        """Empty and release this process's lock file after a graceful shutdown."""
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
                return None  # another boot, or a release without boot IDs: let the leases expire
            return DeadProcess(str(content["member"]), str(content["nonce"]), slot, descriptor)
        except (ValueError, KeyError, TypeError):
            return None  # empty after a graceful shutdown, or incomplete after a crash before joining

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
        if mount is not None and mount.file_system not in _LOCAL_FILE_SYSTEMS:
            raise ConfigError(
                f"process_lock_folder: {self._folder} is on {mount.file_system} (mounted at {mount.point}), which "
                "other hosts may share, and then two of them can hold one lock. Choose a folder on tmpfs or on a local "
                "disk, such as /run/dbgrains; in a container, mount a tmpfs or a local folder of the host there"
            )


def _write(descriptor: int, text: str) -> None:
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, text.encode(), 0)


@dataclass(frozen=True, slots=True)
class _Mount:
    number: str
    point: Path
    file_system: str


def _mount_of(folder: Path) -> _Mount | None:
    """Return the mount that contains `folder`, or None on a system without `/proc`.

    If the kernel does not report the mount ID of an open file (gVisor), use the longest matching mount point, and the
    most recent mount if there are several.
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
    """Return the ID of the directory's mount, or '' if the kernel does not report it."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fdinfo = (_PROC / f"self/fdinfo/{descriptor}").read_text()
        finally:
            os.close(descriptor)
    except OSError:
        return ""
    found = re.search(r"^mnt_id:\s*(\d+)", fdinfo, re.MULTILINE)
    return found[1] if found else ""


def _boot_id() -> str:
    """The id of this boot of the host, or '' where it can't be read."""
    try:
        return (_PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
