"""The call history of each grain, and two linearizability checkers.

One checker is porcupine, a third-party Go module (`porcupine/main.go`); the other is the simulation's checker. Both
get the same operations and the same two models:

account      the number of its changes, and the money in it
activations  the token of the activation that responded, and its count. This detects concurrent activations:
             one responds after the other has already responded with a larger token
"""

import asyncio
import itertools
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from dbgrains.testing.simulation import history as simulated
from tests.long.chaos.accounts import Book
from tests.long.chaos.judge import Call

SOURCE = Path(__file__).parent / "porcupine"
PROGRAM = Path(__file__).parents[3] / "build" / "porcupine"

FOREVER = float("inf")

Pair = tuple[int, int]
Name = Literal["account", "activations"]


class Operation(msgspec.Struct, frozen=True):
    """What was asked, and what was answered; times are in microseconds."""

    began: int
    ended: int
    what: Pair
    answer: Pair


class History(msgspec.Struct, frozen=True):
    """The operations of one grain."""

    identity: str
    model: Name
    operations: list[Operation]


@dataclass(frozen=True)
class Judgement:
    """What both checkers say: whether there is such an order, or None if they did not find that out."""

    history: History
    ours: bool | None
    porcupine: bool | None

    @property
    def is_wrong(self) -> bool:
        return False in (self.ours, self.porcupine)


def histories(calls: Iterable[Call], books: Mapping[str, Book], read_at: float) -> list[History]:
    """The histories of all grains. `books` is the stored state of the accounts, read after all calls had stopped."""
    by_identity: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_identity[call.identity].append(call)
        if call.to:
            by_identity[call.to].append(call)
    found = []
    for identity, about in sorted(by_identity.items()):
        answered = [call for call in about if call.ok and call.identity == identity]
        activations = [_operation(call, call.ended, (call.token, call.value), (0, 0)) for call in answered]
        found.append(History(identity, "activations", activations))
        if identity in books:
            found.append(History(identity, "account", _changes(identity, about, answered, books[identity], read_at)))
    return found


def _changes(identity: str, calls: list[Call], answered: list[Call], book: Book, read_at: float) -> list[Operation]:
    """The changes that were applied.

    The book shows which calls with an unknown outcome were applied, and what they would have returned. Such a change
    happened before the first response that reflects it.
    """
    amounts = {call.change: call.amount if call.identity != identity or not call.to else -call.amount for call in calls}
    balances = itertools.accumulate(amounts.get(change, 0) for change in book.changes)
    kept = dict(zip(book.changes, enumerate(balances, 1), strict=True))
    found = []
    for call in calls:
        what = (1, amounts[call.change])
        if call.ok and call.identity == identity:
            found.append(_operation(call, call.ended, what, (call.value, call.balance)))
        elif call.change in kept and not call.had_no_effect:
            counted = [one.ended for one in answered if one.value >= kept[call.change][0]]
            found.append(_operation(call, min(counted, default=read_at), what, kept[call.change]))
    in_the_end = Operation(_us(read_at), _us(read_at), (0, 0), (len(book.changes), book.balance))
    return [*found, in_the_end]


def _operation(call: Call, ended: float, what: Pair, answer: Pair) -> Operation:
    return Operation(_us(call.begun), _us(ended), what, answer)


def _us(seconds: float) -> int:
    return round(seconds * 1e6)


def _next_account(state: Pair, change: Pair) -> tuple[Pair, Pair]:
    account = (state[0] + change[0], state[1] + change[1])
    return account, account


def _next_activation(state: Pair, said: Pair) -> tuple[Pair, Pair | None]:
    return said, (0, 0) if said > state else None


MODELS = {
    "account": simulated.Model((0, 0), _next_account),
    "activations": simulated.Model((0, 0), _next_activation),
}


def is_explained(history: History, until: float = FOREVER) -> bool | None:
    """Whether the responses up to a given time are linearizable, according to our own checker."""
    ended = [one for one in history.operations if one.ended <= until]
    counted = max((one.answer for one in ended), default=(0, 0))
    operations = [
        simulated.Operation(one.what, one.began, one.ended, one.answer)
        for one in history.operations
        if one.ended <= until or (one.began < until and one.answer < counted)
    ]
    return simulated.is_linearizable(operations, MODELS[history.model])


def first_unexplained(history: History) -> Operation:
    """The first operation whose response makes the history non-linearizable."""
    ended = sorted(history.operations, key=lambda one: one.ended)
    right, wrong = 0, len(ended)
    while wrong - right > 1:
        middle = (right + wrong) // 2
        if is_explained(history, ended[middle - 1].ended) is False:
            wrong = middle
        else:
            right = middle
    return ended[wrong - 1]


def build_porcupine() -> Path | None:
    """Build the porcupine checker. Return None if Go is not installed."""
    if shutil.which("go") is None:
        return None
    subprocess.run(["go", "build", "-o", PROGRAM, "."], cwd=SOURCE, check=True)
    return PROGRAM


async def judge(found: list[History], porcupine: Path | None) -> list[Judgement]:
    """Run both checkers."""
    theirs: list[bool | None] = [None] * len(found)
    if porcupine is not None:
        asked = await asyncio.to_thread(
            subprocess.run, [porcupine], input=msgspec.json.encode(found), capture_output=True, check=True
        )
        theirs = [{"Ok": True, "Illegal": False}.get(verdict) for verdict in msgspec.json.decode(asked.stdout)]
    ours = [await asyncio.to_thread(is_explained, history) for history in found]
    return [Judgement(*one) for one in zip(found, ours, theirs, strict=True)]
