"""Behavior of the storage while its server is slow, frozen, restarting or down."""

import asyncio
import time
from collections.abc import Iterator

import pytest
import redis
from redis.asyncio import Redis

from dbgrains.errors import StorageAuthError, StorageUnavailableError
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db.storage import Claimed, LeaseCode
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.integration.support.redis_storage import once_available, storage_on
from tests.support.busy_threads import all_threads_busy
from tests.support.claims import claim, generation_of
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def server() -> Iterator[RedisServer]:
    with EmbeddedRedis(persistent=True) as server:
        yield server


async def test_frozen_server_times_out(server: RedisServer):
    async with storage_on(server, timeout_s=1.0) as storage:
        server.pause()

        async with asyncio.timeout(10):
            with pytest.raises(StorageUnavailableError, match=r"no answer within 1(\.0)? s"):
                await storage.lookup(0, ["k/a"])

        server.resume()
        assert await once_available(lambda: storage.lookup(0, ["k/a"])) == [None]


async def test_outage_fails_callers_fast(server: RedisServer):
    async with storage_on(server, timeout_s=1.0) as storage:
        server.pause()
        for _ in range(2):
            with pytest.raises(StorageUnavailableError):
                await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)

        with pytest.raises(StorageUnavailableError, match="does not answer") as raised:
            await storage.claim(0, "a", "n", [("k/a", 1)], generation=0)

        assert 0 < raised.value.retry_after_s <= 1.0
        server.resume()
        [reply] = await once_available(lambda: claim(storage, ("k/a", 1)))
        assert isinstance(reply, Claimed)


async def test_renewals_bypass_and_end_fail_fast(server: RedisServer):
    async with storage_on(server, timeout_s=1.0) as storage:
        generation = (await storage.join(0, "a", "n", "a:1", 0)).generation
        await asyncio.to_thread(server.kill)
        for _ in range(6):
            with pytest.raises(StorageUnavailableError):
                await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)
        await asyncio.to_thread(server.start)

        reply = await once_available(
            lambda: storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)
        )

        assert reply.code in (LeaseCode.REGEN, LeaseCode.LOST_DATA)
        assert await storage.lookup(0, ["k/a"]) == [None]


async def test_reply_during_blocked_loop_is_accepted(server: RedisServer):
    async with storage_on(server, timeout_s=0.5) as storage:
        generation = (await storage.join(0, "a", "n", "a:1", 0)).generation
        for _ in range(4):  # on each connection
            await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)

        renewal = asyncio.create_task(storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False))
        for _ in range(4):
            await asyncio.sleep(0)  # until it is sent
        time.sleep(0.8)  # noqa: ASYNC251  the event loop is held up

        assert (await renewal).code is LeaseCode.OK


async def test_renewal_does_not_wait_behind_claims(server: RedisServer):
    async with storage_on(server, connections=1, timeout_s=30) as storage:
        keys = [[(f"k/{part}-{n}", n + 1) for n in range(storage.batch_max)] for part in range(16)]
        generation = await generation_of(storage)
        claims = [asyncio.create_task(storage.claim(0, "a", "n", batch, generation=generation)) for batch in keys]
        await asyncio.sleep(0)

        await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)

        assert sum(task.done() for task in claims) < 8
        await asyncio.gather(*claims)


@pytest.mark.parametrize("crash", [False, True], ids=["stopped", "killed"])
async def test_scripts_reload_after_restart(server: RedisServer, crash: bool):
    async with storage_on(server) as storage:
        await storage.lookup(0, ["k/a"])
        await asyncio.to_thread(server.restart, crash=crash)

        assert await once_available(lambda: storage.lookup(0, ["k/a"])) == [None]


async def test_script_flush_is_transparent(server: RedisServer):
    async with storage_on(server) as storage:
        assert server.reply_to("SCRIPT", "FLUSH") == "OK"

        replies = await asyncio.gather(*(claim(storage, (f"k/{n}", n)) for n in range(50)))

        assert all(isinstance(reply, Claimed) for [reply] in replies)


