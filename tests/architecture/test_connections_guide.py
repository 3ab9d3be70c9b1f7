"""Why "Commands to a connection" holds sockets in clients. tests/multiprocess/asgi has the crashes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dbgrains import Context, JoinedAgain, NotHereError, Props, UnreachableError
from dbgrains.testing import cluster_of
from tests.support.waiting import until


def echo(context: Context):
    return context.message if isinstance(context.message, str) else None


@pytest.mark.gate
async def test_rejoined_member_has_new_pids():
    async with cluster_of(3) as cluster:
        caller, holder = cluster.members[:2]
        pid, rejoined = holder.system.root.spawn(Props.from_function(echo)), []
        holder.system.event_stream.subscribe(JoinedAgain, rejoined.append)
        assert await caller.system.root.request_async(pid, "before") == "before"

        caller.block_list.block(holder.member_id, "paused")
        await until(lambda: rejoined)

        with pytest.raises(NotHereError):
            await caller.system.root.request_async(pid, "after")
        assert await caller.system.root.request_async(replace(pid, member_id=holder.member_id), "after") == "after"


async def test_only_members_reach_the_actors_of_a_client():
    async with cluster_of(1, client=True) as cluster:
        holder, other = cluster.client, await cluster.add_client()
        pid = holder.system.root.spawn(Props.from_function(echo))

        assert await cluster.members[0].system.root.request_async(pid, "hello") == "hello"
        with pytest.raises(UnreachableError):
            await other.system.root.request_async(pid, "hello")
