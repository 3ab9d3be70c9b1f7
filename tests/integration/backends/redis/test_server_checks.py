"""Errors and warnings for Redis servers that are unusable or unsafe."""

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme
from redis.asyncio import Redis
from structlog.testing import capture_logs

from dbgrains.backends.redis.client.acl import acl_rules
from dbgrains.backends.redis.client.client import RedisClient
from dbgrains.backends.redis.client.server_checks import check_server
from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.backends.redis.client.url_options import RedisTls
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.errors import (
    ConfigError,
    StorageAuthError,
    StorageConfigError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, Write
from dbgrains.lookups.db.storage import Claimed, Corrupt, LeaseCode, NoLease, Record
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer, RedisServerError, free_port
from tests.integration.support.redis_storage import OPEN, storage_on
from tests.support.claims import claim, generation_of
from tests.support.redis_servers import ALL_SERVERS, Redis62, needs_redis
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server() -> Iterator[RedisServer]:
    with EmbeddedRedis() as server:
        yield server


async def start_on(url: str, **options: Any) -> None:
    """Start a storage that is expected not to start."""
    storage = RedisIdentityStorage(url, **options)
    try:
        await storage.start("shop", OPEN, operation_timeout_s=0.5)
    finally:
        await storage.stop()


@pytest.mark.gate
async def test_unreachable_error_hides_password():
    with pytest.raises(StorageUnavailableError) as raised:
        await start_on("redis://user:s3cret@127.0.0.1:1")

    text = str(raised.value)
    assert "redis://user:***@127.0.0.1:1/0" in text
    assert "refused" in text
    assert "attempt 3/3" in text
    assert "s3cret" not in text
    assert raised.value.retryable


@pytest.mark.gate
async def test_dead_socket_path_is_unreachable(tmp_path: Path):
    with pytest.raises(StorageUnavailableError, match=r"nobody\.sock"):
        await start_on(f"unix://{tmp_path}/nobody.sock")


async def test_unix_socket_works():
    async with EmbeddedRedis(unix_socket=True) as server, storage_on(server) as storage:
        [reply] = await claim(storage, ("k/a", 1))

        assert isinstance(reply, Claimed)


async def test_databases_are_isolated(server: RedisServer):
    async with storage_on(f"{server.url}/0") as here, storage_on(f"{server.url}/1", joined=False) as there:
        await claim(here, ("k/a", 1))

        assert await there.lookup(0, ["k/a"]) == [None]


@pytest.mark.parametrize(
    "url", ["redis://127.0.0.1:{}", "redis://:wr0ng@127.0.0.1:{}", "redis://who:s3cret@127.0.0.1:{}"]
)
async def test_wrong_password_fails_fast_and_is_hidden(url: str):
    async with EmbeddedRedis(password="s3cret") as server:
        with pytest.raises(StorageAuthError) as raised:
            await start_on(url.format(server.port))

        assert not raised.value.retryable
        assert "s3cret" not in str(raised.value)
        assert "wr0ng" not in str(raised.value)
        async with Redis(port=server.port, password="s3cret", protocol=2) as client:
            assert (await client.info("stats"))["acl_access_denied_auth"] <= 1


@pytest.mark.parametrize("way", ["in the url", "as an argument"])
async def test_right_password_is_accepted(way: str):
    async with EmbeddedRedis(password="s3:cr/et@") as server:
        url = f"redis://:s3%3Acr%2Fet%40@127.0.0.1:{server.port}"
        options: dict[str, Any] = {}
        if way == "as an argument":
            url, options = f"redis://127.0.0.1:{server.port}", {"password": "s3:cr/et@"}

        async with storage_on(url, **options) as storage:
            assert storage.shards == 1
            assert "s3" not in repr(storage)


async def test_server_fixture_takes_any_password_and_cleans_up(tmp_path, monkeypatch):
    async with EmbeddedRedis(password='two "words"/50%25\\é') as server, storage_on(server.url) as storage:
        assert storage.shards == 1

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(RedisServerError):
        async with EmbeddedRedis(options={"no-such-setting": 1}):
            pass
    assert list(tmp_path.iterdir()) == []


async def test_unexpected_password_is_error(server: RedisServer):
    with pytest.raises(StorageAuthError):
        await start_on(f"redis://:any@127.0.0.1:{server.port}")


@pytest.mark.slow
async def test_replica_is_rejected_and_names_primary(server: RedisServer):
    options = {"replicaof": f"127.0.0.1 {server.port}"}
    async with EmbeddedRedis(options=options) as replica:
        await until(lambda: "master_link_status:up" in replica.reply_to("INFO", "replication"))
        with pytest.raises(StorageConfigError, match=rf"replica of 127\.0\.0\.1:{server.port}"):
            await start_on(replica.url)


@pytest.mark.thorough
async def test_orphaned_replica_may_be_promoted():
    async with EmbeddedRedis() as primary, EmbeddedRedis(options={"replicaof": f"127.0.0.1 {primary.port}"}) as replica:
        await until(lambda: "master_link_status:up" in replica.reply_to("INFO", "replication"))
        await asyncio.to_thread(primary.kill)
        await until(lambda: "master_link_status:down" in replica.reply_to("INFO", "replication"))

        with pytest.raises(StorageUnavailableError, match="a fail-over may be in progress"):
            await start_on(replica.url)


@pytest.mark.parametrize(
    ("link", "error"),
    [
        ({"master_link_status": "up"}, StorageConfigError),
        ({"master_link_status": "down", "master_link_down_since_seconds": 299}, StorageUnavailableError),
        ({"master_link_status": "down", "master_link_down_since_seconds": 300}, StorageConfigError),
        ({"master_link_status": "down", "master_link_down_since_seconds": -1}, StorageUnavailableError),
        ({"master_link_status": "down", "master_link_down_since_seconds": 1_797_765_000}, StorageUnavailableError),
    ],
    ids=["reached", "away for minutes", "away for longer", "never reached", "never reached, Redis 6.2"],
)
async def test_replica_downtime_decides_retry(link: dict[str, Any], error: type[Exception], server: RedisServer):
    info = {"redis_version": "7.2.4", "role": "slave", "uptime_in_seconds": 100_000, **link}
    client = InfoClient(server, info)
    client.start()
    try:
        with pytest.raises(error, match="replica of"):
            await check_server(client, allow_eviction=False)
    finally:
        await client.stop()


async def test_demoted_primary_is_unavailable(server: RedisServer):
    async with EmbeddedRedis() as primary, storage_on(primary) as storage:
        primary.reply_to("REPLICAOF", "127.0.0.1", str(server.port))

        with pytest.raises(StorageUnavailableError, match="READONLY"):
            await claim(storage, ("k/a", 1))


def cluster_options() -> dict[str, str | int]:
    """The bus's own port: the usual one, 10,000 above, may be beyond the last port."""
    return {"cluster-enabled": "yes", "cluster-port": free_port()}


async def test_cluster_mode_is_rejected():
    async with EmbeddedRedis(options=cluster_options()) as server:
        with pytest.raises(StorageConfigError, match="cluster mode"):
            await start_on(server.url)


@pytest.mark.slow
async def test_every_script_uses_one_slot(monkeypatch: pytest.MonkeyPatch):
    """On a node in cluster mode that has all slots: whatever crosses slots is refused by the server."""
    monkeypatch.setattr("dbgrains.backends.redis.client.server_checks._check_role", lambda info, where: None)
    async with EmbeddedRedis(options=cluster_options()) as server:
        assert server.reply_to("CLUSTER", "ADDSLOTSRANGE", "0", "16383") == "OK"
        async with Redis(port=server.port, protocol=2) as client, asyncio.timeout(10):
            while (await client.execute_command("CLUSTER INFO"))["cluster_state"] != "ok":
                await asyncio.sleep(0.01)
        async with storage_on(server, shards=5, joined=False) as storage:
            for shard in range(storage.shards):
                joined = await storage.join(shard, "a", "n", "a:1", 0)
                claims = await claim(storage, ("k/}{a", 1), ("k/b", 2), shard=shard)
                tokens = [
                    (key, c.token) for key, c in zip(("k/}{a", "k/b"), claims, strict=True) if isinstance(c, Claimed)
                ]
                assert len(tokens) == 2
                await storage.renew(shard, "a", "n", token_seen=0, generation=joined.generation, more=True)
                assert await storage.reassert(shard, "a", "n", 3, tokens, generation=joined.generation, restore=True)
                assert (
                    await storage.write(shard, *(tokens[0][0], "a", tokens[0][1]), 0, Write({"": b"x"}))
                ).version == 1
                assert (await storage.open(shard, tokens[0][0])).values == {"": b"x"}
                assert len((await storage.records_of(shard, "a", 0))[1]) == 2
                assert await storage.release(shard, "a", tokens[:1]) == 1
                assert await storage.expired_members(shard, 0.0) == []
                assert await storage.kill(shard, ["a"], None)
                assert await storage.leave(shard, "a", "n")
                await storage.sweep(shard, "a", 0.0)
                assert not await storage.retire(shard, "b", "n")


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "allkeys-random"])
async def test_evicting_server_is_rejected_by_default(policy: str):
    async with EmbeddedRedis(options={"maxmemory-policy": policy}) as server:
        with pytest.raises(StorageConfigError, match=rf"{policy}.*CONFIG SET maxmemory-policy noeviction"):
            await start_on(server.url)

        with capture_logs() as logs:
            async with storage_on(server, allow_eviction=True):
                pass
        assert [(log["log_level"], log["policy"]) for log in logs] == [("warning", policy)]


