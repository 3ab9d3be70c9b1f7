"""The rule by which calls wait for the database during a short outage.

**Who waits.** A call waits only if it is safe to repeat, because its caller repeats it if the grain is dropped during
the wait. See `awaits_store` and `_is_safe_to_repeat`. Other calls fail immediately.

**What is sent again.**

    the database failed             what is sent again   by whom
    before the method had started   the call             its caller, who may find another member: `may_retry_call`
    in a method that writes         the failed request   its host: `resend`
    in a `@readonly` method         the call             its host, unless the method catches the error: `read_again`

A method that writes must not run again, because its attributes and outside effects are not rolled back. It keeps its
turn and its locks, so to all other code its request is only slow, and later calls cannot overtake it.

**How long.** For the database until the outage is `STORE_LIMIT_S` old, and then `RENEWAL_S` for the lease. Only the
host knows that age, and passes the limit to callers in `StorageUnavailableError._retry_until`. A method gives up after
`GIVE_WAY_S` if it delays calls that do not wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final, TypeGuard, TypeVar

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.actor.cells.status import RUNNING
from dbgrains.actor.process import Headers
from dbgrains.config import LAPSED_WAIT_S, LeaseConfig
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.idempotency.keyed_run import keyed_run_in
from dbgrains.core.activation.methods.cancellation import PausedTimeouts
from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.activation.turns.open_transaction import transaction_of
from dbgrains.core.activation.turns.turn import Turn, deadline_of, method_turn
from dbgrains.core.grains.method import CallMessage, GrainMethod
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import DbgrainsError, StorageUnavailableError
from dbgrains.model.headers import IDEMPOTENCY_HEADER, OUTBOX_HEADER, REMINDER_HEADER, RUN_HEADER
from dbgrains.util.full_database import is_database_full

if TYPE_CHECKING:
    from dbgrains.actor.fence import Fence
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.activation.protocols import ActivationHost
    from dbgrains.core.grains.context import StoreSession

T = TypeVar("T")

STORE_LIMIT_S: Final = 5.25
"""Five seconds without the database, and the time to reconnect. Longer waits would pile calls up in a web service."""

RENEWAL_S: Final = 0.75
"""The further wait for a lease that has expired in the outage: the default interval between its renewals."""

GIVE_WAY_S: Final = 1.5
"""The age of an outage from which a wait no longer delays other calls. After a failed write they would wait as long
anyway, for `session.SETTLE_WAIT_S` less one request. Much later, the lease expires, and they could not run at all."""

REPLY_S: Final = 0.1
"""A wait ends this long before the call's deadline, so that the caller gets the outage and not a timeout."""

CHECK_S: Final = 0.1
"""The interval of the probes during a short outage, and at which a waiting method checks whether it can continue."""

LONG_OUTAGE_PROBE_S: Final = 1.0

RELAPSE_S: Final = 1.0
"""A failure this soon after a successful probe continues the outage, as with a database that can only be read."""


# --- who waits ------------------------------------------------------------------------------------------------


def is_outage(error: BaseException) -> TypeGuard[StorageUnavailableError]:
    """True if a database was unreachable. A full one, and state of a newer version, raise the same class."""
    return isinstance(error, StorageUnavailableError) and not (error.is_newer_state or is_database_full(error))


def awaits_store(method: GrainMethod, headers: Headers | None) -> bool:
    """False for the calls that never wait: plain ones, and those of jobs, reminders and workflows, which retry."""
    if headers is None:
        return method.repeatable
    has_own_retries = OUTBOX_HEADER in headers or REMINDER_HEADER in headers or RUN_HEADER in headers
    return (method.repeatable or IDEMPOTENCY_HEADER in headers) and not has_own_retries


def _is_safe_to_repeat(turn: Turn) -> bool:
    """True if a running call may wait. A key suffices only if the commit that stores it is the only effect."""
    method, headers, grain = turn.grain_method, turn.headers, grain_in(turn.cell)
    if method is None or method.oneway or not awaits_store(method, headers):
        return False
    if method.repeatable:
        return True
    assert headers is not None
    assert grain is not None
    assert grain.__dbgrains_states__ is not None
    run = keyed_run_in(turn.cell, headers[IDEMPOTENCY_HEADER])
    is_committing = run is not None and run.may_run_again  # the commit counts as an effect too
    has_other_effects = turn.direct_effects > 0 or (has_effects(turn) and not is_committing)
    return not has_other_effects and grain.__dbgrains_states__.stores_keys(grain, method)


