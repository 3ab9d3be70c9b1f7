"""Statements that the guides make about their examples, beyond the printed output."""

import asyncio
import sys
from contextlib import closing
from decimal import Decimal

import pytest
from fastapi.testclient import TestClient

from dbgrains import (
    ActorFailedError,
    ActorSystem,
    Cluster,
    Grain,
    GrainError,
    Outcome,
    Props,
    State,
    StorageUnavailableError,
    transaction,
)
from dbgrains.testing import Simulation, Stage, cluster_of
from tests.architecture.pages import definitions, empty_module, examples
from tests.architecture.source import ROOT


def source_of(guide, containing):
    return "\n".join(each.text for each in examples(ROOT / "docs" / "guides" / guide) if containing in each.text)


@pytest.fixture
def names(monkeypatch):
    module = empty_module("guide")
    monkeypatch.setitem(sys.modules, "guide", module)
    exec("from dbgrains import Grain, State", vars(module))
    return vars(module)


def with_session(app, user):
    """The application behind a middleware that has logged in `user`."""

    async def middleware(scope, receive, send):
        await app(scope | {"session": {"user": user} if user else {}}, receive, send)

    return middleware


@pytest.mark.parametrize(("user", "status"), [(None, 401), ("customer", 401), ("ada", 200)])
def test_dashboard_admits_only_staff(names, user, status):
    exec(source_of("../operations/observability.md", "login="), names)

    with TestClient(with_session(names["app"], user), "https://shop.example") as client:
        assert client.get("/dashboard/api/cluster").status_code == status


@pytest.mark.parametrize(("user", "status"), [(None, 401), ("customer", 403), ("ada", 200)])
def test_protected_gateway_admits_only_staff(names, user, status):
    exec(source_of("gateway.md", "kinds=[Cart]"), names)
    names["app"].mount("/protected", names["protected"])

    with TestClient(with_session(names["app"], user)) as client:
        assert client.post("/protected/cart/ada/add", json={"sku": "tea"}).status_code == status
        assert client.get("/protected/openapi.json").status_code == status


def test_retried_save_is_applied_once():
    class Meter(Grain, transactional=False):
        total = State(int, default=0)

        async def add(self, amount: int) -> None:
            total = self.total.value + amount
            try:
                await self.total.save(total)
            except StorageUnavailableError:
                await self.total.save(total)

        async def read(self) -> int:
            return self.total.value

    async def lose_first_reply(sim):
        def writes():
            return sum(operation == "write" for _, operation in member.link.calls)

        await sim.open_database()
        member = await sim.add_member("one")
        meter = member.cluster.grain(Meter, "hall")
        member.link.deaf_to.add("write")
        adding = member.spawn(meter.add(5))
        await sim.until(lambda: sim.primary.last_saved)
        member.link.heal()
        await sim.until(adding.done)
        adding.result()
        return writes(), await member.process.run(meter.read())

    assert Simulation(Stage(kinds=lambda sim: [Meter])).run(lose_first_reply) == (2, 5)


@pytest.mark.parametrize(("key", "balance"), [(None, 40), ("order-17", 70)])
def test_payment_retried_after_a_stall(names, key, balance):
    exec(source_of("state.md", "class Wallet"), names)
    kind = names["Wallet"]

    async def pay_twice(sim):
        await sim.open_database()
        member = await sim.add_member("one")
        await member.process.run(member.cluster.grain(kind, "ada").pay(0))  # activates the grain
        wallet = member.cluster.grain(kind, "ada", idempotency_key=key)
        sim.primary.stall()
        with pytest.raises(GrainError) as raised:
            await member.process.run(wallet.pay(30))
        sim.primary.resume()
        return raised.value.outcome, await member.process.run(wallet.pay(30))

    assert Simulation(Stage(kinds=lambda sim: [kind])).run(pay_twice) == (Outcome.MAY_HAVE_RUN, balance)


async def test_each_member_uses_its_own_worker(names):
    exec(source_of("recipes.md", "class Tokenizer"), names)
    hosts = {}

    async def on_started(self):
        hosts[self.context.identity] = self.context.cluster.member_id

    names["Tokenizer"].on_started = on_started
    documents = names["Document"].kind(member_strategy=names["LocalAffinityStrategy"]())
    async with cluster_of(3, kinds=[documents, names["tokenizers"]]) as cluster:
        for number, member in enumerate(cluster.members):
            await member.grain(names["Document"], str(number)).count_words("tea")

        assert hosts == {member.member_id: member.member_id for member in cluster.members}


@pytest.mark.gate
async def test_client_calls_through_the_interface(names, monkeypatch):
    monkeypatch.setitem(sys.modules, "bank_api", sys.modules["guide"])
    exec(source_of("recipes.md", 'kind="account"'), names)

    async with cluster_of(1, kinds=[names["StoredAccount"]], client=True) as cluster:
        account = cluster.client.grain(names["Account"], "ada")
        await account.pay(70)

        with pytest.raises(names["InsufficientFunds"]):
            await account.pay(70)
        assert await account.balance() == 30


