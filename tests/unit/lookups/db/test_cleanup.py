"""The leases of blocked and dead members end even if the first attempt fails."""

import os
from dataclasses import replace

from dbgrains.lookups.process_lock import LockOwner, ProcessLock
from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_database import DbLookupCluster
from tests.simulation.support.lookup_members import CLUSTER


async def lose_next(member, verb):
    member.wire.losing.add(verb)
    await member.cluster.until(lambda: verb in dict(member.wire.calls))
    member.wire.losing.clear()


def test_failed_revocation_is_retried():
    async def scenario():
        cluster = DbLookupCluster()
        blocked, survivor = await cluster.member("one"), await cluster.member("two")
        await cluster.opened()
        assert await blocked.call("x") == "ok"

        survivor.hears_of_block(blocked.id)
        await lose_next(survivor, "kill")

        await cluster.until(lambda: blocked.losses)
        assert not blocked.active

    virtual_clock.run(scenario())


def test_failed_retirement_is_retried(tmp_path, caplog):
    async def scenario():
        cluster = DbLookupCluster()
        dead = await cluster.member("one")
        cluster.config = replace(cluster.config, process_lock_folder=str(tmp_path))
        survivor = await cluster.member("two")
        await cluster.opened()
        assert await dead.call("x") == "ok"

        dead.crash()
        nonce = cluster.database.shard(CLUSTER, 0).leases[dead.id].nonce
        os.close(ProcessLock(tmp_path, CLUSTER, LockOwner(dead.id, nonce))._descriptor)  # as the kernel would
        await lose_next(survivor, "retire")
        assert await survivor.call("x") == f"moved:{dead.id}"

        await cluster.until(lambda: "retired a dead member" in caplog.text)
        assert await survivor.call("x") == "ok"
        await survivor.stop()

    virtual_clock.run(scenario())
