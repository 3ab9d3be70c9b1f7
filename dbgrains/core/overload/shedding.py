"""Load shedding: an overloaded member starts a call only if it can finish it in time.

Otherwise each call would start shortly before its deadline and end after it. The member would work at full speed, and
no caller would get a response. A call is shed only if both of these hold:

1. Calls like it keep missing their deadlines. As in CoDel, a long queue alone proves nothing: it may be a burst that
   will finish in time. Misses are attributed to the narrowest *scope* that explains them, which is a method of one
   grain, or else that method of all grains. If other calls still miss their deadlines, more scopes follow.
2. A queue that grains share is too long for the time that the call has left. Mailboxes do not count, because they delay
   no other grain. So a method that is merely slow is not shed.

The check is made at each shared queue: after a link's buffer, before an activation, and before a turn. Nothing is
measured until a deadline is missed. `nested_timeouts.py` covers the queues of the members that a method calls.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from dbgrains.actor.process import Headers, ReplyTo, Sender, turn_not_reached
from dbgrains.core.grains.method import CallMessage, GrainMethod
from dbgrains.core.overload.overtaking import STORED_CALL_HEADERS
from dbgrains.errors import OverloadedError
from dbgrains.model.headers import CHAIN_HEADER
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.actor.system import ActorSystem

INTERVAL_S: Final = 0.25
"""Misses are counted, and queues are sampled, once per interval."""

MISSES_MIN: Final = 4
MISSES_PER_REQUEST: Final = 0.1
"""An interval is *late* if it has `MISSES_MIN` misses, plus this many per completed store request."""

REPEAT_S: Final = 30.0
"""Shedding starts with the second late interval within this time. A single one may be a pause of the process."""

HOT_SHARE: Final = 0.25
"""A grain with this fraction of an interval's misses is a scope of its own."""

HOLD_S: Final = 2.0
"""A scope ends after this time without a rejection or a late interval."""

WAITS_PER_CALL: Final = 6
"""A call needs time for a read, a commit, and its way in and out. The rest is a margin for variation."""

WAIT_MAX_S: Final = 0.5
"""The limit for calls with long timeouts. Much longer waits would reach the timeout of the store itself."""

RELAX_S: Final = 10.0
RELAX_MAX: Final = 4.0
"""The accepted wait grows by its initial value per `RELAX_S`, up to this factor. Otherwise the
rejections would never end on a store that is slow without being overloaded."""

MISS_PENALTY_S: Final = 2.0
"""Each miss undoes the growth of this much time, so the accepted wait settles where misses are rare."""

LENGTH_MIN: Final = 4
"""A shorter queue rejects nothing, so that it never idles and its speed stays known."""

STALL_S: Final = 2.0
"""A queue that serves nothing for this long has an outage, which says nothing about its speed."""

_EXEMPT: Final = STORED_CALL_HEADERS | {CHAIN_HEADER}
"""Jobs, reminders, call steps and the calls of running turns. They are part of work that was already accepted."""


class Scope(NamedTuple):
    method: str
    identity: str | None
    """None for all grains."""


@dataclass(slots=True)
class _Overload:
    relaxed_since: float
    until: float

    def accepted_wait_s(self, now: float, deadline: float) -> float:
        factor = min(1 + (now - self.relaxed_since) / RELAX_S, RELAX_MAX)
        return factor * min((deadline - now) / WAITS_PER_CALL, WAIT_MAX_S)


