"""Starts a run for a job that was stored before its method became a workflow.

The job's id is the run's key, so a retry after a crash or a lost reply finds the run. That key does not stop the former
method. So the run starts only when no member can run that method any more, and only if it has recorded nothing.
"""

from dbgrains.actor.process import passed_on
from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.calls import MethodMissingError, job_of
from dbgrains.jobs.queue.job_entries import find_job
from dbgrains.jobs.queue.sending import job_call
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.stepped_jobs import HAS_STEPS
from dbgrains.model.identity import ClusterIdentity
from dbgrains.state.receipts.job_journal import read_job_records
from dbgrains.workflows.starting import start_run
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.jobs.queue.messages import CallReminded


async def start_run_of_job(cluster: CoreCluster, request: CallReminded, workflow: GrainMethod) -> None:
    """Start a run for a job whose method has become a workflow, unless that could repeat the old method's work.

    Otherwise this raises MethodMissingError. The job then keeps its attempts, and goes to an older member.
    """
    job, receiver = job_of(request.headers), ClusterIdentity(request.kind, request.identity)
    assert job is not None
    assert request.call is not None
    if await _may_run_former_method(cluster, receiver, workflow, request.timeout_s):
        raise _not_started(workflow, "some members still have the method. It starts when they have left")

    # Read the job's records first, and then check that it still exists. In the other order, it could finish and
    # have its records pruned in between, and would look like a job that has never started.
    try:
        records = await read_job_records(cluster, receiver)
    except ConfigError as error:
        raise _not_started(workflow, f"its records cannot be read ({error}). Restore the method") from error
    if await find_job(REMINDERS.require(cluster).store, job) is None:
        return  # the former method has finished it since the queue read it, or it was cancelled
    if job in records.steps:
        raise _not_started(workflow, HAS_STEPS)
    if job in records.committed:
        raise _not_started(workflow, "it has already committed its transaction. Cancel the job")

    job_ulid = job.number.rpartition(".")[2]
    key = f"job-{job_ulid}"  # the same in each retry of the job, so it starts only one run
    message, headers = job_call(workflow, request.call), passed_on(request.headers)
    await start_run(cluster, receiver.identity, message, key=key, timeout_s=request.timeout_s, headers=headers)


async def _may_run_former_method(
    cluster: CoreCluster, receiver: ClusterIdentity, workflow: GrainMethod, timeout_s: float
) -> bool:
    """True if a member without the workflow hosts the receiver's kind, or still has the receiver's activation."""
    topology = cluster.member_list.topology
    upgraded = {member.address for member in topology.hosting(workflow.full_name)}
    if any(member.address not in upgraded for member in topology.hosting(receiver.kind)):
        return True
    # A leaving member is no longer listed as a host, but its grains finish their calls.
    activation = await cluster.get(receiver.identity, receiver.kind, timeout_s)
    return activation.address not in upgraded


def _not_started(workflow: GrainMethod, reason: str) -> MethodMissingError:
    return MethodMissingError(f"{workflow.full_name} is now a workflow, but this job starts no run, because {reason}")
