"""The memory that a process can still get."""

import platform
import subprocess
import sys

import pytest

from dbgrains.process.process_memory import available_bytes, tightest_limit

UNLIMITED = 9223372036854771712
V1 = {"memory/memory.limit_in_bytes": str(UNLIMITED), "memory/memory.usage_in_bytes": "600"}


def write_machine(root, group, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files |= {"proc/meminfo": "MemTotal:  20 kB\nMemAvailable:   8 kB", "proc/self/cgroup": group}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text + "\n")


@pytest.mark.parametrize(
    ("group", "files", "expected"),
    [
        ("0::/", {"memory.max": "max"}, 8_192),
        ("0::/", {"memory.max": "900", "memory.current": "700", "memory.stat": "anon 5\ninactive_file 50"}, 250),
        ("0::/", {"memory.max": "900", "memory.current": "900", "memory.stat": "active_file 500\nfile_mapped 80"}, 420),
        ("0::/", {"memory.max": "900", "memory.current": "900", "memory.stat": "slab_reclaimable 70"}, 70),
        ("0::/", {"memory.max": "90000", "memory.current": "700"}, 8_192),
        ("0::/pod/app", {"pod/app/memory.max": "max", "pod/memory.max": "900", "pod/memory.current": "800"}, 100),
        ("4:memory:/docker/1", {"memory/memory.limit_in_bytes": "900", "memory/memory.usage_in_bytes": "600"}, 300),
        ("0::/", {"memory.max": "2000", "memory.high": "900", "memory.current": "700"}, 200),
        ("0::/", {"memory.max": "900", "memory.high": "max", "memory.current": "700"}, 200),
        ("4:memory:/", V1 | {"memory/memory.stat": "hierarchical_memory_limit 900"}, 300),
        ("4:memory:/", V1 | {"memory/memory.stat": f"hierarchical_memory_limit {UNLIMITED}"}, 8_192),
        ("4:memory:/", V1 | {"memory/memory.limit_in_bytes": "900", "memory/memory.kmem.usage_in_bytes": "250"}, 550),
    ],
)
def test_tightest_limit_applies(tmp_path, group, files, expected):
    write_machine(tmp_path, group, files)

    assert available_bytes(tmp_path) == expected
    assert tightest_limit(tmp_path).limit_bytes == (20_480 if expected == 8_192 else 900)


def test_memory_is_unknown_without_proc(tmp_path):
    assert available_bytes(tmp_path) is None


def test_limit_that_only_throttles_does_not_count_until_killed(tmp_path):
    write_machine(tmp_path, "0::/", {"memory.max": "2000", "memory.high": "900", "memory.current": "700"})

    assert tightest_limit(tmp_path).source == "memory.high"
    assert available_bytes(tmp_path, until_killed=True) == 1300


FREES_ALL_BUT_A_FEW = """
from dbgrains.process.process_memory import resident_bytes, return_freed_memory

documents = [b"x" * (50_000 + number) for number in range(1_000)]
documents = documents[9::10]
before = resident_bytes()
return_freed_memory()
print((before - resident_bytes()) // 2**20)
"""


@pytest.mark.gate
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators return memory on their own")
def test_freed_memory_is_returned():
    returned_mb = int(subprocess.check_output([sys.executable, "-c", FREES_ALL_BUT_A_FEW]))

    assert returned_mb > 30
