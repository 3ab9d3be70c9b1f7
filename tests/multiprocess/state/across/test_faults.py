"""Payments across grains stay exact while real members and databases fail."""

import asyncio
from contextlib import contextmanager

import msgspec
import pytest
from msgspec.structs import replace

from dbgrains import DbgrainsError, Outcome
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.long.chaos.proxy import Proxy
from tests.multiprocess.state.across.wallet_member import PATIENCE_S, a_bank
from tests.support.postgres_standby import PostgresPair, Server
from tests.support.redis_deployments import SentinelServers
from tests.support.waiting import until
from tests.support.wallets import OPENING_BALANCE, Payment

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]


@contextmanager
def replicated(store):
    """Yield the arguments of `Cluster`, and a function that crashes the primary."""
    if store == "postgres":
        with PostgresPair() as pair:
            yield {"postgres": pair.url}, pair.fail_over
        return
    with SentinelServers(down_after_s=2, options={"repl-diskless-sync-delay": 0}) as servers:

        def fail_over():
            primary = servers.primary()
            primary.kill()
            servers.wait_for_promotion(primary, PATIENCE_S)
            servers.take_back(primary, PATIENCE_S)

        yield {"redis": servers.url, "durability": "replicated"}, fail_over


async def test_books_are_exact_through_crashes_pauses_and_failover(store, seed):
    with replicated(store) as (database, fail_over):
        async with a_bank(database) as bank:
            await asyncio.gather(bank.deploy("a"), bank.deploy("b"))
            async with bank.under_load(seed):
                for victim, other in ("ab", "ba"):
                    await pause_until_takeover(bank, victim)
                    bank.members[other].kill()
                    await bank.deploy(other)
                    await bank.progress()
                await asyncio.to_thread(fail_over)
                await bank.progress()


async def pause_until_takeover(bank, node):
    """The member resumes in the middle of its transactions, after their grains have moved on."""
    bank.members[node].pause()
    await until(lambda: not bank.lists(node), PATIENCE_S)
    await bank.progress()
    bank.members[node].resume()
    await until(lambda: len(bank.client.members) == 2 or bank.members[node].exit_code is not None, PATIENCE_S)
    await bank.deploy(node)
    await bank.progress()


@pytest.mark.parametrize("key", ["key", None])
async def test_payment_with_lost_commit_reply_is_applied_once(store, key):
    payment = Payment(1, payer=0, payee=1, cents=987_654_321, is_refused=False, has_notice=False)
    with Server() if store == "postgres" else EmbeddedRedis(skip_quarantine=True) as server:
        async with Proxy(server.port) as proxy, a_bank({store: proxy.url(server.url)}) as bank:
            await asyncio.gather(bank.deploy("a"), bank.deploy("b"))
            payer, payee = bank.payers.wallet(0, key), bank.payers.wallet(1)
            await bank.payers.wallet(0).pay(payee, replace(payment, number=0, cents=0))  # Redis caches the script
            proxy.cuts_reply_to = msgspec.msgpack.encode(OPENING_BALANCE + payment.cents)

            if key is None:
                with pytest.raises(DbgrainsError) as caught:
                    await payer.pay(payee, payment)
                assert caught.value.outcome is Outcome.MAY_HAVE_RUN
            else:
                await payer.pay(payee, payment)
                await payer.pay(payee, payment)

            assert proxy.cuts_reply_to is None
            balances = [await bank.payers.wallet(number).get() for number in range(2)]
            assert balances == [OPENING_BALANCE - payment.cents, OPENING_BALANCE + payment.cents]
