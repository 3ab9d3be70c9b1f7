"""Deduplication by idempotency key: an activation runs each key once, and replays the reply.

A caller that does not know whether its request ran may retry it with the same key. The duplicate gets the cached reply,
or waits for the run that is in progress. Errors are cached too, unless the request did not start or the method marked
the error as retryable.

A key belongs to one call and its arguments. A different call or message with the same key is rejected, because its
caller would mistake the cached reply for its own. Batching producers send no digest: they omit cancelled messages when
they retry a batch.

The cache is limited by count, size and age, and is lost when the grain is deactivated.

A call that saves stores its key (`state.receipts.keyed_call`), and the cache must not contradict the store. So a stored
reply is not cached, because a failover of the database may undo its commit. And a cached error is replayed only once
the key is known to be absent, because a commit that failed may have been applied. If a decorator wraps the transaction,
its reply is cached, but replayed only once the key is known to be stored (`outside_transaction.py`).
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from dbgrains.actor.future import Future
from dbgrains.actor.process import ReplyTo
from dbgrains.core.activation.idempotency.keyed_run import JOB_KEY_PREFIX, Digest, KeyedRun
from dbgrains.errors import GrainError, Outcome, OverloadedError, RequestError
from dbgrains.serialization.message_copy import copied

REPLY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Total size of the replies that one activation caches. For older calls it records only that they ran."""

EVICTION_DELAY_MIN_S: Final = 0.01
"""The shortest time between removals by timer, so that keys which expire close together share one."""

type CallLater = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


@dataclass(frozen=True, slots=True)
class CacheSettings:
    """What the caches of one kind share."""

    count_max: int
    """Limits the running and the completed runs separately."""
    ttl_s: float
    """How long a completed run is cached."""
    now: Callable[[], float]
    call_later: CallLater


class IdempotencyCache:
    """Makes one activation run each idempotency key once. A *run* is one execution of a call. A duplicate request
    *joins* the run with its key: it waits for the run's reply or error, or gets it from the cache.
    """

    __slots__ = ("_completed", "_on_empty", "_overdue", "_running", "copy", "is_closed", "new_future", "now")

    def __init__(
        self,
        settings: CacheSettings,
        new_future: Callable[[], Future],
        copy: Callable[[object], object] = copied,
        *,
        on_empty: Callable[[], None],
        evicted_until: float = -inf,
    ) -> None:
        """`on_empty` is called when the cache may have become empty."""
        self._on_empty = on_empty
        self.now = settings.now
        self.new_future = new_future
        self.copy = copy
        """Copies a reply, with its custom codec if it has one, so that callers do not share a mutable object."""
        self.is_closed = False
        self._running: dict[str, KeyedRun] = {}
        """The runs that are queued or executing, by key."""
        self._overdue: WeakValueDictionary[str, KeyedRun] | None = None
        """Unfinished runs whose callers left long ago. They do not count against the limit. Created on first use."""
        self._completed = _CompletedRuns(settings, on_empty)
        self._completed.evicted_until = evicted_until

    @property
    def ttl_s(self) -> float:
        return self._completed.settings.ttl_s

    @property
    def evicted_until(self) -> float:
        """The completion time of the last dropped run. A call that was sent before it may have run without a trace."""
        return self._completed.evicted_until

    @property
    def is_empty(self) -> bool:
        return not (self._running or self._overdue or self._completed.by_key)

    def enter(
        self,
        key: str,
        sender: ReplyTo,
        deadline: float | None = None,
        digest: Digest = None,
        queued_count: int = 0,
        unsure_since: float = inf,
        *,
        has_lease: bool = False,
        stores_key: Callable[[], bool] = lambda: False,
    ) -> ReplyTo | None:
        """Register a request. Returns a new run to post as its sender, or None if the cache responds to `sender`.

        Post a new run without a deadline, because a duplicate may have a later one. The run is `abandoned`, and need
        not start, once the deadlines of all its callers have passed.

        Args:
            digest: A hash of the arguments, to detect a key that is reused for another call.
            queued_count: The number of messages that are queued for the activation.
            unsure_since: For the retry of a call that may already have run, when it was first sent.
            has_lease: True if the activation's lease is valid now.
            stores_key: Returns True if the receiver is a transaction, which looks for the key in the state store before
                it runs. It then detects a duplicate even if this cache does not. Not called for a new key.
        """
        if self._completed.by_key:
            self._completed.evict_expired()
        earlier = self.run_of(key)
        # The retry of a job or reminder replaces a queued attempt that has no caller left. Joining that attempt would
        # take its position in the mailbox, ahead of earlier calls that were retried too.
        if earlier is not None and key.startswith(JOB_KEY_PREFIX) and earlier.drop_if_abandoned():
            earlier = None

        if earlier is None:
            may_have_been_evicted = unsure_since <= self._completed.evicted_until
            if may_have_been_evicted and not stores_key():  # the call could run twice
                sender.fail(self._completed.key_evicted_error())
                self._on_empty()
                return None
        elif not (earlier.awaits_confirmation and stores_key()):  # otherwise the store decides, also on the arguments
            if _arguments_differ(digest, earlier.digest):
                sender.fail(key_reused())
                return None
            # A commit that reported an error may have been applied. A new run checks that before the error is replayed.
            must_check_store = earlier.may_have_committed_despite_error and stores_key()
            if not must_check_store:
                earlier.join(sender, deadline, has_lease=has_lease)
                return None

        # Queued runs do not count against the limit: the mailbox has its own limit, and must keep their order.
        running_count = len(self._running) - queued_count
        if running_count >= self._completed.settings.count_max and not self._set_overdue_aside():
            sender.fail(OverloadedError(f"{running_count} requests with an idempotency key are already running here"))
            return None
        # Adopt a run that the previous activation left queued. Wrapping it would add a layer per activation.
        if type(sender) is KeyedRun and sender.try_move_to(self, key):
            run = sender
        else:
            run = KeyedRun(self, key, sender, deadline, digest, earlier)
        run.sent_at = min(run.sent_at, unsure_since)
        self._running[key] = run
        return run

    def run_of(self, key: str) -> KeyedRun | None:
        run = self._running.get(key) or self._completed.by_key.get(key)
        if run is None and self._overdue is not None:
            return self._overdue.get(key)
        return run

    def ended(self, run: KeyedRun, *, is_cached: bool) -> None:
        """Called by a run that has completed. Unless `is_cached`, the next request with its key runs again."""
        if self._running.pop(run.key, None) is None and self._overdue is not None:
            self._overdue.pop(run.key, None)
        if is_cached:
            self._completed.add(run)
        elif not self._running:
            self._on_empty()

    def forget(self, key: str) -> None:
        """Drop the cached outcome of a key, so that its next request reaches the grain."""
        self._completed.discard(key)

    def close(self) -> None:
        """Called when the grain is deactivated, or the empty cache is dropped."""
        self.is_closed = True
        self._completed.clear()

    def __len__(self) -> int:
        return len(self._running) + len(self._completed.by_key)

    def _set_overdue_aside(self) -> bool:
        """Stop counting the runs that have had no caller for `ttl_s`. Returns False if there are none.

        The grain may never reply to them, and they would eventually block all new keys. Duplicates can still join them.
        """
        cutoff = self.now() - self.ttl_s
        overdue_keys = [key for key, run in self._running.items() if run.last_deadline <= cutoff and run.abandoned]
        if not overdue_keys:
            return False
        if self._overdue is None:
            # Weak, so that a run disappears once the grain has no reference with which to reply to it.
            self._overdue = WeakValueDictionary()
        for key in overdue_keys:
            self._overdue[key] = self._running.pop(key)
        return True


