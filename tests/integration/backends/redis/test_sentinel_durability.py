"""The failover table of docs/operations/databases.md, under load, with a primary, two replicas and three Sentinels."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

from dbgrains import Cluster, DbgrainsError, Grain, RedisIdentityStorage, State, transaction
from dbgrains.testing.cluster_fixture import open_storage
from tests.support.redis_deployments import SentinelServers
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]

OPTIONS = {"min-replicas-to-write": 1, "min-replicas-max-lag": 5, "repl-diskless-sync-delay": 0}

WRITERS = 8


class Ledger(Grain, transactional=False):
    entries = State(list[int], default=[])

    @transaction
    async def add(self, entry: int) -> list[int]:
        self.entries.value.append(entry)
        return self.entries.value


class Load:
    """Every write has its own number, so that an unacknowledged write cannot hide a lost one."""

    def __init__(self):
        self.acknowledged = set()
        self.failed = set()
        self._stored = [[] for _ in range(WRITERS)]
        self._numbers = count()

    @property
    def lost(self):
        return self.acknowledged.difference(*self._stored)

    @asynccontextmanager
    async def on(self, cluster):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._write(cluster, writer)) for writer in range(WRITERS)]
            yield
            for task in tasks:
                task.cancel()

    async def progress(self):
        """Wait until each writer has started and completed another write."""
        now = next(self._numbers)
        await until(lambda: all(stored and stored[-1] > now for stored in self._stored), timeout=90)

    async def attempts(self):
        """Wait until a new write was acknowledged or has failed."""
        now = next(self._numbers)
        await until(lambda: max(self.acknowledged | self.failed) > now, timeout=30)

    async def _write(self, cluster, writer):
        for number in self._numbers:
            try:
                self._stored[writer] = await cluster.grain(Ledger, str(writer)).add(number)
                self.acknowledged.add(number)
            except DbgrainsError:
                self.failed.add(number)
            await asyncio.sleep(0.2 if number in self.failed else 0.01)


async def replicas_catch_up(servers):
    primary, *replicas = servers.servers
    offset = int(primary.reply_to("ROLE")[1])
    await until(lambda: all(int(replica.reply_to("ROLE")[4]) >= offset for replica in replicas), timeout=30)


async def planned(servers, load):
    servers.primary().reply_to("CLIENT", "PAUSE", "60000", "WRITE")
    await replicas_catch_up(servers)
    servers.primary().kill()


async def crash(servers, load):
    """The primary crashes while the second replica is behind."""
    primary, _, behind = servers.servers
    behind.reply_to("CONFIG", "SET", "masteruser", "unknown", "masterauth", "wrong")
    behind.reply_to("CLIENT", "KILL", "TYPE", "master")
    await load.attempts()
    primary.kill()
    behind.reply_to("CONFIG", "SET", "masteruser", "", "masterauth", "")


async def crash_with_replica(servers, load):
    await crash(servers, load)
    servers.servers[1].kill()


async def failover_command(servers, load):
    await until(lambda: servers.sentinels[0].reply_to("SENTINEL", "FAILOVER", servers.name) == "OK", timeout=30)


SURVIVED = {0: [planned], 1: [planned, crash], 2: [planned, crash, crash_with_replica, failover_command]}
"""By the number of replicas that must confirm."""


@pytest.mark.parametrize("fail_over", [planned, crash, crash_with_replica, failover_command])
@pytest.mark.parametrize("confirming", SURVIVED)
async def test_failover_loses_no_more_than_documented(confirming, fail_over):
    async with SentinelServers(replicas=2, down_after_s=2, options=OPTIONS) as servers:
        url = f"{servers.url}?confirming_replicas={confirming}" if confirming else servers.url
        durability = "replicated" if confirming else "primary"
        await open_storage(RedisIdentityStorage(url), "bank")
        load, old = Load(), servers.primary()
        async with Cluster("bank", kinds=[Ledger], redis=url, durability=durability) as cluster, load.on(cluster):
            await until(lambda: len(load.acknowledged) > 200, timeout=60)
            early = set(load.acknowledged)
            await replicas_catch_up(servers)

            await fail_over(servers, load)
            new = await asyncio.to_thread(servers.wait_for_promotion, old, 60)
            for server in set(servers.servers) - {new}:
                if not server.is_running:
                    server.options["replicaof"] = f"127.0.0.1 {new.port}"
                    await asyncio.to_thread(server.start)
            await until(lambda: "connected_slaves:2" in new.reply_to("INFO", "replication"), timeout=60)
            await load.progress()

    assert not load.lost & early
    if fail_over in SURVIVED[confirming]:
        assert not load.lost
    elif fail_over is crash_with_replica:  # the other losses depend on timing
        assert load.lost
