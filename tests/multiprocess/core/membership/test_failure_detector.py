"""
Real members block a killed or frozen member, with the default profile (`for_lan`).

The simulated tests of membership faults assert how quickly. Here other tests load the CPU, and a member that is
delayed itself deliberately waits longer.
"""

import asyncio
import time
from pathlib import Path

import pytest
import structlog

from dbgrains import DbgrainsError, MemberBlocked
from tests.multiprocess.support.member import PROBE, Here, WhereAreYou
from tests.multiprocess.support.processes import a_site, member_id, port_of
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

log = structlog.get_logger()

BLOCKED_S = 20.0
IDENTITIES = [f"probe-{number}" for number in range(30)]


async def test_killed_and_frozen_members_are_blocked():
    """Leases are long, so that the provider drops no member before the failure detectors have decided."""
    async with a_site("a", "b", "c", lease="failover") as site:
        killed = site.members["a"]
        (frozen,) = await site.start("d", options=("--hard-fence", "off"))
        others = {member_id(site.members[name]) for name in "bc"}
        reasons: dict[str, str] = {}

        def blocked(event: MemberBlocked) -> None:
            reasons[event.member_id] = event.reason
            log.info("given up", member=event.member_id, reason=event.reason)

        site.client.system.event_stream.subscribe(MemberBlocked, blocked)
        killed.kill()
        await until(lambda: member_id(killed) in reasons, timeout=30.0)
        frozen.pause()
        await until(lambda: member_id(frozen) in reasons, timeout=60.0)
        await until(lambda: site.member_ids() == others)
        frozen.resume()
        await until(lambda: len(site.member_ids()) == 3, timeout=60.0)

        assert member_id(frozen) not in site.member_ids()
        assert "joined again" in frozen.output

    assert set(reasons) == {member_id(killed), member_id(frozen)}
    assert reasons[member_id(killed)].startswith("its port refuses connections")
    assert reasons[member_id(frozen)].startswith("it does not answer")


async def test_fast_restart_is_new_member(tmp_path: Path):
    """The successor has everything imported, and joins as soon as the process before it is gone."""
    async with a_site("a", "b", "c") as site:
        before = await site.where_all(IDENTITIES)
        victim, loaded = site.members["a"], tmp_path / "loaded"
        options = ("--after", str(victim.pid), "--loaded", str(loaded))
        starting = asyncio.create_task(site.start("a", port=port_of(victim), options=options))
        await until(loaded.exists, timeout=30.0)

        killed_at = time.monotonic()
        victim.kill()
        (successor,) = await starting
        everybody = {member_id(site.members[name]) for name in "abc"}
        await until(lambda: site.member_ids() == everybody, timeout=30.0)
        after = await site.where_all(IDENTITIES)

    began = float(str(successor.announcement["began"]))
    log.info("began to join on the port of a killed member", after_s=round(began - killed_at, 3))
    assert port_of(successor) == port_of(victim)
    assert member_id(successor) != member_id(victim)
    moved = [identity for identity, here in before.items() if here.member_id == member_id(victim)]
    assert moved
    assert all(after[identity].token > before[identity].token for identity in moved)
    assert all(here.member_id in everybody for here in after.values())


async def test_long_blocked_loop_evicts_member():
    async with a_site("a", "b") as site:
        (blocked,) = await site.start("c", options=("--hard-fence", "off"))
        before = await site.where_all(IDENTITIES)
        theirs = [identity for identity, here in before.items() if here.member_id == member_id(blocked)]
        assert theirs

        blocking = asyncio.create_task(
            site.client.request(theirs[0], PROBE, WhereAreYou(blocks_s=BLOCKED_S), timeout=2 * BLOCKED_S)
        )
        began = time.monotonic()
        await site.forgets(blocked)
        log.info("given up", blocked_s=round(time.monotonic() - began, 2))
        during = await site.where_all(theirs[1:])
        answer = (await asyncio.gather(blocking, return_exceptions=True))[0]
        assert isinstance(answer, DbgrainsError | Here)
        await until(lambda: len(site.member_ids()) == 3, timeout=60.0)
        after = await site.where_all(IDENTITIES)

        others = {member_id(site.members[name]) for name in "ab"}
        assert {here.member_id for here in during.values()} <= others
        assert all(during[identity].token > before[identity].token for identity in during)
        assert all(after[identity].token >= during[identity].token for identity in during)
        assert member_id(blocked) not in {here.member_id for here in after.values()}
        assert "event loop stalled" in blocked.output
        assert f"identity={theirs[0]}" in blocked.output
        await until(lambda: "joined again" in blocked.output, timeout=30.0)  # others may see it before it is logged
