"""Leaves a job half-way through the former `outbox.step`."""

from dbgrains import Grain
from dbgrains.reminders.calls import calling_outbox
from dbgrains.state.session import session_of


async def fail_after_a_step(grain: Grain) -> None:
    """Store the records of one finished step, as 0.10.0 does, and fail the attempt."""
    session, job = session_of(grain), calling_outbox(grain.context)
    await session.save(session.journal.changes(job, {"charge": b"=", "charge function": b"charge"}))
    raise ConnectionError("the next step has failed")
