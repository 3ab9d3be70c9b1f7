"""Gives steps their ids, and matches the steps of a replay with those in the journal.

A step is identified by its name and a count. The order in which concurrent tasks reach their steps differs between
Python versions. So steps with one name that start after the same input are matched by their arguments.

An edit may change the arguments of a step whose name occurs once in its run, which is only reported. With a repeated
name, such a change cannot be distinguished from a loop that runs in another order, which would get the results of other
items. Unchanged code may change no arguments, because the run would continue with other values than it has sent.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from operator import attrgetter
from typing import Final

from dbgrains.workflows.records import DIVERGED, AttemptId, Decision, Started, StepKind
from dbgrains.workflows.replay.findings import Finding, Findings

NAMES_SHOWN_MAX: Final = 5

_DIGESTS_TO_COMPARE: Final = (attrgetter("digest", "stable_digest"), attrgetter("digest"), attrgetter("stable_digest"))


class MismatchError(Exception):
    """The steps cannot be matched safely. The message says why the run is blocked."""


@dataclass(frozen=True, slots=True)
class Signature:
    """The properties that distinguish a step from others."""

    name: str
    kind: StepKind
    digest: bytes
    stable_digest: bytes = b""
    opaque: tuple[int, ...] = ()
    """The `id` of its function, and of each argument that the digest does not cover."""
    closure_digest: bytes = b""


def digest_of(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=8).digest()


class StepMatcher:
    """Gives each step of a workflow an id: its name, and how often that name has occurred. Each method takes the steps
    that start after one input, and returns the ids of their first attempts.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._counts: defaultdict[str, int] = defaultdict(int)
        self._changed: set[str] = set()
        """The names whose first step now has other arguments."""

    def number(self, steps: Sequence[Signature]) -> list[AttemptId]:
        """Number the steps after a new input. Raises MismatchError if a replay could not tell two of them apart."""
        seen: dict[tuple[str, bytes], Signature] = {}
        for step in steps:
            first_alike = seen.setdefault((step.name, step.digest), step)
            if (first_alike.kind, first_alike.opaque) != (step.kind, step.opaque):
                raise MismatchError(
                    f"concurrent steps named {step.name!r} differ only in their closures, or in arguments that are not "
                    "data, so a replay could swap their results. Give them different names"
                )
        return [AttemptId(step.name, self._count_or_raise(step.name), 1) for step in steps]

    def match(
        self, steps: Sequence[Signature], recorded: Sequence[Started], is_same_code: Callable[[], bool]
    ) -> list[AttemptId]:
        """Give each step of a replay the id of the `recorded` step with the same name and arguments.

        After an edit, changed arguments get only a warning if the name is unique in the run. Any other difference
        raises MismatchError. `is_same_code` may take milliseconds, so it is called only for a difference.
        """
        check_same((step.id.name for step in recorded), (step.name for step in steps))
        matched = _match_by_arguments(steps, recorded)
        by_id = {step.id: step for step in recorded}
        ids = []
        for index, step in enumerate(steps):
            recorded_id = matched.get(index)
            started = None if recorded_id is None else by_id[recorded_id]
            has_other_values = started is None or started.closure_digest not in (b"", step.closure_digest)
            # Only the stable digest covers the generated defaults of a model. An edit of its class changes it too.
            has_other_defaults = started is not None and b"" != started.stable_digest != step.stable_digest != b""
            if (has_other_values or has_other_defaults) and is_same_code():
                raise MismatchError(
                    f"{DIVERGED} gave step {step.name!r} other values than it has sent, so later steps would not match "
                    "it. Use `workflow.uuid()` and `workflow.now()`, sort sets, and compute other values that change "
                    "in a step. To continue this run with the new values, call `retry()`"
                )
            if started is None:
                self._changed.add(step.name)
            if has_other_values:
                self._findings.add(Finding("changed_arguments", step.name))
            count = self._count_or_raise(step.name)  # raises if a name in `_changed` occurs more than once
            ids.append(recorded_id or AttemptId(step.name, count, attempt=1))
        return ids

    def _count_or_raise(self, name: str) -> int:
        """Count one more step with this name. A repeated name must not have had changed arguments."""
        self._counts[name] += 1
        if self._counts[name] > 1 and name in self._changed:
            raise MismatchError(
                f"the steps named {name!r} have other arguments, or another order, than in the journal. Restore them, "
                "and compute values that may change inside the step"
            )
        return self._counts[name]


def _match_by_arguments(steps: Sequence[Signature], recorded: Sequence[Started]) -> dict[int, AttemptId]:
    """The recorded id of each step that has its recorded arguments, by the step's index.

    One equal digest suffices. Steps with two are matched first, so that a similar step cannot take their ids.
    """
    matched: dict[int, AttemptId] = {}
    for digests_of in _DIGESTS_TO_COMPARE:
        taken = set(matched.values())
        candidates = defaultdict[tuple[str, object], deque[AttemptId]](deque)
        for earlier in recorded:
            if earlier.id not in taken and (digests := digests_of(earlier)):
                candidates[earlier.id.name, digests].append(earlier.id)
        for index, step in enumerate(steps):
            if index not in matched and (ids := candidates.get((step.name, digests_of(step)))):
                matched[index] = ids.popleft()
        if len(matched) == len(steps):
            break
    return matched


def check_same(recorded: Iterable[str], started: Iterable[str]) -> None:
    """Raise MismatchError unless both have the same step names, in any order."""
    old, new = Counter(recorded), Counter(started)
    if old != new:
        raise MismatchError(
            f"the code has changed: the journal has {_listed(old - new)} where the code starts {_listed(new - old)}. "
            "Restore the old code, or put the change under `if workflow.patched(...)`. Without an edit, the method has "
            "used a value that changes, such as `uuid4()` or the time, outside a step"
        )


def check_compensation(recorded: Decision, replayed: Decision) -> None:
    """Raise MismatchError if changed code would confuse a refund with an ordinary step of the same name."""
    if recorded.compensates != replayed.compensates:
        raise MismatchError(
            f"the code has changed: only in the {'journal' if recorded.compensates else 'code'} does "
            f"{_listed(step.id.name for step in recorded.started)} handle an exception of the method. Restore the old "
            "code, or terminate the run"
        )


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(repr, sorted(names)[:NAMES_SHOWN_MAX])) or "no step"
