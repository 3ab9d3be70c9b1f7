"""Leaves a job half-way through the `outbox.step` of 0.10.0. `multiprocess/jobs/test_upgrade.py` uses that release."""

from dbgrains import Grain
from dbgrains.jobs.queue.calls import calling_outbox
from dbgrains.state.commit.changes import Changes
from dbgrains.state.session import session_of


async def fail_after_a_step(grain: Grain) -> None:
    """Store the records of one finished step, and fail the attempt. The job's entry does not show the step."""
    job = calling_outbox(grain.context)
    name = f"@call {job.grain} {job.number} charge"
    await session_of(grain).save(Changes(values={name: b"=", f"{name} function": b"charge"}))
    grain.context.deactivate()  # only an activation loads such records
    raise ConnectionError("the next step has failed")