async def test_cache_loads_once(names, capsys):
    exec("import time\n" + source_of("recipes.md", "class Price"), names)

    async with Cluster("shop", kinds=[names["Price"]]) as cluster:
        await asyncio.gather(*(cluster.grain(names["Price"], "tea").get() for _ in range(100)))

    assert capsys.readouterr().out == "loading tea\n"


async def test_provider_injects_the_price_list():
    page = definitions(ROOT / "docs/guides/grains.md")

    async with Cluster("shop", kinds=[page.products]) as cluster:
        assert await cluster.grain(page.Product, "tea").price() == Decimal("2.50")


async def test_actor_responds_later():
    page = definitions(ROOT / "docs/guides/actors.md")

    async with ActorSystem("demo") as system:
        fetcher = system.root.spawn(Props.from_producer(page.Fetcher))
        assert await system.root.request_async(fetcher, "/") == "contents of /"


async def test_own_database_rejects_an_older_token():
    page = definitions(ROOT / "docs/explanation/leases.md")

    with closing(page.db) as db:
        async with Cluster("shop", kinds=[page.Stock]) as cluster:
            tea = cluster.grain(page.Stock, "tea")
            await tea.add(3)
            db.execute("UPDATE stock SET token = token + 1")

            with pytest.raises(GrainError, match="newer activation"):
                await tea.add(5)
        assert db.execute("SELECT count FROM stock").fetchone() == (3,)


async def test_only_the_saved_change_of_a_login_is_stored():
    page = definitions(ROOT / "docs/guides/state.md")

    class Login(page.Login, kind="login"):
        async def count(self) -> int:
            return self.failures.value

    async with Cluster("shop", kinds=[Login]) as cluster:
        login = cluster.grain(Login, "ada")
        with pytest.raises(GrainError, match="wrong password"):
            await login.reject()
        with pytest.raises(GrainError, match="StateError"):
            await login.reset()

        assert await login.count() == 1


async def test_deleted_user_frees_its_name():
    page = definitions(ROOT / "docs/guides/across.md")

    class User(page.User, kind="user"):
        @transaction(across=True)
        async def delete(self, name: page.Name) -> None:
            await name.release()
            await self.forget()

    async with Cluster("forum", kinds=[User, page.Name]) as cluster:
        await cluster.grain(User, "1").rename("owl")
        await cluster.grain(User, "1").delete(cluster.grain(page.Name, "owl"))

        await cluster.grain(User, "2").rename("owl")


async def test_readme_payment_changes_both_accounts_or_neither():
    page = definitions(ROOT / "README.md")

    async with Cluster("bank", kinds=[page.Account]) as cluster:
        ada = cluster.grain(page.Account, "ada")
        with pytest.raises(GrainError, match="insufficient funds"):
            await ada.pay_rent(101)

        assert await ada.pay_rent(100) == (0, 200)


async def test_each_vote_of_a_group_sees_the_earlier_ones():
    page = definitions(ROOT / "docs/guides/recipes.md")

    async with Cluster("polls", kinds=[page.Poll]) as cluster:
        poll = cluster.grain(page.Poll, "lunch")
        assert await asyncio.gather(*(poll.vote() for _ in range(5))) == [1, 2, 3, 4, 5]


async def test_call_filter_audits_and_rejects(capsys):
    page = definitions(ROOT / "docs/guides/recipes.md")

    async with page.audited as cluster:
        await cluster.grain(page.RateLimit, "ada").take()
        with pytest.raises(GrainError, match="confidential"):
            await cluster.grain(page.RateLimit, "payroll").take()

    assert capsys.readouterr().out == "calling rate_limit\nfinished rate_limit.take\ncalling rate_limit\n"


async def test_importer_continues_after_invalid_input():
    page = definitions(ROOT / "docs/guides/actors.md")

    async with ActorSystem("demo") as system:
        importer = system.root.spawn(page.props)
        with pytest.raises(ActorFailedError, match="ValueError"):
            await system.root.request_async(importer, "seven")

        assert await system.root.request_async(importer, "7") == 7


async def test_long_lived_producer_publishes_when_it_closes():
    page = definitions(ROOT / "docs/guides/pubsub.md")

    async with Cluster("editor") as cluster:
        producer = cluster.batching_producer("presence", page.config)
        sent = producer.produce("ada is typing")
        await producer.aclose()

        assert await sent == 1


async def test_tenants_emails_keep_their_rate():
    page = definitions(ROOT / "docs/guides/jobs.md")

    async with Cluster("shop", kinds=[page.Mailer]) as cluster:
        for _ in range(60):
            await page.notify(cluster, "acme", "ada")

        await cluster.pass_time(1)
        assert await cluster.reminders.store.count("mailer/ada") > 0
        await cluster.pass_time(12)
        assert await cluster.reminders.store.count("mailer/ada") == 0


async def test_welcome_job_can_be_cancelled():
    page = definitions(ROOT / "docs/guides/jobs.md")

    async with Cluster("shop", kinds=[page.Mailer]) as cluster:
        job = await page.welcome(cluster, "ada")

        assert await cluster.outbox.status(job) == "pending"
        assert await cluster.outbox.cancel(job)