# --- before the method has started: the caller retries --------------------------------------------------------


def may_retry_call(error: StorageUnavailableError, *, now: float, first_failed_at: float) -> bool:
    """True if the host reports an outage that is still short.

    `first_failed_at` is when the caller first got such an error. A database that renews leases, but fails one grain's
    requests, would otherwise seem to have a new outage each time.
    """
    return now < min(error._retry_until, first_failed_at + STORE_LIMIT_S + RENEWAL_S)


def allow_retries(error: DbgrainsError, *, age_s: float, lease: LeaseConfig) -> DbgrainsError:
    """Return `error`, which now tells callers how long they may retry in a lookup's outage of this age."""
    if is_outage(error):
        limit_s = min(STORE_LIMIT_S, lease.ttl_s + LAPSED_WAIT_S)  # a short lease is a choice of fast failures
        error._retry_until = asyncio.get_running_loop().time() + limit_s + RENEWAL_S - age_s
    return error


def rejection_with_limit(rejection: Callable[[], DbgrainsError], fence: Fence, lease: LeaseConfig) -> DbgrainsError:
    """The error for a call to a grain that `fence` has suspended. Every lookup's rejections pass through here."""
    return allow_retries(rejection(), age_s=_overdue_s(fence, lease), lease=lease)


def _overdue_s(fence: Fence, lease: LeaseConfig) -> float:
    """The time since the next renewal was due, which is the latest that an outage can have started."""
    renewed_at = fence.origin.valid_until - (lease.ttl_s - lease.margin_s)
    return fence.boottime() - (renewed_at + lease.renew_interval_s)


# --- in a method: its host waits ------------------------------------------------------------------------------


class StoreOutage:
    """The current or latest outage of a member's state store. One task probes it for all calls that wait."""

    def __init__(self, activator: ActivationHost) -> None:
        self._activator = activator
        self.began_at = self._ended_at = -inf
        self._failed: StoreSession | None = None
        """The session of the latest failure, whose record is probed. None if there is no outage."""

    @property
    def is_ongoing(self) -> bool:
        return self._failed is not None

    def record_failure(self, session: StoreSession) -> None:
        """Start an outage unless there is one."""
        if self._activator.closed is not None:
            return
        if not self.is_ongoing:
            if (now := asyncio.get_running_loop().time()) - self._ended_at > RELAPSE_S:
                self.began_at = now
            self._activator.run_until_closed(self._probe_until_reachable(), "dbgrains store outage")
        self._failed = session

    def record_failed_load(self, session: StoreSession, error: StorageUnavailableError) -> None:
        """Record the outage that has failed an activation, and tell its callers how long they may retry."""
        if is_outage(error) and self._activator.closed is None:
            self.record_failure(session)
            error._retry_until = self.began_at + STORE_LIMIT_S

    async def _probe_until_reachable(self) -> None:
        now = asyncio.get_running_loop().time
        try:
            while True:
                await asyncio.sleep(CHECK_S if now() < self.began_at + STORE_LIMIT_S else LONG_OUTAGE_PROBE_S)
                assert self._failed is not None
                with suppress(StorageUnavailableError):
                    await self._failed.probe()
                    return
        finally:
            self._failed, self._ended_at = None, now()


@dataclass(slots=True)
class TurnOutage:
    """What an outage has done to one turn."""

    failed_reads: list[StorageUnavailableError] = field(default_factory=list[StorageUnavailableError])
    """The errors of a `@readonly` method's requests, as opposed to those of its calls or of its own code."""
    is_retried_by_method: bool = False
    waited_in_vain_since: float | None = None
    """The start of a wait that has failed, and so has used up the time for which the lease was still valid."""


def _outage_of(turn: Turn) -> TurnOutage:
    if turn.outage is None:
        turn.outage = TurnOutage()
    return turn.outage


