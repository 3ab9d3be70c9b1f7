"""Upgrades of a cluster that has only Redis or only PostgreSQL: its keys, runs, indexes and topics."""

import asyncio
from contextlib import AsyncExitStack, aclosing

import asyncpg
import pytest

from dbgrains import GrainError, __version__
from dbgrains.backup.file_format import check_export
from dbgrains.core.membership.releases import all_run
from dbgrains.testing.member_process import MemberProcess
from dbgrains.version import major_and_minor
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.selection import Selection
from tests.multiprocess.extensions.versioning import bank_member, cards, loans
from tests.multiprocess.extensions.versioning.bank_member import (
    Account,
    Payment,
    bank,
    deposit,
    payment,
    start_payment,
    wait_for_run,
)
from tests.multiprocess.support.commands import run
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, releases_since, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


async def start_member(environment, *arguments):
    return await MemberProcess.start(bank_member.__name__, *arguments, environment=environment, ready_timeout_s=120)


async def store_data(environment, database, url):
    async with await start_member(environment, "store", database, url) as member:
        assert await member.terminate() == 0
    if statement := member.announcement["job_statement"]:  # no member runs now, so the job stays as it was inserted
        connection = await asyncpg.connect(url)
        await connection.execute(statement)
        await connection.close()


async def published(cluster, name, count):
    async with asyncio.timeout(60), aclosing(cluster.messages(f"balances/{name}", start="first")) as messages:
        return [(await anext(messages)).value for _ in range(count)]


async def check_data(cluster, release, source):
    runs = {name: payment(cluster, name).run for name in bank_member.STORED_STATES}
    assert await cluster.runs(Payment.pay, state="waiting", identity="waiting").count() == 1
    assert await cluster.find(Account, Account.balance == 70).count() == 3
    assert [await deposit(cluster, name, "salary") for name in runs] == [100] * len(runs)

    failed = Selection(workflow="payment.pay", states=("failed",), latest_first=True)  # adds times to an older index
    assert [row.id for row in await failed.rows(RunInspector(cluster, 60), 50)] == [runs["failed"].id]

    assert await runs["done"].result() == [release] * 3
    assert (await runs["cancelled"].status()).state == "cancelled"
    with pytest.raises(GrainError, match="declined") as failure:
        await runs["failed"].result()
    assert failure.value.code == "declined"

    await runs["waiting"].signal("approval", True)
    for name in ("waiting", "blocked"):  # the blocked run has its signal already
        await wait_for_run(cluster, name, "done", balance=70)
        assert await runs[name].result() == [release, release, __version__]

    await runs["compensating"].signal("goodwill", True)
    await wait_for_run(cluster, "compensating", "cancelled", balance=105)
    assert await published(cluster, "compensating", 4) == [100, 70, 100, 105]

    if release == "0.4.0":
        renewal = bank_member.renewal(cluster).run
        assert await renewal.retry(failed=True)
        assert await renewal.result() == __version__
    else:
        await cards.check(cluster)
        if source == "postgres":
            await cards.check_job(cluster)
    if release in releases_since("0.6.0"):
        await loans.check(cluster)


@pytest.mark.parametrize("release", releases_since("0.4.0"))
@pytest.mark.parametrize(("source", "target"), [("redis", "postgres"), ("postgres", "redis")])
async def test_released_database_and_export_open_whole(release, source, target, tmp_path):
    released, file = environment_of(unpack(release, tmp_path)), tmp_path / "bank.jsonl"
    with server_url(source) as url:
        await store_data(released, source, url)
        code, _, errors = await run("export", "--out", str(file), f"--{source}", url, "--cluster", "bank", **released)
        assert code == 0, errors
        assert check_export(file)[0].dbgrains_export == 2

        async with bank(source, url) as cluster:
            await check_data(cluster, release, source)

    with server_url(target) as url:
        code, _, errors = await run("import", str(file), f"--{target}", url, "--cluster", "bank")

        assert code == 0, errors
        async with bank(target, url) as cluster:
            await check_data(cluster, release, source)


class Savers:
    """Each deposits into its own account until it is stopped, and repeats its previous key after every deposit."""

    def __init__(self, client):
        self.balances = {f"saver-{number}": [] for number in range(6)}
        self.stopped = False
        self._client = client

    async def save(self, name):
        balances = self.balances[name]
        while not self.stopped:
            number = len(balances) + 1
            balances.append(await deposit(self._client, name, str(number)))
            assert balances[-1] == 100 * number
            if number > 1:
                assert await deposit(self._client, name, str(number - 1)) == balances[-2]
            await asyncio.sleep(0.1)  # leaves CPU time for the members

    async def make_progress(self):
        before = {name: len(balances) for name, balances in self.balances.items()}
        await until(lambda: all(len(self.balances[name]) >= count + 3 for name, count in before.items()), timeout=90)


@pytest.mark.parametrize("database", DATABASES)
async def test_rolling_upgrade_fails_and_duplicates_nothing(database, tmp_path):
    environments = {PREVIOUS: environment_of(unpack(PREVIOUS, tmp_path)), __version__: None}
    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url(database))

        async def start(release):
            member = await stack.enter_async_context(await start_member(environments[release], "serve", database, url))
            assert member.announcement["release"] == release
            return member

        old_members = [await start(PREVIOUS) for _ in range(2)]
        client = await stack.enter_async_context(bank(database, url, client=True))
        savers = Savers(client)

        async with asyncio.TaskGroup() as group:
            for name in savers.balances:
                group.create_task(savers.save(name))
            await savers.make_progress()
            for turn, old in enumerate(old_members):
                payers = [f"payer-{turn}-{number}" for number in range(6)]
                runs = [await start_payment(client, name) for name in payers]
                assert not all_run(client.members, major_and_minor(__version__))
                assert await old.terminate() == 0
                await start(__version__)
                await asyncio.gather(*(started.signal("approval", True) for started in runs))
                for name in payers:
                    await wait_for_run(client, name, "done", balance=70)
                await savers.make_progress()
            savers.stopped = True

        await until(
            lambda: len(client.members) == 2 and all_run(client.members, major_and_minor(__version__)), timeout=30
        )
        for name, balances in savers.balances.items():
            assert await published(client, name, len(balances)) == balances
