"""How commands resolve member names, and the notes below the table of `dbgrains members`."""

import pytest
from rich.console import Console

from dbgrains import Cluster, ClusterStateError
from dbgrains.cli.commands.cluster_commands import _differences, _member_table
from dbgrains.cli.observer import Observer
from dbgrains.model.topology import Member

IDS = ["vm.01JG5ZZZZZZZZZZZZZZZZZBAZ9", "vm.01JG5ZZZZZZZZZZZZZZZZZFOO1", "web.01JG5ZZZZZZZZZZZZZZZZZBAR1"]


class Crowd(Observer):
    """An observer of these members."""

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(Member(id_, "10.0.0.1:80", frozenset()) for id_ in IDS)


@pytest.mark.parametrize(
    ("typed", "place"), [(IDS[0], 0), ("web", 2), ("BAZ9", 0), ("vm BAZ9", 0), ("vm.01JG5ZZZZZZZZZZZZZZZZZF", 1)]
)
def test_member_is_found_by_display_name(typed: str, place: int):
    assert Crowd(Cluster("shop"), 1.0).member(typed).id == IDS[place]


@pytest.mark.parametrize(
    ("typed", "text"), [("", "no member"), (" ", "no member"), ("vm", "2 members"), ("1", "2 members")]
)
def test_unknown_or_ambiguous_name_is_rejected(typed: str, text: str):
    with pytest.raises(ClusterStateError, match=text):
        Crowd(Cluster("shop"), 1.0).member(typed)


def test_version_difference_is_reported_once():
    new, old = "argument 1 is 'count' here and 'seat' there", "argument 1 is 'seat' here and 'count' there"
    members = [
        {"id": "old", "differences": [f"new-1: concert.hold: {old}", f"new-2: concert.hold: {old}"]},
        {"id": "new-1", "differences": [f"old: concert.hold: {new}"]},
        {"id": "new-2", "differences": [f"old: concert.hold: {new}"]},
        {"id": "other", "differences": ["new-1: cart.add: no such method there"]},
    ]

    lines = _differences(members)

    assert lines == [
        f"old differs from new-1: concert.hold: {old} (2 pairs of members)",
        f"new-1 differs from old: concert.hold: {new} (2 pairs of members)",
        "other differs from new-1: cart.add: no such method there",
    ]


def test_unresponsive_member_shows_kinds_but_no_count():
    silent = {
        "id": IDS[0],
        "address": "10.0.0.1:80",
        "error": "connection refused",
        "up_s": None,
        "activations": {},
        "kinds": ["cart", "dbgrains.group", "dbgrains.reminders"],
    }

    console = Console(width=200)
    with console.capture() as shown:
        console.print(_member_table("shop", [silent]))

    row = next(line for line in shown.get().splitlines() if "BAZ9" in line)
    assert row.replace("│", " ").split()[-2:] == ["refused", "cart"]