async def test_cancellation_leaks_no_connection_or_reply(server: RedisServer, seed: int):
    """Goal: correctness does not depend on how the client library handles cancellation.

    Method: hundreds of callers, half of them cancelled at random times. Then every reply is checked, as is the server's
    connection count.
    """
    async with storage_on(server) as storage, Redis(port=server.port, protocol=2) as client:
        keys = [f"k/{n}" for n in range(200)]
        await claim(storage, *[(key, 1) for key in keys])
        records = dict(zip(keys, await storage.lookup(0, keys), strict=True))
        for _ in range(10):
            tasks = {key: asyncio.create_task(storage.lookup(0, [key])) for key in keys}
            for n, task in enumerate(tasks.values()):
                if n % 2:
                    await asyncio.sleep(0)
                    task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
            for key, task in tasks.items():
                if not task.cancelled():
                    assert task.result() == [records[key]]

        # 5 of the storage's own, and this one
        await until(lambda: _connections(client, 6))


async def _connections(client: Redis, at_most: int) -> bool:
    return len(await client.client_list()) <= at_most


async def test_reconnects_with_busy_thread_pool(server: RedisServer):
    async with storage_on(f"redis://localhost:{server.port}") as storage:
        [claimed] = await claim(storage, ("k/a", 1))
        with all_threads_busy():
            server.reply_to("CLIENT", "KILL", "TYPE", "normal")
            await once_available(lambda: storage.renew(0, "a", "n", token_seen=0, generation=0, more=False))
            [found] = await once_available(lambda: storage.lookup(0, ["k/a"]))

    assert isinstance(claimed, Claimed)
    assert found.token == claimed.token  # type: ignore[union-attr]


@pytest.mark.parametrize("permission", ["+info", "-info"])
async def test_password_rotates_at_runtime(permission):
    present = ["one-secret"]

    def password() -> str:
        return present[0]

    with EmbeddedRedis(password="one-secret") as server:
        server.reply_to("ACL", "SETUSER", "default", permission)
        async with storage_on(f"redis://127.0.0.1:{server.port}", password=password) as storage:
            server.reply_to("ACL", "SETUSER", "default", "resetpass", ">other-secret")
            with redis.Redis(port=server.port, password="other-secret") as operator:
                operator.client_kill_filter(_type="normal", skipme=True)
            reason = ""
            while "refused the user or the password" not in reason:  # the connections that were cut fail first
                with pytest.raises(StorageUnavailableError) as raised:
                    await storage.lookup(0, ["k/a"])
                reason = str(raised.value)
            assert isinstance(raised.value, StorageAuthError)
            present[0] = "other-secret"

            assert await once_available(lambda: storage.lookup(0, ["k/a"])) == [None]


async def test_stop_fails_pending_operations(server: RedisServer):
    async with storage_on(server) as storage:
        server.pause()
        waiting = [asyncio.create_task(storage.lookup(0, [f"k/{n}"])) for n in range(20)]
        await asyncio.sleep(0)
        await asyncio.sleep(0)

        await storage.stop()

        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert {type(result) for result in results} == {StorageUnavailableError}
        server.resume()


async def test_pending_operations_are_limited(server: RedisServer):
    async with storage_on(server, connections=1) as storage:
        server.pause()
        waiting = [asyncio.create_task(storage.lookup(0, [f"k/{n}"])) for n in range(3000)]

        def refused() -> int:
            return sum(task.done() and "already queued" in str(task.exception()) for task in waiting)

        await until(lambda: refused() > 1000)
        server.resume()
        answered = [r for r in await asyncio.gather(*waiting, return_exceptions=True) if not isinstance(r, Exception)]
        assert len(answered) > 1000


async def test_operations_share_round_trips(server: RedisServer):
    async with storage_on(server) as storage:
        await storage.write(0, "k/a", "a", 1, 0, Write({"": b"x"}))  # the server gets the text of the script
        reads = _reads_processed(server)

        await asyncio.gather(*(storage.write(0, f"k/{n}", "a", 1, 0, Write({"": b"x"})) for n in range(500)))

        assert _reads_processed(server) - reads < 50


def _reads_processed(server: RedisServer) -> int:
    import redis

    with redis.Redis(port=server.port, protocol=2) as client:
        info = client.info("stats")
        assert isinstance(info, dict)
        return int(info["total_reads_processed"])
