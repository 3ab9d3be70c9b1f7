"""File locks that prove that a member process on this host is dead, so that failover need not wait for its lease.

Start with `ProcessLock`. `DeadProcessReaper` acts on the proof for leases, and `RegistryProvider` for registrations.
"""

import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy import fcntl

import msgspec

from dbgrains.errors import ConfigError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.util.clock import SystemClock

FOLDER_VARIABLE: Final = "DBGRAINS_PROCESS_LOCK_FOLDER"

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
_SHARED_MEMORY: Final = Path("/dev/shm")

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LockOwner:
    """An incarnation. `nonce` distinguishes it from a copy of its process, which has the same member id."""

    member_id: str
    nonce: str


class _Content(msgspec.Struct, frozen=True):
    member: str
    nonce: str
    boot: str
    file: tuple[int, int]
    """The device and inode of the file that the owner locked."""


class ProcessLock:
    """One of the lock files of a cluster on this host.

    Each member process holds `flock` on a file that names its incarnation, and empties the file before it unlocks it.
    The kernel releases the lock when the process exits, but not when it hangs, is stopped or is partitioned. An
    unlocked file that still names its owner therefore proves that the owner is dead.

    A wrong proof would allow two activations of a grain, while a missing one only delays failover. These prove nothing:

        a missing or empty file     it names no process
        a copied or restored file   the owner may still lock the original, whose inode cannot be reused until it exits
        a file without an inode     an older release wrote it, and it may be a copy
        a file of another boot      it may be on a cloned disk, whose original still runs on another host
        a file of another user      it may be forged
        a shared file system        two hosts can hold the same lock, so the directory is rejected
        a surviving forked child    it shares the lock, because it may still act for its parent

    Readers leave a proof in place, because it may concern a cluster with the same name in another database. The next
    process that starts reuses the file.
    """

    def __init__(self, folder: str | Path, cluster: str, owner: LockOwner) -> None:
        """Take the first free lock. Raises ConfigError if the directory is unusable."""
        self._folder = Path(folder)
        self._cluster = cluster
        self._boot = _boot_id()
        _check_folder(self._folder)
        self._path, self._descriptor = self._lock_free_file()
        try:
            self._predecessor = self._owner_of(self._descriptor)
            status = os.fstat(self._descriptor)
            content = _Content(owner.member_id, owner.nonce, self._boot, (status.st_dev, status.st_ino))
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, msgspec.json.encode(content), 0)
        except OSError as error:
            self.release()
            raise ConfigError(f"process_lock_folder: cannot write in {folder}: {error.strerror}") from error

    def dead(self) -> set[LockOwner]:
        """Return the incarnations that are proved dead, including the previous owner of this process's file."""
        return {owner for owner in (self._predecessor, *map(self._dead_owner, self._paths())) if owner is not None}

    def release(self) -> None:
        """Delete, empty and unlock the file. Call it once."""
        with suppress(OSError):
            if os.path.samestat(self._path.lstat(), os.fstat(self._descriptor)):
                self._path.unlink()
        with suppress(OSError):  # a file that still names this process must stay locked
            os.ftruncate(self._descriptor, 0)
            os.close(self._descriptor)

    def _lock_free_file(self) -> tuple[Path, int]:
        try:
            import fcntl
        except ImportError:
            raise ConfigError(
                "process_lock_folder: this platform has no file locks (`fcntl`), like Windows; leave it unset"
            ) from None

        for slot in range(PROCESSES_MAX):
            path = self._folder / f"{self._cluster}.{slot}.lock"
            try:
                descriptor = _open_locked(path, os.O_RDWR | os.O_CREAT, fcntl.LOCK_EX)
            except BlockingIOError:
                continue
            except OSError as error:
                raise ConfigError(f"process_lock_folder: cannot open {path}: {error.strerror}") from error
            if os.fstat(descriptor).st_nlink:
                return path, descriptor
            os.close(descriptor)  # its owner released it between our `open` and `flock`
        raise ConfigError(f"process_lock_folder: all {PROCESSES_MAX} locks in {self._folder} are taken")

    def _dead_owner(self, path: Path) -> LockOwner | None:
        with suppress(OSError):
            descriptor = _open_locked(path, os.O_RDONLY, fcntl.LOCK_SH)
            try:
                return self._owner_of(descriptor)
            finally:
                os.close(descriptor)
        return None

    def _owner_of(self, descriptor: int) -> LockOwner | None:
        """Return the incarnation that locked this very file, or None if that is uncertain."""
        try:
            content = msgspec.json.decode(os.pread(descriptor, _CONTENT_MAX, 0), type=_Content)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            return None
        status = os.fstat(descriptor)
        is_original = content.boot == self._boot and content.file == (status.st_dev, status.st_ino)
        return LockOwner(content.member, content.nonce) if is_original and status.st_uid == os.geteuid() else None

    def _paths(self) -> Iterator[Path]:
        pattern = re.compile(rf"{re.escape(self._cluster)}\.\d+\.lock")
        with suppress(OSError):
            yield from (path for path in self._folder.iterdir() if pattern.fullmatch(path.name))


