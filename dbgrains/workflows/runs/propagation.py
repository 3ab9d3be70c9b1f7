"""Carries the trace and the request context of a run's start to each of its attempts.

The headers are stored with the run, so it stays in one trace on any member. A replay runs no attempts, and therefore
repeats no spans.
"""

lazy from dbgrains.actor.process import Headers
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.api.grain import GrainCell
lazy from dbgrains.workflows.records import AttemptEnded
lazy from dbgrains.workflows.replay.attempt import Attempt


class AttemptError(Exception):
    """Marks the span of an attempt as failed. Attempts return their failures, but propagators only see exceptions."""

    def __init__(self, ended: AttemptEnded) -> None:
        super().__init__(ended.error)
        self.ended = ended


def headers_for_run(system: ActorSystem) -> dict[str, str]:
    """The context of the running code. An unsampled run says so, or each of its calls could start a trace."""
    if (propagation := system.propagation) is None:
        return {}
    headers = dict(propagation.carried() or {})
    if propagation.traces and "traceparent" not in headers:
        trace_id = system.random.getrandbits(128)
        span_id = system.random.getrandbits(64)
        headers["traceparent"] = f"00-{trace_id:032x}-{span_id:016x}-00"  # the last field means "not sampled"
    return headers


async def run_in_context(cell: GrainCell, attempt: Attempt, headers: Headers) -> AttemptEnded:
    if (propagation := cell.system.propagation) is None:
        return await attempt.action.run(attempt)

    async def run() -> AttemptEnded:
        if (ended := await attempt.action.run(attempt)).error:
            raise AttemptError(ended)
        return ended

    # The step name of a call has the receiver's identity, which must stay out of span names.
    kind = attempt.action.signature.kind
    try:
        done: AttemptEnded = await propagation.run(cell, attempt.id.name if kind == "function" else kind, headers, run)
    except AttemptError as error:
        return error.ended
    return done
