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

**The lease.** An outage also makes the lease expire, perhaps while a method awaits something else. A `FencedError`
would make its caller retry. So the method waits for a renewal at its next effect (`require_lease`) and at its reply
(`hold_reply`). If that wait fails, only another activation may run the retry (`check_not_withheld`).

**How long.** For the database until the outage is `STORE_LIMIT_S` old, and then `RENEWAL_S` for the lease. Only the
host knows that age, and passes the limit to callers in `StorageUnavailableError._retry_until`. A method gives up after
`GIVE_WAY_S` if it delays calls that do not wait.

**After a failed wait,** the method's error or fallback is sent even without a lease, if the lease would have been valid
but for that wait. This is the only exception to fencing: see `hold_reply`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from typing import Final

from dbgrains.actor.cells.status import RUNNING
from dbgrains.actor.process import Headers
from dbgrains.config import LAPSED_WAIT_S, LeaseConfig
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.idempotency.keyed_run import Stored
from dbgrains.core.activation.idempotency.queries import keyed_run_in
from dbgrains.core.activation.methods.cancellation import PausedTimeouts
from dbgrains.core.activation.store_outage import CHECK_S, STORE_LIMIT_S, CallId, TurnOutage, is_outage
from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.activation.turns.open_transaction import transaction_of
from dbgrains.core.activation.turns.turn import Turn, deadline_of, method_turn
from dbgrains.core.grains.method import CallMessage, GrainMethod, InvalidValue
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import DbgrainsError, Outcome, RequestError, StorageUnavailableError
from dbgrains.model.error_messages import REPLY_WITHHELD
from dbgrains.model.headers import IDEMPOTENCY_HEADER, OUTBOX_HEADER, REMINDER_HEADER, RUN_HEADER
lazy from dbgrains.actor.fence import Fence
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import StoreSession

RENEWAL_S: Final = 0.75
"""The further wait for a lease that has expired in the outage: the default interval between its renewals."""

GIVE_WAY_S: Final = 1.5
"""The age of an outage from which a wait no longer delays other calls. After a failed write they would wait as long
anyway, for `session.SETTLE_WAIT_S` less one request. Much later, the lease expires, and they could not run at all."""

REPLY_S: Final = 0.1
"""A wait ends this long before the call's deadline, so that the caller gets the outage and not a timeout."""

DEADLINE_SKEW_S: Final = 1.0
"""A retry has its call's deadline, but the host computes that from the remaining time, after the network's delay."""

# --- who waits ------------------------------------------------------------------------------------------------


def awaits_store(method: GrainMethod, headers: Headers | None) -> bool:
    """False for the calls that never wait: plain ones, and those of jobs, reminders and workflows, which retry."""
    if headers is None:
        return method.repeatable
    has_own_retries = OUTBOX_HEADER in headers or REMINDER_HEADER in headers or RUN_HEADER in headers
    return (method.repeatable or IDEMPOTENCY_HEADER in headers) and not has_own_retries


def _is_retried_by_caller(turn: Turn) -> bool:
    """True if a running call may wait for the lease. That adds no risk, because a FencedError causes a retry too."""
    method = turn.grain_method
    return method is not None and not method.oneway and awaits_store(method, turn.headers)


def _is_safe_to_repeat(turn: Turn) -> bool:
    """True if a running call may wait for the store. A key suffices only if its commit is the only effect."""
    method, headers, grain = turn.grain_method, turn.headers, grain_in(turn.cell)
    if method is None or not _is_retried_by_caller(turn):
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


def _outage_of(turn: Turn) -> TurnOutage:
    if turn.outage is None:
        turn.outage = TurnOutage()
    return turn.outage


async def resend[T](
    cell: ActivationView,
    error: StorageUnavailableError,
    request: Callable[[], Awaitable[T]],
    *,
    accepts: Callable[[T], bool] = lambda _: True,
    only_if_unsent: bool = False,
) -> T:
    """Resend a `request` that has failed with `error`, once the store responds.

    If the running call cannot wait that long, this raises the first error after which the request may have been
    applied.

    Args:
        accepts: False for a reply such as "not found", which an earlier attempt may have caused. If one was sent, its
            error is raised instead.
        only_if_unsent: True for a request that could be applied twice.
    """
    turn, failure = method_turn(cell), error
    if turn is not None and turn.mode is TurnMode.SHARED:
        _outage_of(turn).failed_reads.append(error)
        raise error  # the method may have a fallback, which should not be delayed
    while is_outage(error) and not (only_if_unsent and error.was_sent) and await wait_for_store(cell):
        try:
            reply = await request()
        except StorageUnavailableError as later:
            error = later
            if later.was_sent and not failure.was_sent:
                failure = later
        else:
            if accepts(reply) or not failure.was_sent:
                return reply
            break
    raise failure