async def resend(
    cell: GrainCell,
    error: StorageUnavailableError,
    request: Callable[[], Awaitable[T]],
    *,
    accepts: Callable[[T], bool] = lambda _: True,
) -> T:
    """Resend a `request` that has failed with `error`, once the store responds. It must be safe to send twice.

    If the running call cannot wait that long, this raises the first error after which the request may have been
    applied. It also does unless it `accepts` the reply, because a rejection says nothing about the earlier attempts.
    """
    turn, failure = method_turn(cell), error
    if turn is not None and turn.mode is TurnMode.SHARED:
        _outage_of(turn).failed_reads.append(error)
        raise error  # the method may have a fallback, which should not be delayed
    while is_outage(error) and await wait_for_store(cell):
        try:
            reply = await request()
        except StorageUnavailableError as later:
            error = later
            if later.was_sent and not failure.was_sent:
                failure = later
        else:
            if accepts(reply):
                return reply
            break
    raise failure


async def resending(cell: GrainCell, request: Callable[[], Awaitable[T]]) -> T:
    """Send `request`, and `resend` it after an outage."""
    try:
        return await request()
    except StorageUnavailableError as error:
        return await resend(cell, error, request)


async def read_again(turn: Turn, error: StorageUnavailableError, method: Callable[[], Awaitable[T]]) -> T:
    """Run a `@readonly` method again if `error` is the outage of one of its requests. Otherwise raise `error`."""
    while turn.outage and error in turn.outage.failed_reads and is_outage(error) and await wait_for_store(turn.cell):
        try:
            return await method()
        except StorageUnavailableError as later:
            error = later
    raise error


@contextmanager
def without_waiting(cell: GrainCell) -> Iterator[None]:
    """Let the running method's requests fail immediately, because it retries them itself."""
    outage = TurnOutage() if (turn := method_turn(cell)) is None else _outage_of(turn)
    outage.is_retried_by_method = True
    try:
        yield
    finally:
        outage.is_retried_by_method = False


def may_wait(cell: GrainCell) -> bool:
    """True if the running method would wait for the store, and resend a failed request."""
    return (turn := method_turn(cell)) is not None and _session_of(cell) is not None and _deadline_of_wait(turn) > 0


async def wait_for_store(cell: GrainCell) -> bool:
    """After a failed request, wait until the store responds and the lease is valid. False if the call must fail."""
    if (turn := method_turn(cell)) is None or (session := _session_of(cell)) is None:
        return False
    outage = cell.hosted.activator.store_outage
    outage.record_failure(session)  # even if this call does not wait, so that the outage's age is known
    return await _wait(turn, session, min(outage.began_at, _lease_lost_at(cell)))


async def wait_for_lease(cell: GrainCell) -> None:
    """Before a write, wait for an expired lease. Otherwise the write would fail, and its caller would repeat the call.

    If an earlier wait of the method has outlasted the lease, raise the error that the write would have got without it.
    """
    if (turn := method_turn(cell)) is None or not cell._is_fenced() or (session := _session_of(cell)) is None:
        return
    if turn.outage is None or turn.outage.waited_in_vain_since is None:
        await _wait(turn, session, _lease_lost_at(cell))
        return
    await asyncio.sleep(0)  # a loop of retries must not block the event loop
    if cell._is_fenced() and not (has_begun_to_stop(cell) or turn.has_lost_caller):
        error = StorageUnavailableError(f"Cannot save {cell.cluster_identity}: the database is still unavailable")
        error.was_sent = False
        raise error


def _session_of(cell: GrainCell) -> StoreSession | None:
    grain = grain_in(cell)
    return None if grain is None or grain.__dbgrains_states__ is None else grain.__dbgrains_states__.session_of(grain)


def _lease_lost_at(cell: GrainCell) -> float:
    """The start of the outage in which the lease has expired. Infinite while it is valid."""
    if cell.fence is None or cell.fence.is_open:
        return inf
    return asyncio.get_running_loop().time() - _overdue_s(cell.fence, cell.hosted.activator.config.lease)