class _CompletedRuns:
    """The cached outcomes of calls, by idempotency key. At most `count_max` are cached, each for at most `ttl_s`, and
    their replies total at most `REPLY_BYTES_MAX`. The oldest are dropped first.
    """

    __slots__ = ("_on_empty", "_reply_bytes", "_timer", "by_key", "evicted_until", "settings")

    def __init__(self, settings: CacheSettings, on_empty: Callable[[], None]) -> None:
        self._on_empty = on_empty
        self.settings = settings
        self.by_key: dict[str, KeyedRun] = {}
        """In order of completion, oldest first."""
        self.evicted_until = -inf
        self._reply_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        """Frees expired runs even if the grain gets no more requests."""

    def add(self, run: KeyedRun) -> None:
        """Cache a run that has just completed, and enforce the limits."""
        if len(self.by_key) >= self.settings.count_max:
            self._evict_oldest()
        self.by_key[run.key] = run
        self._reply_bytes += run.reply_bytes
        # Over the size limit, free the oldest replies but keep their keys, so that duplicates still do not run.
        for cached in self.by_key.values():
            if self._reply_bytes <= REPLY_BYTES_MAX:
                break
            self._reply_bytes -= cached.reply_bytes
            cached.discard_reply()
        if self._timer is None:
            self._timer = self.settings.call_later(self.settings.ttl_s, self._on_expiry_timer)

    def discard(self, key: str) -> None:
        if (run := self.by_key.pop(key, None)) is not None:
            self._reply_bytes -= run.reply_bytes

    def evict_expired(self) -> None:
        cutoff = self.settings.now() - self.settings.ttl_s
        while self.by_key and next(iter(self.by_key.values())).ended_at <= cutoff:
            self._evict_oldest()

    def key_evicted_error(self) -> RequestError:
        return RequestError(
            f"this call may have run before it was retried, and its grain caches only {self.settings.count_max} keys "
            f"for {self.settings.ttl_s:g} s (ClusterConfig.idempotency_count_max, idempotency_ttl_s); "
            "it was not run again",
            outcome=Outcome.MAY_HAVE_RUN,
        )

    def clear(self) -> None:
        """Drop the runs, which refer back to their cache, and the timer."""
        self.by_key.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _on_expiry_timer(self) -> None:
        self._timer = None
        self.evict_expired()
        if self.by_key:
            oldest = next(iter(self.by_key.values()))
            expires_in_s = oldest.ended_at + self.settings.ttl_s - self.settings.now()
            self._timer = self.settings.call_later(max(expires_in_s, EVICTION_DELAY_MIN_S), self._on_expiry_timer)
        else:
            self._on_empty()

    def _evict_oldest(self) -> None:
        run = self.by_key.pop(next(iter(self.by_key)))
        self._reply_bytes -= run.reply_bytes
        self.evicted_until = run.ended_at


def _arguments_differ(one: Digest, other: Digest) -> bool:
    """True if two digests prove that their calls differ. They match if they share a hash; None matches anything."""
    return one is not None and other is not None and set(one).isdisjoint(other)


def key_reused() -> GrainError:
    error = GrainError(
        "this idempotency key belongs to a call with other arguments, or to other messages; this call did not start, "
        "but the other one may have run. Retry with exactly the same arguments, or use a new key for a new call",
        code="idempotency_key_reused",
    )
    error.outcome = Outcome.REJECTED
    return error