async def resending[T](
    cell: ActivationView,
    request: Callable[[], Awaitable[T]],
    *,
    accepts: Callable[[T], bool] = lambda _: True,
    only_if_unsent: bool = False,
) -> T:
    """Send `request`, and `resend` it after an outage."""
    try:
        return await request()
    except StorageUnavailableError as error:
        return await resend(cell, error, request, accepts=accepts, only_if_unsent=only_if_unsent)


async def read_again[T](turn: Turn, error: StorageUnavailableError, method: Callable[[], Awaitable[T]]) -> T:
    """Run a `@readonly` method again if `error` is the outage of one of its requests. Otherwise raise `error`."""
    while turn.outage and error in turn.outage.failed_reads and is_outage(error) and await wait_for_store(turn.cell):
        try:
            return await method()
        except StorageUnavailableError as later:
            error = later
    raise error


@contextmanager
def without_waiting(cell: ActivationView) -> Iterator[None]:
    """Let the running method's requests fail immediately, because it retries them itself."""
    outage = TurnOutage() if (turn := method_turn(cell)) is None else _outage_of(turn)
    outage.is_retried_by_method = True
    try:
        yield
    finally:
        outage.is_retried_by_method = False


async def wait_for_store(cell: ActivationView) -> bool:
    """After a failed request, wait until the store responds and the lease is valid. False if the call must fail."""
    if (turn := method_turn(cell)) is None or (session := _session_of(cell)) is None:
        return False
    outage, now = cell.hosted.activator.store_outage, asyncio.get_running_loop().time
    outage.record_failure(session)  # even if this call does not wait, so that the outage's age is known
    has_own_sql = (block := transaction_of(cell)) is not None and block.transaction is not None  # it cannot be resent
    if has_own_sql or _deadline_of_wait(turn, _is_safe_to_repeat) is None:
        return False

    began_at = outage.began_at
    # Let a lease that is about to expire be renewed first, or the request or the reply would be fenced.
    needed_s = cell.hosted.activator.config.lease.renew_interval_s / 2
    async with _waiting(turn, _is_safe_to_repeat) as wait_for_next_check:
        waited_since, had_lease = now(), cell.may_act
        while outage.is_ongoing or _lease_left_s(cell) <= needed_s:
            if not _still_queues_calls(cell):  # the expired lease shows that the outage began before this failure
                began_at = min(began_at, _lease_lost_at(cell))
            age_s = now() - began_at
            if outage.is_ongoing:
                session.fail_writes_behind(turn, unless=_is_safe_to_repeat)  # plain calls fail immediately
                must_stop = age_s + CHECK_S >= STORE_LIMIT_S or _must_give_way(turn, session, age_s=age_s)
            else:
                must_stop = age_s + CHECK_S >= STORE_LIMIT_S + RENEWAL_S
            if must_stop or not await wait_for_next_check():
                break

    if not (outage.is_ongoing or cell.is_fenced() or _is_abandoned(turn)):
        return True
    if had_lease and not (cell.has_begun_to_stop() or turn.is_over):  # a FencedError leads to the next activation
        for waiting in map(_outage_of, (turn, *turn.group)):
            waiting.waited_in_vain_since = waiting.waited_in_vain_since or waited_since
            waiting.waited_in_vain_s += now() - waited_since
    return False


def _session_of(cell: ActivationView) -> StoreSession | None:
    grain = grain_in(cell)
    return None if grain is None or grain.__dbgrains_states__ is None else grain.__dbgrains_states__.session_of(grain)


