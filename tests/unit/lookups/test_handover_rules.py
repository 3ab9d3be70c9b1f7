"""Handover: everything arrives once, whatever the network makes of it."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.lookups.handover_rules import (
    FRESH,
    DirectoryEntry,
    Finished,
    Ownership,
    Piece,
    PieceVerdict,
    SendAgain,
    SendAll,
    SendPiece,
    SourceProgress,
    Tenure,
    after,
    install,
    merge,
    take,
)
from dbgrains.model.topology import NO_VIEW, Member, Topology, View, ViewTag


def view(number: int, names: str) -> View:
    return View(number, Topology(Member(name, f"{name}:1", frozenset({"user"})) for name in names))


BEFORE, NOW = view(4, "abc"), view(5, "ab")
TENURE = install(install(Tenure("a", Ownership(NO_VIEW)), BEFORE, frozenset("bc")), NOW, frozenset("b"))


def piece(number: int = 0, **named: object) -> Piece:
    values = {
        "view": NOW.tag, "source": "b", "session": 1, "number": number, "last": False, "since": None, **named
    }  # fmt: skip
    return Piece(**values)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("arrives", "progress", "verdict", "expected"),
    [
        (piece(0), FRESH, PieceVerdict.ACCEPTED, 1),
        (piece(1), SourceProgress(1, 1), PieceVerdict.ACCEPTED, 2),
        (piece(0), SourceProgress(1, 1), PieceVerdict.REPEATED, 1),
        (piece(2), SourceProgress(1, 1), PieceVerdict.GAP, 1),
        (piece(3), FRESH, PieceVerdict.GAP, 0),
        (piece(0, session=2), SourceProgress(1, 4), PieceVerdict.ACCEPTED, 1),
        (piece(2, session=2), SourceProgress(1, 2), PieceVerdict.GAP, 0),
        (piece(0, view=BEFORE.tag), FRESH, PieceVerdict.OLDER, 0),
        (piece(0, view=view(6, "ab").tag), FRESH, PieceVerdict.NEWER, 0),
        (piece(0, view=ViewTag(0, 99)), FRESH, PieceVerdict.DIFFERENT, 0),
        (piece(0, source="c"), FRESH, PieceVerdict.STRANGER, 0),
        (piece(0, source="nobody"), FRESH, PieceVerdict.STRANGER, 0),
    ],
    ids=[
        "the first", "the next", "twice", "one is missing", "the first is missing", "a new session",
        "a new session without its begin", "an older view", "a newer view", "an unknown view", "one who has left",
        "a stranger",
    ],
)  # fmt: skip
def test_each_piece_has_its_answer(arrives: Piece, progress: SourceProgress, verdict: PieceVerdict, expected: int):
    taken = take(TENURE, progress, arrives, had_all=BEFORE.tag)

    assert (taken.verdict, taken.progress.expected) == (verdict, expected)


@pytest.mark.parametrize(
    ("since", "had_all", "verdict"),
    [
        (None, None, PieceVerdict.ACCEPTED),
        (BEFORE.tag, BEFORE.tag, PieceVerdict.ACCEPTED),
        (BEFORE.tag, None, PieceVerdict.INCOMPLETE),
        (BEFORE.tag, view(3, "abc").tag, PieceVerdict.INCOMPLETE),
        (view(3, "abc").tag, view(3, "abc").tag, PieceVerdict.INCOMPLETE),
    ],
    ids=["everything", "both come from there", "nothing was told", "not told then", "we were elsewhere in between"],
)
def test_only_what_changed_is_enough_only_if_both_come_from_there(
    since: ViewTag | None, had_all: ViewTag | None, verdict: PieceVerdict
):
    assert take(TENURE, FRESH, piece(since=since), had_all=had_all).verdict is verdict


def test_who_left_without_numbered_views_may_still_tell():
    tenure = install(TENURE, view(0, "ab"), frozenset("bc"))

    taken = take(tenure, FRESH, piece(view=tenure.now.view.tag, source="c"), had_all=None)

    assert taken.verdict is PieceVerdict.ACCEPTED


@pytest.mark.parametrize(
    ("verdict", "last", "step"),
    [
        (PieceVerdict.ACCEPTED, False, SendPiece(3)),
        (PieceVerdict.ACCEPTED, True, Finished()),
        (PieceVerdict.REPEATED, False, SendPiece(3)),
        (PieceVerdict.REPEATED, True, Finished()),
        (PieceVerdict.GAP, True, SendPiece(1)),
        (PieceVerdict.INCOMPLETE, False, SendAll()),
        (PieceVerdict.OLDER, False, SendAgain(refresh=True)),
        (PieceVerdict.STRANGER, True, SendAgain(refresh=True)),
        (PieceVerdict.NEWER, False, SendAgain(refresh=False)),
        (PieceVerdict.DIFFERENT, False, SendAgain(refresh=False)),
    ],
)
def test_each_answer_has_its_next_step(verdict: PieceVerdict, last: bool, step: object):
    assert after(verdict, 2, 1, last=last) == step


@given(st.integers(1, 12), st.integers())
def test_every_piece_is_taken_over_once_by_a_network_that_loses_and_repeats(count: int, seed: int):
    draw = random.Random(seed)
    progress, number, steps = FRESH, 0, 0
    taken_over: list[int] = []
    while True:
        steps += 1
        verdict = PieceVerdict.NEWER  # as good as no answer
        for sent in [number] * draw.choice((0, 1, 1, 1, 2)):
            answer = take(TENURE, progress, piece(sent, last=sent == count - 1), had_all=None)
            progress = answer.progress
            if answer.verdict is PieceVerdict.ACCEPTED:
                taken_over.append(sent)
            if draw.random() < 0.7:
                verdict = answer.verdict
        match after(verdict, number, progress.expected, last=number == count - 1):
            case Finished():
                break
            case SendPiece(number):
                continue
        if steps > 1000:
            pytest.fail("it never ends")

    assert taken_over == list(range(count))
    assert progress.done


OLD, YOUNG = DirectoryEntry("a", 10), DirectoryEntry("b", 20)


@pytest.mark.parametrize(
    ("known", "offered", "keep", "end"),
    [
        (None, OLD, OLD, None),
        (OLD, OLD, OLD, None),
        (OLD, YOUNG, OLD, YOUNG),
        (YOUNG, OLD, OLD, YOUNG),
        (OLD, DirectoryEntry("a", 15), DirectoryEntry("a", 15), None),
        (DirectoryEntry("a", 15), OLD, DirectoryEntry("a", 15), None),
        (DirectoryEntry("a", 7), DirectoryEntry("b", 7), DirectoryEntry("a", 7), DirectoryEntry("b", 7)),
    ],
    ids=["first", "again", "a younger one", "an older one", "a later token", "an earlier token", "equal tokens"],
)
def test_of_two_activations_the_older_one_stays(
    known: DirectoryEntry | None, offered: DirectoryEntry, keep: DirectoryEntry, end: DirectoryEntry | None
):
    merged = merge(known, offered)

    assert (merged.keep, merged.end) == (keep, end)


@given(st.permutations([DirectoryEntry("a", 5), DirectoryEntry("b", 3), DirectoryEntry("c", 8)]))
def test_the_order_of_news_does_not_matter(entries: list[DirectoryEntry]):
    kept: DirectoryEntry | None = None
    for entry in entries:
        kept = merge(kept, entry).keep

    assert kept == DirectoryEntry("b", 3)
