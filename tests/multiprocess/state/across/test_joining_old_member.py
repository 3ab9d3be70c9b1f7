"""Grains join a transaction although their member runs the previous release, or the transaction is refused."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest

from dbgrains import Cluster, GrainError
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.state.across import joining_member
from tests.multiprocess.state.across.joining_member import KINDS, New, Newer, Old, Third
from tests.multiprocess.support.databases import server_url
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]

PATIENCE_S = 120.0


@pytest.fixture
async def client(store, tmp_path):
    environments = {"old": environment_of(unpack(PREVIOUS, tmp_path))}
    with server_url(store) as url:
        async with Cluster("joining", client=True, **{store: url}) as client, AsyncExitStack() as stack:
            for kind in KINDS:
                arguments = joining_member.__name__, json.dumps({store: url}), kind
                options = {"environment": environments.get(kind), "ready_timeout_s": PATIENCE_S}
                stack.push_async_exit(await MemberProcess.start(*arguments, **options))
            await until(lambda: len(client.members) == len(KINDS), PATIENCE_S)
            yield client


async def test_a_participant_calls_a_kind_that_the_coordinators_member_does_not_know(client):
    own, relay = (client.grain(cls, "t", timeout=PATIENCE_S) for cls in (Newer, New))
    steps = [("third", "a", "read", 0), ("third", "a", "add", 1), ("third", "a", "history", 0)]

    assert await own.run_in(relay, [*steps, ("third", "b", "history", 0)]) == [100, 101, [101], [100]]
    assert await client.grain(Third, "a").read() == 101


async def test_late_joins_relays_and_deadlocks_beside_an_old_member(client):
    def grain(cls, name, **options):
        return client.grain(cls, name, timeout=PATIENCE_S, **options)

    steps = [("old", "a", "read", 0), ("old", "a", "add", -10), ("new", "b", "add", 10)]
    assert await grain(New, "t").run(steps) == [100, 90, 110]
    assert await grain(New, "t").run_in(grain(New, "relay"), steps) == [90, 80, 120]

    with pytest.raises(GrainError, match="cannot call a grain directly"):
        await grain(Old, "t").run_in(grain(New, "relay"), steps)
    with pytest.raises(GrainError, match="cannot call a grain directly"):
        await grain(New, "t").run_in_old(grain(Old, "relay"), steps)
    assert await grain(Old, "t").run_in(grain(New, "relay"), []) == []
    assert [await grain(Old, "a").read(), await grain(New, "b").read()] == [80, 120]

    await asyncio.gather(*(grain(New, one, idempotency_key="k").meet(one, other) for one, other in ("xy", "yx")))
    assert [await grain(Old, name).read() for name in "xy"] == [100, 100]