@asynccontextmanager
async def _waiting(turn: Turn, may_wait: Callable[[Turn], bool]) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
    """Yield a function that sleeps for `CHECK_S`, or returns False if the caller of `turn` cannot wait that long.

    The time in the block counts neither towards `turn_timeout_s` nor as overload.
    """
    load, timeouts = turn.cell._system._load, PausedTimeouts()

    async def wait_for_next_check() -> bool:
        deadline = _deadline_of_wait(turn, may_wait)  # a duplicate that joins a keyed call can extend it
        if deadline is None or asyncio.get_running_loop().time() + CHECK_S >= deadline - REPLY_S or _is_abandoned(turn):
            return False
        timeouts.pause(_turns_of(turn.cell))  # the others may be waiting for this turn's locks
        await asyncio.sleep(CHECK_S)
        return True

    async with _outage_of(turn).order:
        load.store_waiting += 1
        try:
            yield wait_for_next_check
        finally:
            load.store_waiting -= 1
            timeouts.resume()


def _deadline_of_wait(turn: Turn, may_wait: Callable[[Turn], bool]) -> float | None:
    """The latest deadline of the calls of `turn` that `may_wait`. None if there are none."""
    if turn.outage is not None and turn.outage.is_retried_by_method:
        return None
    deadlines = (call.waits_until for call in turn.group or (turn,) if may_wait(call))
    return max((deadline for deadline in deadlines if deadline is not None), default=None)


def _is_abandoned(turn: Turn) -> bool:
    """True if the call's member, activation, method or caller has stopped."""
    cell = turn.cell
    return cell.hosted.activator.closed is not None or cell.has_begun_to_stop() or turn.is_over or turn.has_lost_caller


# --- in a method: its lease has expired -----------------------------------------------------------------------


async def require_lease(cell: ActivationView) -> None:
    """Raise FencedError unless the lease is valid, or is renewed while the running method waits for it."""
    await wait_for_lease(cell)
    cell.check_fence()


async def wait_for_lease(cell: ActivationView) -> bool:
    """Wait for an expired lease if the running method may. Returns True if it has waited, and the lease is valid."""
    turn = method_turn(cell)
    if turn is None or turn.mode is TurnMode.SHARED or not cell.is_fenced():
        return False
    async with _waiting(turn, _is_retried_by_caller) as wait_for_next_check:
        while cell.is_fenced() and _expects_renewal(cell):
            if not await wait_for_next_check():
                break
    return not cell.is_fenced()


async def wait_before_write(cell: ActivationView) -> None:
    """Like `wait_for_lease`. But if a failed wait has used up the lease, raise the error that a write would get."""
    turn = method_turn(cell)
    if turn is None or turn.outage is None or turn.outage.waited_in_vain_since is None:
        await wait_for_lease(cell)
        return
    await asyncio.sleep(0)  # a loop of retries must not block the event loop
    if cell.is_fenced() and not (cell.has_begun_to_stop() or turn.has_lost_caller):
        error = StorageUnavailableError(f"Cannot save {cell.cluster_identity}: the database is still unavailable")
        error.was_sent = False
        raise error


async def hold_reply(turn: Turn) -> None:
    """Call this when a method has returned or raised, and its lease has expired or will within `REPLY_S`."""
    cell = turn.cell
    waited_s = 0.0 if turn.outage is None else turn.outage.waited_in_vain_s
    if waited_s and _lease_left_s(cell) + waited_s > 0:
        turn.exempt_reply_from_fence()  # without those waits, it would have been sent under a valid lease
        return
    await wait_for_lease(cell)
    if _lease_left_s(cell) < REPLY_S:
        _record_withheld(turn)


def _record_withheld(turn: Turn) -> None:
    """Record until its deadline that a call has run here, unless a retry of it is harmless."""
    if turn.mode is TurnMode.SHARED or (deadline := _deadline_of_wait(turn, _is_retried_by_caller)) is None:
        return
    run = keyed_run_in(turn.cell, (turn.headers or {}).get(IDEMPOTENCY_HEADER, ""))
    if run is not None and (not run.may_run_again or run.stored not in (Stored.UNKNOWN, Stored.NOTHING)):
        return  # the retry finds the cached error, or the stored key
    withheld, call = turn.cell.hosted.activator.store_outage.withheld_calls, _id_of(turn)

    def expire() -> None:
        if withheld.get(call) == deadline:
            del withheld[call]

    withheld[call] = max(deadline, withheld.get(call, deadline))
    asyncio.get_running_loop().call_at(deadline, expire)