async def test_volatile_eviction_is_accepted():
    async with EmbeddedRedis(options={"maxmemory-policy": "volatile-lru"}) as server:
        with capture_logs() as logs:
            async with storage_on(server):
                pass

        assert logs == []


async def test_healthy_server_logs_nothing(server: RedisServer):
    with capture_logs() as logs:
        async with storage_on(server):
            pass

    assert logs == []


async def test_full_memory_is_logged_at_start():
    async with EmbeddedRedis() as server, storage_on(server):
        assert server.reply_to("CONFIG", "SET", "maxmemory", "1") == "OK"

        with capture_logs() as logs:
            await start_on(server.url)

    assert "redis is full, so saves will fail" in [one["event"] for one in logs]


@pytest.mark.parametrize(
    ("info", "problem"),
    [
        ({"redis_version": "6.0.16"}, r"is Redis 6\.0\.16; expected Redis >= 6\.2"),
        ({"redis_version": "garbage"}, "is Redis garbage"),
        ({"redis_version": "7.2.4", "redis_mode": "sentinel"}, "is a Sentinel"),
        ({"redis_version": "7.2.4", "role": "slave", "master_host": "h", "master_port": 1}, "replica of h:1"),
    ],
)
async def test_checks_follow_info_output(info: dict[str, Any], problem: str, server: RedisServer):
    client = InfoClient(server, info)
    client.start()
    try:
        with pytest.raises(StorageConfigError, match=problem):
            await check_server(client, allow_eviction=False)
    finally:
        await client.stop()


