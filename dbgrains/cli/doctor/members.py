"""Check that each registered member responds, and diagnose those that do not.

A dead member and a wrong address cause the same connection error. They differ in that only a live member renews its
registration.
"""

import asyncio
import math
from typing import Final

from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.cli.doctor.databases import examine_member_stores
from dbgrains.cli.doctor.finding import Finding
from dbgrains.cli.doctor.jobs import examine_jobs
from dbgrains.cli.doctor.schemas import examine_member_schemas
from dbgrains.cli.doctor.workflows import examine_workflows
from dbgrains.cli.observer import Address, Observer, observing
from dbgrains.errors import AccessDeniedError, DbgrainsError, UnreachableError
from dbgrains.management.member.operator import DescribeMember, MemberDescription
from dbgrains.model.topology import Member
from dbgrains.remote.transport.addresses import is_loopback, split
from dbgrains.workflows.operations.client import RunInspector

POLL_INTERVAL_S: Final = 0.1

WATCHED_MAX_S: Final = 10.0
"""Maximum time to watch a registration. The failover lease preset renews every four seconds."""


async def examine_members(address: Address) -> list[Finding]:
    """Query each member, diagnose the unreachable ones, and check the stores and the jobs."""
    async with observing(address) as observer:
        if not observer.members:  # only a warning, because scripts also run doctor before a deployment
            advice = "start a member, or correct --cluster"
            return [Finding("members", "warning", f"cluster {address.cluster!r} has none", advice)]
        findings = []
        responding: list[Member] = []
        silent: list[tuple[Member, DbgrainsError]] = []
        for member in observer.members:
            began = asyncio.get_running_loop().time()
            try:
                description = await observer.ask(member, DescribeMember(), MemberDescription)
            except DbgrainsError as error:
                silent.append((member, error))
            else:
                responding.append(member)
                took_ms = 1000 * (asyncio.get_running_loop().time() - began)
                findings.append(Finding(_check_name(member), "ok", f"{member.address} responds in {took_ms:.1f} ms"))
                findings += [
                    Finding(
                        f"{member.id} kinds", "warning", f"differs from {text}", "finish the upgrade of all members"
                    )
                    for text in description.differences
                ]
        explained = asyncio.gather(*(_explain(observer, *member) for member in silent))
        unreachable, stores, schemas, jobs, runs = await asyncio.gather(
            explained,
            examine_member_stores(observer, responding),
            examine_member_schemas(observer, responding),
            examine_jobs(observer.cluster),
            examine_workflows(RunInspector(observer.cluster, observer.timeout_s)),
        )
        return [*findings, *unreachable, *stores, *schemas, *jobs, *runs]


def _check_name(member: Member) -> str:
    return f"{member.id} port"


async def _explain(observer: Observer, member: Member, error: DbgrainsError) -> Finding:
    """Diagnose why a member does not respond."""
    if isinstance(error, AccessDeniedError):
        return Finding(f"{member.id} access", "problem", str(error), "use the certificate of a viewer or an operator")
    left_s = await _left_without_renewal(observer, member)
    if left_s is not None and left_s < math.inf:
        refuses = isinstance(error, UnreachableError) and error.refused
        found = f"{member.address} {'refuses connections' if refuses else 'does not respond'}, and the member has "
        found += f"stopped renewing its registration: it has crashed{'' if refuses else ' or is frozen'}"
        until = f"for {left_s:.1f} s more" if left_s > 0 else "until another member starts"
        return Finding(_check_name(member), "warning", found, f"no action needed: it stays listed {until}")
    advice = "check that the port is open and advertised_host is correct"
    if is_loopback(split(member.address)[0]):
        advice = "this address is only reachable from its own machine: set RemoteConfig.host or advertised_host"
    if left_s is None:
        advice = f"if it has just crashed, its registration expires automatically. Otherwise: {advice}"
    return Finding(_check_name(member), "problem", f"{member.address}: {error}", advice)


async def _left_without_renewal(observer: Observer, member: Member) -> float | None:
    """Return the remaining TTL of a registration that is not being renewed: infinity if it is, None if unknown.

    `LeaseConfig` requires at least three renewals per TTL, so a live member renews before half of the remaining TTL has
    passed.
    """
    provider = observer.cluster.provider
    loop = asyncio.get_running_loop()
    if not isinstance(provider, RedisProvider):
        return None
    left_s = await provider.entry_left_s(member.id)
    watch_until = loop.time() + min(left_s / 2, WATCHED_MAX_S)
    while loop.time() < watch_until:
        await asyncio.sleep(POLL_INTERVAL_S)
        before_s = left_s
        left_s = await provider.entry_left_s(member.id)
        if left_s > before_s:
            return math.inf
    return left_s
