"""Choosing the primary when Sentinels disagree."""

import pytest

from dbgrains.backends.redis.client.refresher import AGREED_FOR_S
from dbgrains.backends.redis.client.sentinel import NamedPrimary, PrimaryChoice, choose_primary, named_primary

OLD, NEW = NamedPrimary(4, "old", 1), NamedPrimary(5, "new", 1)
ANEW = NamedPrimary(0, "other", 1)


def after(rounds: list[list[NamedPrimary]], followed: NamedPrimary | None = None) -> NamedPrimary | None:
    """Return the primary in use after polling the Sentinels once a second."""
    choice = PrimaryChoice(followed)
    for second, answers in enumerate(rounds):
        choice = choose_primary(choice, answers, second)
        if agreed := choice.agreed(second):
            choice = PrimaryChoice(agreed)
    return choice.followed


@pytest.mark.parametrize(
    ("followed", "answers", "expected"),
    [
        (None, [], None),
        (None, [OLD, NEW, OLD], NEW),
        (OLD, [OLD, OLD, NEW], NEW),
        (NEW, [], NEW),
        (NEW, [OLD, OLD, OLD], NEW),
    ],
)
def test_latest_epoch_wins_immediately(
    followed: NamedPrimary | None, answers: list[NamedPrimary], expected: NamedPrimary | None
):
    assert after([answers], followed) == expected


def test_reset_sentinels_need_stable_majority():
    patient = int(AGREED_FOR_S)

    assert after([[ANEW, ANEW, NEW]] * patient, NEW) == NEW
    assert after([[ANEW, ANEW, NEW]] * (patient + 1), NEW) == ANEW
    assert after([[ANEW]] * (patient + 1), NEW) == ANEW


def test_reset_epoch_does_not_hide_next_failover():
    same, next_one = NamedPrimary(0, "new", 1), NamedPrimary(1, "next", 1)

    assert after([[same] * 3] * 10 + [[same, next_one, same]], NEW) == next_one


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param([[OLD, NEW, NEW]] * 60, id="one is cut off"),
        pytest.param([[OLD, NEW]] * 60, id="no majority"),
        pytest.param([[OLD, ANEW, NEW]] * 60, id="they disagree"),
        pytest.param([[ANEW, ANEW, NEW], [ANEW, ANEW, NEW], [NEW, ANEW, NEW]] * 20, id="started without memory"),
        pytest.param([[ANEW] * 3, [ANEW] * 3, []] * 20, id="they come and go"),
    ],
)
def test_stale_sentinel_does_not_undo_failover(rounds: list[list[NamedPrimary]]):
    assert after(rounds, NEW) == NEW


def test_ongoing_failover_gives_new_address():
    master = [b"name", b"shop", b"ip", b"old", b"port", b"6999", b"config-epoch", b"4"]

    assert named_primary(master, [b"h", b"7000"]) == NamedPrimary(4, "h", 7000)


@pytest.mark.parametrize(
    ("master", "address"),
    [
        (None, None),
        ([], [b"h", b"1"]),
        ([b"ip", b"h"], [b"h", b"1"]),
        (4, [b"h", b"1"]),
        ([b"config-epoch", b"4"], None),
    ],
)
def test_malformed_reply_is_rejected(master: object, address: object):
    with pytest.raises(ValueError, match="not what a Sentinel answers"):
        named_primary(master, address)
