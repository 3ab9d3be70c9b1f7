"""Values of `RedisGrainState` in a cluster whose `State` is in PostgreSQL."""

import asyncio
import base64
import json
import os
import re
import shlex
import subprocess
import sys
from functools import partial

import pytest

from dbgrains import Cluster, ClusterKind, Grain, PostgresStateStore, Props, State, StorageConfigError
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.released.packages import environment_of, unpack

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.gate,
    pytest.mark.timeout(300),
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
]

PROGRAM = """
from dbgrains import Cluster, Grain, State

class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add_interest(self) -> None: ...

cluster = Cluster("bank", kinds=[Account], redis={redis!r}, postgres={postgres!r})
"""


class Stateless(Grain, kind="account"):
    async def add_interest(self) -> None: ...


class Account(Stateless, kind="account", transactional=True):
    balance = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    async def reminder_names(self) -> list[str]:
        return [one.name for one in await self.reminders.list()]


@pytest.fixture
def redis():
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server


@pytest.fixture
def postgres():
    with PostgresServer() as server:
        yield server.dsn


@pytest.fixture
def python(tmp_path):
    async def run(*arguments, **environment):
        command, options = [sys.executable, "-m", *arguments], {"cwd": tmp_path, "env": os.environ | environment}
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120, **options)

    return run


async def refusal(cluster):
    with pytest.raises(StorageConfigError, match="RedisGrainState") as raised:
        async with cluster:
            pass
    return str(raised.value)


async def test_member_starts_only_after_the_move_that_its_error_names(redis, postgres, python, tmp_path):
    released = environment_of(unpack("0.10.0", tmp_path))
    stored = await python("tests.multiprocess.state.redis_values", redis.url, postgres, **released)
    assert stored.returncode == 0, stored.stderr
    member = partial(Cluster, "bank", redis=redis.url, postgres=postgres)
    (tmp_path / "app.py").write_text(PROGRAM.format(redis=redis.url, postgres=postgres))
    check = partial(python, "dbgrains", "migrate", "--check", "--program", "app.py")

    error = await refusal(member(kinds=[Account]))
    await refusal(member(kinds=[Stateless.kind(lambda: Account())]))
    await refusal(Cluster("bank", kinds=[Account], redis=redis.url, extensions=[PostgresStateStore(postgres)]))
    async with member(kinds=[Stateless, ClusterKind("meter", Props.from_function(lambda _: None))]):
        pass  # these read no value
    checked = await check()
    assert checked.returncode == 1, checked.stdout + checked.stderr
    assert set(re.findall(r"^    .*", error, re.MULTILINE)) <= set(checked.stdout.splitlines())

    export, import_, mark = (shlex.split(line) for line in re.findall(r"^    (.*)", error, re.MULTILINE))
    assert (await python(*[redis.url if word == "URL" else word for word in export])).returncode == 0
    imported = await python(*[postgres if word == "URL" else word for word in import_])
    assert re.search("Skipped.*: account/bob\n", imported.stdout)
    await refusal(member(kinds=[Account]))
    redis.command(*mark)

    assert (await check()).returncode == 0
    async with member(kinds=[Account]) as cluster:
        ada, bob = (cluster.grain(Account, name, timeout=30) for name in ("ada", "bob"))
        assert (await ada.add(0), await bob.add(0), await ada.reminder_names()) == (500, 7, ["interest"])

    await python("dbgrains", "export", "--cluster", "bank", "--redis", redis.url, "--kind", "meter", "--out", "m.jsonl")
    _, meter, _ = map(json.loads, (tmp_path / "m.jsonl").read_text().splitlines())
    assert (meter["identity"], list(base64.b64decode(meter["values"][""]))) == ("gas", [42])


async def test_mark_may_precede_the_first_start(redis, postgres):
    redis.command("HSET", "{dg:bank:moved}", "account", 1)

    async with Cluster("bank", kinds=[Account], redis=redis.url, postgres=postgres) as cluster:
        assert await cluster.grain(Account, "ada", timeout=30).add(1) == 1


async def test_error_is_true_of_an_unnamed_state(redis, postgres):
    class Unnamed(Account, kind="account"):
        balance = State(int, default=0, name="")

    async with Cluster("bank", kinds=[Unnamed], redis=redis.url) as cluster:
        await cluster.grain(Unnamed, "ada", timeout=30).add(500)

    error = await refusal(Cluster("bank", kinds=[Unnamed], redis=redis.url, extensions=[PostgresStateStore(postgres)]))

    assert 'or a State with name=""' in error
    assert "HSET {dg:bank:moved} account 1" in error


async def test_state_that_was_moved_from_redis_needs_no_mark(redis, postgres, python):
    async with Cluster("bank", kinds=[Account], redis=redis.url) as cluster:
        await cluster.grain(Account, "ada", timeout=30).add(500)
    await python("dbgrains", "export", "--cluster", "bank", "--redis", redis.url, "--out", "bank.jsonl")
    await python("dbgrains", "import", "bank.jsonl", "--cluster", "bank", "--postgres", postgres)

    async with Cluster("bank", kinds=[Account], redis=redis.url, postgres=postgres) as cluster:
        assert await cluster.grain(Account, "ada", timeout=30).add(1) == 501
