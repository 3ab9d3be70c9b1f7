"""The tenants in dbgrains. `python -m benchmarks.jobs.tenants.grains URL` is the member that runs their jobs."""

import asyncio
import itertools
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import structlog
import uvloop

from benchmarks.jobs.tenants.load import SLOTS, TIMEOUT_S, Send, waits_of_job
from dbgrains import Cluster, ClusterConfig, Grain
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone

ENDPOINTS: Final = 32
"""For each tenant. A grain runs one job at a time, so a tenant needs several to fill the slots."""

_NUMBERS: Final = itertools.cycle(range(ENDPOINTS))


class Endpoint(Grain):
    async def deliver(self, directory: str, tenant: str, sent_at: float) -> None:
        for seconds in waits_of_job(directory, tenant, sent_at):
            await asyncio.sleep(seconds)


class Tenant(Grain):
    async def send(self, is_named: bool, directory: str, sent_at: float) -> None:
        tenant = self.context.identity
        endpoint = self.context.grain(Endpoint, f"{tenant} {next(_NUMBERS)}")
        await self.outbox.options(group=tenant if is_named else None).call(endpoint.deliver, directory, tenant, sent_at)


def _cluster(url: str, *, is_member: bool) -> Cluster:
    is_redis = url.startswith("redis")
    return Cluster(
        "tenants",
        kinds=[Tenant, Endpoint.kind(jobs_max=SLOTS)] if is_member else [],
        client=not is_member,
        redis=url if is_redis else None,
        postgres=None if is_redis else url,
        config=ClusterConfig(request_timeout_s=TIMEOUT_S),
    )


@asynccontextmanager
async def start(url: str) -> AsyncIterator[Send]:
    async with (
        await MemberProcess.start(__name__, url, ready_timeout_s=TIMEOUT_S),
        _cluster(url, is_member=False) as client,
    ):

        async def send(is_named: bool, directory: str, tenant: str, sent_at: float) -> None:
            await client.grain(Tenant, tenant).send(is_named, directory, sent_at)

        yield send


async def _serve(url: str) -> None:
    async with _cluster(url, is_member=True):
        announce()
        await parent_gone()


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(_serve(sys.argv[1]))
