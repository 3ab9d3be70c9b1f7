"""No reminder, job or sleep starts before its current due time."""

import asyncio
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Reminders, State, transaction, workflow
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.reminders.schedule import from_us
from dbgrains.testing.virtual_clock import run
from dbgrains.testing.waiting import until

LATER_S = 20
DELAY_S = 0.8
LAG_S = 0.25

STARTS: list[float] = []


@pytest.fixture(autouse=True)
def _no_starts():
    STARTS.clear()


class Game(Grain, transactional=False):
    moves = State(int, default=0)

    async def begin(self, after_s: float) -> None:
        await self.reminders.set("flag", self.flag, after=after_s)

    async def postpone_slowly(self) -> None:
        await self.reminders.set("flag", self.flag, after=1)
        await asyncio.sleep(2)  # the reminder's call arrives, and waits in the mailbox
        await self.reminders.set("flag", self.flag, after=LATER_S)

    async def cancel_slowly(self) -> None:
        await self.reminders.set("flag", self.flag, after=1)
        await asyncio.sleep(2)
        await self.reminders.cancel("flag")

    async def postpone_job_slowly(self) -> None:
        job = await self.outbox.options(key="flag").call_later(1, self.flag)
        await asyncio.sleep(2)
        await self.outbox.cancel(job)
        await self.outbox.options(key="flag").call_later(LATER_S, self.flag)

    @transaction
    async def remind(self) -> None:
        await self.reminders.set("flag", self.flag, after=DELAY_S)

    @transaction
    async def call_later(self) -> None:
        await self.outbox.call_later(DELAY_S, self.flag)

    @workflow
    async def sleep(self) -> None:
        await workflow.step("first", note)
        await asyncio.sleep(DELAY_S)
        await workflow.step("second", note)

    async def flag(self) -> None:
        await note()


async def note() -> None:
    STARTS.append(asyncio.get_running_loop().time())


@pytest.mark.parametrize(
    ("move", "starts"), [("postpone_slowly", [1]), ("cancel_slowly", []), ("postpone_job_slowly", [1])]
)
def test_call_in_mailbox_follows_a_later_change(move, starts):
    async def scenario():
        async with Cluster("chess", kinds=[Game], extensions=[Reminders()]) as cluster:
            began, game = asyncio.get_running_loop().time(), cluster.grain(Game, "1", timeout=10)

            await getattr(game, move)()
            await asyncio.sleep(1.5 * LATER_S)

            assert [round((at - began) / LATER_S) for at in STARTS] == starts

    run(scenario())


class TornStore(MemoryReminderStore):
    """Reads the due names, and then their entries. A reminder is postponed in between."""

    has_postponed = False

    async def due(self, queue, place, count):
        page = await super().due(queue, place, count)
        if not page.due or self.has_postponed:
            return page
        self.has_postponed = True
        [(at_us, old)] = page.due
        new = await self.set(old.grain, old.name, old.plan, due_us=None, delay_us=LATER_S * 10**6, keep=False)
        return replace(page, due=[(at_us, new)])


def test_entry_that_a_store_lists_early_waits():
    async def scenario():
        async with Cluster("chess", kinds=[Game], extensions=[Reminders(TornStore())]) as cluster:
            began = asyncio.get_running_loop().time()

            await cluster.grain(Game, "1").begin(1)
            await asyncio.sleep(1.5 * LATER_S)

            assert [round((at - began) / LATER_S) for at in STARTS] == [1]

    run(scenario())


class LateStore(MemoryReminderStore):
    """Its pages arrive late, as on a member whose event loop is blocked."""

    delay_s = 0.0

    async def due(self, queue, place, count):
        page = await super().due(queue, place, count)
        await asyncio.sleep(self.delay_s)
        return page


class Meter(Grain, transactional=True):
    dues = State(list[datetime], default=[])

    async def begin(self) -> None:
        await self.reminders.set("read", self.read, every=10)

    async def read(self, due: datetime) -> None:
        self.dues.value.append(due)

    async def read_dues(self) -> list[datetime]:
        return self.dues.value


def test_late_pages_do_not_rewind_recurring_reminders():
    async def scenario():
        store = LateStore()
        async with Cluster("meters", kinds=[Meter], extensions=[Reminders(store)]) as cluster:
            meter = cluster.grain(Meter, "1")
            await meter.begin()
            await asyncio.sleep(15)

            store.delay_s = 3
            await asyncio.sleep(60)

            dues = await meter.read_dues()
            assert len(dues) == len(set(dues)) >= 6

    with capture_logs() as logs:
        run(scenario())

    assert [one for one in logs if "set back" in one["event"]] == []


@pytest.mark.gate
@pytest.mark.parametrize("use", ["remind", "call_later", "sleep"])
async def test_delay_is_not_shortened_by_slow_responses(redis_url, monkeypatch, use):
    send = RedisReminderStore._run

    async def respond_slowly(self, script, *arguments, **options):
        response = await send(self, script, *arguments, **options)
        if is_slow:
            await asyncio.sleep(LAG_S)
        return response

    is_slow = True
    monkeypatch.setattr(RedisReminderStore, "_run", respond_slowly)

    async with Cluster("chess", kinds=[Game], redis=redis_url) as cluster:
        game = cluster.grain(Game, "1", timeout=30)
        await game.begin(LATER_S)
        if use != "sleep":
            await note()
        await (game.sleep.start() if use == "sleep" else getattr(game, use)())
        await until(lambda: STARTS)
        is_slow = False

        await until(lambda: len(STARTS) == 2)

    assert STARTS[1] - STARTS[0] >= DELAY_S - 0.001


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("option", ["at", "until"])
async def test_recurring_reminder_that_on_started_moves_is_called_once_per_period(option, transactional):
    calls = []

    class Digest(Grain, transactional=transactional):
        sent = State(int, default=0)

        async def on_started(self) -> None:
            later = {"at": timedelta(hours=1), "until": timedelta(days=30)}[option]
            now = from_us(cluster.reminders.store.now_us)
            await self.reminders.set("digest", self.send, every=timedelta(hours=1), **{option: now + later})

        async def send(self, due: datetime) -> None:
            calls.append(due)

        async def leave(self) -> None:
            self.context.deactivate()

    async with Cluster("mail", kinds=[Digest]) as cluster:
        for _ in range(3):
            await cluster.grain(Digest, "ada").leave()
            await cluster.reminders.pass_time(timedelta(hours=1, seconds=1))

    assert len(calls) == len(set(calls)) == 3
