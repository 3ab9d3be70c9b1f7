"""A handover applies each chunk exactly once, despite network faults."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.lookups.handover.rules import (
    NO_PROGRESS,
    ChunkHeader,
    DirectoryEntry,
    Finished,
    Ownership,
    Resend,
    SendAll,
    SendChunk,
    SourceProgress,
    Tenure,
    Verdict,
    install,
    merge,
    next_step,
    receive_chunk,
)
from dbgrains.model.topology import NO_VIEW, Member, Topology, View, ViewTag


def view(number: int, names: str) -> View:
    return View(number, Topology(Member(name, f"{name}:1", frozenset({"user"})) for name in names))


BEFORE, NOW = view(4, "abc"), view(5, "ab")
TENURE = install(install(Tenure("a", Ownership(NO_VIEW)), BEFORE, frozenset("bc")), NOW, frozenset("b"))


def header(number: int = 0, **named: object) -> ChunkHeader:
    values = {
        "view": NOW.tag, "source": "b", "session": 1, "number": number, "last": False, "since": None, **named
    }  # fmt: skip
    return ChunkHeader(**values)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("arrives", "progress", "verdict", "expected"),
    [
        (header(0), NO_PROGRESS, Verdict.ACCEPTED, 1),
        (header(1), SourceProgress(1, 1), Verdict.ACCEPTED, 2),
        (header(0), SourceProgress(1, 1), Verdict.DUPLICATE, 1),
        (header(2), SourceProgress(1, 1), Verdict.GAP, 1),
        (header(3), NO_PROGRESS, Verdict.GAP, 0),
        (header(0, session=2), SourceProgress(1, 4), Verdict.ACCEPTED, 1),
        (header(2, session=2), SourceProgress(1, 2), Verdict.GAP, 0),
        (header(0, view=BEFORE.tag), NO_PROGRESS, Verdict.OLDER, 0),
        (header(0, view=view(6, "ab").tag), NO_PROGRESS, Verdict.NEWER, 0),
        (header(0, view=ViewTag(0, 99)), NO_PROGRESS, Verdict.DIFFERENT, 0),
        (header(0, source="c"), NO_PROGRESS, Verdict.NOT_MEMBER, 0),
        (header(0, source="nobody"), NO_PROGRESS, Verdict.NOT_MEMBER, 0),
    ],
    ids=[
        "the first", "the next", "twice", "one is missing", "the first is missing", "a new session",
        "a new session without its begin", "an older view", "a newer view", "an unknown view", "one who has left",
        "a stranger",
    ],
)  # fmt: skip
def test_verdict_for_each_chunk(arrives: ChunkHeader, progress: SourceProgress, verdict: Verdict, expected: int):
    taken = receive_chunk(TENURE, progress, arrives, reported_in=BEFORE.tag)

    assert (taken.verdict, taken.progress.expected) == (verdict, expected)


@pytest.mark.parametrize(
    ("since", "reported_in", "verdict"),
    [
        (None, None, Verdict.ACCEPTED),
        (BEFORE.tag, BEFORE.tag, Verdict.ACCEPTED),
        (BEFORE.tag, None, Verdict.INCOMPLETE),
        (BEFORE.tag, view(3, "abc").tag, Verdict.INCOMPLETE),
        (view(3, "abc").tag, view(3, "abc").tag, Verdict.INCOMPLETE),
    ],
    ids=["everything", "both come from there", "nothing was told", "not told then", "we were elsewhere in between"],
)
def test_delta_needs_common_base_view(since: ViewTag | None, reported_in: ViewTag | None, verdict: Verdict):
    assert receive_chunk(TENURE, NO_PROGRESS, header(since=since), reported_in=reported_in).verdict is verdict


def test_departed_member_may_report_if_unordered():
    tenure = install(TENURE, view(0, "ab"), frozenset("bc"))

    taken = receive_chunk(tenure, NO_PROGRESS, header(view=tenure.now.view.tag, source="c"), reported_in=None)

    assert taken.verdict is Verdict.ACCEPTED


@pytest.mark.parametrize(
    ("verdict", "last", "step"),
    [
        (Verdict.ACCEPTED, False, SendChunk(3)),
        (Verdict.ACCEPTED, True, Finished()),
        (Verdict.DUPLICATE, False, SendChunk(3)),
        (Verdict.DUPLICATE, True, Finished()),
        (Verdict.GAP, True, SendChunk(1)),
        (Verdict.INCOMPLETE, False, SendAll()),
        (Verdict.OLDER, False, Resend(refresh=True)),
        (Verdict.NOT_MEMBER, True, Resend(refresh=True)),
        (Verdict.NEWER, False, Resend(refresh=False)),
        (Verdict.DIFFERENT, False, Resend(refresh=False)),
    ],
)
def test_next_step_for_each_reply(verdict: Verdict, last: bool, step: object):
    assert next_step(verdict, 2, 1, last=last) == step


@given(st.integers(1, 12), st.integers())
def test_chunks_apply_once_despite_loss_and_duplicates(count: int, seed: int):
    draw = random.Random(seed)
    progress, number, steps = NO_PROGRESS, 0, 0
    taken_over: list[int] = []
    while True:
        steps += 1
        verdict = Verdict.NEWER  # equivalent to no response
        for sent in [number] * draw.choice((0, 1, 1, 1, 2)):
            answer = receive_chunk(TENURE, progress, header(sent, last=sent == count - 1), reported_in=None)
            progress = answer.progress
            if answer.verdict is Verdict.ACCEPTED:
                taken_over.append(sent)
            if draw.random() < 0.7:
                verdict = answer.verdict
        match next_step(verdict, number, progress.expected, last=number == count - 1):
            case Finished():
                break
            case SendChunk(number):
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
def test_older_activation_wins(
    known: DirectoryEntry | None, offered: DirectoryEntry, keep: DirectoryEntry, end: DirectoryEntry | None
):
    merged = merge(known, offered)

    assert (merged.keep, merged.end) == (keep, end)


@given(st.permutations([DirectoryEntry("a", 5), DirectoryEntry("b", 3), DirectoryEntry("c", 8)]))
def test_update_order_is_irrelevant(entries: list[DirectoryEntry]):
    owned_throughout: DirectoryEntry | None = None
    for entry in entries:
        owned_throughout = merge(owned_throughout, entry).keep

    assert owned_throughout == DirectoryEntry("b", 3)
