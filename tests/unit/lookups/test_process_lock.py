"""Locks that outlive nothing but their process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dbgrains.errors import ConfigError
from dbgrains.lookups.db import process_lock
from dbgrains.lookups.db.process_lock import ProcessLock

HOLD = """
import sys
from dbgrains.lookups.db.process_lock import ProcessLock
lock = ProcessLock(sys.argv[1], "shop")
lock.acquire("dead.1", "n1")
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def holder(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that holds the first lock until it is killed."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    yield process
    process.kill()
    process.communicate()


def test_a_killed_process_is_proven_dead_and_a_living_one_is_not(tmp_path: Path, holder: subprocess.Popen[str]):
    lock = ProcessLock(tmp_path, "shop")
    assert lock.acquire("b.1", "n2") == []
    assert list(lock.dead()) == []

    holder.kill()
    holder.wait()
    [dead] = lock.dead()

    assert (dead.member_id, dead.nonce) == ("dead.1", "n1")
    lock.settled(dead, done=True)
    assert list(lock.dead()) == []
    lock.release()


def test_a_stopped_process_is_alive(tmp_path: Path, holder: subprocess.Popen[str]):
    os.kill(holder.pid, 19)
    lock = ProcessLock(tmp_path, "shop")

    assert lock.acquire("b.1", "n2") == []
    assert list(lock.dead()) == []
    lock.release()


def test_the_successor_on_the_same_slot_finds_who_had_it(tmp_path: Path, holder: subprocess.Popen[str]):
    holder.kill()
    holder.wait()
    lock = ProcessLock(tmp_path, "shop")

    [dead] = lock.acquire("b.1", "n2")
    lock.settled(dead, done=False)

    assert dead.member_id == "dead.1"
    other = ProcessLock(tmp_path, "shop")
    assert other.acquire("c.1", "n3") == []
    assert list(other.dead()) == []
    lock.release()
    other.release()


def test_who_was_not_retired_yet_is_found_again(tmp_path: Path, holder: subprocess.Popen[str]):
    lock = ProcessLock(tmp_path, "shop")
    lock.acquire("b.1", "n2")
    holder.kill()
    holder.wait()

    [dead] = lock.dead()
    lock.settled(dead, done=False)

    assert [again.member_id for again in lock.dead()] == ["dead.1"]
    lock.release()


def test_who_left_in_order_is_not_dead(tmp_path: Path):
    first, second = ProcessLock(tmp_path, "shop"), ProcessLock(tmp_path, "shop")
    first.acquire("a.1", "n1")
    second.acquire("b.1", "n2")

    first.release()

    assert list(second.dead()) == []
    second.release()


def test_other_clusters_and_other_files_are_not_ours(tmp_path: Path):
    (tmp_path / "shop.x.lock").write_text("{}")
    (tmp_path / "shop.7.lock").write_text("half a {")
    other = ProcessLock(tmp_path, "other")
    other.acquire("a.1", "n1")
    lock = ProcessLock(tmp_path, "shop")

    assert lock.acquire("b.1", "n2") == []
    assert list(lock.dead()) == []
    lock.release()
    other.release()


def test_a_link_in_the_place_of_a_lock_is_not_followed(tmp_path: Path):
    (tmp_path / "elsewhere").write_text("precious")
    (tmp_path / "shop.0.lock").symlink_to(tmp_path / "elsewhere")

    with pytest.raises(ConfigError, match="cannot open"):
        ProcessLock(tmp_path, "shop").acquire("a.1", "n")

    assert (tmp_path / "elsewhere").read_text() == "precious"


def test_a_process_of_another_boot_is_not_proven_dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Its lock file may be a copy, with a disk that was cloned, and the process may live beside the original."""
    before = ProcessLock(tmp_path, "shop")
    before.acquire("a.1", "n1")
    content = (tmp_path / "shop.0.lock").read_text()
    before.release()
    (tmp_path / "shop.0.lock").write_text(content)
    (tmp_path / "shop.1.lock").write_text(content)
    monkeypatch.setattr(process_lock, "_boot_id", lambda: "another")
    lock = ProcessLock(tmp_path, "shop")

    assert lock.acquire("b.1", "n2") == []
    assert list(lock.dead()) == []
    lock.release()


@pytest.fixture
def mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Makes the process believe in these mounts: of a number, a place below the test's folder, and a file system."""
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
def test_a_folder_that_other_hosts_may_share_is_refused(tmp_path: Path, mounted: Callable[..., None], kind: str):
    mounted((31, "locks", kind))

    with pytest.raises(ConfigError, match=rf"locks is on {kind} \(mounted at .*/locks\), which other hosts may share"):
        ProcessLock(tmp_path / "locks", "shop").acquire("a.1", "n")


@pytest.mark.parametrize("kind", ["tmpfs", "ext4", "xfs", "btrfs", "zfs", "overlay"])
def test_a_folder_of_one_host_is_accepted(tmp_path: Path, mounted: Callable[..., None], kind: str):
    mounted((30, "", "nfs4"), (31, "locks", kind))

    lock = ProcessLock(tmp_path / "locks", "shop")

    assert lock.acquire("a.1", "n") == []
    lock.release()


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
def test_the_mount_that_a_folder_is_on_is_found(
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


def test_where_no_proc_tells_any_folder_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(process_lock, "_PROC", tmp_path / "none")
    lock = ProcessLock(tmp_path, "shop")

    assert lock.acquire("a.1", "n") == []
    lock.release()


def test_a_folder_that_cannot_be_made_is_said(tmp_path: Path):
    (tmp_path / "file").write_text("")

    with pytest.raises(ConfigError, match="process_lock_folder: cannot make"):
        ProcessLock(tmp_path / "file" / "folder", "shop").acquire("a.1", "n")
