"""How members derive the membership list from the entries of a registry."""

import msgspec
import pytest

from dbgrains.backends.discovery import kv_rules as rules
from dbgrains.backends.discovery.kv_rules import (
    LIST,
    DataLoss,
    Entry,
    EntryAges,
    LateWrite,
    OwnRegistration,
    Registration,
    Removed,
    SharedList,
    Snapshot,
    Standing,
)
from dbgrains.model.topology import Member

TTL_S = 5.0


def registration(address: str, *, found: int = 0, beats: int = 1, blocked: tuple[str, ...] = ()) -> Registration:
    return Registration(address, rules.describe(Member("x.1", address)), found, beats, blocked)


def snapshot(shared: SharedList | None = None, **registrations: Registration) -> Snapshot:
    named = {name.replace("_", "."): one for name, one in registrations.items()}
    return Snapshot(named, dict.fromkeys(named, "1"), shared)


def listing(number: int, *, generation: str = "g", settled: bool = True, **members: Registration) -> SharedList:
    described = {name.replace("_", "."): one.member for name, one in members.items()}
    return SharedList(generation, number, settled, described)


A, B = registration("h:1"), registration("h:2")


@pytest.mark.parametrize(
    ("found", "last", "has_settled", "expected"),
    [
        (snapshot(listing(7, a_1=A), a_1=A), 7, True, None),
        (snapshot(listing(7, a_1=A), a_1=A, b_2=B), 7, True, (8, "g", True)),
        (snapshot(listing(7, a_1=A, b_2=B), a_1=A), 7, True, (8, "g", True)),
        (snapshot(None, a_1=A), 7, False, (8, "new", False)),
        (snapshot(listing(6, a_1=A), a_1=A), 7, True, (8, "new", False)),  # from a backup
        (snapshot(listing(7, generation="other", a_1=A), a_1=A), 7, True, (8, "new", False)),
        (snapshot(listing(9, generation="other", settled=False, a_1=A), a_1=A), 7, False, None),
        (snapshot(listing(9, settled=False, a_1=A), a_1=A), 0, True, (9, "g", True)),
        (snapshot(listing(9, settled=False, a_1=A), a_1=A, b_2=B), 0, False, (10, "g", False)),
    ],
)
def test_list_tracks_registrations_with_rising_number(
    found: Snapshot, last: int, has_settled: bool, expected: tuple[int, str, bool] | None
):
    new = rules.next_list(found, last=last, own_generation="g", new_generation="new", has_settled=has_settled, now_ms=5)

    assert (new and (new.number, new.generation, new.settled)) == expected
    assert new is None or new.members == {id: one.member for id, one in found.registrations.items()}


def test_list_number_is_creation_time():
    now_ms = 1_700_000_000_000

    new = rules.next_list(
        snapshot(None, a_1=A), last=7, own_generation="", new_generation="n", has_settled=False, now_ms=now_ms
    )

    assert new is not None
    assert new.number == now_ms


OWN = OwnRegistration("a.1", "h:1", found=3, acknowledged=5, generation="g")


C = registration("h:3")


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (snapshot(listing(4), a_1=registration("h:1", beats=6)), LateWrite()),
        (snapshot(listing(4), a_1=registration("h:1", beats=5)), DataLoss()),
        (snapshot(listing(4), a_1=registration("h:9", beats=6)), rules.Duplicate()),
        (snapshot(listing(4, a_1=A, b_2=B), b_2=B), Removed()),  # the list follows soon
        (snapshot(listing(4, b_2=B), b_2=B), Removed()),
        (snapshot(listing(4, a_1=A, b_2=B, c_3=C), b_2=B), DataLoss()),
        (snapshot(listing(4)), DataLoss()),  # no member is left that could have removed it
        (snapshot(listing(4, generation="other")), DataLoss()),
        (snapshot(None), DataLoss()),
        (snapshot(listing(4), b_2=registration("h:1", found=4)), Removed(by="b.2")),
        (snapshot(None, b_2=registration("h:1", found=3)), Removed(by="b.2")),
        (snapshot(listing(4, b_2=B), b_2=registration("h:1", found=2)), Removed()),
    ],
)
def test_registration_change_has_reason(found: Snapshot, expected: rules.RegistrationChange):
    assert rules.explain_change(found, OWN) == expected


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (snapshot(listing(7, a_1=A), a_1=registration("h:1", beats=5)), False),
        (snapshot(listing(8, a_1=A), a_1=registration("h:1", beats=6)), False),
        (snapshot(listing(6, a_1=A), a_1=registration("h:1", beats=5)), True),
        (snapshot(listing(8, a_1=A), a_1=registration("h:1", beats=4)), True),
        (snapshot(listing(6, generation="other", a_1=A), a_1=registration("h:1", beats=5)), False),
        (snapshot(None, b_2=B), False),
    ],
)
def test_lower_number_or_beat_count_means_rollback(now: Snapshot, expected: bool):
    before = snapshot(listing(7, a_1=A), a_1=registration("h:1", beats=5))

    assert rules.is_older(now, before) is expected


def test_rollback_recreates_list():
    found = snapshot(listing(9, a_1=A), a_1=A)

    new = rules.next_list(
        found, last=7, own_generation="g", new_generation="new", has_settled=True, now_ms=5, outdated="g"
    )

    assert new is not None
    assert (new.generation, new.number > 9, new.settled) == ("new", True, False)