class QueueGauge:
    """Estimates the wait in a queue by Little's law. `read` returns its length, and how many items have left it."""

    def __init__(self, read: Callable[[], tuple[int, int]]) -> None:
        self._read = read
        self._sampled_at = -inf
        self._length = self._served = 0
        self._item_s = 0.0

    def reset(self) -> None:
        self._length, self._item_s = 0, 0.0

    def sample(self, now: float) -> None:
        """Update `_item_s`, the time that the queue takes per item, from the items served since the last sample.

        The estimated wait is the queue's length times `_item_s`. So 0 means that the speed is unknown, and the queue
        causes no rejections.
        """
        length, served = self._read()
        elapsed_s = now - self._sampled_at
        was_busy = min(length, self._length) >= LENGTH_MIN  # it had a backlog at both ends of this sample
        if served > self._served:
            item_s = elapsed_s / (served - self._served)
            # Without a backlog, `elapsed_s` may include idle time. Such a sample can only show that it is faster.
            self._item_s = item_s if was_busy else min(item_s, self._item_s)
        elif elapsed_s > STALL_S:  # serving nothing for so long is an outage or idleness, and shows no speed
            self._item_s = 0.0
        elif was_busy:
            return  # items leave in batches, so keep the start of this sample until the next batch has left
        self._sampled_at, self._length, self._served = now, length, served

    @property
    def wait_s(self) -> float:
        length, _ = self._read()
        return length * self._item_s if length >= LENGTH_MIN else 0.0


class KindLoad:
    """The wait for the activations of one kind, and its shed calls. `read_activations` is as for `QueueGauge`."""

    def __init__(self, read_activations: Callable[[], tuple[int, int]]) -> None:
        self.activations = QueueGauge(read_activations)
        self.shed_count = 0

    def shed(self, call: str, reason: str) -> OverloadedError:
        """Count a shed call, and return its error. That is final, because a retry would add load, and reorder calls."""
        self.shed_count += 1
        return OverloadedError(f"{call} did not start: {reason}. Retry later", retry_after_s=1.0, is_final=True)


