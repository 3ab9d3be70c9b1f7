"""Load shedding for a method that overloads other grains.

Their member must not shed nested calls, because that would fail a method halfway. So the calling member limits how many
turns of the method run at once. It cannot see the queue in which their calls wait, and infers it from its own turns:

1. The method is *overloaded* if it only fails, after nested timeouts, in several grains and for several receivers. One
   slow or dead grain is then not the cause. This says nothing about callers that have much more time than those had.
2. Its running turns are the queue. A shared queue is served in order, so a turn that a later one has overtaken waits
   for something else. It is not part of the queue, and its timeout is no evidence of overload.
3. By Little's law, a new turn ends within a time `t` if the queue is shorter than the number of turns that have ended
   within the last `t`. Each turn that ends early raises that limit, so it grows exponentially once the load is gone.
4. An outage looks the same at first, and its callers would be served when it ends. So until a turn has succeeded again,
   those over the limit only wait. Then they all start, and turns are shed only if the failures return.

Until a turn fails after a nested timeout, only the start of each method's latest success is recorded.
"""

from dbgrains.core.overload.shedding import is_sheddable
from dbgrains.core.overload.turn_limit import STREAK_S, TimedOutTurn, TurnLimit
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.errors import OverloadedError


async def admit_turn(turn: Turn, method: GrainMethod) -> OverloadedError | None:
    """Count a turn that is about to start, or return the error that sheds it."""
    cell = turn.cell
    now = cell._system.now()
    if (limit := _current_limit(turn, now)) is None:
        return None
    deadline = turn.waits_until
    may_shed = is_sheddable(method, turn._sender, turn.headers)
    if deadline is not None and may_shed and limit.try_reject(now, deadline - now):
        if limit.may_be_outage and await limit.wait_for_start(turn, deadline - now):
            return None
        return cell.hosted.load.shed(method.of(cell.identity), "the grains that it calls are overloaded or unavailable")
    limit.started(turn, now)
    return None


def record_failed_turn(turn: Turn) -> None:
    """Remove a failed turn from its method's concurrency limit. If a call that it made has timed out, also record that
    as a sign of overload. The first such failure creates the limit.

    Call this before the caller gets the error, because its deadline is unknown afterwards.
    """
    now = turn.cell._system.now()
    limit = _current_limit(turn, now)
    if limit is not None:
        limit.remove(turn)
    if turn.timed_out_on is None or (deadline := turn.waits_until) is None:
        return
    began_at = _start_of(turn)
    # The margin allows for the mailboxes in front of a shared queue, which reorder its calls a little.
    is_overtaken = began_at + STREAK_S < turn.cell.hosted.success_began_at[turn.method]
    if is_overtaken:
        return
    if limit is None:
        limit = turn.cell.hosted.turn_limits[turn.method] = TurnLimit(now)
    failed = TimedOutTurn(
        identity=turn.cell.identity,
        receiver=turn.timed_out_on,
        duration_s=now - began_at,
        budget_s=max(now, deadline) - began_at,  # the turn may have outlived its caller's deadline
    )
    limit.timed_out(failed, now)


def record_returned_turn(turn: Turn) -> None:
    """A turn that has caught a nested timeout and returned a fallback counts as a success."""
    now = turn.cell._system.now()
    if (limit := _current_limit(turn, now)) is not None:
        limit.succeeded(turn, now, now - _start_of(turn), is_fallback=turn.timed_out_on is not None)


def _start_of(turn: Turn) -> float:
    return turn.cell.last_used if turn is turn.cell._mailbox_turn else turn.began_at


def _current_limit(turn: Turn, now: float) -> TurnLimit | None:
    limits = turn.cell.hosted.turn_limits
    for method in [method for method, limit in limits.items() if limit.expires_at <= now and not limit.waiting]:
        del limits[method]
    return limits.get(turn.method)
