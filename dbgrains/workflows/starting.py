"""Turns the call message of a workflow's method into the start of a run."""

from functools import partial

from dbgrains.core.cluster.internals import internals
from dbgrains.jobs.queue.calls import names_of_parameters
from dbgrains.model.identity import check_name
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import StartRequest
from dbgrains.workflows.replay.matching import digest_of
from dbgrains.workflows.run import check_size
from dbgrains.workflows.runs.resent_start import send_start
from dbgrains.workflows.runs.run_grain import run_class
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod


def start_request(method: GrainMethod, message: CallMessage) -> StartRequest:
    payload = method.payload_of(message)
    check_size(f"the arguments of {method.full_name}", payload)
    method.arguments.check(payload)
    in_order, stable = method.arguments.normalized(payload, ignores_generated=True)
    return StartRequest(payload, names_of_parameters(method), digest_of(in_order), stable_digest=stable)


def checked_run_name(method: GrainMethod, identity: str, key: str) -> RunName:
    name = RunName.of(method.full_name, check_name("identity", identity), key)
    check_name("the identity of a grain with the key of its run", name.identity)
    return name


async def start_run(
    cluster: CoreCluster, identity: str, message: CallMessage, *, key: str, timeout_s: float, headers: Headers | None
) -> str:
    """See `RunStarter`."""
    name = checked_run_name(message.method, identity, key)
    start = run_class(name.kind).contract().methods["start"].call((start_request(message.method, message),))
    send = partial(internals(cluster).send_request, name.identity, name.kind, start, timeout_s, headers)
    await send_start(send, cluster.system.now)
    return name.id
