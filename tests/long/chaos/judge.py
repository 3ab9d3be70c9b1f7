"""Checks and measurements on the traces of the processes."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from dbgrains.errors import Outcome


@dataclass(frozen=True, slots=True)
class Effect:
    """A turn had an effect."""

    at: float
    identity: str
    token: int
    member: str


class Call(msgspec.Struct, frozen=True):
    """A call of a client. `outcome` is `ok`, or the error's name and what is known of the call."""

    begun: float
    ended: float
    identity: str
    outcome: str
    value: int = 0
    """What a counter stands at, or how many changes an account has had."""
    token: int = 0
    member: str = ""
    client: str = ""
    change: str = ""
    """The name of a change to an account, with its amount, and the account that receives it."""
    amount: int = 0
    to: str = ""
    balance: int = 0
    detail: str = ""
    """The request of a bank's customer, and the text of its error."""

    @property
    def ok(self) -> bool:
        return self.outcome == "ok"

    @property
    def had_no_effect(self) -> bool:
        """Whether the client was told that the call has not begun, and never will."""
        return self.outcome.endswith((Outcome.NOT_STARTED.value, Outcome.REJECTED.value))


def effects_of(path: Path) -> list[Effect]:
    """All effects, as they happened."""
    found = []
    for line in path.read_text().splitlines():
        at, identity, token, member = line.split()
        found.append(Effect(float(at), identity, int(token), member))
    return sorted(found, key=lambda effect: effect.at)


_read_call = msgspec.json.Decoder(Call).decode


class CallLog:
    """The calls that clients have recorded, read incrementally."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        """By their end."""
        self._offsets: dict[Path, int] = {}

    def read(self, paths: Iterable[Path]) -> None:
        """Read new lines. An incomplete last line is left for the next read."""
        new = []
        for path in paths:
            offset = self._offsets.get(path, 0)
            with path.open("rb") as file:
                file.seek(offset)
                text = file.read()
            text = text[: text.rfind(b"\n") + 1]
            self._offsets[path] = offset + len(text)
            new += map(_read_call, text.splitlines())
        self.calls = sorted([*self.calls, *new], key=lambda call: call.ended) if new else self.calls


def double_activations(effects: list[Effect]) -> list[str]:
    """Effects under a token below one that acted before (I3), and tokens of two members (I2)."""
    newest: dict[str, Effect] = {}
    owners: dict[tuple[str, int], str] = {}
    found = []
    for effect in effects:
        before = newest.get(effect.identity)
        if before is not None and effect.token < before.token:
            found.append(f"{effect} after {before}")
        else:
            newest[effect.identity] = effect
        owner = owners.setdefault((effect.identity, effect.token), effect.member)
        if owner != effect.member:
            found.append(f"{effect} has a token of {owner}")
    return found


def lost_updates(calls: list[Call]) -> list[str]:
    """Acknowledged increments that a later one did not see: a value was given twice, or fell."""
    found = []
    by_identity: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        if call.ok and call.identity.startswith("n"):
            by_identity[call.identity].append(call)
    for identity, acknowledged in by_identity.items():
        values = [call.value for call in acknowledged]
        if len(set(values)) != len(values):
            found.append(f"{identity}: a value was acknowledged twice")
        ends: list[float] = []
        highest: list[int] = []
        """The largest value that was acknowledged until each of these ends."""
        for call in acknowledged:
            ended_before = bisect_left(ends, call.begun)
            if ended_before and call.value <= highest[ended_before - 1]:
                found.append(f"{identity}: {call.value} was counted after {highest[ended_before - 1]} was acknowledged")
            ends.append(call.ended)
            highest.append(max(call.value, highest[-1] if highest else 0))
    return found


def recovery_s(calls: list[Call], at: float) -> float:
    """The time from a fault at `at` until 99% of the identities had responded to a call made after it."""
    first: dict[str, float] = {}
    identities = {call.identity for call in calls}
    for call in calls:
        if call.ok and call.begun >= at and call.identity not in first:
            first[call.identity] = call.ended - at
    times = sorted(first.get(identity, float("inf")) for identity in identities)
    return times[min(len(times) - 1, int(len(times) * 0.99))]


def longest_s(calls: list[Call], since: float, until: float, identities: set[str] | None = None) -> float:
    """The longest duration of a call that was in flight during the interval, measured from the call's start."""
    times = [
        call.ended - max(call.begun, since)
        for call in calls
        if call.ended > since and call.begun < until and (identities is None or call.identity in identities)
    ]
    return max(times, default=0.0)


def p99_s(calls: list[Call], since: float, until: float, identities: set[str]) -> float:
    """The p99 latency of the calls that started during the interval."""
    times = sorted(
        call.ended - call.begun for call in calls if since <= call.begun <= until and call.identity in identities
    )
    return times[int(len(times) * 0.99)] if times else 0.0


def failures(calls: list[Call], since: float, until: float, identities: set[str] | None = None) -> list[Call]:
    """Calls of that time that failed."""
    return [
        call
        for call in calls
        if not call.ok and since <= call.ended <= until and (identities is None or call.identity in identities)
    ]


def owners(calls: list[Call], before: float) -> dict[str, str]:
    """The member that last responded for each identity before the given time."""
    return {call.identity: call.member for call in calls if call.ok and call.ended < before}
