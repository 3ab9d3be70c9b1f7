"""Outbox calls are persisted, and retried until they succeed."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial, wraps
from typing import Any

import pytest
from pydantic import SecretStr

from dbgrains import Cluster, Grain, transaction
from dbgrains.core.grains.grain import oneway, reentrant
from dbgrains.errors import (
    ClusterNotRunningError,
    ConfigError,
    GrainError,
    Outcome,
    OverloadedError,
    ReminderOutdatedError,
    SerializationError,
    StorageUnavailableError,
)
from dbgrains.jobs.queue import capacity
from dbgrains.jobs.queue.calls import headers_for
from dbgrains.jobs.queue.messages import REMINDERS_ID, CallReminded, GiveUpReminder
from dbgrains.jobs.queue.rules import Progress
from dbgrains.jobs.queue.service import ReminderService
from dbgrains.state.value import State
from tests.support.waiting import until

SECOND = timedelta(seconds=1)

SEEN: list[Any] = []


class Account(Grain, transactional=False):
    balance = State(int, default=100)

    async def send(self, to: Account, amount: int, *, fails: bool = False) -> None:
        async with transaction(self):
            await self.outbox.call(to.receive_money, amount)
            await self.balance.save(self.balance.value - amount)
            if fails:
                raise GrainError("changed its mind")

    @transaction
    async def receive_money(self, amount: int) -> int:
        """Add an amount."""
        await self.balance.save(self.balance.value + amount)
        return amount

    @reentrant
    async def has(self) -> int:
        return self.balance.value

    async def receive_through_another(self, amount: int) -> None:
        await self.receive_money(amount)
        if len(SEEN) < 2:
            SEEN.append(amount)
            raise GrainError("failed after it")

    async def ask_for_a_gift(self, after: timedelta) -> None:
        await self.reminders.set("gift", self.take_gift, after=after, attempts=3)

    @transaction
    async def take_gift(self) -> None:
        await self.balance.save(self.balance.value + 1)

    async def names(self) -> list[str]:
        return [one.name for one in await self.reminders.list()]


class Journal(Grain):
    """Declares no state."""

    async def note(self, what: str, *, more: int = 0) -> None:
        SEEN.append((self.context.identity, what, more))

    async def keep(self, lines: list[str]) -> None:
        SEEN.append(lines)

    async def begin(self, count: int) -> None:
        for number in range(count):
            await self.outbox.call(self.context.grain(Journal, "other").note, str(number))

    async def go_on(self) -> None:
        SEEN.append("again")
        await self.outbox.call(self.go_on)

    async def begin_own(self, what: str) -> None:
        await self.outbox.call(self.note, what, more=2)

    async def begin_wrong(self, which: str) -> None:
        await self.outbox.call({"private": self._hidden, "other": Journal().note}[which], "x")  # type: ignore[arg-type]

    async def _hidden(self, what: str) -> None: ...

    @oneway
    async def tell(self) -> None: ...

    async def stream(self) -> AsyncIterator[int]:
        yield 1


class Letter(Grain):
    """Has the name for something else."""

    def __init__(self) -> None:
        self.outbox: list[str] = []  # type: ignore[assignment]

    async def write(self, text: str) -> None:
        self.outbox.append(text)
        await self.context.outbox.call(self.sent)

    async def sent(self) -> None:
        SEEN.append(self.outbox)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    SEEN.clear()
    async with Cluster("test", kinds=[Account, Journal, Letter]) as cluster:
        yield cluster


async def balances(cluster: Cluster) -> list[int]:
    return [await cluster.grain(Account, name).has() for name in ("ada", "bob")]


async def test_call_runs_only_if_committed(cluster: Cluster):
    ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")

    await ada.send(bob, 30)
    with pytest.raises(GrainError, match="its mind"):
        await ada.send(bob, 5, fails=True)
    assert await ada.names() == [], "a call is no reminder"
    await cluster.reminders.pass_time(SECOND)

    assert await balances(cluster) == [70, 130]


async def test_arguments_are_captured_at_call(cluster: Cluster):
    other, lines, storing = cluster.grain(Journal, "other"), ["a"], []

    for store in (cluster.outbox.call, partial(cluster.outbox.call_later, SECOND)):
        storing.append(asyncio.create_task(store(other.keep, lines)))
        lines.append("b")
    await asyncio.gather(*storing)
    await cluster.reminders.pass_time(SECOND)

    assert SEEN == [["a"], ["a", "b"]]


async def test_call_runs_when_due(cluster: Cluster):
    ada = cluster.grain(Journal, "ada")
    await cluster.outbox.call_later(timedelta(hours=2), ada.note, "later", more=1)
    await cluster.outbox.call_at(datetime.now(UTC) + timedelta(hours=1), ada.note, what="at")
    await cluster.outbox.call(ada.note, "now")
    await ada.begin_own("own")

    seen = []
    for hours in (0.5, 1, 1):
        await cluster.reminders.pass_time(timedelta(hours=hours))
        seen.append(list(SEEN))
        SEEN.clear()

    assert seen == [[("ada", "now", 0), ("ada", "own", 2)], [("ada", "at", 0)], [("ada", "later", 1)]]


async def test_calls_start_in_order(cluster: Cluster):
    await cluster.grain(Journal, "ada").begin(300)
    await cluster.reminders.pass_time(SECOND)

    assert [what for _, what, _ in SEEN] == [str(number) for number in range(300)]


@pytest.mark.slow
async def test_operator_stops_self_scheduling_job(cluster: Cluster):
    cluster.system.registry.add("asked", ReminderService(cluster.reminders._runtime, cluster.reminders._runtime.health))
    await cluster.grain(Journal, "ada").go_on()
    await until(lambda: len(SEEN) > 5)

    asked = GiveUpReminder("journal", "ada", "journal/ada.go_on")
    answer = await cluster.system.root.request_async(cluster.system.pid_of("asked"), asked)

    assert answer.found
    assert await cluster.reminders.store.of_grain("journal/ada") == []


async def test_class_may_shadow_outbox_attribute(cluster: Cluster):
    await cluster.grain(Letter, "x").write("hello")
    await cluster.reminders.pass_time(SECOND)

    assert SEEN == [["hello"]]


async def test_invalid_call_is_rejected_early(cluster: Cluster):
    ada: Any = cluster.grain(Journal, "ada")
    outbox: Any = cluster.outbox
    wrong: list[tuple[Any, tuple[Any, ...], type[Exception], str]] = [
        (outbox.call, (print,), ConfigError, "expected a method of a grain"),
        (outbox.call, (ada.stream,), ConfigError, "a stream or @oneway"),
        (outbox.call, (ada.tell,), ConfigError, "a stream or @oneway"),
        (outbox.call, (cluster.grain(Journal, "ada", idempotency_key="k").note, "x"), ConfigError, "idempotency_key"),
        (outbox.call, (ada.note,), TypeError, "what"),
        (outbox.call, (ada.note, 5), SerializationError, "'what'"),
        (outbox.call, (ada.note, "x" * 300_000), ConfigError, "300,0.. bytes"),
        (outbox.call_later, ("5", ada.note, "x"), ConfigError, "expected a timedelta"),
        (outbox.call_later, (-SECOND, ada.note, "x"), ConfigError, "a time from now"),
        (outbox.call_at, (datetime(2030, 1, 1), ada.note, "x"), ConfigError, "no time zone"),
    ]

    for store, arguments, error, text in wrong:
        with pytest.raises(error, match=text):
            await store(*arguments)
    for which, text in (("private", "'_hidden' can't be called"), ("other", "'Journal' object has no attribute")):
        with pytest.raises(GrainError, match=text):
            await ada.begin_wrong(which)

    assert cluster.reminders.store.table.entries == {}  # type: ignore[attr-defined]


async def test_calls_per_grain_are_limited(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(capacity, "STORED_MAX", 40)
    monkeypatch.setattr(capacity, "JOBS_PER_COUNT", 1)
    ada = cluster.grain(Journal, "ada")

    with pytest.raises(OverloadedError, match=r"outbox of journal/ada: 20 jobs for journal/ada are pending"):
        for _ in range(30):
            await cluster.outbox.call_later(SECOND, ada.note, "x")
    await cluster.outbox.call(cluster.grain(Journal, "bob").note, "another one")
    await cluster.reminders.pass_time(SECOND)
    await cluster.outbox.call(ada.note, "there is room again")


async def test_duplicate_of_transaction_applies_once(cluster: Cluster):
    """Such a duplicate is sent when the queue's member has not received the method's response."""
    system, bob = cluster.system, cluster.grain(Account, "bob")
    await cluster.grain(Account, "ada").send(bob, 30)
    await cluster.outbox.call(bob.receive_money, 5)
    calls = []
    for stored in cluster.reminders.store.table.entries.values():  # type: ignore[attr-defined]
        plan = stored.read()[0]
        headers = headers_for(stored, Progress(), plan.call)
        calls.append(CallReminded("account", "bob", plan.method, stored.due_us, 5.0, headers, plan.call))

    outcomes = []
    for call in calls * 2:
        try:
            await system.root.request_async(system.pid_of(REMINDERS_ID), call)
        except GrainError as error:
            outcomes.append(error.type_name)
    await cluster.reminders.pass_time(SECOND)

    assert set(outcomes) == {ReminderOutdatedError.__name__}
    assert await balances(cluster) == [70, 135]
    assert cluster.reminders.store.table.entries == {}  # type: ignore[attr-defined]


async def test_transaction_acks_only_its_own_call(cluster: Cluster):
    await cluster.outbox.call(cluster.grain(Account, "bob").receive_through_another, 1)
    await cluster.reminders.pass_time(timedelta(minutes=1))

    assert await balances(cluster) == [100, 103], "the outer method has failed twice, and saved each time"


async def test_transactional_method_completes_reminder(cluster: Cluster):
    ada = cluster.grain(Account, "ada")
    await ada.ask_for_a_gift(SECOND)
    await cluster.reminders.pass_time(timedelta(minutes=1))

    assert (await ada.names(), await ada.has()) == ([], 101)


async def test_transactional_method_is_directly_callable(cluster: Cluster):
    assert await cluster.grain(Account, "ada").receive_money(1) == 1
    assert await cluster.grain(Account, "ada").has() == 101
    assert Account.receive_money.__doc__ == "Add an amount."


class Transfer(Grain, kind="transfer"):
    async def move(self, giver: str, taker: str = "nobody") -> None:
        SEEN.append((giver, taker))


class Turned(Grain, kind="transfer"):
    async def move(self, taker: str, giver: str) -> None:
        SEEN.append("confused")


class WithoutGiver(Grain, kind="transfer"):
    async def move(self, taker: str = "nobody") -> None:
        SEEN.append("confused")


class WithoutAnswer(Grain, kind="transfer"):
    @oneway
    async def move(self, giver: str, taker: str = "nobody") -> None:
        SEEN.append("nobody hears of an error")


@pytest.mark.parametrize(
    ("changed", "given", "text"),
    [
        (Turned, ["ada", "bob"], "'giver' is now in another position: (taker, giver)"),
        (WithoutGiver, ["ada"], "'taker' is now in another position: (taker)"),
        (WithoutAnswer, ["ada"], "now a stream or @oneway"),
    ],
)
async def test_changed_parameters_are_not_mixed_up(changed: type[Grain], given: list[str], text: str):
    SEEN.clear()
    async with Cluster("one", kinds=[Transfer]) as one:
        await one.outbox.call_later(SECOND, one.grain(Transfer, "x").move, *given)
        [stored] = one.reminders.store.table.entries.values()  # type: ignore[attr-defined]
    async with Cluster("two", kinds=[changed]) as two:
        store = two.reminders.store
        await store.set(stored.grain, stored.name, stored.plan, due_us=None, delay_us=0, keep=False)
        two.reminders._runtime.waker.wake_if_inactive(stored.grain)
        await two.reminders.pass_time(timedelta(days=1))
        [kept] = await store.of_grain(stored.grain)

    assert SEEN == []
    assert kept.read()[1].failed
    assert text in kept.read()[1].error


async def test_unhosted_kind_waits_and_warns(caplog):
    async with Cluster("test", kinds=[Journal]) as cluster:
        await cluster.outbox.call(cluster.grain(Account, "ada").receive_money, 5)

        await until(lambda: "job waits for a member that hosts its kind" in caplog.text)
        assert len(await cluster.reminders.store.of_grain("account/ada")) == 1


class Friend(Grain):
    async def ask(self, other: Friend) -> None:
        await self.outbox.call(other.greet, self, {other})
        await self.outbox.call(self.greet, other, set())

    async def greet(self, sender: Friend, guests: set[Friend]) -> None:
        SEEN.append((await self.name(), sender.cluster_identity.identity, [await guest.name() for guest in guests]))

    @reentrant
    async def name(self) -> str:
        return self.context.identity


async def test_arguments_may_be_grain_references():
    SEEN.clear()
    async with Cluster("friends", kinds=[Friend, Account]) as cluster:
        ada, bob = cluster.grain(Friend, "ada"), cluster.grain(Friend, "bob")

        await cluster.outbox.call(ada.ask, bob)
        await cluster.reminders.pass_time(SECOND)

        assert sorted(SEEN) == [("ada", "bob", []), ("bob", "ada", ["bob"])]
        with pytest.raises(SerializationError, match="of kind 'friend', got one of kind 'account'"):
            await cluster.outbox.call(ada.ask, cluster.grain(Account, "eve"))  # type: ignore[arg-type]


@pytest.mark.parametrize(("was_sent", "outcome"), [(True, Outcome.MAY_HAVE_RUN), (False, Outcome.NOT_STARTED)])
async def test_unconfirmed_call_may_be_stored(monkeypatch, was_sent, outcome):
    async def fail(*_, **__):
        error = StorageUnavailableError("no answer")
        error.was_sent = was_sent
        raise error

    async with Cluster("bank", kinds=[Account]) as cluster:
        monkeypatch.setattr(type(cluster.reminders.store), "set", fail)

        with pytest.raises(StorageUnavailableError) as raised:
            await cluster.outbox.call(cluster.grain(Account, "ann").receive_money, 1)

    assert raised.value.outcome is outcome


class Alarm(Grain):
    async def set(self) -> None:
        await self.reminders.set("ring", self.ring, after=SECOND)

    async def cancel(self) -> None:
        await self.reminders.cancel("ring")

    async def ring(self) -> None: ...


@pytest.mark.parametrize("verb", ["set", "cancel"])
@pytest.mark.parametrize(("was_sent", "outcome"), [(True, Outcome.MAY_HAVE_RUN), (False, Outcome.RAN)])
async def test_unconfirmed_reminder_is_not_retryable(monkeypatch, verb, was_sent, outcome):
    async def fail(*_, **__):
        error = StorageUnavailableError("no answer")
        error.was_sent = was_sent
        raise error

    async with Cluster("home", kinds=[Alarm]) as cluster:
        monkeypatch.setattr(type(cluster.reminders.store), verb, fail)

        with pytest.raises(GrainError) as raised:
            await getattr(cluster.grain(Alarm, "bed"), verb)()

    assert (raised.value.outcome, raised.value.retryable) == (outcome, not was_sent)


async def test_stopped_cluster_rejects_calls():
    async with Cluster("bank", kinds=[Account]) as cluster:
        outbox, account = cluster.outbox, cluster.grain(Account, "ada")

    with pytest.raises(ClusterNotRunningError, match="no call was stored"):
        await outbox.call(account.receive_money, 1)


async def test_wrapper_runs_instead_of_wrapped():
    def in_cents(method):
        @wraps(method)
        async def wrapper(self, amount: int = 2) -> None:
            await method(self, 100 * amount)

        return wrapper

    class Till(Grain):
        async def add_cents(self, amount: int = 2) -> None:
            SEEN.append(amount)

        add_euros = in_cents(add_cents)
        _hidden = in_cents(add_cents)

        async def plan(self) -> None:
            with pytest.raises(ConfigError, match="'_hidden' can't be called"):
                await self.outbox.call(self._hidden, 5)
            await self.outbox.call(self.add_euros, 5)
            await self.reminders.set("later", self.add_euros, after=SECOND)

    SEEN.clear()
    async with Cluster("test", kinds=[Till]) as cluster:
        await cluster.grain(Till, "one").plan()
        await cluster.reminders.pass_time(2 * SECOND)

    assert SEEN == [500, 200]


async def test_alias_does_not_run_override():
    class Order(Grain):
        async def ship(self) -> None:
            SEEN.append("now")

    class Delayed(Order):
        ship_now = Order.ship

        async def ship(self) -> None:
            SEEN.append("later")
            await self.outbox.call_later(SECOND, self.ship_now)

    SEEN.clear()
    async with Cluster("test", kinds=[Delayed]) as cluster:
        await cluster.grain(Delayed, "one").ship()
        await cluster.reminders.pass_time(3 * SECOND)

    assert SEEN == ["later", "now"]


@dataclass
class Payment:
    card: SecretStr

    def __str__(self) -> str:
        return f"pay:{self.card}"


@pytest.mark.parametrize(
    "key", [SecretStr("one"), ("a", SecretStr("one")), Payment(SecretStr("one")), object(), (n for n in "ab")]
)
async def test_ambiguous_key_object_is_rejected(cluster: Cluster, key):
    with pytest.raises(TypeError, match="must be str"):
        cluster.grain(Journal, "ada", idempotency_key=key)
