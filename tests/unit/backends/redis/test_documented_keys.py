"""The Redis keys and ACL rules in the manual match the code."""

import re
from pathlib import Path

import fakeredis
import pytest

from dbgrains.backends.redis.client.acl import ACL_COMMANDS, acl_rules
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, Write
from dbgrains.jobs.queue.store import ReminderChange
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.model.identity import shard_of
from dbgrains.pubsub.message_log import StoredBatch
from dbgrains.pubsub.rules import Position
from dbgrains.testing.conformance.cluster_provider import ProviderScene
from tests.support.claims import claim
from tests.support.redis_servers import fake_server

ROOT = Path(__file__).parents[4]
FORMATS = (ROOT / "docs/design/formats.md").read_text(encoding="utf-8")
DATABASES = (ROOT / "docs/operations/databases.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("version", [(6, 2), (7, 0), (7, 2)])
def test_page_grants_required_permissions(version: tuple[int, int]):
    [rules] = re.findall(r"^ACL SETUSER shop on >PASSWORD (.*)$", DATABASES, re.MULTILINE)
    notes = re.findall(r"Before Redis (\d+)\.(\d+), (?:also )?omit `(.*?)`", DATABASES)
    omitted = {rule for major, minor, listed in notes if version < (int(major), int(minor)) for rule in listed.split()}

    assert [rule for rule in rules.split() if rule not in omitted] == acl_rules("shop", version).split()


def test_acl_covers_all_script_commands():
    scripts = "".join(path.read_text() for path in (ROOT / "dbgrains").rglob("*.lua"))

    commands = {command.lower() for command in re.findall(r"redis\.p?call\('(\w+)'", scripts)}

    assert commands
    assert {f"+{command}" for command in commands} <= set(ACL_COMMANDS.split())


def test_page_lists_postgres_tables_and_columns():
    source = "".join(path.read_text() for path in (ROOT / "dbgrains/backends/postgres").glob("*.py"))
    tables = re.findall(r"CREATE TABLE IF NOT EXISTS (\w+) \((.*?), +PRIMARY KEY", source.replace("\n", " "))
    created = {name: [column.split()[0] for column in columns.split(",")] for name, columns in tables}

    rows = re.findall(r"^\| `(dbgrains_\w+)` \| (.*?) \|", FORMATS, re.MULTILINE)

    assert created
    assert {name: ["cluster", *re.findall(r"\w+", columns)] for name, columns in rows} == created


async def test_page_lists_all_written_keys():
    server = fake_server()

    def client() -> fakeredis.FakeAsyncRedis:
        return fakeredis.FakeAsyncRedis(server=server)

    class Factory:
        can_expire = True

        def create(self) -> RedisProvider:
            return RedisProvider("redis://fake", client_factory=client)

        async def evict(self, cluster: str, member_id: str) -> None:
            raise NotImplementedError

    scene = ProviderScene(Factory(), "shop")
    await scene.join("a")
    storage = RedisIdentityStorage("redis://fake", client_factory=client)
    await storage.start("shop", LeaseTerms(60, 60, 0), operation_timeout_s=5)
    await storage.join(0, "a.1", "n", "a:1", 0)
    [claimed] = await claim(storage, ("k/x", 1), member="a.1")
    assert isinstance(claimed, Claimed)
    index = IndexWrite("~1234", {"a": b"x"})
    await storage.write(
        0, "k/x", "a.1", claimed.token, 0, Write({"a": b"x"}, {"seats": MapWrite({b"1": b"x"})}, index=index)
    )
    assert await storage.complete(0, "k", {"a": "1234"}, ["a.1"]) == ""
    store = RedisSubscriberStore("redis://fake", client_factory=client)
    await store.start("shop")
    epoch = (await store.open("news")).epoch
    batch = StoredBatch(Position(epoch, 1), 1, 0, b"x", indexed_keys=[b"key"])
    await store.log.append("news", epoch, batch, keep_s=60.0)
    await store.log.note_active("news", True)
    reminders = RedisReminderStore("redis://fake", client_factory=client)
    await reminders.start("shop")
    await reminders.set("k/x", "renew", "{}", due_us=None, delay_us=1, keep=False)
    failed = await reminders.set("k/x", "failed", "{}", due_us=None, delay_us=1, keep=False)
    queue = shard_of("k/x", reminders.queues)
    await reminders.change(queue, [ReminderChange(failed, failed)])
    async with client() as looking:
        written = sorted(key.decode() for key in await looking.keys("*"))
    await reminders.stop()
    await store.stop()
    await storage.stop()
    await scene.close()

    listed = re.findall(r"^\| `(\{?dg:[^`]+)` \| (?:hash|set|sorted set|stream) \|", FORMATS, re.MULTILINE)
    names = {
        "<cluster>": "shop",
        "<shard>": "0",
        "<key>": "k/x",
        "<member id>": "a.1",
        "<topic>": "news",
        "<name>": "seats",
    }
    names["<queue>"] = str(queue)
    for placeholder, value in names.items():
        listed = [key.replace(placeholder, value) for key in listed]
    assert written == sorted(listed)
