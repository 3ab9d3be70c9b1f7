"""Chooses the entry of a job with a key. A job is a duplicate if that entry is stored.

The *shared* entry is named after sender, receiver and key. Every release computes that name, so it never changes. While
a job of another method has it, a job uses its method's *own* entry.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple, Self

from dbgrains.jobs.queue.calls import CallId, id_of
from dbgrains.jobs.queue.rules import Plan, StoredCall


class KeyEntries(NamedTuple):
    """The names of the two entries that can have a job's duplicate."""

    shared: str
    own: str

    @classmethod
    def of(cls, sender: str, call: StoredCall) -> Self | None:
        """None for a job without a key. `sender` is empty for code outside grains."""
        if call.options is None or not call.options.key:
            return None
        scope = f"{sender} {call.grain} {call.options.key}"
        return cls(_name_of(scope), _name_of(f"{scope}\n{call.method}"))  # a key has no line break

    def choose(self, holder: str, call: StoredCall, plans: Mapping[str, Plan], running: CallId | None = None) -> str:
        """The entry for `call`. `plans` has those of the two that `holder` stores. `running` is the job that asks."""
        if self.own in plans:
            return self.own
        if (plan := plans.get(self.shared)) is None:
            return self.shared
        # A job that stores its own key asks for a successor, which may have any method.
        is_running = id_of(holder, self.shared, plan.call) == running
        calls = [] if is_running else [plan.call]
        if plan.successor is not None:
            calls.append(plan.successor.plan.call)
        methods = {stored.method for stored in calls if stored is not None}
        return self.own if methods and call.method not in methods else self.shared


def _name_of(scope: str) -> str:
    return f"key-{sha256(scope.encode()).hexdigest()[:32]}"
