"""A transaction across grains works through every interface, and its inner calls are observed like any others."""

import asyncio
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import ClassVar
from uuid import UUID, uuid4

import asyncpg
import httpx
import pytest
from google.protobuf.wrappers_pb2 import Int32Value, StringValue
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from dbgrains import (
    Cluster,
    Extension,
    Grain,
    GrainError,
    Outcome,
    State,
    StateMap,
    SyncCluster,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.asgi import gateway
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.telemetry.prometheus import page
from dbgrains.telemetry.tracing import Tracing
from dbgrains.testing import cluster_of
from tests.simulation.support.tills import generated
from tests.support.postgres_quarantine import skip_quarantine
from tests.support.waiting import until


class Wallet(Grain, transactional=True):
    coins = State(int, default=100)

    async def add(self, amount: int) -> int:
        self.coins.value += amount
        if self.coins.value < 0:
            raise GrainError("too few coins", code="too_few")
        return self.coins.value

    @transaction(across=True)
    async def pay(self, to: Wallet, amount: int) -> int:
        await to.add(amount)
        return await self.add(-amount)

    @transaction(across=True)
    async def buy(self, till: generated.TillClient, price: int) -> int:
        sold = await till.sell(StringValue(value="tea"))
        await self.add(-price)
        return sold.value

    @readonly
    async def balance(self) -> int:
        return self.coins.value


class Till(generated.TillBase, transactional=True):
    sold = State(int, default=0)

    async def sell(self, request):
        self.sold.value += 1
        return Int32Value(value=self.sold.value)

    async def read(self, request):
        return StringValue(value=str(self.sold.value))


class PaidTill(Till):
    @transaction(across=True)
    async def sell(self, request):
        self.sold.value += 1
        return Int32Value(value=await self.context.grain(Wallet, request.value).add(-60))


def test_sync_cluster():
    with SyncCluster("bank", kinds=[Wallet]) as bank:
        ada, bob = bank.grain(Wallet, "ada"), bank.grain(Wallet, "bob")
        with pytest.raises(GrainError, match="too few"):
            ada.pay(bob, 101)

        assert (ada.pay(bob, 30), bob.balance()) == (70, 130)


async def test_gateway_applies_a_key_once():
    async with Cluster("bank", kinds=[Wallet]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Wallet]))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            for _ in range(2):
                body = {"to": ["wallet", "bob"], "amount": 30}
                assert (await http.post("/wallet/ada/pay", json=body, headers={"Idempotency-Key": "k"})).json() == 70
            assert (await http.get("/openapi.json")).status_code == 200

        assert await cluster.grain(Wallet, "bob").balance() == 130


async def test_a_generated_grain_joins():
    async with cluster_of(2, kinds=[Wallet, Till], client=True) as clusters:
        for number in range(6):  # some of these pairs are on different members
            wallet, till = clusters.client.grain(Wallet, number), generated.get_till(clusters.client, str(number))
            with pytest.raises(GrainError, match="too few"):
                await wallet.buy(till, 101)

            assert (await wallet.buy(till, 30), await wallet.balance()) == (1, 70)


async def test_a_generated_grain_finds_its_participant_and_applies_a_key_once():
    async with cluster_of(2, kinds=[Wallet, PaidTill], client=True) as clusters:
        client, ada = clusters.client, StringValue(value="ada")
        keyed = generated.get_till(client, "1", idempotency_key="k")
        assert [(await keyed.sell(ada)).value for _ in range(2)] == [40, 40]
        with pytest.raises(GrainError, match="too few"):
            await generated.get_till(client, "1").sell(ada)

        assert (await generated.get_till(client, "1").read(ada)).value == "1"


class Badge(Grain, transactional=True):
    number = State(UUID, default_factory=uuid4)

    @readonly
    async def read(self) -> UUID:
        return self.number.value

    @reentrant
    async def nap(self) -> None:
        self.context.deactivate()

    @transaction(across=True)
    async def look_up(self, name: str) -> UUID:
        return await self.context.grain(Badge, name).read()


async def test_a_shared_grain_stores_the_generated_default_that_it_has_shown():
    async with Cluster("club", kinds=[Badge]) as cluster:
        shown = await cluster.grain(Badge, "door").look_up("ada")
        await cluster.grain(Badge, "ada").nap()

        assert await cluster.grain(Badge, "ada").read() == shown


