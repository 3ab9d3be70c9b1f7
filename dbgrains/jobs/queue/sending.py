"""Builds and sends the grain calls that execute reminders and jobs, and classifies their errors.

A member calls the kinds that it hosts directly. For other kinds it asks a member that hosts them, because only that one
has the class. During a rolling upgrade its own class may lack the method or an argument. It then asks a member with
another version of the class.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from dbgrains.actor.pid import PID
from dbgrains.actor.process import passed_on
from dbgrains.core.activation.idempotency.keyed_run import JOB_KEY_PREFIX
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.service import ask_in_turn
from dbgrains.core.cluster.slots import JOB_PUBLISHER, RUN_STARTER
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.core.grains.idempotency_key import with_key
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import (
    DbgrainsError,
    MessageError,
    NoMemberForKindError,
    Outcome,
    SerializationError,
)
from dbgrains.jobs.queue.calls import (
    FORGET,
    MethodMissingError,
    check_still_due,
    is_publish,
    job_of,
    names_of_parameters,
    parse_reminder_header,
)
from dbgrains.jobs.queue.messages import REMINDERS_ID, CallReminded
from dbgrains.jobs.queue.slot import REMINDERS, RUN_JOBS
from dbgrains.jobs.reminders.methods import reminder_call
from dbgrains.jobs.reminders.schedule import SECOND_US, from_us
from dbgrains.model.headers import IDEMPOTENCY_HEADER, OUTBOX_HEADER, PUBLISHER_HEADER, REMINDER_HEADER, TRACKED_HEADER
from dbgrains.model.identity import ClusterIdentity, key_form
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.slots import JobPublisher
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod
lazy from dbgrains.jobs.queue.rules import StoredCall
lazy from dbgrains.model.topology import Member

HOSTS_ASKED_MAX: Final = 3
"""Members that are tried in turn before a call is rescheduled."""


async def call_grain(cluster: CoreCluster, request: CallReminded) -> None:
    """Call a reminder's `method` or a job's `call`, and await it. Delegates to another member if this one cannot."""
    hosts: Sequence[Member] = cluster.member_list.select(request.kind)
    # The error to raise if no host takes the call. Each failure below replaces it with a more specific one.
    error: DbgrainsError = NoMemberForKindError(f"no member hosts kind {request.kind!r}")
    if request.kind in cluster.kinds or (is_publish(request.call) and JOB_PUBLISHER.get(cluster) is not None):
        try:
            await call_from_here(cluster, request)
        except DbgrainsError as failure:
            if not is_unsupported_call(failure):
                raise
            hosts = internals(cluster).other_versions(request.kind)  # members with this version would reject it too
            if not hosts:
                raise
            error = failure
        else:
            return
    else:
        hosts = cluster.system.random.sample(hosts, len(hosts))
    request = replace(request, headers=dict(request.headers))
    await ask_in_turn(
        cluster.system, hosts[:HOSTS_ASKED_MAX], REMINDERS_ID, request, request.timeout_s, if_no_host=error
    )


async def call_from_here(cluster: CoreCluster, request: CallReminded) -> None:
    """Execute a reminder or job with this member's classes: publish its message, start its workflow, or call its grain.

    Unlike `call_grain`, this does not try a member with another version of the class.
    """
    identity = ClusterIdentity(request.kind, request.identity)
    call, headers, timeout_s = request.call, request.headers, request.timeout_s
    if is_publish(call) and (publisher := JOB_PUBLISHER.get(cluster)) is not None:
        await _publish(cluster, request, call, publisher)
        return
    name = request.method if call is None else call.method
    if (workflow := hosted_workflow(cluster, identity.kind, name)) is not None:
        await _start_run(cluster, request, workflow)
        return

    message = (
        ForgetGrain(identity.kind, identity.identity, if_unused=True)
        if request.method == FORGET  # an internal reminder that deletes expired data
        else call_of(cluster, identity.kind, request.method, request.due_us, call)
    )
    keyed = with_key(headers, key_of(headers))  # so that a retry joins a call that is still running
    send = partial(internals(cluster).send_request, identity.identity, identity.kind, message, timeout_s, keyed)
    job, jobs_max = job_of(headers), jobs_max_of(cluster, identity.kind)
    if job is None or jobs_max is None:
        await send()
        return

    # `jobs_max` limits the running jobs of a kind per member, so the member that hosts the grain must count this one.
    # `is_placed` marks a request that was already forwarded to that member.
    host = None if request.is_placed else await cluster.get(identity.identity, identity.kind, timeout_s)
    if host is None or host.address == cluster.system.address:
        is_exclusive = call is not None and runs_exclusively(cluster, identity.kind, call)
        slots = REMINDERS.require(cluster).job_slots
        options = None if call is None else call.options
        await slots.run(job, identity, send, jobs_max=jobs_max, is_exclusive=is_exclusive, options=options)
    else:
        request = replace(request, headers=dict(headers), is_placed=True)
        await cluster.system.root.request_async(PID(host.address, REMINDERS_ID), request, timeout_s)


async def _publish(cluster: CoreCluster, request: CallReminded, call: StoredCall, publisher: JobPublisher) -> None:
    """Publish the message of an `outbox.publish` job, with an idempotency key by which its topic recognizes a retry."""
    headers = request.headers
    key = key_of(headers).removeprefix(JOB_KEY_PREFIX)  # with that prefix, the key would expire with the attempt
    publish_headers = {**(passed_on(headers) or {}), IDEMPOTENCY_HEADER: key, PUBLISHER_HEADER: headers[OUTBOX_HEADER]}
    # If an earlier attempt may have run, a persistent topic searches for it among its messages since the due time.
    may_be_retry = TRACKED_HEADER in headers
    age_s = max(0, REMINDERS.require(cluster).store.now_us - request.due_us) / SECOND_US
    search_s = age_s if may_be_retry else None
    await publisher.publish(
        request.identity, call.arguments, headers=publish_headers, timeout_s=request.timeout_s, search_s=search_s
    )


async def _start_run(cluster: CoreCluster, request: CallReminded, workflow: GrainMethod) -> None:
    """Start a run for a job or reminder whose method is a workflow."""
    if request.call is not None:  # a job, which has stored arguments
        await RUN_JOBS.require(cluster).start_run_of_job(request, workflow)
        return
    name, _ = parse_reminder_header(request.headers[REMINDER_HEADER])
    await check_still_due(REMINDERS.require(cluster).store, key_form(request.kind, request.identity), request.headers)
    await RUN_STARTER.require(cluster).start_run(
        request.identity,
        reminder_call(workflow, request.due_us),
        key=run_key(name, request.due_us),  # a retry for the same due time finds the same run
        timeout_s=request.timeout_s,
        headers=passed_on(request.headers),
    )


def run_key(reminder: str, due_us: int) -> str:
    """The key of a reminder's run. A retry, even by another release, must compute the same one."""
    return f"{reminder}-{from_us(due_us):%Y%m%dT%H%M%S.%fZ}"


