"""Reminders as grains use them, in the memory of one process."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any, ClassVar

import pytest

from dbgrains import Cluster, Grain
from dbgrains.core.grains.grain import oneway, reentrant
from dbgrains.errors import ConfigError, GrainError
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import GiveUpReminder, ListReminders, RetryReminder
from dbgrains.jobs.queue.service import ReminderService
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.outbox.extension import Reminders

DAY = timedelta(days=1)

CALLS: list[tuple[str, str, datetime]] = []
"""Identity, method and due time of each call."""


class Booking(Grain):
    """Sets reminders as its callers want, and notes when it is called."""

    failures = 0

    async def remind(
        self, name: str, every_s: float = 0, after_s: float = 0, options: dict[str, str] | None = None
    ) -> None:
        given: dict[str, Any] = {}
        for key, value in (options or {}).items():
            given[key] = eval(value, globals(), {"self": self})
        if every_s:
            given["every"] = timedelta(seconds=every_s)
        if after_s:
            given["after"] = timedelta(seconds=after_s)
        method = given.pop("method", self.expire)
        await self.reminders.set(name, method, *given.pop("more", ()), **given)

    async def cancel(self, name: str) -> bool:
        return await self.reminders.cancel(name)

    async def reminders_now(self) -> list[tuple[str, int, str, bool]]:
        return [(one.name, one.attempts, one.error, one.failed) for one in await self.reminders.list()]

    async def next_due(self) -> list[datetime]:
        return [one.due for one in await self.reminders.list()]

    async def expire(self, due: datetime) -> None:
        CALLS.append((self.context.identity, "expire", due))

    async def without_due(self) -> None:
        CALLS.append((self.context.identity, "without_due", datetime.now(UTC)))

    async def fail(self, due: datetime) -> None:
        CALLS.append((self.context.identity, "fail", due))
        if Booking.failures > 0:
            Booking.failures -= 1
            raise GrainError("the bank is closed")

    async def count(self, number: int) -> None: ...

    async def at_text(self, due: str) -> None: ...

    @oneway
    async def tell(self) -> None: ...

    @reentrant
    async def beside(self) -> None: ...


@pytest.fixture
async def reminders() -> AsyncIterator[Reminders]:
    CALLS.clear()
    Booking.failures = 0
    found = Reminders()
    cluster = Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Booking], extensions=[found])
    async with cluster:
        yield found


def booking(reminders: Reminders, identity: str = "7") -> Booking:
    return reminders._runtime.cluster.grain(Booking, identity)


async def test_fires_after_thirty_days(reminders: Reminders):
    began = datetime.fromtimestamp(reminders.store.now_us // 1000 / 1000, UTC)
    await booking(reminders).remind("expire", after_s=30 * 86_400)

    await reminders.pass_time(30 * DAY - timedelta(minutes=1))
    assert CALLS == []
    await reminders.pass_time(timedelta(minutes=1))

    assert [(identity, method) for identity, method, _ in CALLS] == [("7", "expire")]
    assert timedelta(0) <= CALLS[0][2] - began - 30 * DAY < timedelta(minutes=1)
    assert await booking(reminders).reminders_now() == []


async def test_distant_due_time_does_not_overflow(reminders: Reminders):
    await booking(reminders).remind("expire", after_s=100 * 365 * 86_400)

    await reminders.pass_time(99 * 365 * DAY)
    assert CALLS == []
    await reminders.pass_time(365 * DAY)

    assert len(CALLS) == 1


async def test_past_due_time_is_not_skipped(reminders: Reminders):
    options = {"at": "datetime.now(UTC) - timedelta(milliseconds=1)"}
    await booking(reminders).remind("r", every_s=182 * 86_400, options=options)

    await reminders.pass_time(timedelta(minutes=1))

    assert len(CALLS) == 1


async def test_recurring_reminder_keeps_interval(reminders: Reminders):
    await booking(reminders).remind("daily", every_s=86_400)

    await reminders.pass_time(30 * DAY + timedelta(hours=1))

    dues = [due for *_, due in CALLS]
    assert len(dues) == 30
    assert {later - earlier for earlier, later in pairwise(dues)} == {DAY}


async def test_set_on_activation_is_idempotent(reminders: Reminders):
    grain = booking(reminders)
    await grain.remind("daily", every_s=86_400)
    [due] = await grain.next_due()
    await reminders.pass_time(DAY / 2)

    await grain.remind("daily", every_s=86_400)
    assert await grain.next_due() == [due]

    await grain.remind("daily", every_s=86_400 * 2)
    assert await grain.next_due() != [due]
    await grain.remind("later", after_s=100)
    first = await grain.next_due()
    await reminders.pass_time(timedelta(seconds=50))
    await grain.remind("later", after_s=100)
    assert (await grain.next_due())[0] - first[0] >= timedelta(seconds=50)


async def test_cancelled_reminder_does_not_fire(reminders: Reminders):
    grain = booking(reminders)
    await grain.remind("expire", after_s=60)

    assert await grain.cancel("expire")
    assert not await grain.cancel("expire")
    await reminders.pass_time(DAY)

    assert CALLS == []


async def test_times_and_until_stop_recurrence(reminders: Reminders):
    await booking(reminders, "times").remind("r", every_s=3600, options={"times": "3"})
    await booking(reminders, "until").remind(
        "r", every_s=3600, options={"until": "datetime.now(UTC) + timedelta(hours=4, minutes=1)"}
    )

    await reminders.pass_time(2 * DAY)

    assert sorted(identity for identity, *_ in CALLS) == ["times"] * 3 + ["until"] * 4


async def test_retry_keeps_due_time(reminders: Reminders):
    Booking.failures = 3
    await booking(reminders).remind("r", after_s=60, options={"method": "self.fail"})

    await reminders.pass_time(timedelta(minutes=5))

    assert len(CALLS) == 4
    assert len({due for *_, due in CALLS}) == 1
    assert await booking(reminders).reminders_now() == []


async def test_exhausted_reminder_stays_failed(reminders: Reminders):
    Booking.failures = 3
    grain = booking(reminders)
    options = {"method": "self.fail", "attempts": "3", "times": "1"}
    await grain.remind("r", every_s=3600, options=options)

    await reminders.pass_time(10 * DAY)

    assert len(CALLS) == 3
    [(name, attempts, error, failed)] = await grain.reminders_now()
    assert (name, attempts, failed) == ("r", 3, True)
    assert "the bank is closed" in error
    await grain.remind("r", every_s=3600, options=options)
    await reminders.pass_time(timedelta(hours=1))
    assert len(CALLS) == 4


async def test_operator_lists_and_retries_failed(reminders: Reminders):
    Booking.failures = 1
    options = {"method": "self.fail", "attempts": "1", "times": "1"}
    await booking(reminders).remind("r", every_s=3600, options=options)
    await booking(reminders).remind("well", every_s=3600)
    service, ask = (
        ReminderService(reminders._runtime, reminders._runtime.health),
        reminders._runtime.cluster.system.root.request_async,
    )
    reminders._runtime.cluster.system.registry.add("asked", service)
    pid = reminders._runtime.cluster.system.pid_of("asked")
    await reminders.pass_time(timedelta(hours=1))
    CALLS.clear()

    listed = await ask(pid, ListReminders(0, failed=True))
    answers = [await ask(pid, RetryReminder("booking", "7", name)) for name in ("r", "well", "other")]
    await reminders.pass_time(timedelta(0))

    assert [(row.identity, row.name, row.failures, row.failed) for row in listed.rows] == [("7", "r", 1, True)]
    assert [answer.found for answer in answers] == [True, False, False]
    assert [method for _, method, _ in CALLS] == ["fail"]
    assert (await ask(pid, ListReminders(0, failed=True))).rows == []


async def test_drop_respects_if_failed(reminders: Reminders):
    for name in ("one", "two"):
        await booking(reminders).remind(name, every_s=3600)
    reminders._runtime.cluster.system.registry.add(
        "asked", ReminderService(reminders._runtime, reminders._runtime.health)
    )
    pid, ask = reminders._runtime.cluster.system.pid_of("asked"), reminders._runtime.cluster.system.root.request_async

    asked = [("one", True), ("one", False), ("one", False)]
    answers = [await ask(pid, GiveUpReminder("booking", "7", name, if_failed)) for name, if_failed in asked]

    assert [answer.found for answer in answers] == [False, True, False]
    assert [name for name, *_ in await booking(reminders).reminders_now()] == ["two"]


async def test_missed_due_time_policies():
    CALLS.clear()
    store = MemoryReminderStore()

    def cluster() -> Cluster:
        return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Booking], extensions=[Reminders(store)])

    async with cluster() as first:
        for missed in ("once", "all", "skip"):
            await first.grain(Booking, missed).remind("r", every_s=3600, options={"missed": repr(missed)})
    store.pass_time(round(9.5 * 3600 * 1_000_000))
    found = Reminders(store)
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Booking], extensions=[found]):
        await found.pass_time(timedelta(0))
        late = [identity for identity, *_ in CALLS]
        dues = [due for identity, _, due in CALLS if identity == "all"]
        await found.pass_time(timedelta(hours=1))

    assert sorted(late) == ["all"] * 9 + ["once"]
    assert dues == sorted(dues)
    assert sorted(identity for identity, *_ in CALLS) == ["all"] * 10 + ["once"] * 2 + ["skip"]


async def test_distant_reminder_fires_after_downtime():
    CALLS.clear()
    store, half_a_year = MemoryReminderStore(), 182 * DAY

    def cluster(reminders: Reminders) -> Cluster:
        return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Booking], extensions=[reminders])

    async with cluster(Reminders(store)) as first:
        await first.grain(Booking, "7").remind("r", every_s=half_a_year.total_seconds())
        [due] = await first.grain(Booking, "7").next_due()
    store.pass_time((half_a_year + timedelta(hours=9)) // timedelta(microseconds=1))
    found = Reminders(store)
    async with cluster(found) as second:
        await found.pass_time(timedelta(0))

        assert [called for *_, called in CALLS] == [due]
        assert await second.grain(Booking, "7").next_due() == [due + half_a_year]


async def test_set_while_deactivating_persists():
    CALLS.clear()
    store = MemoryReminderStore()

    class Leaving(Booking):
        async def on_stopping(self) -> None:
            await self.reminders.set("expire", self.expire, after=timedelta(hours=1))

    def cluster(reminders: Reminders) -> Cluster:
        return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Leaving], extensions=[reminders])

    async with cluster(Reminders(store)) as first:
        assert await first.grain(Leaving, "7").next_due() == []
    found = Reminders(store)
    async with cluster(found):
        await found.pass_time(timedelta(hours=1))

    assert [method for _, method, _ in CALLS] == ["expire"]


async def test_missing_method_keeps_reminder(caplog: pytest.LogCaptureFixture):
    CALLS.clear()
    store = MemoryReminderStore()

    class Renamed(Grain, kind="booking"):
        async def next_ones(self) -> list[tuple[str, int, str]]:
            return [(one.method, one.attempts, one.error) for one in await self.reminders.list()]

    def cluster(reminders: Reminders, kind: type[Grain]) -> Cluster:
        return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[kind], extensions=[reminders])

    async with cluster(Reminders(store), Booking) as before:
        await before.grain(Booking, "7").remind("r", after_s=3600)
    without = Reminders(store)
    async with cluster(without, Renamed) as new:
        await without.pass_time(DAY)
        [(method, attempts, error)] = await new.grain(Renamed, "7").next_ones()
    again = Reminders(store)
    async with cluster(again, Booking):
        await again.pass_time(timedelta(hours=2))

    assert (method, attempts) == ("expire", 0)
    assert "kind 'booking' has no method 'expire'" in error
    assert caplog.text.count("reminder without a method") == 1
    assert [method for _, method, _ in CALLS] == ["expire"]


async def test_job_whose_arguments_do_not_decode_is_logged_at_its_first_attempt(caplog):
    store = MemoryReminderStore()

    class Before(Grain, kind="mailer"):
        async def send(self, recipient: str) -> None: ...

    class After(Grain, kind="mailer"):
        async def send(self, recipient: int) -> None: ...

    async with Cluster("test", kinds=[Before], extensions=[Reminders(store)]) as cluster:
        await cluster.outbox.call_later(600, cluster.grain(Before, "7").send, "a secret")
    async with Cluster("test", kinds=[After], extensions=[Reminders(store)]) as cluster:
        await cluster.pass_time(600)

        assert caplog.text.count("job arguments cannot be decoded") == 1
    assert "recipient" in caplog.text
    assert "a secret" not in caplog.text


async def test_due_time_parameter_is_optional(reminders: Reminders):
    await booking(reminders).remind("r", after_s=1, options={"method": "self.without_due"})

    await reminders.pass_time(DAY)

    assert [method for _, method, _ in CALLS] == ["without_due"]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({}, "no time"),
        ({"every": "timedelta(milliseconds=1)"}, "at least 0:00:01"),
        ({"every": "timedelta(0)"}, "at least"),
        ({"every": "'30'"}, "expected a timedelta"),
        ({"after": "timedelta(seconds=-1)"}, "from now"),
        ({"after": "timedelta(days=100_000)"}, "until 2200"),
        ({"cron": "'0 8 31 2 *'"}, "bad day-of-month"),
        ({"cron": "'* * * * * *'"}, "five fields"),
        ({"cron": "'0 8 * * *'", "zone": "'Europe/Berln'"}, "did you mean 'Europe/Berlin'"),
        ({"cron": "'0 8 * * *'", "every": "timedelta(days=1)"}, "cron= and every="),
        ({"every": "timedelta(days=1)", "zone": "'Europe/Berlin'"}, "zone= changes nothing"),
        ({"every": "timedelta(days=1)", "until": "datetime(2020, 1, 1, tzinfo=UTC)"}, "never be due"),
        ({"cron": "'0 8 * * *'", "until": "datetime(2020, 1, 1, tzinfo=UTC)"}, "never be due"),
        ({"at": "datetime(2030, 1, 1)"}, "no time zone"),
        ({"at": "'tomorrow'"}, "expected a datetime"),
        ({"at": "datetime.max", "zone": "'America/New_York'"}, "at is 9999-12-31 .* out of range"),
        ({"after": "DAY", "times": "3"}, "times= is for recurring reminders"),
        ({"after": "DAY", "missed": "'twice'"}, "expected 'once', 'all' or 'skip'"),
        ({"after": "DAY", "attempts": "0"}, "attempts"),
        ({"after": "DAY", "method": "'expire'"}, "without parentheses"),
        ({"after": "DAY", "method": "Booking.expire"}, "without parentheses"),
        ({"after": "DAY", "method": "self.on_started"}, "no such method"),
        ({"after": "DAY", "method": "self.count"}, "it needs 1 arguments.*self.outbox.call_later"),
        ({"after": "DAY", "method": "self.count", "more": "[7]"}, "type int after the method.*self.outbox.call_later"),
        ({"more": "[DAY]"}, "after the method; expected the time with its name, such as after="),
        ({"after": "DAY", "method": "self.at_text"}, "must take a datetime"),
        ({"after": "DAY", "method": "self.tell"}, "@oneway"),
        ({"after": "DAY", "method": "self.beside"}, "@reentrant"),
    ],
)
async def test_invalid_reminder_is_rejected_early(reminders: Reminders, options: dict[str, str], named: str):
    with pytest.raises(GrainError, match=named) as error:
        await booking(reminders).remind("r", options=options)

    assert error.value.type_name == "ConfigError"
    assert "reminder 'r' of booking/7" in str(error.value)


async def test_missing_extension_gives_hint():
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Booking]) as cluster:
        with pytest.raises(GrainError, match=r"extensions=\[Reminders\(\)\]"):
            await cluster.grain(Booking, "7").remind("r", after_s=1)


async def test_class_may_shadow_reminders_attribute():
    class Diary(Grain):
        def __init__(self) -> None:
            self.reminders = ["buy milk"]  # type: ignore[assignment]

        async def first(self) -> str:
            return self.reminders[0]  # type: ignore[index]

    class Calendar(Grain):
        async def reminders(self) -> int:  # type: ignore[override]
            return 3

    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Diary, Calendar]) as cluster:
        assert await cluster.grain(Diary, "x").first() == "buy milk"
        assert await cluster.grain(Calendar, "x").reminders() == 3  # type: ignore[operator]


async def test_pass_time_is_rejected_on_redis():
    cluster = Cluster("test", kinds=[Booking], redis="redis://127.0.0.1:1")  # is never started

    with pytest.raises(ConfigError, match=r"has its own clock; .* a Cluster without `redis=`"):
        await cluster.reminders.pass_time(DAY)


def test_multiple_members_need_database():
    from dbgrains.backends.memory.membership import InMemoryProvider
    from dbgrains.lookups.partition.lookup import PartitionIdentityLookup

    with pytest.raises(ConfigError, match=r"RedisReminderStore\(url\)"):
        Cluster(
            name="test",
            provider=InMemoryProvider(),
            lookup=PartitionIdentityLookup(),
            kinds=[Booking],
            extensions=[Reminders()],
        )


class Shop(Grain):
    """Sets the same reminder when it starts and when it is told to."""

    options: ClassVar[dict[str, Any]] = {}

    async def on_started(self) -> None:
        if self.options:
            await self.advertise()

    async def advertise(self) -> None:
        await self.reminders.set("offer", self.offer, **self.options)

    async def offer(self, due: datetime) -> None:
        CALLS.append((self.context.identity, "offer", due))

    async def planned(self) -> list[datetime]:
        return [one.due for one in await self.reminders.list()]

    async def sleep(self) -> None:
        self.context.deactivate()


class Street:
    """Has one shop, which starts again each time."""

    def __init__(self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.shop = cluster.grain(Shop, "corner")
        self._cluster = cluster
        self._monkeypatch = monkeypatch

    def choose(self, **options: Any) -> None:
        """Let the shop set its reminder with these options from now on."""
        self._monkeypatch.setattr(Shop, "options", options)

    async def start_after(self, time: timedelta) -> list[datetime]:
        """Let time pass, and the shop end and start. Returns its due times then."""
        await self._cluster.reminders.pass_time(time)
        await self.shop.sleep()
        return await self.shop.planned()


@pytest.fixture
async def street(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Street]:
    CALLS.clear()
    extensions = [Reminders()]
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Shop], extensions=extensions) as cluster:
        yield Street(cluster, monkeypatch)


async def test_grain_activates_after_reminder_expired(street: Street):
    street.choose(every=DAY, until=datetime.now(UTC) + 3.5 * DAY)

    planned = [len(await street.start_after(time)) for time in (DAY / 4, DAY, DAY, DAY, DAY, 10 * DAY)]

    assert planned == [1, 1, 1, 0, 0, 0]
    assert len(CALLS) == 3


async def test_expired_reminder_does_not_fire(street: Street):
    begin = datetime.now(UTC)
    street.choose(at=begin, every=DAY, until=begin + 1.5 * DAY)

    for days in (0, 1, 1, 1):
        await street.start_after(days * DAY)

    assert [due for *_, due in CALLS] == [begin, begin + DAY]


async def test_times_spans_activations(street: Street):
    street.choose(every=DAY, times=2)

    planned = [len(await street.start_after(DAY + timedelta(minutes=1))) for _ in range(5)]

    assert planned == [1, 1, 0, 0, 0]
    assert len(CALLS) == 2


async def test_times_set_by_method_spans_activations(street: Street):
    await street.shop.planned()
    street.choose(every=DAY, times=2)
    await street.shop.advertise()

    for _ in range(5):
        await street.start_after(DAY + timedelta(minutes=1))

    assert len(CALLS) == 2


async def test_activation_does_not_restart_finite_reminder(street: Street):
    begin = datetime.now(UTC) + DAY
    await street.shop.planned()
    street.choose(at=begin, every=10 * DAY, until=begin + 15 * DAY)
    await street.shop.advertise()

    for days in (12, 1):
        await street.start_after(days * DAY)

    assert [due for *_, due in CALLS] == [begin, begin + 10 * DAY]


async def test_method_restarts_finished_reminder(street: Street):
    street.choose(every=DAY, times=2)
    for _ in range(4):
        await street.start_after(DAY)

    await street.shop.advertise()

    assert len(await street.shop.planned()) == 1
    assert len(CALLS) == 2


async def test_only_off_schedule_first_time_reschedules(street: Street):
    begin = datetime.now(UTC) + DAY
    for at, expected in [
        (begin, begin),
        (begin + 10 * DAY, begin),
        (begin - 10 * DAY, begin),
        (begin + timedelta(hours=10), begin + timedelta(hours=10)),
        (begin + 3 * DAY, begin + 3 * DAY),
    ]:
        street.choose(at=at, every=DAY)

        assert await street.start_after(timedelta(0)) == [expected]
        await street.shop.advertise()
        assert await street.shop.planned() == [expected]