@pytest.mark.parametrize(
    ("info", "read_only"),
    [
        ({"redis_version": "6.2.0"}, False),
        ({"redis_version": "7.0.15"}, True),
        ({"redis_version": "7.2.4", "server_name": "valkey", "valkey_version": "9.1.2"}, True),
        ({"redis_version": "7.2.4", "dragonfly_version": "df-1.0"}, True),
    ],
)
async def test_read_only_scripts_are_preferred(info: dict[str, Any], read_only: bool, server: RedisServer):
    client = InfoClient(server, info)
    client.start()
    try:
        await check_server(client, allow_eviction=False)
    finally:
        await client.stop()

    assert client.can_run_read_only is read_only


async def test_unknown_eviction_policy_warns(server: RedisServer):
    client = InfoClient(server, {"redis_version": "7.2.4"})
    with capture_logs() as logs:
        await check_server(client, allow_eviction=False)

    [line] = logs
    assert line["log_level"] == "warning"
    assert "does not report its eviction policy" in line["event"]


@pytest.mark.parametrize(("field", "version"), [("dragonfly_version", "df-1.0"), ("keydb_version", "6.3.4")])
async def test_untested_server_is_used_and_logged(field: str, version: str, server: RedisServer):
    client = InfoClient(server, {"redis_version": "7.2.4", "maxmemory_policy": "noeviction", field: version})
    client.start()
    try:
        with capture_logs() as logs:
            await check_server(client, allow_eviction=False)
    finally:
        await client.stop()

    assert [(log["log_level"], log["version"]) for log in logs] == [("warning", f"{field} {version}")]


