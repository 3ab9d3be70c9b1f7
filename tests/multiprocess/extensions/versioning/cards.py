"""The bank's data in the formats that 0.5.0 has added: recorded timers, restarts, stable digests and `outbox.sql`.

The checkout runs an edited version of the released program. It can continue the stored work only by those formats.
"""

from contextlib import suppress
from datetime import timedelta

import msgspec

import dbgrains
from dbgrains import Grain, State, readonly, transaction, workflow
from tests.released.class_options import NOT_TRANSACTIONAL
from tests.released.packages import VERSIONS
from tests.support.waiting import until

DAY = timedelta(days=1)

if dbgrains.__version__ in VERSIONS:
    OFFER_LASTS = timedelta(milliseconds=10)

    class Fee(msgspec.Struct):
        cents: int

else:
    OFFER_LASTS = DAY

    class Fee(msgspec.Struct):
        cents: int
        currency: str = "EUR"


class Card(Grain, **NOT_TRANSACTIONAL):
    charged = State(list[int], default_factory=list)

    @transaction
    async def charge(self, fee: Fee) -> int:
        self.charged.value.append(fee.cents)
        return len(self.charged.value)

    @readonly
    async def charges(self) -> list[int]:
        return self.charged.value

    @workflow
    async def bill(self, fee: Fee, rounds: int) -> int:
        discount = 0
        with suppress(TimeoutError):
            discount = await workflow.wait("discount", int, timeout=OFFER_LASTS)
        await self.charge(Fee(fee.cents - discount))
        if rounds > 1:
            return workflow.restart(Fee(fee.cents * 2), rounds - 1)
        return await workflow.wait("rating", int)


def _charge_with_key(cluster):
    return cluster.grain(Card, "ada", idempotency_key="issue").charge(Fee(1))


def _start_billing(cluster):
    return cluster.grain(Card, "ada").bill.options(key="yearly").start(Fee(10), 2)


async def _wait_for_charges(card, expected):
    async def is_charged():
        return await card.charges() == expected

    await until(is_charged, timeout=60)


async def store(cluster):
    """Leave a run in its second round, whose discount has come after the timeout."""
    await _charge_with_key(cluster)
    run = await _start_billing(cluster)
    await _wait_for_charges(cluster.grain(Card, "ada"), [1, 10, 20])
    await run.signal("discount", 5)


async def check(cluster):
    assert await _charge_with_key(cluster) == 1
    run = await _start_billing(cluster)
    await run.signal("rating", 4)

    assert await run.result() == 4
    assert await cluster.grain(Card, "ada").charges() == [1, 10, 20]


def job_statement(cluster):
    return cluster.outbox.sql(cluster.grain(Card, "bob").charge, Fee(7))


async def check_job(cluster):
    await _wait_for_charges(cluster.grain(Card, "bob"), [7])