def hosted_workflow(cluster: CoreCluster, kind: str, name: str) -> GrainMethod | None:
    contract = cluster.kinds[kind].contract if kind in cluster.kinds else None
    return None if contract is None else contract.workflows.get(name)


def is_unsupported_call(error: BaseException) -> bool:
    """True if this member's class cannot take the call. The class of a newer or older member may."""
    return isinstance(error, MethodMissingError | MessageError) and error.outcome is Outcome.NOT_STARTED


def call_of(cluster: CoreCluster, kind: str, method: str, due_us: int, call: StoredCall | None = None) -> CallMessage:
    """Build the call message for a hosted kind. Raises MethodMissingError if its class lacks the method."""
    name = method if call is None else call.method
    found = hosted_method(cluster, kind, name)
    if found is None:
        raise MethodMissingError(
            f"kind {kind!r} has no method {name!r} on member {cluster.member_id}; add it again, or cancel the reminder"
        )
    if found.oneway or found.is_stream:
        raise SerializationError(
            f"{found.full_name} is now a stream or @oneway, so the outcome of this stored call would be unknown. Make "
            "it an ordinary method again"
        )
    return reminder_call(found, due_us) if call is None else job_call(found, call)


def job_call(method: GrainMethod, call: StoredCall) -> CallMessage:
    """The message with the stored arguments. Raises SerializationError if a parameter has moved since."""
    present = names_of_parameters(method)
    stored = () if call.parameters == present else call.parameters
    if moved := [name for name in stored if name in present and stored.index(name) != present.index(name)]:
        raise SerializationError(
            f"{method.full_name}: this call was stored for the parameters ({', '.join(call.parameters)}), and "
            f"{moved[0]!r} is now in another position: ({', '.join(present)}). Restore the former order"
        )
    return method.bytes_call(call.arguments)


def hosted_method(cluster: CoreCluster, kind: str, name: str) -> GrainMethod | None:
    contract = cluster.kinds[kind].contract if kind in cluster.kinds else None
    return None if contract is None else contract.methods.get(name)


def runs_exclusively(cluster: CoreCluster, kind: str, call: StoredCall) -> bool:
    """True if a grain runs such jobs one at a time."""
    method = hosted_method(cluster, kind, call.method)
    return method is None or method.mode not in (TurnMode.FREE, TurnMode.SHARED)


def key_of(headers: Mapping[str, str]) -> str:
    """The idempotency key of a reminder call or job.

    A retry that arrives while the method runs, after a timeout or a queue migration, joins that run. The result is not
    cached afterwards: a database that has lost the completion of a call has also lost what the call saved.
    """
    origin = headers.get(OUTBOX_HEADER) or headers.get(REMINDER_HEADER, "")
    digest = sha256(origin.encode())  # names may be longer than a key
    return f"{JOB_KEY_PREFIX}{digest.hexdigest()}"


def jobs_max_of(cluster: CoreCluster, kind: str) -> int | None:
    """The `jobs_max` of a kind, if this member hosts it."""
    return cluster.kinds[kind].jobs_max if kind in cluster.kinds else None
