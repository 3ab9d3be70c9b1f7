"""Nothing in the recorded public API disappears or changes incompatibly."""

import pytest

from tests.architecture.api_list import ADVICE, FILE, breaks, current_api, is_compatible, read, record
from tests.architecture.source import listed

ABSENT = [
    "dbgrains.Absent", "dbgrains.Cluster.absent", "cli run --absent", "route health GET /absent",
    "route dashboard GET /api/absent", "route gateway GET /absent/news",
]  # fmt: skip


@pytest.fixture(scope="module")
def current():
    return current_api(read(FILE) | dict.fromkeys(ABSENT, ""))


def test_every_recorded_entry_still_works(current):
    broken = breaks(read(FILE), current)

    assert not broken, listed(ADVICE, broken)


def test_additions_are_recorded(current):
    added = sorted(name for name, _ in current.items() - read(FILE).items())

    assert not added, listed("A public name is permanent. If these are meant to be, run `make api`:", added)


@pytest.mark.parametrize("name", ABSENT)
def test_recording_does_not_hide_removal(current, name, tmp_path):
    file = tmp_path / "api.txt"
    file.write_text(name)

    with pytest.raises(SystemExit, match=f"{name} is gone"):
        record(file, current)

    assert file.read_text() == name


def test_required_option_needs_new_command():
    current = {"cli run": "", "cli run --port": "required value"}

    assert breaks({}, current) == []
    assert breaks({"cli run": ""}, current) == ["cli run --port is new and required"]


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ("def(a)", "def(a=...)"),
        ("def(a, /)", "def(a=..., /)"),
        ("def(a)", "def(a, b=...)"),
        ("def(a)", "def(a, *, b=...)"),
        ("def(*, a)", "def(a)"),
        ("def(a, /)", "def(b)"),
        ("def()", "def(*rest)"),
        ("def()", "def(**rest)"),
        ("required value", "optional value"),
    ],
)
def test_shape_may_widen_but_not_narrow(narrow, wide):
    assert is_compatible(narrow, wide)
    assert not is_compatible(wide, narrow)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("def(a)", "def(b)"),
        ("def(a, b)", "def(b, a)"),
        ("def(a)", "def(a, *, b)"),
        ("def(*rest)", "def(a=..., *rest)"),
        ("def()", "async def()"),
        ("", "def()"),
        ("optional flag", "optional value"),
    ],
)
def test_other_changes_are_incompatible(old, new):
    assert not is_compatible(old, new)
