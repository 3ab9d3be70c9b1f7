"""Idempotency keys through a rolling upgrade from the previous release and its rollback: no duplicate is applied."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dbgrains import GrainError
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import keyed_member
from tests.multiprocess.extensions.versioning.keyed_member import Card, cards
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(600)]

PAUSE_S = 0.1
"""Between a customer's rounds, so that a member that starts gets enough CPU time."""


class Customer:
    """Makes new keyed calls, and checks the answers to their duplicates."""

    def __init__(self, client, name):
        self._client, self._name = client, name
        self._points = 0
        self._declined = []
        """The cards and vouchers that were declined. They have been issued since."""
        self.codes_of_duplicates = set()

    def _card(self, key=None, *, name=None):
        return self._client.grain(Card, name or self._name, idempotency_key=key)

    async def earn(self):
        self._points += 1
        for number in (self._points, self._points // 2 + 1):  # a new call, and a duplicate
            assert await self._card(str(number)).earn() == number

    async def earn_until(self, replacement):
        while not replacement.done():
            await self.earn()
            await asyncio.sleep(PAUSE_S)

    async def be_declined(self, voucher):
        for name in (self._name, f"{self._name} without data at {voucher}"):
            with pytest.raises(GrainError, match="no such voucher"):
                await self._card(voucher, name=name).redeem(voucher)
            await self._card(name=name).issue(voucher)
            self._declined.append((name, voucher))

    async def resend_everything(self):
        for number in range(1, self._points + 1):
            assert await self._card(str(number)).earn() == number
        assert (await self._card().read())[0] == self._points
        for name, voucher in self._declined:
            with pytest.raises(GrainError) as caught:
                await self._card(voucher, name=name).redeem(voucher)
            self.codes_of_duplicates.add(caught.value.code)
            assert voucher in (await self._card(name=name).read())[1]


@pytest.mark.parametrize("database", DATABASES)
async def test_rolling_upgrade_and_rollback_apply_no_duplicate(tmp_path, database):
    environments = {"old": environment_of(unpack(PREVIOUS, tmp_path)), "new": None}
    async with AsyncExitStack() as stack:
        url, members = stack.enter_context(server_url(database)), {}

        async def deploy(node, release):
            if node in members:
                assert await members[node].terminate() == 0
            members[node] = await MemberProcess.start(
                keyed_member.__name__, database, url, environment=environments[release], ready_timeout_s=120
            )
            stack.push_async_exit(members[node])

        for node in "ab":
            await deploy(node, "old")
        client = await stack.enter_async_context(cards(database, url, client=True))
        customers = [Customer(client, str(number)) for number in range(8)]
        await asyncio.gather(*(customer.earn() for customer in customers))

        for node, release in [("a", "new"), ("b", "new"), ("a", "old"), ("b", "old")]:
            async with asyncio.TaskGroup() as tasks:
                replacement = tasks.create_task(deploy(node, release))
                for customer in customers:
                    tasks.create_task(customer.earn_until(replacement))
            await asyncio.gather(*(customer.be_declined(f"{node} {release}") for customer in customers))
            await asyncio.gather(*(customer.resend_everything() for customer in customers))

    assert all(customer.codes_of_duplicates == {"declined"} for customer in customers)
