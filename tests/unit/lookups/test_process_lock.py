"""A process lock proves that its holder has died."""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dbgrains import Cluster
from dbgrains.errors import ConfigError
from dbgrains.lookups import process_lock
from dbgrains.lookups.process_lock import LockOwner, ProcessLock, default_folder
from dbgrains.testing.redis_server import EmbeddedRedis

HOLDER, OTHER = LockOwner("a.1", "n1"), LockOwner("b.1", "n2")


@pytest.fixture
def holder(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A child process that has inherited the first lock and is its only holder."""
    descriptor = ProcessLock(tmp_path, "shop", HOLDER)._descriptor
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[descriptor]) as process:
        os.close(descriptor)
        yield process
        process.kill()


@pytest.fixture
def lock(tmp_path: Path, holder) -> Iterator[ProcessLock]:
    second = ProcessLock(tmp_path, "shop", OTHER)
    yield second
    second.release()


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def found_by_newcomer(folder: Path, cluster: str = "shop") -> set[LockOwner]:
    newcomer = ProcessLock(folder, cluster, LockOwner("c.1", "n3"))
    dead = newcomer.dead()
    newcomer.release()
    return dead


def test_every_reader_detects_dead_holder(tmp_path, holder, lock):
    assert lock.dead() == set()

    kill(holder)

    assert lock.dead() == lock.dead() == found_by_newcomer(tmp_path) == {HOLDER}


def test_frozen_process_is_alive(tmp_path, holder, lock):
    holder.send_signal(signal.SIGSTOP)
    os.waitpid(holder.pid, os.WUNTRACED)

    assert lock.dead() == found_by_newcomer(tmp_path) == set()


def test_released_lock_proves_nothing(tmp_path, lock):
    ProcessLock(tmp_path, "shop", LockOwner("left.1", "n")).release()

    assert lock.dead() == set()


DAMAGE = {
    "deleted": Path.unlink,
    "directory deleted": lambda path: shutil.rmtree(path.parent),
    "emptied": lambda path: path.write_text(""),
    "renamed": lambda path: path.rename(path.with_name("shop.7.lock")),
    "copied": lambda path: shutil.copy2(path, path.with_name("shop.7.lock")),
    "restored": lambda path: Path(shutil.copy2(path, path.with_name("backup"))).replace(path),
    "garbage": lambda path: path.with_name("shop.7.lock").write_bytes(b'{"member": "\xff'),
    "pipe": lambda path: os.mkfifo(path.with_name("shop.7.lock")),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_file_proves_nothing(tmp_path, lock, damage):
    DAMAGE[damage](tmp_path / "shop.0.lock")

    assert lock.dead() == found_by_newcomer(tmp_path) == set()


def test_v0_3_file_is_reused_and_proves_nothing(tmp_path):
    path = tmp_path / "shop.0.lock"
    path.write_text(json.dumps({"member": "old.1", "nonce": "n", "boot": process_lock._boot_id()}))

    assert found_by_newcomer(tmp_path) == set()
    assert not path.exists()


@pytest.mark.parametrize(("module", "name", "value"), [(process_lock, "_boot_id", "other"), (os, "geteuid", -1)])
def test_other_boot_or_user_proves_nothing(tmp_path, holder, monkeypatch, module, name, value):
    kill(holder)
    monkeypatch.setattr(module, name, lambda: value)

    assert found_by_newcomer(tmp_path) == set()


def test_other_clusters_are_ignored(tmp_path, holder):
    kill(holder)

    assert found_by_newcomer(tmp_path, "sh.p") == set()


def test_symlink_is_not_followed(tmp_path: Path):
    (tmp_path / "elsewhere").write_text("precious")
    (tmp_path / "shop.0.lock").symlink_to(tmp_path / "elsewhere")

    with pytest.raises(ConfigError, match="cannot open"):
        ProcessLock(tmp_path, "shop", OTHER)

    assert (tmp_path / "elsewhere").read_text() == "precious"


def test_default_directory_must_be_private(tmp_path, monkeypatch):
    monkeypatch.setattr(process_lock, "_SHARED_MEMORY", tmp_path / "missing")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    folder = tmp_path / f"dbgrains-locks-{os.geteuid()}"
    assert default_folder() == str(folder)

    folder.chmod(0o777)

    assert default_folder() is None


@pytest.mark.parametrize(("variables", "locks"), [({}, 1), ({"DBGRAINS_PROCESS_LOCK_FOLDER": ""}, 0)])
async def test_member_locks_unless_disabled(tmp_path, monkeypatch, variables, locks):
    monkeypatch.setattr(process_lock, "_SHARED_MEMORY", tmp_path)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    async with EmbeddedRedis(skip_quarantine=True) as redis, Cluster("shop", redis=redis.url):
        assert len(list(tmp_path.glob("*/shop.0.lock"))) == locks

    assert list(tmp_path.glob("*/*.lock")) == []


async def test_unusable_env_directory_allows_start(tmp_path, monkeypatch, caplog):
    (tmp_path / "file").touch()
    monkeypatch.setenv("DBGRAINS_PROCESS_LOCK_FOLDER", str(tmp_path / "file"))

    async with EmbeddedRedis(skip_quarantine=True) as redis, Cluster("shop", redis=redis.url):
        assert "fast failover is off" in caplog.text


async def test_member_starts_without_fcntl(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(process_lock, "_SHARED_MEMORY", tmp_path)
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        monkeypatch.setitem(sys.modules, "fcntl", None)

        async with Cluster("shop", redis=redis.url) as cluster:
            assert len(cluster.members) == 1
            assert "fast failover is off" in caplog.text
            assert list(tmp_path.glob("*/*.lock")) == []


@pytest.fixture
def mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that fakes the mount table. A mount is (ID, path under `tmp_path`, file system type)."""
    proc = tmp_path / "proc"
    (proc / "self/fdinfo").mkdir(parents=True)
    monkeypatch.setattr(process_lock, "_PROC", proc)

    def write(*mounts: tuple[int, str, str], opened: int | None = None) -> None:
        lines = ["1 0 254:0 / / rw,relatime - ext4 /dev/vda rw"]
        for number, place, kind in mounts:
            point = str(tmp_path / place).replace("\\", r"\134").replace(" ", r"\040")
            lines.append(f"{number} 1 0:{number} /a {point} rw shared:1 master:2 - {kind} source rw")
        (proc / "self/mountinfo").write_text("\n".join(lines) + "\n")
        for descriptor in range(256 if opened else 0):
            (proc / f"self/fdinfo/{descriptor}").write_text(f"pos:\t0\nflags:\t0100000\nmnt_id:\t{opened}\n")

    return write


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "virtiofs", "vboxsf", "gpfs", "beegfs", "fuse.sshfs", "9p", "new"])
def test_network_directory_is_rejected(tmp_path: Path, mounted: Callable[..., None], kind: str):
    mounted((31, "locks", kind))

    with pytest.raises(ConfigError, match=rf"locks is on {kind} \(mounted at .*/locks\), which other hosts may share"):
        ProcessLock(tmp_path / "locks", "shop", OTHER)