class LoadShedder:
    """Counts the missed deadlines (*misses*) of one member, and *sheds* (rejects) calls that would miss theirs too. An
    interval with many misses is *late*. Shedding is limited to the *scopes* that have the misses: a method of one
    grain, or of all grains. `_overloads` has the scopes that are being shed.
    """

    def __init__(self, system: ActorSystem, kinds: Iterable[KindLoad]) -> None:
        self._system = system
        self._load = load = system._load
        self._store = QueueGauge(lambda: (max(0, load.store_pending - load.store_waiting), load.store_served))
        self._turns = QueueGauge(lambda: (system.workers.ready_count, system.workers.turns))
        self._gauges = (self._store, self._turns, *(kind.activations for kind in kinds))
        self._overloads: dict[Scope, _Overload] = {}
        self._misses: Counter[Scope] = Counter()
        """The current interval's misses, by method and grain."""
        self._store_served = 0
        """`Load.store_served` at the start of the interval."""
        self._last_late_at = -inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def try_shed(
        self, kind: KindLoad, identity: str, item: Queued, *, waited_s: float = 0.0, activates: bool = False
    ) -> bool:
        """Fail a call and return True if it must not start. `waited_s` is its time in a link's buffer."""
        call, sender, headers, _ = item
        if not isinstance(call, CallMessage) or call.method.oneway or not isinstance(sender, ReplyTo):
            return False
        now, deadline = self._system.now(), sender.waits_until
        if deadline is None or sender.keeps_order:  # rejecting an ordered request would let later ones overtake it
            return False
        if deadline <= now:
            self.missed(identity, call)
            sender.fail(turn_not_reached(call.method.of(identity), f"member {self._system.id}"))
            return True
        overload = self._overloads.get(self._scope_of(call.method.full_name, identity))
        if overload is None or not is_sheddable(call.method, sender, headers):
            return False
        # Unless the call has measurably waited already, estimate its wait by the slowest queue that it must pass.
        activation_s = kind.activations.wait_s if activates else 0.0
        wait_s = waited_s or max(self._store.wait_s, self._turns.wait_s, activation_s)
        if wait_s <= overload.accepted_wait_s(now, deadline):
            return False
        overload.until = now + HOLD_S
        sender.fail(kind.shed(call.method.of(identity), f"member {self._system.id} is overloaded"))
        return True

    def covers(self, identity: str, call: object) -> bool:
        """True if `call` is in a scope that is being shed."""
        return isinstance(call, CallMessage) and self._scope_of(call.method.full_name, identity) in self._overloads

    def missed(self, identity: str, message: object) -> None:
        """Record that a request has timed out or lost its caller, in a queue or during its turn."""
        if isinstance(message, CallMessage) and not self._is_closed:
            if self._timer is None:
                self._start_interval()
            grain = Scope(message.method.full_name, identity)
            self._misses[grain] += 1
            if (overload := self._overloads.get(self._scope_of(*grain))) is not None:
                overload.relaxed_since = min(overload.relaxed_since + MISS_PENALTY_S, self._system.now())

    def close(self) -> None:
        """Stop shedding. After a rejoin, another shedder uses the same `Load`."""
        if not self._is_closed:
            self._is_closed = True
            self._stop_watching()

    def _stop_watching(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for gauge in self._gauges:
            gauge.reset()
        self._overloads.clear()
        self._load.is_watched = self._load.is_shedding = False

    def _scope_of(self, method: str, identity: str | None) -> Scope:
        """The scope of all grains if that is being shed, and otherwise the scope of this grain."""
        wide = Scope(method, None)
        return wide if wide in self._overloads else Scope(method, identity)

    def _start_interval(self) -> None:
        now = self._system.now()
        for gauge in self._gauges:
            gauge.sample(now)
        self._store_served = self._load.store_served
        self._load.is_watched = True
        self._timer = self._system.loop.call_later(INTERVAL_S, self._end_interval, now, context=Context())

    def _end_interval(self, started_at: float) -> None:
        """Start or prolong shedding if the interval was late, and end it for the scopes that have recovered."""
        now = self._system.now()
        misses, self._misses = self._misses, Counter()
        store_requests = self._load.store_served - self._store_served
        threshold = MISSES_MIN + MISSES_PER_REQUEST * store_requests  # a busy member always has a few misses
        is_late = misses.total() >= threshold
        if is_late:
            # One late interval may be a pause of the process. It takes a second one to start shedding.
            is_repeated = now - self._last_late_at <= REPEAT_S
            if is_repeated or self._overloads:
                for scope in self._late_scopes(misses, threshold):
                    self._overloads[scope] = _Overload(relaxed_since=now, until=now + HOLD_S)
            self._last_late_at = now

        # Drop the expired scopes. Compare with the interval's start, not with `now`: on an overloaded member, a single
        # iteration of the event loop can outlast `HOLD_S`.
        self._overloads = {
            scope: overload for scope, overload in self._overloads.items() if overload.until > started_at
        }
        self._load.is_shedding = bool(self._overloads)
        was_late_recently = now - self._last_late_at <= REPEAT_S
        if self._overloads or was_late_recently:
            self._start_interval()
        else:
            self._stop_watching()  # until the next miss

    def _late_scopes(self, misses: Counter[Scope], threshold: float) -> set[Scope]:
        """The current scopes that have misses, and new ones if `threshold` misses lie outside them."""
        scopes: set[Scope] = set()
        unexplained: Counter[Scope] = Counter()
        for grain, count in misses.items():
            if (scope := self._scope_of(*grain)) in self._overloads:
                scopes.add(scope)
            else:
                unexplained[grain] = count
        if unexplained.total() >= max(threshold, HOT_SHARE * misses.total()):
            scopes.update(_main_causes(unexplained))
        return scopes


def is_sheddable(method: GrainMethod, sender: Sender, headers: Headers | None) -> bool:
    """False for work that was already accepted."""
    has_caller = not method.oneway and isinstance(sender, ReplyTo) and not sender.keeps_order
    return has_caller and _EXEMPT.isdisjoint(headers or ())


def _main_causes(misses: Counter[Scope]) -> Iterator[Scope]:
    """The hot grain if there is one. Otherwise the fewest methods that have half of the misses."""
    [(hottest, count)] = misses.most_common(1)
    if count >= max(HOT_SHARE * misses.total(), MISSES_MIN):
        yield hottest
        return
    explained = 0
    for method, count in Counter(scope.method for scope in misses.elements()).most_common():
        yield Scope(method, None)
        explained += count
        if 2 * explained >= misses.total():
            return