async def _wait(turn: Turn, session: StoreSession, began_at: float) -> bool:
    """Wait until `turn` can send its request, in an outage that `began_at` that time. False if it must give up."""
    cell, now = turn.cell, asyncio.get_running_loop().time
    activator, load = cell.hosted.activator, cell._system._load
    if not _deadline_of_wait(turn):
        return False
    waited_since, had_lease = now(), cell.may_act
    timeouts = PausedTimeouts()
    load.store_waiting += 1
    try:
        while not (has_begun_to_stop(cell) or activator.closed is not None or turn.is_over or turn.has_lost_caller):
            is_store_back = not activator.store_outage.is_ongoing
            limit_s = STORE_LIMIT_S + RENEWAL_S if is_store_back else STORE_LIMIT_S
            is_last_check = now() + CHECK_S >= min(began_at + limit_s, _deadline_of_wait(turn) - REPLY_S)
            # Let a lease that is about to expire be renewed first, or the reply to the caller could be withheld.
            needed_s = 0.0 if is_last_check else activator.config.lease.renew_interval_s / 2
            if is_store_back and cell.fence_deadline > cell.system.clock.boottime() + needed_s:
                return True
            if is_last_check or (not is_store_back and _must_give_way(turn, session, age_s=now() - began_at)):
                break
            timeouts.pause(_turns_of(cell))  # the others may be waiting for this turn's locks
            await asyncio.sleep(CHECK_S)
    finally:
        load.store_waiting -= 1
        timeouts.resume()
    if had_lease and not (has_begun_to_stop(cell) or turn.is_over):  # a FencedError leads to the next activation
        _record_failed_wait(turn, waited_since)
    return False


def _record_failed_wait(turn: Turn, waited_since: float) -> None:
    """Without its wait, the method's error or fallback would have been sent under a valid lease. So send it anyway."""
    outage, fence = _outage_of(turn), turn.cell.fence
    outage.waited_in_vain_since = outage.waited_in_vain_since or waited_since
    if fence is not None and _overdue_s(fence, turn.cell.hosted.activator.config.lease) > 0:
        for call in turn.group or (turn,):
            call.exempt_reply_from_fence()


def _deadline_of_wait(turn: Turn) -> float:
    """The latest deadline of the calls of `turn` that may wait. 0 if there are none."""
    block = transaction_of(turn.cell)
    has_own_sql = block is not None and block.transaction is not None  # statements on a lost connection are gone
    if has_own_sql or (turn.outage is not None and turn.outage.is_retried_by_method):
        return 0.0
    return max((call.waits_until or 0.0 for call in turn.group or (turn,) if _is_safe_to_repeat(call)), default=0.0)


def _must_give_way(turn: Turn, session: StoreSession, *, age_s: float) -> bool:
    """True if a longer wait could fail other calls, which the grain may be able to serve from memory."""
    if not (deadlines := _deadlines_of_delayed_calls(turn, session)):
        return False
    is_hurried = min(deadlines) - asyncio.get_running_loop().time() < 3 * CHECK_S
    return age_s >= GIVE_WAY_S or (is_hurried and not session.has_unconfirmed_write)  # that would delay them anyway


def _deadlines_of_delayed_calls(turn: Turn, session: StoreSession) -> list[float]:
    """The deadlines of the calls that wait for `turn`, and might not need the store."""
    cell, turns = turn.cell, turn.cell._running_turns
    held = [other for other in _turns_of(cell) if other.is_held]
    deadlines = [other.waits_until or inf for other in held if not _writes(other.grain_method, other.headers)]
    queued = list(cell.box or ())
    if turn is not cell._mailbox_turn and turn.mode is not TurnMode.EXCLUSIVE:  # other calls may run concurrently
        if turns is not None and turns.waiting_count:
            queued.append((cell._message, cell._sender, cell._headers, None))
        elif not (cell._status & RUNNING and (held or session.has_queued_writes)):  # nothing blocks the mailbox
            return deadlines
    for message, sender, headers, _ in queued:
        if not _writes(message.method if isinstance(message, CallMessage) else None, headers):
            deadlines.append(deadline_of(sender) or inf)
    return deadlines


def _writes(method: GrainMethod | None, headers: Headers | None) -> bool:
    """True for a call with a key, which includes jobs, and for an `@idempotent` method."""
    if headers is not None and IDEMPOTENCY_HEADER in headers:
        return True
    return method is not None and method.repeatable and method.mode is not TurnMode.SHARED


def _turns_of(cell: GrainCell) -> Collection[Turn]:
    interleaved = () if cell._running_turns is None else cell._running_turns.interleaved
    return [*interleaved] if cell._mailbox_turn is None else [cell._mailbox_turn, *interleaved]