def check_not_withheld(turn: Turn) -> None:
    """Reject the automatic retry of a call whose method has run in this activation. Its caller may call again."""
    deadline = turn.cell.hosted.activator.store_outage.withheld_calls.get(_id_of(turn))
    if deadline is not None and (turn.waits_until or inf) <= deadline + DEADLINE_SKEW_S:
        if (run := keyed_run_in(turn.cell, (turn.headers or {}).get(IDEMPOTENCY_HEADER, ""))) is not None:
            run.knows_key()  # so that this error is not cached
        raise InvalidValue(RequestError(REPLY_WITHHELD, outcome=Outcome.MAY_HAVE_RUN))


def _id_of(turn: Turn) -> CallId:
    cell = turn.cell
    return cell.kind, cell.identity, cell.token, turn.method, (turn.headers or {}).get(IDEMPOTENCY_HEADER)


def _expects_renewal(cell: ActivationView) -> bool:
    age_s = asyncio.get_running_loop().time() - _lease_lost_at(cell)
    return age_s + CHECK_S < STORE_LIMIT_S + RENEWAL_S or _still_queues_calls(cell)


def _still_queues_calls(cell: ActivationView) -> bool:
    """True while the member expects to renew its lease, as after a pause of its process, which is no outage."""
    return cell.fence is not None and cell.fence.rejection is None


def _lease_left_s(cell: ActivationView) -> float:
    return cell.fence_deadline - cell.system.clock.boottime()


def _lease_lost_at(cell: ActivationView) -> float:
    """The start of the outage in which the lease has expired. Infinite while it is valid."""
    if cell.fence is None or cell.fence.is_open:
        return inf
    return asyncio.get_running_loop().time() - _overdue_s(cell.fence, cell.hosted.activator.config.lease)


# --- giving way to the calls that a wait for the store delays -------------------------------------------------


def _must_give_way(turn: Turn, session: StoreSession, *, age_s: float) -> bool:
    """True if a longer wait could fail other calls, which the grain may be able to serve from memory."""
    deadlines = [
        inf if deadline is None else deadline
        for method, headers, deadline in _delayed_calls(turn, session)
        if not _would_wait_too(method, headers)
    ]
    if not deadlines:
        return False
    is_hurried = min(deadlines) - asyncio.get_running_loop().time() < 3 * CHECK_S
    return age_s >= GIVE_WAY_S or (is_hurried and not session.has_unconfirmed_write)  # that would delay them anyway


def _delayed_calls(
    turn: Turn, session: StoreSession
) -> Iterator[tuple[GrainMethod | None, Headers | None, float | None]]:
    """The method, headers and deadline of each call that cannot continue until `turn` does."""
    cell, turns = turn.cell, turn.cell._running_turns
    held = [other for other in _turns_of(cell) if other.is_held]  # they have started, and wait for its write
    yield from ((other.grain_method, other.headers, other.waits_until) for other in held)

    if turn is cell._mailbox_turn or turn.mode is TurnMode.EXCLUSIVE:  # it blocks the mailbox itself
        queued = [*(cell.box or ())]
    elif turns is not None and turns.waiting_count:  # the mailbox's current call may not interleave with it
        queued = [(cell._message, cell._sender, cell._headers, None), *(cell.box or ())]
    elif cell._status & RUNNING and (held or session.has_queued_writes):  # the mailbox's turn may wait for its write
        queued = [*(cell.box or ())]
    else:
        return
    for message, sender, headers, _ in queued:
        yield message.method if isinstance(message, CallMessage) else None, headers, deadline_of(sender)


def _would_wait_too(method: GrainMethod | None, headers: Headers | None) -> bool:
    """True for a call that presumably needs the store: one with a key, such as a job, or an `@idempotent` one."""
    if headers is not None and IDEMPOTENCY_HEADER in headers:
        return True
    return method is not None and method.repeatable and method.mode is not TurnMode.SHARED


def _turns_of(cell: GrainCell) -> Collection[Turn]:
    interleaved = () if cell._running_turns is None else cell._running_turns.interleaved
    return [*interleaved] if cell._mailbox_turn is None else [cell._mailbox_turn, *interleaved]
