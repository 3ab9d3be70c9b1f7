"""An operator sees which transaction across grains holds a grain, and what that transaction waits for."""

import asyncio
from collections import defaultdict

import pytest

from dbgrains import ClusterConfig, Grain, State, readonly, transaction
from dbgrains.management.client.bottlenecks import find_bottlenecks
from dbgrains.management.client.explanation import explain
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.member.activity import notable_turns
from dbgrains.management.member.messages import AwaitedRow
from dbgrains.testing import cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

DOORS = defaultdict(asyncio.Event)


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, door: str = "") -> None:
        self.balance.value += 1
        if door:
            await DOORS[door].wait()  # the participant's line

    @readonly
    async def get(self) -> int:
        return self.balance.value

    @transaction(across=True)
    async def pay(self, payees: list[str], door: str = "", door_of_payee: str = "") -> None:
        for payee in payees:
            await self.context.grain(Account, payee).add(door_of_payee)
        if door:
            await DOORS[door].wait()  # the coordinator's line

    @transaction(across=True)
    async def audit(self, other: str, door: str) -> None:
        await self.context.grain(Account, other).get()
        await DOORS[door].wait()


class Bank:
    def __init__(self, fixture):
        self._fixture, self.calls = fixture, []

    def start(self, name, method, *arguments):
        account = self._fixture.client.grain(Account, name, timeout=60)
        self.calls.append(asyncio.create_task(getattr(account, method)(*arguments)))

    async def why(self, name, *, queued=0):
        async def explained():
            found = await explain(Inspector(self._fixture.client, timeout_s=10), "account", name)
            return found.grains[0].report.waiting_count == queued and found

        return await until(explained)

    def problems(self):
        turns = [turn for member in self._fixture.members for turn in notable_turns(member.system)]
        return [(one.identity, one.method, one.waiting, one.ring) for one in find_bottlenecks(turns, {})]


@pytest.fixture
async def bank():
    DOORS.clear()
    async with cluster_of(2, kinds=[Account], client=True, config=ClusterConfig(lease=LEASE)) as fixture:
        yield (bank := Bank(fixture))
        for door in DOORS.values():
            door.set()
        await asyncio.gather(*bank.calls)


async def test_a_held_grain_names_its_holder_and_the_line_where_that_waits(bank):
    bank.start("cy", "pay", ["ben", "eve", "ada"], "slow")
    await until(lambda: "slow" in DOORS)
    bank.start("ben", "add")
    bank.start("ben", "add")

    found = await bank.why("ben", queued=2)

    held, holder, *_ = found.findings
    assert held.startswith("account/ben has been held by account/cy.pay for ")
    assert held.endswith("2 messages are queued.")
    assert "It holds account/ben, account/eve, account/ada. It is waiting in Account.pay" in holder
    assert holder.endswith("# the coordinator's line")
    assert "without blocking" not in holder
    assert found.grains[0].report.turns[0].held_by == [AwaitedRow("account", "cy", "pay")]
    assert found.cycle == []
    assert bank.problems() == [("cy", "pay", 2, [])]


async def test_a_holder_leads_to_the_slow_method_of_its_participant(bank):
    bank.start("cy", "pay", ["ben"], "", "slow")
    await until(lambda: "slow" in DOORS)

    found = await bank.why("cy")

    holder, participant = found.findings
    assert "It has called account/ben, and is in Account.pay" in holder
    assert "account/ben has been running add" in participant
    assert "It is held by account/cy.pay. It is waiting in Account.add" in participant
    assert participant.endswith("# the participant's line")
    assert found.cycle == []
    assert bank.problems() == [("cy", "pay", 0, [])]


async def test_a_transaction_that_waits_for_a_held_grain_leads_to_its_holder(bank):
    bank.start("cy", "pay", ["ben"], "slow")
    await until(lambda: "slow" in DOORS)
    bank.start("dan", "pay", ["ben"])

    queued = (await bank.why("ben", queued=1)).grains[0].report.waiting
    found = await bank.why("dan")

    assert [(row.method, row.caller) for row in queued] == [("transaction", "account/dan.pay")]
    assert [view.name for view in found.grains] == ["account/dan", "account/ben", "account/cy"]
    assert found.cycle == []
    assert bank.problems() == [("cy", "pay", 1, [])]


async def test_transactions_that_wait_for_their_own_grain_are_no_deadlock(bank):
    bank.start("cy", "pay", [], "slow")
    await until(lambda: "slow" in DOORS)
    bank.start("cy", "pay", [])
    bank.start("cy", "pay", [])

    found = await bank.why("cy", queued=2)

    assert found.cycle == []
    assert bank.problems() == [("cy", "pay", 2, [])]


async def test_a_shared_grain_names_all_its_readers(bank):
    bank.start("cy", "audit", "ben", "first")
    await until(lambda: "first" in DOORS)
    bank.start("dan", "audit", "ben", "second")
    await until(lambda: "second" in DOORS)

    found = await bank.why("ben")

    assert found.findings[0].startswith("account/ben has been held by account/cy.audit, account/dan.audit for ")
    assert sorted(bank.problems()) == [("cy", "audit", 0, []), ("dan", "audit", 0, [])]