async def test_an_interceptor_sees_both_sides_of_an_inner_call_and_can_refuse_it():
    seen = []

    class Auditor(Extension):
        def around_request(self, request):
            def send(identity, kind, message, timeout=None, headers=None):
                return request(identity, kind, message, timeout, {**(headers or {}), "sent-to": identity})

            return send

        def around_method(self, method):
            def around(context, headers):
                seen.append((method.name, headers.get("sent-to")))
                if context.identity == "frozen" and method.name == "add":
                    raise GrainError("this wallet is frozen", code="frozen")
                return nullcontext()

            return around

    async with cluster_of(2, kinds=[Wallet], client=True, extensions=lambda: [Auditor()]) as clusters:
        ada = clusters.client.grain(Wallet, "ada")
        await ada.pay(clusters.client.grain(Wallet, "bob"), 1)
        assert seen == [("pay", "ada"), ("add", "bob")]

        with pytest.raises(GrainError, match="frozen"):
            await ada.pay(clusters.client.grain(Wallet, "frozen"), 1)
        assert await ada.balance() == 99


async def test_traces_and_metrics_have_the_inner_call():
    exporter, traces = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    traces.add_span_processor(SimpleSpanProcessor(exporter))

    async with Cluster("bank", kinds=[Wallet], extensions=[Tracing(traces), CallMetrics()]) as cluster:
        await cluster.grain(Wallet, "ada").pay(cluster.grain(Wallet, "bob"), 1)
        measured = page(cluster)

    spans = {(span.name, span.kind): span for span in exporter.get_finished_spans()}
    assert spans["wallet/add", SpanKind.SERVER].parent.span_id == spans["wallet/add", SpanKind.CLIENT].context.span_id
    assert spans["wallet/add", SpanKind.CLIENT].parent.span_id == spans["wallet/pay", SpanKind.SERVER].context.span_id
    assert any('method="add"' in line and line.endswith((" 1", " 1.0")) for line in measured.decode().splitlines())


class Payer(Wallet):
    signal: ClassVar[asyncio.Event | None] = None

    async def wait_for_signal(self) -> None:
        await self.signal.wait()

    @transaction(across=True)
    async def pay_by_name(self, name: str) -> None:
        await self.context.grain(Payer, name).add(1)


@pytest.mark.parametrize("is_argument", [True, False])
async def test_the_wait_for_a_participant_has_a_span(is_argument, monkeypatch):
    exporter, traces = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    traces.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(Payer, "signal", asyncio.Event())
    monkeypatch.setattr("dbgrains.telemetry.tracing.WAIT_SHOWN_NS", 0)

    async with Cluster("bank", kinds=[Payer], extensions=[Tracing(traces)]) as cluster:
        ada, bob = cluster.grain(Payer, "ada"), cluster.grain(Payer, "bob")
        await asyncio.gather(ada.balance(), bob.balance())
        calls = asyncio.gather(bob.wait_for_signal(), ada.pay(bob, 1) if is_argument else ada.pay_by_name("bob"))
        await until(lambda: cluster._hosted["payer"].active["bob"].box)
        Payer.signal.set()
        await calls

    spans = exporter.get_finished_spans()
    trace = next(span.context.trace_id for span in spans if span.name.startswith("payer/pay"))
    assert any(
        one.name == "wait" and one.context.trace_id == trace and "bob" in one.attributes.values() for one in spans
    )


class Ledger(Grain, transactional=True):
    async def run(self, statement: str) -> int | None:
        async with transaction(self) as tx:
            return await (await tx.connection()).fetchval(statement)

    async def run_in(self, other: Ledger, statement: str) -> int | None:
        return await other.run(statement)

    @transaction(across=True)
    async def run_across(self, other: Ledger, statement: str) -> int | None:
        return await other.run(statement)


async def test_the_sql_of_a_directly_called_grain_can_only_read(postgres_url):
    await skip_quarantine(postgres_url, "ledgers")
    async with Cluster("ledgers", kinds=[Ledger], postgres=postgres_url) as cluster:
        first, second = cluster.grain(Ledger, "1"), cluster.grain(Ledger, "2")
        await first.run("CREATE TABLE entries (number int)")
        with pytest.raises(GrainError, match="across=True"):
            await first.run_in(second, "INSERT INTO entries VALUES (1)")
        with pytest.raises(GrainError, match="Run these statements in the method that has started"):
            await first.run_across(second, "INSERT INTO entries VALUES (1)")
        await asyncio.gather(*(second.run("INSERT INTO entries VALUES (2)") for _ in range(10)))

        assert await first.run_in(second, "SELECT sum(number) FROM entries") == 20


class Menu(Grain, transactional=True):
    prices = StateMap(str, int)

    async def offer(self, dish: str, price: int) -> None:
        await self.prices.put(dish, price)

    @readonly
    async def price_of(self, dish: str) -> int | None:
        return await self.prices.get(dish)

    @transaction(across=True)
    async def ask(self, other: str, dish: str) -> int | None:
        return await self.context.grain(Menu, other).price_of(dish)


async def test_a_shared_grain_reads_its_map_from_postgres(postgres_url):
    await skip_quarantine(postgres_url, "menus")
    async with Cluster("menus", kinds=[Menu], postgres=postgres_url) as cluster:
        await cluster.grain(Menu, "cafe").offer("tea", 3)

        assert await cluster.grain(Menu, "guide").ask("cafe", "tea") == 3


