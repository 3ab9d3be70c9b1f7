"""Compares the waits for signals in a replay with those in the journal.

An inexact decision does not say whether a timeout beat a signal, so its timers fire by the clock. If
its waits seem to end differently, the member warns but does not block. The difference may be harmless, or the run may
have continued after an earlier edit, in which case no version of the code matches all its entries.
"""

from collections import Counter, defaultdict

from dbgrains.workflows.records import Decision, Taken
from dbgrains.workflows.replay.matching import MismatchError
from dbgrains.workflows.replay.signals import Received


def was_dropped(received: Received, recorded: Decision, wait: int, next_wait: int) -> bool:
    """True if the wait with the number `wait` dropped this signal because it did not decode, as in older journals.

    That left only one trace: the wait ended without taking the signal, and the very next wait has the same name.
    """
    is_repeated = wait in recorded.ended_waits and (next_wait, received.signal.name) in recorded.waits
    return recorded.is_exact and is_repeated and all(taken.entry != received.entry for taken in recorded.taken)


class WaitMatcher:
    """Detects edited code whose waits for signals end differently in a replay than they did in the run's journal.

    The method reports its waits with `note_*`. After each replayed input, `check` compares them with the journal.
    """

    def __init__(self) -> None:
        self._functions: defaultdict[str, set[str]] = defaultdict(set)
        """The functions that have waited for each name."""
        self._undecodable: set[str] = set()
        """The names of the signals that did not decode since the latest check."""
        self._in_journal, self._in_code = _OpenWaits(), _OpenWaits()

    def note_wait(self, name: str, function: str) -> None:
        self._functions[name].add(function)

    def note_undecodable(self, name: str) -> None:
        self._undecodable.add(name)

    def check(self, recorded: Decision, replayed: Decision, unconsumed: str | None) -> bool:
        """Raise MismatchError if the current code ends its waits differently after one input than the journal did.

        `recorded` is what the method did with the input originally, and `replayed` is what the current code did. Call
        this once for each input, in order, because it tracks the waits that are still open on both sides.

        The result matters only for inexact decisions, which record too little for certainty. A suspected difference
        there returns False, for a warning. `unconsumed` is the input's name, if it is a signal that no wait has taken.
        """
        ended_in_journal = self._in_journal.advance(recorded)  # the number of waits that ended, by signal name
        ended_in_code = self._in_code.advance(replayed)
        ended_only_in_journal = ended_in_journal - ended_in_code
        undecodable, self._undecodable = self._undecodable, set()
        if recorded.is_exact:
            self._raise_if_changed(recorded, replayed, ended_only_in_journal)
            return True
        if ended_only_in_journal:
            return False
        return not self._seems_to_miss_signal(replayed, ended_in_journal, unconsumed, undecodable)

    def _seems_to_miss_signal(
        self, replayed: Decision, ended_in_journal: Counter[str], unconsumed: str | None, undecodable: set[str]
    ) -> bool:
        """Guess if a replay has left a signal unused that the original run took. Inexact decisions lack `taken`.

        The last three arguments have names of signals: whose waits this input originally ended, which the replay has
        left queued, and which it could not decode.
        """
        # The journal's wait ended when this signal arrived, but in the replay a timer fired first.
        if unconsumed in ended_in_journal and replayed.fired_before:
            return True
        # The current code has skipped a signal, and so has more open waits for its name than the journal.
        return any(map(self._is_left_open, undecodable))

    def _raise_if_changed(self, recorded: Decision, replayed: Decision, ended_only_in_journal: Counter[str]) -> None:
        """Raise if the replay takes signals differently, or is still in a wait that has ended in the journal."""
        changed = self._taken_differently(recorded.taken, replayed.taken)
        if recorded.ended_waits != replayed.ended_waits:
            changed += filter(self._is_left_open, ended_only_in_journal)
        if changed:
            raise MismatchError(
                f"the code has changed: a wait for the signal {changed[0]!r} does not end as it did in the journal. "
                "Restore its name, type and place, or put the change under `if workflow.patched(...)`"
            )

    def _taken_differently(self, recorded: list[Taken], replayed: list[Taken]) -> list[str]:
        """The names of the signals that only one list has, or that another function has taken."""
        unmatched = {new.entry: new for new in replayed}
        names = []
        for old in recorded:
            new = unmatched.pop(old.entry, None)
            is_renamed = old.function not in self._functions[old.name]
            if new is None or not (new.function == old.function or is_renamed):
                names.append(old.name)
        return names + [new.name for new in unmatched.values()]

    def _is_left_open(self, name: str) -> bool:
        return self._in_code.counts[name] > self._in_journal.counts[name]


class _OpenWaits:
    """The waits that a series of decisions has begun and not ended."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}
        self.counts: Counter[str] = Counter()

    def advance(self, decision: Decision) -> Counter[str]:
        """Open and end the waits of the next decision, and return how many have ended for each signal name.

        An edit may have renumbered some waits, whose ends are ignored.
        """
        self._names.update(decision.waits)
        self.counts.update(name for _, name in decision.waits)
        ended = Counter(self._names.pop(number) for number in decision.ended_waits if number in self._names)
        self.counts.subtract(ended)
        return ended
