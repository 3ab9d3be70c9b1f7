"""The limit for the keys of grains without data applies only to calls that change nothing."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains import Grain, GrainError, State, idempotent, readonly, reentrant, transaction
from dbgrains.state.receipts import key_limit
from tests.conformance.support.databases import DATABASES, member_on, server_of

runs: list[str] = []


class Till(Grain, transactional=True):
    cents = State(int, default=0)

    async def add(self) -> None:
        self.cents.value += 1

    @idempotent
    async def fill(self) -> None:
        self.cents.value = 1

    async def close(self) -> None:
        await self.forget()

    async def count(self) -> int:
        return self.cents.value

    @readonly
    async def read(self) -> int:
        return self.cents.value


class Payment(Grain, transactional=True):
    """It never has data."""

    @transaction(across=True)
    async def across(self, till: Till, method: str, ending: str) -> None:
        await getattr(till, method)()
        await self._end(ending)

    async def direct(self, till: Till, method: str, ending: str) -> None:
        await self._call(till, method, ending)

    @reentrant
    async def plain(self, till: Till, method: str, ending: str) -> None:
        await self._call(till, method, ending)

    async def _call(self, till: Till, method: str, ending: str) -> None:
        key = self.context.idempotency_key if method == "add" else None
        await getattr(self.context.grain(Till, till.cluster_identity.identity, idempotency_key=key), method)()
        await self._end(ending)

    async def _end(self, ending: str) -> None:
        runs.append(ending)
        if ending == "forget":
            await self.forget()
        elif ending == "reject":
            raise GrainError("sold out", code="sold_out")

    @readonly
    async def leave(self) -> None:
        await asyncio.sleep(0)
        self.context.deactivate()


@pytest.fixture(params=DATABASES)
def server(request):
    return server_of(request)


@pytest.fixture
async def count_runs(server, monkeypatch):
    """Sends a keyed call to two activations, beyond the limit."""
    monkeypatch.setattr(key_limit, "BYTES_PER_HOUR", 1)
    async with member_on(server, [Till, Payment]) as cluster:

        async def count_runs(*names):
            runs.clear()
            identity, (how, method, ending) = " ".join(names), names
            payment, till = cluster.grain(Payment, identity, idempotency_key="k"), cluster.grain(Till, identity)
            await till.add()
            await till.add()
            for _ in range(2):
                with suppress(GrainError):
                    await getattr(payment, how)(till, method, ending)
                await cluster.grain(Payment, identity).leave()
            return len(runs)

        yield count_runs


async def test_a_call_that_changes_another_grain_keeps_its_key(count_runs):
    calls = [
        *(("across", method, ending) for method in ("add", "close") for ending in ("return", "forget")),
        *(("direct", method, ending) for method in ("add", "fill") for ending in ("return", "forget", "reject")),
        *(("plain", method, ending) for method in ("add", "fill") for ending in ("return", "forget")),
    ]

    assert {call: await count_runs(*call) for call in calls} == dict.fromkeys(calls, 1)


async def test_a_call_that_changes_nothing_is_limited(count_runs):
    calls = [
        ("across", "add", "reject"),
        *(
            (how, method, ending)
            for how in ("across", "direct", "plain")
            for method in ("count", "read")
            for ending in ("return", "forget", "reject")
        ),
    ]

    assert {call: await count_runs(*call) for call in calls} == dict.fromkeys(calls, 2)
