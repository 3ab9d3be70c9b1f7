"""How stored idempotency keys combine with the cache, deadlines and `on_receive`."""

from dataclasses import field, make_dataclass
from datetime import timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, GrainError, Outcome, State, transaction
from dbgrains.errors import SerializationError, StorageUnavailableError
from dbgrains.model.headers import IDEMPOTENCY_HEADER, KEEP_HEADER, UNSURE_HEADER
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of


class Auditor(Grain):
    calls = 0

    async def count(self) -> int:
        self.calls += 1
        return self.calls


class Till(Grain, transactional=False):
    total = State(int, default=0)

    @transaction
    async def add(self, amount: int) -> int:
        await self.context.grain(Auditor, "main").count()
        if amount < 0:
            raise GrainError("negative")
        self.total.value += amount
        return self.total.value

    @transaction
    async def report(self, length: int) -> str:
        self.total.value += 1
        return "x" * length

    @transaction
    async def on_receive(self, how: str) -> int | None:
        self.total.value += 1
        if how == "respond":
            self.context.respond(self.total.value)
            return None
        return self.total.value

    async def leave(self) -> int:
        self.context.deactivate()
        return self.total.value


def till(cluster, key=None, **options):
    return cluster.grain(Till, "main", idempotency_key=key, **options)


async def runs(cluster):
    return await cluster.grain(Auditor, "main").count() - 1


async def add_with_headers(cluster, headers, timeout_s=None):
    call = Till.contract().methods["add"].shared_calls[1](5)
    return await cluster._send_request("main", "till", call, timeout_s, {IDEMPOTENCY_HEADER: "a", **headers})


def failing_one_write():
    errors = [StorageUnavailableError("lost")]

    async def fail(verb):
        if verb == "write" and errors:
            raise errors.pop()

    return fail


@pytest.fixture
async def shop():
    async with Cluster("shop", kinds=[Till.kind(keep_keys=60), Auditor]) as cluster:
        yield cluster


async def test_stored_result_beats_cached_error():
    site = MemorySite()
    async with cluster_of(1, kinds=[Till, Auditor], site=site) as cluster:
        (shop,) = cluster.members
        site.database.on_reply = failing_one_write()
        with pytest.raises(GrainError, match="lost"):
            await till(shop, "a").add(5)

        assert [await till(shop, "a").add(5) for _ in range(2)] == [5, 5]
        assert await runs(shop) == 1


@pytest.mark.parametrize(("headers", "outcome"), [({}, Outcome.MAY_HAVE_RUN), ({KEEP_HEADER: "600"}, Outcome.RAN)])
async def test_lost_commit_reruns_no_side_effect(headers, outcome):
    site, outcomes = MemorySite(), []
    async with cluster_of(1, kinds=[Till, Auditor], site=site) as cluster:
        (shop,) = cluster.members
        site.database.on_request = failing_one_write()
        for _ in range(3):
            with pytest.raises(GrainError, match="lost") as caught:
                await add_with_headers(shop, headers)
            outcomes.append(caught.value.outcome)

        assert outcomes == [Outcome.MAY_HAVE_RUN, outcome, outcome]
        assert await runs(shop) == 1


async def test_raised_rejection_is_cached(shop):
    for _ in range(2):
        with pytest.raises(GrainError, match="negative"):
            await till(shop, "a").add(-1)

    assert await runs(shop) == 1


async def test_oversized_result_is_cached(shop):
    assert await till(shop, "a").report(1_000_001) == await till(shop, "a").report(1_000_001)
    assert await till(shop).leave() == 1


async def test_cache_expires_with_stored_key(shop):
    await till(shop, "a").add(5)
    await shop.reminders.pass_time(timedelta(days=2))  # only in the database

    assert await till(shop, "a").add(5) == 10


@pytest.mark.parametrize(("headers", "total"), [({UNSURE_HEADER: "600"}, 5), ({}, 10)], ids=["resent", "new"])
async def test_only_resend_matches_after_retention(shop, headers, total):
    await add_with_headers(shop, {}, 600)
    await till(shop).leave()
    await shop.reminders.pass_time(timedelta(seconds=500))

    assert [await add_with_headers(shop, headers, 100) for _ in range(2)] == [total, total]