@pytest.mark.parametrize(
    ("is_recreated", "waited", "number", "largest_before", "expected"),
    [
        (False, False, 9, 0, Standing.CONTINUES),  # the others could not renew either
        (True, False, 0, 7, Standing.WAITS),
        (False, True, 0, 7, Standing.WAITS),
        (True, True, 0, 7, Standing.WAITS),  # a second data loss
        (False, True, 9, 7, Standing.CONTINUES),
        (False, True, 9, 8, Standing.IS_LOST),  # another member had a newer list
        (True, False, 9, 7, Standing.IS_LOST),  # the new list was numbered without this member
        (True, True, 9, 7, Standing.IS_LOST),
    ],
)
def test_late_member_resumes_only_if_never_omitted(
    is_recreated: bool, waited: bool, number: int, largest_before: int, expected: Standing
):
    found = rules.standing(
        is_recreated=is_recreated, waited=waited, number=number, last=7, largest_before=largest_before
    )

    assert found is expected


def test_address_conflict_displaces_exactly_one():
    for one, other in [((3, "a.1"), (4, "b.2")), ((3, "b.2"), (3, "a.1"))]:
        both = {one[1]: registration("h:1", found=one[0]), other[1]: registration("h:1", found=other[0])}
        found = Snapshot({**both, "c.3": registration("h:2")})

        displaced = [id for by in both for id in rules.displaced_by(found, by)]

        assert displaced == [min(one, other)[1]]


@pytest.mark.parametrize(
    ("votes", "blocked"),
    [
        ({"b.2": ("a.1",)}, []),
        ({"b.2": ("a.1",), "c.3": ("a.1",)}, ["a.1"]),
        ({"a.1": ("a.1",), "b.2": ("a.1",)}, []),  # no member votes about itself
        ({"a.1": ("b.2", "c.3"), "b.2": ("c.3",)}, ["c.3"]),
    ],
)
def test_majority_blocks_member(votes: dict[str, tuple[str, ...]], blocked: list[str]):
    found = snapshot(listing(7), **{id: registration(id, blocked=votes.get(id, ())) for id in ("a.1", "b.2", "c.3")})

    assert [id for id in found.registrations if rules.is_blocked(found, id)] == blocked


def test_older_of_two_members_decides():
    found = snapshot(listing(7), a_1=registration("h:1", blocked=("b.2",)), b_2=registration("h:2", blocked=("a.1",)))

    assert (rules.is_blocked(found, "a.1"), rules.is_blocked(found, "b.2")) == (False, True)


@pytest.mark.parametrize("shared", [None, listing(7, settled=False)])
def test_first_members_of_recreated_list_cannot_block(shared: SharedList | None):
    assert not rules.is_blocked(snapshot(shared, a_1=registration("h:1", blocked=("b.2",)), b_2=B), "b.2")


def test_entry_age_is_lower_bound():
    ages = EntryAges(TTL_S)

    ages.observe({"a": "1"}, asked=0.0, responded_at=0.5)
    ages.observe({"a": "1"}, asked=1.0, responded_at=1.5)
    first = ages.of("a")
    ages.observe({"a": "2"}, asked=2.0, responded_at=2.5)

    assert (first, ages.of("a"), ages.of("unknown")) == (0.5, 0.0, 0.0)


def test_outage_does_not_age_entries():
    ages = EntryAges(TTL_S)
    ages.observe({"a": "1"}, asked=0.0, responded_at=0.0)
    ages.observe({"a": "1"}, asked=2.0, responded_at=2.0)

    ages.observe({"a": "1"}, asked=102.0, responded_at=102.0)

    assert ages.of("a") == 2.0
    for now in (104.0, 105.0):
        ages.observe({"a": "1"}, asked=now, responded_at=now)
    assert ages.has_expired("a")


def test_unreadable_entry_has_no_member():
    good = msgspec.json.encode(A)

    found = rules.decode({"a.1": Entry("1", good), "b.2": Entry("2", b"\xff"), LIST: Entry("3", b"{}")})

    assert (list(found.registrations), found.list, sorted(found.unreadable)) == (["a.1"], None, ["b.2", LIST])
    assert found.versions == {"a.1": "1", "b.2": "2", LIST: "3"}


def test_newer_member_fields_keep_lists_equal():
    newer = b'{"address":"h:1","member":{"address": "h:1","kinds":["k"],"zone":7},"found":1,"beats":2,"color":"red"}'

    found = rules.decode({"a.1": Entry("1", newer)})
    new = rules.next_list(found, last=0, own_generation="", new_generation="g", has_settled=False, now_ms=1)

    assert new is not None
    assert b'{"address": "h:1","kinds":["k"],"zone":7}' in msgspec.json.encode(new)
    members, unreadable = rules.read_members(new.members)
    assert (members["a.1"].kinds, unreadable) == (frozenset({"k"}), {})


@pytest.mark.parametrize("data", [b'{"address":"nowhere"}', b'{"address":"h:1","kinds":7}', b"[]"])
def test_unparsable_member_is_omitted(data: bytes):
    members, unreadable = rules.read_members({"a.1": msgspec.Raw(data)})

    assert (members, list(unreadable)) == ({}, ["a.1"])
