"""Processes that are two releases apart reject each other with the upgrade advice. The running cluster survives."""

import re
from contextlib import AsyncExitStack

import pytest

from dbgrains.errors import HandshakeError
from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from tests.multiprocess.extensions.versioning import bank_member
from tests.multiprocess.extensions.versioning.bank_member import bank, deposit
from tests.multiprocess.support.commands import run
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, VERSIONS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

ADVICE = rf"older than {PREVIOUS}.*Upgrade all members and clients one release at a time, or stop them all"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return environment_of(unpack(VERSIONS[-2], tmp_path_factory.mktemp("released")))


def start_member(environment, database, url):
    return MemberProcess.start(
        bank_member.__name__, "serve", database, url, environment=environment, ready_timeout_s=90
    )


async def output_of_rejected_member(environment, database, url):
    """The member fails to join. If the rejection arrives too late for that, it stops."""
    try:
        async with await start_member(environment, database, url) as member:
            assert await member.wait(60) != 0
            return member.output
    except ProcessFailedError as error:
        return str(error)


def get_balance(database, url, environment):
    """By the command line, which is a client."""
    return run("call", "account/ada", "get", f"--{database}", url, "--cluster", "bank", **environment)


@pytest.mark.parametrize("database", DATABASES)
async def test_old_member_and_client_cannot_join(old, database):
    with server_url(database) as url:
        async with bank(database, url) as cluster:
            member_id = cluster.system.id

            output = await output_of_rejected_member(old, database, url)
            code, _, errors = await get_balance(database, url, old)

            assert re.search(ADVICE, output), output
            assert code != 0
            assert re.search(ADVICE, errors), errors
            assert (await deposit(cluster, "ada", "salary"), cluster.system.id) == (100, member_id)


@pytest.mark.parametrize("database", DATABASES)
async def test_member_and_client_cannot_join_old_cluster(old, database, monkeypatch):
    monkeypatch.setattr("dbgrains.core.cluster.compatibility.JOIN_CHECK_S", 60)  # for a busy machine
    with server_url(database) as url:
        async with await start_member(old, database, url):
            with pytest.raises(HandshakeError, match=ADVICE):
                async with bank(database, url):
                    pass
            code, _, errors = await get_balance(database, url, {})

            assert code != 0
            assert re.search(ADVICE, errors), errors
            code, _, errors = await get_balance(database, url, old)
            assert code == 0, errors


async def test_member_stops_if_previous_upgrade_is_unfinished(old, tmp_path):
    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url("redis"))
        members = [
            await stack.enter_async_context(await start_member(environment, "redis", url))
            for environment in (old, environment_of(unpack(PREVIOUS, tmp_path)))
        ]

        output = await output_of_rejected_member(None, "redis", url)

        assert re.search(ADVICE, output), output
        assert [member.exit_code for member in members] == [None, None]
