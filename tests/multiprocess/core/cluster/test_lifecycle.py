"""Members as operating system processes that join, serve, leave, crash, freeze and restart."""

import asyncio
import signal
from pathlib import Path

import pytest

from dbgrains.testing.member_process import ProcessFailedError
from tests.multiprocess.support.member import KEEPER, Add
from tests.multiprocess.support.processes import REQUEST_TIMEOUT_S, a_site, member_id, port_of
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120)]

IDENTITIES = [f"probe-{number}" for number in range(60)]


async def test_grains_spread_without_duplicates():
    async with a_site("a", "b", "c") as site:
        first = await site.where_all(IDENTITIES)
        second = await site.where_all(IDENTITIES)

        assert {here.member_id for here in first.values()} == site.member_ids()
        assert {identity: here.member_id for identity, here in second.items()} == {
            identity: here.member_id for identity, here in first.items()
        }
        assert all(here.turns == 2 for here in second.values())


async def test_crash_moves_grains_with_larger_tokens():
    async with a_site("a", "b", "c") as site:
        before = await site.where_all(IDENTITIES)
        victim = site.members["a"]

        victim.kill()
        after = await site.where_all(IDENTITIES)

        dead = member_id(victim)
        moved = [identity for identity in IDENTITIES if before[identity].member_id == dead]
        assert moved
        assert all(after[identity].member_id != dead for identity in IDENTITIES)
        assert all(after[identity].token > before[identity].token for identity in moved)
        assert all(after[identity].turns == 2 for identity in IDENTITIES if identity not in moved)


@pytest.mark.smoke
async def test_crash_loses_nothing_acknowledged():
    async with a_site("a", "b") as site:
        for identity in IDENTITIES:
            await site.client.request(identity, KEEPER, Add(7), timeout=REQUEST_TIMEOUT_S)

        site.members["a"].kill()
        await site.forgets(site.members["a"])  # from here on, no call to it can be in flight
        sums = [
            await site.client.request(identity, KEEPER, Add(1), timeout=REQUEST_TIMEOUT_S) for identity in IDENTITIES
        ]

        assert sums == [8] * len(IDENTITIES)


async def test_shutdown_finishes_started_calls(tmp_path: Path):
    async with a_site("a", "b") as site:
        places = await site.where_all(IDENTITIES)
        leaving = site.members["a"]
        there = [identity for identity in IDENTITIES if places[identity].member_id == member_id(leaving)]
        slow = await site.slowly_where(there, 0.5, tmp_path)

        leaving.send_signal(signal.SIGTERM)
        answers = await asyncio.gather(*slow)

        assert {here.member_id for here in answers} == {member_id(leaving)}
        assert await leaving.wait(10) == 0


async def test_shutdown_releases_grains_immediately():
    async with a_site("a", "b") as site:
        await site.where_all(IDENTITIES)
        leaving = site.members["a"]

        assert await leaving.terminate() == 0
        async with asyncio.timeout(1.0):  # less than a lease
            after = await site.where_all(IDENTITIES)

        assert {here.member_id for here in after.values()} == {member_id(site.members["b"])}


async def test_restart_is_new_incarnation():
    async with a_site("a", "b") as site:
        before = await site.where_all(IDENTITIES)
        victim = site.members["a"]
        port = port_of(victim)
        victim.kill()
        await victim.wait(5)

        (successor,) = await site.start("a", port=port)
        after = await site.where_all(IDENTITIES)

        assert port_of(successor) == port
        assert member_id(successor) != member_id(victim)
        assert all(here.member_id != member_id(victim) for here in after.values())
        assert all(
            after[identity].token > here.token
            for identity, here in before.items()
            if here.member_id == member_id(victim)
        )


async def test_member_paused_past_lease_is_fenced():
    async with a_site("a", "b") as site:
        before = await site.where_all(IDENTITIES)
        frozen = site.members["a"]

        frozen.pause()
        during = await site.where_all(IDENTITIES)
        frozen.resume()
        after = await site.where_all(IDENTITIES)

        lost = [identity for identity in IDENTITIES if before[identity].member_id == member_id(frozen)]
        assert lost
        assert all(during[identity].member_id == member_id(site.members["b"]) for identity in lost)
        assert all(after[identity].token >= during[identity].token for identity in lost)


async def test_second_signal_exits_immediately(tmp_path: Path):
    async with a_site("a") as site:
        process = site.members["a"]
        (busy,) = await site.slowly_where(["slow"], 30, tmp_path)

        process.send_signal(signal.SIGTERM)
        await until(lambda: "leaving the cluster" in process.output)
        process.send_signal(signal.SIGINT)

        assert await process.wait(2) == 128 + signal.SIGINT
        busy.cancel()
        await asyncio.gather(busy, return_exceptions=True)


async def test_port_in_use_fails_startup():
    async with a_site("a") as site:
        with pytest.raises(ProcessFailedError, match=rf"{port_of(site.members['a'])}"):
            await site.start("b", port=port_of(site.members["a"]))
