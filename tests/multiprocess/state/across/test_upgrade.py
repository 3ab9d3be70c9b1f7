"""Transactions across grains during a rolling upgrade from the previous release."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.multiprocess.state.across.wallet_member import a_bank
from tests.multiprocess.support.databases import server_url
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.wallets import ONLY_ARGUMENTS, TELLER_CALLS_BOTH, WALLETS

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]


@pytest.fixture
def old(tmp_path):
    return environment_of(unpack(PREVIOUS, tmp_path))


@asynccontextmanager
async def wallets_on_old_members(store, old, nodes):
    with server_url(store) as url:
        async with a_bank({store: url}, ONLY_ARGUMENTS) as bank:
            await asyncio.gather(*(bank.deploy(node, environment=old) for node in nodes))
            for number in range(WALLETS):
                await bank.payers.wallet(number).visit()
            yield bank


async def test_books_are_exact_through_rolling_upgrade_and_partial_rollback(store, old, seed):
    async with wallets_on_old_members(store, old, "ab") as bank:
        await bank.deploy("a")

        async with bank.under_load(seed):
            for node, environment in [("b", None), ("a", old), ("b", None), ("a", None)]:
                await bank.deploy(node, environment=environment)
                await bank.progress()


async def test_wallets_on_old_member_join_late(store, old, seed):
    with server_url(store) as url:
        async with a_bank({store: url}, TELLER_CALLS_BOTH) as bank:
            await asyncio.gather(
                bank.deploy("old", environment=old, kinds=["Wallet"]),
                bank.deploy("new", kinds=["Auditor", "Calendar", "Teller"]),
            )

            async with bank.under_load(seed):
                await bank.deploy("newer", kinds=["Wallet"])
                await bank.members["old"].terminate()
                await bank.progress()