@pytest.mark.parametrize("how", ["return", "respond"])
async def test_on_receive_stores_its_key(shop, how):
    for _ in range(2):
        assert await shop.request("main", "till", how, idempotency_key="a") == 1
        assert await till(shop).leave() == 1

    with pytest.raises(GrainError) as caught:
        await shop.request("main", "till", "other", idempotency_key="a")
    assert caught.value.code == "idempotency_key_reused"


async def test_unserializable_result_is_applied_once():
    class Careless(Till, kind="till"):
        @transaction
        async def receipt(self) -> Any:
            self.total.value += 1
            return object()

    async with Cluster("shop", kinds=[Careless]) as shop:
        keyed = shop.grain(Careless, "main", idempotency_key="a")
        with pytest.raises(SerializationError, match="its result cannot be encoded"):
            await keyed.receipt()
        await shop.grain(Careless, "main").leave()

        with pytest.raises(GrainError, match=r"was applied earlier.*could not be encoded"):
            await keyed.receipt()
        assert await shop.grain(Careless, "main").leave() == 1


def shop_with(store, *fields):
    """A cluster, its grain class, and the class with these fields that the grain returns."""
    receipt = make_dataclass("Receipt", [("buyer", str, ""), *fields])

    class Shop(Grain, transactional=True):
        total = State(int, default=0)

        async def pay(self, cents: int) -> receipt:
            self.total.value += cents
            return receipt("ada", cents)

        async def on_receive(self, cents: int) -> receipt:
            self.total.value += cents
            return receipt("ada", cents)

    cluster = Cluster("shop", kinds=[Shop], messages=[receipt])
    cluster.states = store
    return cluster, Shop, receipt


def renames_in(logs):
    return [(line["method"], line["stored"], line["declared"]) for line in logs if "renamed" in line["event"]]


@pytest.mark.parametrize(
    ("fields", "cents", "renames"),
    [
        ([("cents", int, 0)], 0, [("pay", "amount", "cents")]),
        ([("cents", int, field(default=0, metadata={"stored_as": "amount"}))], 500, []),
        ([("amount", int, 0), ("tax", int, 0)], 500, []),
    ],
    ids=["renamed", "stored_as", "added"],
)
async def test_retries_warn_once_of_a_renamed_field_in_their_result(fields, cents, renames):
    store = MemoryStateStore()
    old, shop, _ = shop_with(store, ("amount", int, 0))
    async with old:
        for identity in "ab":
            await old.grain(shop, identity, idempotency_key="k").pay(500)

    new, shop, receipt = shop_with(store, *fields)
    async with new:
        with capture_logs() as logs:
            results = [await new.grain(shop, identity, idempotency_key="k").pay(500) for identity in "aba"]

    assert results == [receipt("ada", cents)] * 3
    assert renames_in(logs) == renames


async def test_retried_message_warns_of_a_renamed_field_in_its_reply():
    store = MemoryStateStore()
    for name in ("amount", "cents"):
        cluster, _, _ = shop_with(store, (name, int, 0))
        async with cluster:
            with capture_logs() as logs:
                await cluster.request("a", "shop", 500, idempotency_key="k")

    assert renames_in(logs) == [("on_receive", "amount", "cents")]


async def test_changed_result_type_is_applied_once():
    class Upgraded(Till, kind="till"):
        @transaction
        async def report(self, length: int) -> list[str]:
            return [await super().report(length)]

    old, new = Cluster("shop", kinds=[Till]), Cluster("shop", kinds=[Upgraded])
    old.states = new.states = MemoryStateStore()
    async with old:
        await till(old, "a").report(3)

    async with new:
        with pytest.raises(GrainError, match="was applied earlier, and was not run again") as caught:
            await new.grain(Upgraded, "main", idempotency_key="a").report(3)

        assert caught.value.code == "idempotency_result_lost"
        assert await new.grain(Upgraded, "main").leave() == 1