class Checkout(Grain):
    @transaction(across=True)
    async def buy(self, order: int, price: int, payee: Wallet, late_payee: str = "") -> None:
        await self.context.grain(Wallet, "event").balance()
        await self.context.grain(Wallet, "buyer").add(-price)
        async with transaction(self) as tx:
            await (await tx.connection()).execute("INSERT INTO orders VALUES ($1)", order)
        await payee.add(price)
        if late_payee:
            await self.context.grain(Wallet, late_payee).add(1)


@pytest.mark.parametrize("checked", ["NOT DEFERRABLE", "INITIALLY DEFERRED"])
async def test_the_sql_of_the_method_commits_with_all_participants(postgres_url, checked):
    name = checked[0].lower()
    await skip_quarantine(postgres_url, name)
    for is_restart in (False, True):
        async with Cluster(name, kinds=[Ledger, Checkout, Wallet], postgres=postgres_url) as cluster:
            ledger, shop = cluster.grain(Ledger, "1"), cluster.grain(Wallet, "shop")
            checkout = cluster.grain(Checkout, "1")
            if not is_restart:
                await ledger.run("DROP TABLE IF EXISTS orders")
                await ledger.run(f"CREATE TABLE orders (number int UNIQUE {checked})")
                await checkout.buy(1, 30, shop)
                with pytest.raises(GrainError, match="unique"):
                    await checkout.buy(1, 30, shop)
                with pytest.raises(GrainError, match="too few"):
                    await checkout.buy(2, -200, shop)
                for late_payee in ("stranger", "event"):
                    with pytest.raises(GrainError, match=r"after `connection\(\)`.* Make this call first"):
                        await checkout.buy(4, 1, shop, late_payee)
            await cluster.grain(Checkout, "1", idempotency_key="k").buy(8, 5, shop)

            assert await ledger.run("SELECT sum(number) FROM orders") == 9
            assert [await cluster.grain(Wallet, name).balance() for name in ("buyer", "shop")] == [65, 135]


@pytest.mark.parametrize("fault", ["pg_terminate_backend", "pg_cancel_backend"])
async def test_a_resend_is_applied_once_after_the_sql_commit_was_interrupted(postgres_url, fault):
    """An open transaction with the same order number makes the COMMIT wait."""
    interrupt = f"SELECT {fault}(pid) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"
    await skip_quarantine(postgres_url, fault)
    async with (
        asyncpg.create_pool(postgres_url, min_size=2) as database,
        database.acquire() as rival,
        Cluster(fault, kinds=[Checkout, Wallet], postgres=postgres_url) as cluster,
    ):
        await database.execute("DROP TABLE IF EXISTS orders; CREATE TABLE orders (n int UNIQUE INITIALLY DEFERRED)")
        await rival.execute("BEGIN; INSERT INTO orders VALUES (1)")
        buyer, shop = cluster.grain(Wallet, "buyer"), cluster.grain(Wallet, "shop")
        checkout = cluster.grain(Checkout, "1", idempotency_key="k")
        buying = asyncio.ensure_future(checkout.buy(1, 30, shop))
        await until(lambda: database.fetchval(interrupt))
        with pytest.raises(GrainError) as raised:
            await buying
        await rival.execute("ROLLBACK")

        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert (await buyer.balance(), await shop.balance()) == (100, 100)
        for _ in range(2):
            await checkout.buy(1, 30, shop)
        assert (await buyer.balance(), await shop.balance()) == (70, 130)
        assert await database.fetchval("SELECT count(*) FROM orders") == 1


class Clock(Grain, transactional=True):
    lateness = State(timedelta)
    deadline = State(datetime)

    async def start(self) -> datetime:
        self.deadline.value = self.context.now() + timedelta(days=3)
        await self.reminders.set("flag", self.flag, at=self.deadline.value)
        return self.context.now()

    async def flag(self) -> None:
        self.lateness.value = self.context.now() - self.deadline.value

    @readonly
    async def read(self) -> timedelta | None:
        return self.lateness.value


@pytest.mark.parametrize("on_postgres", [False, True])
async def test_now_is_the_time_of_reminders(postgres_url, on_postgres):
    await skip_quarantine(postgres_url, "clocks")
    database = {"postgres": postgres_url} if on_postgres else {}
    async with Cluster("clocks", kinds=[Clock], **database) as cluster:
        clock, before = cluster.grain(Clock, "1"), datetime.now(UTC)
        assert abs(await clock.start() - before) < timedelta(minutes=1)

        await cluster.pass_time(timedelta(days=4))
        assert timedelta(0) <= await clock.read() < timedelta(minutes=1)
