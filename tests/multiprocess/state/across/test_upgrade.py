"""Transactions across grains during a rolling upgrade from 0.10.0, whose members cannot hold a grain."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dbgrains import Outcome, TransactionAbortedError, UnknownMessageTypeError
from tests.multiprocess.state.across.wallet_member import a_bank
from tests.multiprocess.support.databases import server_url
from tests.released.packages import environment_of, unpack
from tests.support.wallets import WALLETS, Payment

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]


@pytest.fixture
def old(tmp_path):
    return environment_of(unpack("0.10.0", tmp_path))


@asynccontextmanager
async def wallets_on_old_members(store, old, nodes):
    with server_url(store) as url:
        async with a_bank({store: url}) as bank:
            await asyncio.gather(*(bank.deploy(node, environment=old) for node in nodes))
            for number in range(WALLETS):
                await bank.payers.wallet(number).visit()
            yield bank


async def test_participant_moves_to_newer_member_or_call_is_refused(store, old):
    async with wallets_on_old_members(store, old, "a") as bank:
        payers, payment = bank.payers, Payment.numbered(1)

        await bank.deploy("new", kinds=["Auditor"])
        with pytest.raises(TransactionAbortedError, match="waiting for") as old_participant:
            await payers.audit(0)
        with pytest.raises(UnknownMessageTypeError, match="No newer member") as old_coordinator:
            await payers.pay_without_key(payment.number)
        assert old_participant.value.outcome is old_coordinator.value.outcome is Outcome.NOT_STARTED
        assert await payers.violations() == []

        await bank.deploy("new")
        assert await payers.wallet(payment.payee).visit() == bank.id_of("a")
        await payers.pay_without_key(payment.number)

        assert await payers.wallet(payment.payee).visit() == bank.id_of("new")
        assert (payers.paid, await payers.violations()) == (1, [])


async def test_books_are_exact_through_rolling_upgrade_and_partial_rollback(store, old, seed):
    async with wallets_on_old_members(store, old, "ab") as bank:
        await bank.deploy("a")

        async with bank.under_load(seed):
            for node, environment in [("b", None), ("a", old), ("b", None), ("a", None)]:
                await bank.deploy(node, environment=environment)
                await bank.progress()
