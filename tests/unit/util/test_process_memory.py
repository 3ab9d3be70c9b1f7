"""The memory that a process can still get."""

import pytest

from dbgrains.util.process_memory import available_bytes, tightest_limit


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
    ],
)
def test_tightest_limit_applies(tmp_path, group, files, expected):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files |= {"proc/meminfo": "MemTotal:  20 kB\nMemAvailable:   8 kB", "proc/self/cgroup": group}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")

    assert available_bytes(tmp_path) == expected
    assert tightest_limit(tmp_path).limit_bytes == (20_480 if expected == 8_192 else 900)


def test_memory_is_unknown_without_proc(tmp_path):
    assert available_bytes(tmp_path) is None