@pytest.mark.parametrize("kind", ["tmpfs", "ext4", "xfs", "btrfs", "zfs", "overlay"])
def test_local_directory_is_accepted(tmp_path: Path, mounted: Callable[..., None], kind: str):
    mounted((30, "", "nfs4"), (31, "locks", kind))

    assert found_by_newcomer(tmp_path / "locks") == set()


@pytest.mark.parametrize(
    ("mounts", "opened", "folder", "found"),
    [
        ([(31, "a b", "nfs4")], None, "a b/c", "nfs4"),
        ([(31, r"a\b", "nfs4")], None, r"a\b", "nfs4"),
        ([(31, "a", "nfs4"), (32, "a/b", "tmpfs")], None, "a/b/c", "tmpfs"),
        ([(32, "a/b", "tmpfs"), (31, "a", "nfs4")], None, "a/b/c", "tmpfs"),
        ([(31, "a", "nfs4")], None, "ab", "ext4"),
        ([(31, "a", "tmpfs"), (32, "a", "nfs4")], None, "a", "nfs4"),
        ([(31, "a/b", "tmpfs"), (32, "a", "nfs4")], 32, "a/b", "nfs4"),
        ([(31, "elsewhere", "nfs4")], None, "link", "nfs4"),
    ],
    ids=[
        "a space in its name", "a backslash in its name", "a mount below another", "listed in another order",
        "a name that begins alike", "one over another", "hidden by a mount above it", "by a symbolic link",
    ],
)  # fmt: skip
def test_mount_of_directory_is_found(
    tmp_path: Path,
    mounted: Callable[..., None],
    mounts: list[tuple[int, str, str]],
    opened: int | None,
    folder: str,
    found: str,
):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    mounted(*mounts, opened=opened)

    mount = process_lock._mount_of(tmp_path / folder)

    assert mount is not None
    assert mount.file_system == found


def test_any_directory_is_accepted_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(process_lock, "_PROC", tmp_path / "none")

    assert found_by_newcomer(tmp_path) == set()


def test_uncreatable_directory_is_reported(tmp_path: Path):
    (tmp_path / "file").write_text("")

    with pytest.raises(ConfigError, match="process_lock_folder: cannot make"):
        ProcessLock(tmp_path / "file" / "folder", "shop", OTHER)


def test_full_disk_leaves_no_lock(tmp_path, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", no_space)

    with pytest.raises(ConfigError, match=r"process_lock_folder: cannot write in .*: No space left"):
        ProcessLock(tmp_path, "shop", HOLDER)
    assert not list(tmp_path.iterdir())


def test_process_beyond_limit_is_rejected(tmp_path, lock, monkeypatch):
    monkeypatch.setattr(process_lock, "PROCESSES_MAX", 2)

    with pytest.raises(ConfigError, match=r"all 2 locks in .* are taken"):
        found_by_newcomer(tmp_path)
    assert lock.dead() == set()