class InfoClient(RedisClient):
    """A client whose server says what the test wants it to say."""

    def __init__(self, server: RedisServer, info: dict[str, Any]) -> None:
        super().__init__(RedisTarget.parse(server.url), timeout_s=5.0, needed="")
        self.info = info

    async def command(self, *words: str | bytes | int, lease: bool = False) -> Any:
        return self.info if words == ("INFO",) else await super().command(*words, lease=lease)


async def test_invalid_shard_count_is_rejected(server: RedisServer):
    for shards in (0, -1, 1.5, True, "4", 5000):
        with pytest.raises(ConfigError, match="shards"):
            RedisIdentityStorage(server.url, shards=shards)  # type: ignore[arg-type]


async def test_unknown_continuity_mode_is_rejected():
    with pytest.raises(ConfigError, match="continuity"):
        RedisIdentityStorage("redis://h", continuity="maybe")  # type: ignore[arg-type]


class TestUnexpectedKeys:
    """Keys of ours that hold something else."""

    @pytest.mark.parametrize(("part", "verb"), [("M", "renew"), ("L", "renew"), ("M", "claim"), ("L", "claim")])
    async def test_wrong_type_shard_key_is_named(self, server: RedisServer, part: str, verb: str):
        async with storage_on(server, cluster=f"type-{part.lower()}-{verb}") as storage:
            key = f"{{dg:type-{part.lower()}-{verb}:0}}:{part}"
            generation = await generation_of(storage)
            server.reply_to("DEL", key)
            server.reply_to("SET", key, "x")

            with pytest.raises(StorageCorruptError, match=r"is a string, expected a hash") as raised:
                if verb == "renew":
                    await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)
                else:
                    await storage.claim(0, "a", "n", [("k/a", 1)], generation=generation)

            assert key in str(raised.value)

    async def test_wrong_type_index_prevents_grants(self, server: RedisServer):
        async with storage_on(server, cluster="index") as storage:
            server.reply_to("SET", "{dg:index:0}:I:a", "x")

            with pytest.raises(StorageCorruptError, match=r"I:a is a string, expected a set"):
                await claim(storage, ("k/a", 1))

            assert await storage.lookup(0, ["k/a"]) == [None]

    async def test_bad_record_fails_alone(self, server: RedisServer):
        async with storage_on(server, cluster="record") as storage:
            server.reply_to("SET", "{dg:record:0}:A:k/bad", "x")

            good, bad = await claim(storage, ("k/good", 1), ("k/bad", 2))

            assert isinstance(good, Claimed)
            assert isinstance(bad, Corrupt)
            assert "{dg:record:0}:A:k/bad" in bad.detail
            assert "WRONGTYPE" in bad.detail
            [seen, unseen] = await storage.lookup(0, ["k/good", "k/bad"])
            assert isinstance(seen, Record)
            assert isinstance(unseen, Corrupt)
            assert await storage.release(0, "a", [("k/bad", 1), ("k/good", good.token)]) == 1
            generation = await generation_of(storage)
            assert await storage.reassert(0, "a", "n", 3, [("k/bad", 1)], generation=generation, restore=True)
            assert server.reply_to("GET", "{dg:record:0}:A:k/bad") == "x"

    @pytest.mark.parametrize("owner", ["a", "b"])
    async def test_non_numeric_token_is_named(self, server: RedisServer, owner: str):
        async with storage_on(server, cluster=f"token-{owner}") as storage:
            key = f"{{dg:token-{owner}:0}}:A:k/a"
            await storage.join(0, "b", "n", "b:1", 0)
            server.reply_to("HSET", key, "m", owner, "t", "seven", "r", "1")

            [claimed] = await claim(storage, ("k/a", 1))
            [found] = await storage.lookup(0, ["k/a"])

            assert isinstance(claimed, Corrupt)
            assert claimed == found
            assert key in claimed.detail
            assert "its token is 'seven', expected a number" in claimed.detail

    async def test_corrupt_lease_is_treated_as_expired(self, server: RedisServer):
        async with storage_on(server, cluster="row") as storage:
            server.reply_to("HSET", "{dg:row:0}:L", "b", "garbage")
            server.reply_to("HSET", "{dg:row:0}:A:k/a", "m", "b", "t", "x", "r", "1")

            with capture_logs() as logs:
                assert await storage.expired_members(0, 3600) == ["b"]
                assert await storage.expired_members(0, 3600) == ["b"]

            assert [log["member"] for log in logs] == ["b"]
            [reply] = await claim(storage, ("k/a", 1))
            assert isinstance(reply, Claimed)
            assert reply.previous == "b"

    async def test_own_corrupt_lease_is_fatal(self, server: RedisServer):
        async with storage_on(server, cluster="own") as storage:
            generation = (await storage.join(0, "a", "n", "a:1", 0)).generation
            server.reply_to("HSET", "{dg:own:0}:L", "a", "garbage")

            reply = await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)

            assert reply.code is LeaseCode.SWEPT
            assert await claim(storage, ("k/a", 1)) == [NoLease()]

    async def test_healthy_reminder_queue_is_not_blamed(self, server: RedisServer):
        async with storage_on(server, cluster="blame") as storage:
            [claimed] = await claim(storage, ("k/a", 1))
            reminders = {"tick": ReminderWrite(due_us=1, at_us=1, plan="{}")}
            await storage.write(0, "k/a", "a", claimed.token, 0, Write(reminders=reminders))
            server.reply_to("SET", "{dg:blame:0}:E:lines:k/a", "x")
            write = Write(reminders=reminders, maps={"lines": MapWrite({b"tea": b"1"})})

            with pytest.raises(StorageCorruptError, match=r"E:lines:k/a is a string"):
                await storage.write(0, "k/a", "a", claimed.token, 1, write)

    async def test_wrong_type_state_key_is_named(self, server: RedisServer):
        async with storage_on(server, cluster="cell") as storage:
            server.reply_to("HSET", "{dg:cell:0}:S:k/a", "V", "one")
            server.reply_to("SET", "{dg:cell:0}:S:k/b", "x")

            with pytest.raises(StorageCorruptError, match=r"S:k/a holds b'one'"):
                await storage.open(0, "k/a")
            with pytest.raises(StorageCorruptError, match=r"S:k/b is a string, expected a hash"):
                await storage.open(0, "k/b")

    @pytest.mark.parametrize(
        ("values", "error", "problem"),
        [
            (("v", "2", "shards", "1"), StorageConfigError, "layout version is 2, expected 1"),
            (("v", "1", "shards", "many"), StorageCorruptError, "shards is 'many'"),
            (("v", "1"), StorageCorruptError, "shards is None"),
        ],
    )
    async def test_unknown_layout_is_rejected(self, values: tuple[str, ...], error: type[Exception], problem: str):
        async with EmbeddedRedis() as server:
            server.reply_to("HSET", "dg:shop:cfg", *values)

            with pytest.raises(error, match=problem):
                await start_on(server.url)