def lock_process(services: ClusterServices, nonce: str) -> ProcessLock | None:
    """Take a lock for a member's incarnation, or return None if it has no usable directory.

    Raises ConfigError only for a directory in `ClusterConfig`. A default must not prevent a member from starting.
    """
    owner = LockOwner(services.member.id, nonce)
    if folder := services.config.process_lock_folder:
        return ProcessLock(folder, services.cluster_name, owner)
    if folder is None and isinstance(services.clock, SystemClock):  # a simulation must not depend on real files
        folder = os.environ.get(FOLDER_VARIABLE)
        if folder is None:
            folder = default_folder()
    try:
        return ProcessLock(folder, services.cluster_name, owner) if folder else None
    except ConfigError as error:
        log.warning("fast failover is off for this member", cluster=services.cluster_name, error=str(error))
        return None


def default_folder() -> str | None:
    """Create a private directory that all processes of this user find. Returns None if there is no place for it.

    Shared memory is preferred, because it is writable in a read-only container, and never waits for a disk.
    """
    if sys.platform == "win32":
        return None
    for parent in (_SHARED_MEMORY, Path(os.environ.get("TMPDIR") or "/tmp")):
        folder = parent / f"dbgrains-locks-{os.geteuid()}"
        with suppress(OSError, ConfigError):
            folder.mkdir(mode=0o700, exist_ok=True)
            status = folder.lstat()
            others_can_write = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
            if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not others_can_write:
                _check_folder(folder)
                return str(folder)
    return None


def _open_locked(path: Path, flags: int, operation: int) -> int:
    """Open and lock a file. Raises BlockingIOError if a conflicting lock is held, even by this process."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _check_folder(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o755, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"process_lock_folder: cannot make {folder}: {error.strerror}") from error
    mount = _mount_of(folder)
    if mount is not None and mount.file_system not in _LOCAL_FILE_SYSTEMS:
        raise ConfigError(
            f"process_lock_folder: {folder} is on {mount.file_system} (mounted at {mount.point}), which "
            "other hosts may share, and then two of them can hold one lock. Choose a folder on tmpfs or on a local "
            "disk, such as /run/dbgrains; in a container, mount a tmpfs or a local folder of the host there"
        )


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
    mounts = [_parse_mount(line) for line in reversed(table.splitlines())]
    number = _mount_number(folder)
    above = [mount for mount in mounts if folder.resolve().is_relative_to(mount.point)]
    found = [mount for mount in mounts if mount.number == number] or above
    return max(found, key=lambda mount: len(mount.point.parts), default=None)


def _parse_mount(line: str) -> _Mount:
    """Parse a line of mountinfo: number, parent, device, root, point, options, ... - file system, source, options."""
    before, _, after = line.partition(" - ")
    number, _, _, _, point, *_ = before.split(" ")
    # The kernel writes whitespace and backslashes in a path as octal escapes.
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
