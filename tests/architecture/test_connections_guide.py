"""Why "Commands to a connection" holds sockets in clients. tests/multiprocess/asgi has the crashes."""

import asyncio
from dataclasses import replace

import pytest
from fastapi.testclient import TestClient

from dbgrains import Context, JoinedAgain, NotHereError, Props, UnreachableError
from dbgrains.testing import cluster_of
from tests.architecture.pages import definitions
from tests.architecture.source import ROOT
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


@pytest.mark.slow
async def test_each_status_of_a_command(redis_url, monkeypatch):
    monkeypatch.setenv("DBGRAINS_REDIS", redis_url)
    page = definitions(ROOT / "docs/guides/connections.md")

    def operate_door(member):
        def send(text):
            return asyncio.run_coroutine_threadsafe(page.send_command(member, "door", text), member.loop)

        with TestClient(page.app) as web:
            with web.websocket_connect("/devices/door") as door:
                door.send_text("hello")
                assert door.receive_json() == {"ready": True}
                unlock = send("unlock")
                door.send_json({"id": door.receive_json()["id"], "reply": "unlocked"})
                replied = unlock.result()
                lock = send("lock")
                door.receive_json()
            return replied, lock.result(), send("status").result()

    async with page.new_cluster() as member:
        results = await asyncio.to_thread(operate_door, member)

    assert results == (page.Result("replied", "unlocked"), page.Result("unknown"), page.Result("not sent"))