@pytest.mark.parametrize("server_type", ALL_SERVERS)
async def test_server_without_time_is_explained(server_type):
    async with server_type(options={"rename-command": 'TIME ""'}) as server:
        with pytest.raises(StorageConfigError, match=r"does not let scripts call .* TIME"):
            await start_on(server.url)


VERSIONS = {EmbeddedRedis: (7, 2), DebianRedis: (7, 0), Redis62: (6, 2)}
"""Whose rules each server is given; Valkey counts as Redis 7.2."""


class TestAcl:
    """The user of docs/operations/databases.md, on servers with an ACL."""

    @pytest.fixture(params=ALL_SERVERS)
    def guarded(self, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RedisServer]:
        rules = acl_rules("shop", VERSIONS[request.param])
        acl = tmp_path / "users.acl"
        acl.write_text(
            "user default on nopass ~* &* +@all\n"
            f"user dg on >s3cret {rules}\n"
            f"user noinfo on >s3cret {rules} -info\n"
            f"user noeval on >s3cret {rules} -eval -evalsha\n"
        )
        with request.param(options={"aclfile": str(acl)}) as server:
            yield server

    def url(self, server: RedisServer, user: str) -> str:
        return f"redis://{user}:s3cret@127.0.0.1:{server.port}"

    async def test_permits_cluster_operations(self, guarded: RedisServer):
        async with storage_on(self.url(guarded, "dg")) as storage:
            [reply] = await claim(storage, ("k/a", 1))
            assert isinstance(reply, Claimed)
            assert (await storage.write(0, "k/a", "a", reply.token, 0, Write({"": b"x"}))).version == 1
            assert (await storage.open(0, "k/a")).version == 1
            assert await storage.lookup(0, ["k/a"]) != [None]
            assert await storage.records_of(0, "a", 0) == (0, [("k/a", reply.token)])
            generation = await generation_of(storage)
            tokens = [("k/a", reply.token)]
            assert await storage.reassert(0, "a", "n", 2, tokens, generation=generation, restore=True)
            await storage.sweep(0, "a", 0.0)
            assert await storage.expired_members(0, 0.0) == []
            assert await storage.release(0, "a", [("k/a", reply.token)]) == 1
            await storage.kill(0, ["a"], None)
            assert await storage.leave(0, "a", "n")
            guarded.reply_to("SET", "{dg:shop:0}:S:k/b", "x")
            with pytest.raises(StorageCorruptError, match="is a string"):
                await storage.open(0, "k/b")

    async def test_permits_subscriber_storage(self, guarded: RedisServer):
        store = RedisSubscriberStore(self.url(guarded, "dg"))
        one = TopicSubscription(ClusterIdentity("user", "42"))
        await store.start("shop")
        try:
            opened = await store.open("news")
            assert await store.change("news", opened.epoch, [one], []) is Changed.DONE
            assert await store.find_missing("news", [one]) == []
            assert await store.change("news", opened.epoch, [], [one]) is Changed.DONE
            assert await store.restore("news", opened.epoch, []) is Changed.DONE
            await store.close("news", opened.epoch, 7)
            assert (await store.open("news")).sequence == 7
        finally:
            await store.stop()

    async def test_permits_nothing_else(self, guarded: RedisServer):
        with pytest.raises(StorageConfigError, match=r"does not permit.*ACL SETUSER dg ~\{dg:other:\*"):
            await storage_on_other(self.url(guarded, "dg"))

        async with Redis.from_url(self.url(guarded, "dg"), protocol=2) as client:
            for words in (
                ["FLUSHALL"],
                ["KEYS", "*"],
                ["CONFIG", "GET", "*"],
                ["GET", "foreign"],
                ["DEL", "dg:other:cfg"],
            ):
                with pytest.raises(Exception, match=r"(?i)permission"):
                    await client.execute_command(*words)

    async def test_missing_permission_is_named(self, guarded: RedisServer):
        with pytest.raises(StorageConfigError, match=r"(?i)eval.*Grant: ACL SETUSER noeval .*\+evalsha"):
            await start_on(self.url(guarded, "noeval"))

    async def test_undetectable_restarts_warn_or_fail(self, guarded: RedisServer):
        with capture_logs() as logs:
            async with storage_on(self.url(guarded, "noinfo")) as storage:
                [reply] = await claim(storage, ("k/a", 1))

        assert isinstance(reply, Claimed)
        assert [log["log_level"] for log in logs] == ["warning", "warning"]
        assert logs[1]["event"] == "short redis failovers may not be detected"
        with pytest.raises(StorageConfigError, match="master_replid"):
            await start_on(self.url(guarded, "noinfo"), continuity="strict")


