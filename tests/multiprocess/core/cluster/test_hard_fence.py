"""The hard fence: the kernel kills a member that is blocked beyond its lease, with any lookup."""

import asyncio
import signal
from contextlib import suppress

import pytest

from dbgrains import DbgrainsError, FencedError, RequestTimeoutError, StorageUnavailableError
from dbgrains.demo import members as demo_members
from tests.multiprocess.support.member import PROBE, WIDE_LEASE, Here, WhereAreYou
from tests.multiprocess.support.processes import a_site
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

BLOCKED_S = 30.0


@pytest.mark.parametrize("lookup", demo_members.LOOKUPS)
async def test_loop_blocked_past_lease_kills_process(lookup: str):
    async with a_site("a", lease="wide", lookup=lookup) as site:
        await site.where("1")

        blocking = asyncio.create_task(site.client.request("1", PROBE, WhereAreYou(blocks_s=BLOCKED_S)))
        code = await site.members["a"].wait(BLOCKED_S)

        assert code == -signal.SIGALRM
        with pytest.raises(DbgrainsError):
            await blocking


@pytest.mark.parametrize("lookup", demo_members.LOOKUPS)
async def test_member_that_fences_in_time_survives(lookup: str):
    async with a_site("a", lease="wide", lookup=lookup) as site:
        before = await site.where("1")

        site.redis.pause()
        with pytest.raises((StorageUnavailableError, RequestTimeoutError)):
            while True:
                with suppress(FencedError):  # the response was in flight when the gate closed
                    await site.client.request("1", PROBE, WhereAreYou())
        with pytest.raises(TimeoutError):  # if a gate stays open, the kernel acts before the margin expires
            await site.members["a"].wait(WIDE_LEASE.margin_s)
        site.redis.resume()

        async def answer() -> Here | None:
            with suppress(StorageUnavailableError):  # it has not renewed its lease yet
                return await site.where("1")
            return None

        assert (await until(answer, BLOCKED_S)).pid == before.pid