async def storage_on_other(url: str) -> None:
    storage = RedisIdentityStorage(url)
    try:
        await storage.start("other", OPEN, operation_timeout_s=5.0)
    finally:
        await storage.stop()


class TestTls:
    pytestmark = needs_redis

    @pytest.fixture
    def authority(self) -> trustme.CA:
        return trustme.CA()

    @pytest.fixture
    def guarded(self, authority: trustme.CA, tmp_path: Path) -> Iterator[RedisServer]:
        certificate = authority.issue_cert("localhost")
        certificate.private_key_pem.write_to_path(tmp_path / "server.key")
        certificate.cert_chain_pems[0].write_to_path(tmp_path / "server.pem")
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        paths = tuple(str(tmp_path / name) for name in ("server.pem", "server.key", "ca.pem"))
        with DebianRedis(tls=(paths[0], paths[1], paths[2])) as server:
            yield server

    def url(self, server: RedisServer) -> str:
        return f"rediss://localhost:{server.port}"

    async def test_trusted_server_is_used(self, guarded: RedisServer, tmp_path: Path):
        async with storage_on(self.url(guarded), tls=RedisTls(ca_path=str(tmp_path / "ca.pem"))) as storage:
            [reply] = await claim(storage, ("k/a", 1))

        assert isinstance(reply, Claimed)

    async def test_untrusted_ca_is_rejected(self, guarded: RedisServer, tmp_path: Path):
        trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")

        with pytest.raises(StorageConfigError, match="certificate"):
            await start_on(self.url(guarded), tls=RedisTls(ca_path=str(tmp_path / "other.pem")))

    async def test_wrong_hostname_is_rejected(self, guarded: RedisServer, tmp_path: Path):
        with pytest.raises(StorageConfigError, match="certificate"):
            await start_on(guarded.url, tls=RedisTls(ca_path=str(tmp_path / "ca.pem")))

    @pytest.mark.parametrize(
        ("names", "host", "is_accepted"),
        [
            (["localhost"], "localhost", True),
            (["127.0.0.1"], "127.0.0.1", True),
            (["localhost", "127.0.0.1"], "localhost", True),
            (["localhost"], "127.0.0.1", False),
            (["other.example"], "localhost", False),
        ],
    )
    async def test_cluster_node_has_its_address_or_name_of_url(self, authority, tmp_path, names, host, is_accepted):
        pem, ca = str(tmp_path / "node.pem"), str(tmp_path / "ca.pem")
        authority.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(pem)
        authority.cert_pem.write_to_path(ca)
        options = {"cluster-enabled": "yes", "tls-cluster": "yes", "cluster-announce-ip": "127.0.0.1"}
        with DebianRedis(tls=(pem, pem, ca), options=options | {"cluster-port": free_port()}) as node:
            url = f"rediss+cluster://{host}:{node.port}?ssl_ca_certs={ca}"
            if not is_accepted:
                with pytest.raises(StorageConfigError, match="certificate"):
                    await start_on(url)
                return
            node.reply_to("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
            await until(lambda: "cluster_state:ok" in str(node.reply_to("CLUSTER", "INFO")), 30)

            async with storage_on(url) as storage:
                [reply] = await claim(storage, ("k/a", 1))

        assert isinstance(reply, Claimed)

    async def test_plaintext_gets_no_response(self, guarded: RedisServer):
        with pytest.raises(StorageUnavailableError):
            await start_on(f"redis://127.0.0.1:{guarded.port}")
