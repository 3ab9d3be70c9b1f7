"""An outage delays a method's request to the database. A method that writes does not run again."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from dbgrains import (
    ClusterConfig,
    DbgrainsError,
    FencedError,
    Grain,
    GrainError,
    Outcome,
    Reminders,
    RequestError,
    State,
    StateMap,
    StorageUnavailableError,
    Topics,
    group_commit,
    idempotent,
    oneway,
    readonly,
    reentrant,
    workflow,
)
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members

RUNS = Counter()
APP = {}


@pytest.fixture(autouse=True)
def _reset():
    RUNS.clear()
    APP.clear()


class Mailer(Grain):
    async def send(self, text: str) -> None:
        RUNS["send", text] += 1

    @idempotent
    async def prepare(self) -> None:
        pass

    async def refuse(self) -> None:
        await asyncio.sleep(100)

    @oneway
    async def notify(self) -> None:
        pass

    @idempotent
    async def work(self, text: str, work_s: float, step: str) -> None:
        RUNS[text, self.context.token] += 1
        await asyncio.sleep(work_s)
        await STEPS[step](self)


class Directory(Grain, transactional=False):
    entries = State(int, default=0)

    @readonly
    async def count(self) -> int:
        return self.entries.value


async def do_nothing(_):
    pass


async def decline(_):
    raise GrainError("declined", code="declined")


async def cancel_job(grain):
    await grain.outbox.cancel(await grain.outbox.options(attempts=2).call_later(60, mailer_of(grain).prepare))


def mailer_of(grain):
    return grain.context.grain(Mailer, "one")


KEYED_STEPS = {
    "return": do_nothing,
    "readonly call": lambda grain: grain.context.grain(Directory, "one").count(),
    "call that activates": lambda grain: grain.context.grain(Directory, str(len(RUNS))).count(),
    "idempotent call": lambda grain: mailer_of(grain).prepare(),
    "job": lambda grain: grain.outbox.call(mailer_of(grain).prepare),
    "reminder": lambda grain: grain.reminders.set("tick", grain.tick, after=3600),
    "cancel reminder": lambda grain: grain.reminders.cancel("tick"),
}
"""What a keyed transaction can do after its slow work, and still wait at its commit."""

STEPS = KEYED_STEPS | {
    "plain call": lambda grain: mailer_of(grain).send("hello"),
    "one-way call": lambda grain: mailer_of(grain).notify(),
    "publish": lambda grain: grain.context.cluster.publisher().publish("news", "hello"),
    "cancel job": cancel_job,
    "get": lambda grain: grain.context.cluster.get("one", "mailer"),
    "forget": lambda grain: grain.forget(),
    "decline": decline,
}
IMPOSSIBLE = {("stateless", "reminder"), ("keyed", "one-way call"), ("keyed", "publish")}
"""Callers, and the steps that they cannot take."""


class Meter(Grain, transactional=False):
    readings = State(list[str], default_factory=list)
    notes = StateMap(str, str)

    async def _add(self, reading: str, work_s: float = 0.0) -> None:
        RUNS[reading, self.context.token] += 1
        await asyncio.sleep(work_s)
        if reading not in self.readings.value:
            self.readings.value.append(reading)
        await self.readings.save()

    @idempotent
    async def add(self, reading: str, work_s: float = 0.0) -> None:
        await self._add(reading, work_s)

    @reentrant
    @idempotent
    async def add_concurrently(self, reading: str, work_s: float = 0.0) -> None:
        await self._add(reading, work_s)

    @reentrant
    async def add_plainly(self, reading: str) -> None:
        await self._add(reading)

    @idempotent
    async def add_and_note(self, reading: str, work_s: float = 0.0) -> None:
        await self.notes.get(reading)
        await self._add(reading, work_s)
        await self.notes.put(reading, "added")

    @idempotent
    async def add_and_continue(self, reading: str, work_s: float, step: str) -> None:
        await self._add(reading)
        await asyncio.sleep(work_s)
        await STEPS[step](self)

    @idempotent
    async def work(self, text: str, work_s: float, step: str) -> None:
        RUNS[text, self.context.token] += 1
        await asyncio.sleep(work_s)
        await STEPS[step](self)

    @reentrant
    @idempotent
    async def work_concurrently(self, text: str, work_s: float, step: str) -> None:
        await self.work(text, work_s, step)

    async def tick(self) -> None:
        pass

    @idempotent
    async def add_slowly(self, reading: str) -> None:
        await self._add(reading)
        await asyncio.sleep(3)

    async def _try_to_save(self, times: int) -> list[str]:
        caught = []
        for number in range(times):
            try:
                await self.notes.put("attempt", str(number))
            except DbgrainsError as error:
                caught.append(type(error).__name__)
        return caught

    @idempotent
    async def try_to_save(self, times: int) -> list[str]:
        return await self._try_to_save(times)

    @reentrant
    @idempotent
    async def try_to_save_concurrently(self, times: int) -> list[str]:
        return await self._try_to_save(times)

    @idempotent
    async def save_or_refuse(self) -> None:
        if await self._try_to_save(1):
            raise GrainError("try later", code="busy")

    @idempotent
    async def fall_back(self, work_s: float) -> str:
        await self._try_to_save(1)
        await asyncio.sleep(work_s)
        return "fallback"

    @idempotent
    async def save_or_call(self) -> None:
        if await self._try_to_save(1):
            await mailer_of(self).send("spooled")

    @idempotent
    async def save_within(self, limit_s: float) -> str:
        try:
            async with asyncio.timeout(limit_s):
                await self._add("x")
        except StorageUnavailableError, TimeoutError:
            await mailer_of(self).send("spooled")
            return "spooled"
        return "stored"

    @idempotent
    async def send_staggered(self, texts: str, work_s: float) -> None:
        async def send(position: int) -> None:
            await asyncio.sleep(work_s + position * 0.03)
            await mailer_of(self).send(texts[position])

        await asyncio.gather(*map(send, range(len(texts))))

    async def plan(self) -> str:
        await self.reminders.set("tick", self.tick, after=3600)
        return await self.outbox.options(attempts=2).call_later(3600, self.tick)

    @idempotent
    async def cancel(self, job: str | None) -> bool:
        return await (self.reminders.cancel("tick") if job is None else self.outbox.cancel(job))

    @idempotent
    async def announce(self, text: str, after_s: float = 0, key: str | None = None) -> None:
        await self.outbox.options(key=key).call_later(after_s, self.context.grain(Mailer, "one").send, text)

    @readonly
    async def read(self) -> list[str]:
        return self.readings.value


class Shop(Grain, transactional=True):
    orders = State(list[str], default_factory=list)

    async def _buy(self, order: str) -> None:
        RUNS[order, self.context.token] += 1
        self.orders.value.append(order)

    async def buy(self, order: str, work_s: float = 0.0) -> None:
        await self._buy(order)
        await self.outbox.call(self.context.grain(Mailer, "one").prepare)
        await asyncio.sleep(work_s)

    async def work(self, order: str, work_s: float, step: str) -> None:
        await self._buy(order)
        await asyncio.sleep(work_s)
        await STEPS[step](self)

    async def tick(self) -> None:
        pass

    @group_commit
    async def buy_in_group(self, order: str) -> None:
        await self._buy(order)

    async def buy_with_helper(self, order: str) -> None:
        await self._buy(order)
        await APP["helper"]()
        APP["outage"]()

    @readonly
    async def read(self) -> list[str]:
        return self.orders.value

    @workflow
    async def approve(self) -> str:
        return await workflow.wait("approval", str)


STAGE = Stage(
    kinds=lambda _: [Meter, Shop, Mailer, Directory],
    config=ClusterConfig(),
    extensions=lambda _: [Reminders(), Topics()],
)


def run(scenario, *, stage=STAGE, seed=0, members="a"):
    """Run `scenario(sim, cluster)` in the first member."""

    async def start(sim):
        first, *_ = await start_members(sim, members)
        await first.process.run(scenario(sim, first.cluster))

    with quiet():
        Simulation(stage, seed=seed).run(start)


def stall(sim, seconds):
    sim.primary.stall()
    asyncio.get_running_loop().call_later(seconds, sim.primary.resume)


def refuse(sim, seconds):
    sim.primary.is_refusing = True
    asyncio.get_running_loop().call_later(seconds, sim.primary.resume)


def lose(sim, seconds, *, replies):
    """Drop the requests or replies of the first member's writes."""
    link = sim.link("a")
    (link.deaf_to if replies else link.losing).add("write")
    asyncio.get_running_loop().call_later(seconds, link.heal)


def runs_of(name):
    return [count for (key, _), count in RUNS.items() if key == name]


@pytest.mark.gate
@pytest.mark.parametrize("seed", thorough_after_first(range(30)))
def test_no_writing_method_runs_twice_in_one_activation(seed):
    """Every call is safe to repeat, and no outage exceeds five seconds. So none fails, and each is stored."""

    # Outside a transaction, these fail if their request was sent, because its outcome cannot be determined.
    meter_steps = [step for step in KEYED_STEPS if step not in ("job", "cancel reminder")]

    async def use(sim, cluster, name, until):
        draw, sent = sim.random(name), []
        is_meter = draw.random() < 0.5
        while sim.now < until:
            calls = []
            methods = ["add", "add_concurrently", "add_and_note", "add_and_continue"]
            method = draw.choice(methods if is_meter else ["buy", "buy_in_group", "work"])
            for _ in range(draw.randint(1, 3)):
                sent.append(text := f"{name} {len(sent)}")
                key = None if is_meter else text
                grain = cluster.grain(Meter if is_meter else Shop, name, timeout=30, idempotency_key=key)
                arguments = [] if method == "buy_in_group" else [draw.choice([0, 0, 0.3, 0.7, 2])]
                if method in ("work", "add_and_continue"):
                    arguments.append(draw.choice(meter_steps if is_meter else list(KEYED_STEPS)))
                calls.append(getattr(grain, method)(text, *arguments))
            await asyncio.gather(*calls)
            await asyncio.sleep(draw.uniform(0, 1))
        assert sorted(await cluster.grain(Meter if is_meter else Shop, name).read()) == sorted(sent)

    async def scenario(sim, cluster):
        draw, until = sim.random("outages"), sim.now + 40
        users = asyncio.gather(*(use(sim, cluster, f"user-{number}", until) for number in range(8)))
        while sim.now < until:
            await asyncio.sleep(draw.uniform(1, 3))
            seconds = draw.uniform(0.1, 4.5)
            if draw.random() < 0.3:
                lose(sim, min(seconds, 3), replies=draw.random() < 0.5)
            else:
                draw.choice([stall, refuse])(sim, seconds)
            await asyncio.sleep(8)
        await users

    run(scenario, seed=seed, members="ab")

    assert len(RUNS) > 100
    assert [call for call, count in RUNS.items() if count > 1] == []


@pytest.mark.parametrize("outage", [stall, refuse])
@pytest.mark.parametrize("seconds", [2, 4.8])
def test_write_after_the_lease_has_expired_waits_for_its_renewal(outage, seconds):
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.read()

        outage(sim, seconds)
        await meter.add("late", 3.9)

        assert (await meter.read(), runs_of("late")) == (["late"], [1])

    run(scenario)


def work_of(cluster, caller, **options):
    """A method that works for a time, and then takes one of the `STEPS`."""
    meter = cluster.grain(Meter, "a", **options)
    return {
        "idempotent": meter.work,
        "reentrant": meter.work_concurrently,
        "keyed": cluster.grain(Shop, "a", idempotency_key="1", **options).work,
        "stateless": cluster.grain(Mailer, "a", **options).work,
    }[caller]


CALLERS = ["idempotent", "reentrant", "keyed", "stateless"]


@pytest.mark.gate
@pytest.mark.parametrize("outage", [stall, refuse])
@pytest.mark.parametrize(
    ("caller", "step"),
    [(caller, step) for caller in CALLERS for step in STEPS if (caller, step) not in IMPOSSIBLE],
)
def test_step_after_the_lease_has_expired_waits_for_its_renewal(outage, caller, step):
    async def scenario(sim, cluster):
        call = asyncio.create_task(work_of(cluster, caller)("x", 5.2, step))
        await asyncio.sleep(1)

        outage(sim, 4.8)
        (result,) = await asyncio.gather(call, return_exceptions=True)

        assert getattr(result, "code", result) == ("declined" if step == "decline" else None)
        assert runs_of("x") == [1]

    run(scenario)


@pytest.mark.parametrize("caller", CALLERS)
def test_lease_may_expire_while_a_call_waits_for_its_receiver(caller):
    async def scenario(sim, cluster):
        call = asyncio.create_task(work_of(cluster, caller)("x", 2, "call that activates"))
        await asyncio.sleep(1)

        refuse(sim, 4.8)
        await call

        assert runs_of("x") == [1]

    run(scenario)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("step", ["return", "readonly call"])
def test_retry_does_not_run_in_the_activation_whose_wait_for_the_lease_has_failed(caller, step):
    """The lease is renewed after the wait has failed, and before the caller's backoff ends."""

    async def scenario(sim, cluster):
        work = work_of(cluster, caller, timeout=30)
        call = asyncio.create_task(work("x", 5.5, step))
        await asyncio.sleep(1)

        refuse(sim, 7)
        with pytest.raises(RequestError, match="it was not run again") as raised:
            await call
        assert (raised.value.outcome, runs_of("x")) == (Outcome.MAY_HAVE_RUN, [1])

        await work("x", 5.5, step)  # a new call is the application's decision
        assert runs_of("x") == [2]

    run(scenario, stage=replace(STAGE, config=ClusterConfig(retry_min_s=6, retry_max_s=6)))


def test_tasks_that_wait_for_the_lease_continue_in_order():
    async def scenario(sim, cluster):
        await cluster.grain(Mailer, "one").prepare()
        call = asyncio.create_task(cluster.grain(Meter, "a").send_staggered("abcdefgh", 5.2))
        await asyncio.sleep(1)

        refuse(sim, 4.8)
        await call

        assert list(RUNS.items()) == [(("send", text), 1) for text in "abcdefgh"]

    run(scenario)


def test_slow_fallback_is_withheld_like_any_reply_without_a_lease():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a", timeout=30)
        await meter.read()

        refuse(sim, 100)
        with pytest.raises(FencedError):
            await meter.fall_back(5)

    run(scenario)


@pytest.mark.parametrize("outage", [stall, refuse])
@pytest.mark.parametrize("method", ["try_to_save", "try_to_save_concurrently"])
@pytest.mark.parametrize("key", [None, "once"])
def test_fallback_reaches_the_caller_in_a_long_outage(outage, method, key):
    async def scenario(sim, cluster):
        await cluster.grain(Meter, "a").read()

        outage(sim, 100)
        caught = await getattr(cluster.grain(Meter, "a", idempotency_key=key), method)(3)

        assert caught == ["StorageUnavailableError"] * 3

    run(scenario)


def test_fallback_cannot_call_a_grain_after_the_whole_wait():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await asyncio.gather(meter.read(), cluster.grain(Mailer, "one").prepare())

        refuse(sim, 100)
        with pytest.raises(GrainError) as raised:
            await meter.save_or_call()

        assert (raised.value.raised, RUNS["send", "spooled"]) == (FencedError, 0)

    run(scenario)


def test_own_timeout_ends_the_wait_in_time_for_a_fallback_that_calls_a_grain():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await asyncio.gather(meter.read(), cluster.grain(Mailer, "one").prepare())

        refuse(sim, 100)

        assert (await meter.save_within(1), RUNS["send", "spooled"]) == ("spooled", 1)

    run(scenario)


def test_own_error_of_a_fallback_reaches_the_caller_in_a_long_outage():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.read()

        refuse(sim, 100)
        with pytest.raises(GrainError) as raised:
            await meter.save_or_refuse()

        assert raised.value.code == "busy"

    run(scenario)


@pytest.mark.parametrize("seconds", [4, 100])
def test_calls_of_a_group_share_its_wait(seconds):
    async def scenario(sim, cluster):
        shops = {order: cluster.grain(Shop, "a", idempotency_key=order) for order in "xyz"}
        first = asyncio.create_task(cluster.grain(Shop, "a").buy("first", 1))
        await asyncio.sleep(0.5)
        calls = asyncio.gather(*(shop.buy_in_group(order) for order, shop in shops.items()), return_exceptions=True)
        await first

        refuse(sim, seconds)
        results = await calls

        if seconds < 5:
            assert (results, [runs_of(order) for order in "xyz"]) == ([None] * 3, [[1]] * 3)
        else:
            assert results[0].raised is StorageUnavailableError
            assert all(isinstance(error, DbgrainsError) for error in results)

    run(scenario)


WITH_TURN_TIMEOUT = replace(STAGE, kinds=lambda _: [Meter.kind(turn_timeout_s=2)])


@pytest.mark.parametrize("method", ["add", "add_concurrently"])
def test_wait_does_not_count_towards_the_turn_timeout(method):
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.read()

        refuse(sim, 3)
        await asyncio.gather(*(getattr(meter, method)(reading) for reading in "xy"))

        assert await meter.read() == ["x", "y"]

    run(scenario, stage=WITH_TURN_TIMEOUT)


def test_turn_timeout_continues_after_the_wait():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.read()
        began = sim.now

        refuse(sim, 3)
        with pytest.raises(GrainError, match="turn_timeout_s"):
            await meter.add_slowly("x")

        assert 4.5 < sim.now - began < 5.5

    run(scenario, stage=WITH_TURN_TIMEOUT)


def test_plain_writes_behind_a_concurrent_wait_fail_immediately():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.add("stored")
        began = sim.now

        refuse(sim, 3)
        waiting = asyncio.create_task(meter.add_concurrently("x"))
        for reading in "yz":
            await asyncio.sleep(0.2)
            with pytest.raises(GrainError) as raised:
                await meter.add_plainly(reading)
            assert raised.value.raised is StorageUnavailableError
            assert await meter.read() == ["stored", "x"]
        assert sim.now - began < 1
        await waiting
        await meter.add_plainly("later")

        assert await meter.read() == ["stored", "x", "later"]
        assert runs_of("x") == [1]

    run(scenario)


@pytest.mark.parametrize(("key", "after_s"), [(None, 0), ("greeting", 0), ("greeting", 10)])
def test_job_whose_reply_is_lost_runs_once(key, after_s):
    """The database and the job's queue stay available, so the job can run before its request is resent."""

    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.announce("first")

        sim.link("a").deaf_to.update(("set reminder", "add reminder"))
        asyncio.get_running_loop().call_later(4, sim.link("a").heal)
        with pytest.raises(GrainError) as raised:
            await meter.announce("hello", after_s, key)
        await asyncio.sleep(30)

        assert (raised.value.raised, raised.value.outcome) == (StorageUnavailableError, Outcome.MAY_HAVE_RUN)
        assert RUNS["send", "hello"] == 1

    run(scenario)


@pytest.mark.parametrize("is_job", [False, True])
def test_cancel_whose_reply_is_lost_does_not_deny_the_entry(is_job):
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        job = await meter.plan()

        sim.link("a").deaf_to.add("cancel reminder")
        asyncio.get_running_loop().call_later(0.5, sim.link("a").heal)
        with pytest.raises(GrainError) as raised:
            await meter.cancel(job if is_job else None)

        assert raised.value.raised is StorageUnavailableError

    run(scenario)


def test_job_of_a_call_that_may_wait_is_stored_with_its_due_time():
    """A second request to correct that time could reorder the jobs."""

    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")
        await meter.announce("first", 10)
        await asyncio.sleep(1)
        calls = sim.link("a").calls
        calls.clear()

        await meter.announce("second", 10)

        assert [verb for _, verb in calls if "reminder" in verb] == ["set reminder"]

    run(scenario)


def test_jobs_of_a_call_that_may_wait_start_on_time_and_in_order():
    async def scenario(sim, cluster):
        meter = cluster.grain(Meter, "a")

        await meter.announce("later", 3)
        for text in "abc":
            await meter.announce(text)
        await asyncio.sleep(1)
        soon = list(RUNS)
        await asyncio.sleep(3)

        assert soon == [("send", text) for text in "abc"]
        assert RUNS["send", "later"] == 1

    run(scenario)


async def call_that_may_have_run(cluster):
    with pytest.raises(DbgrainsError):
        await cluster.grain(Mailer, "slow", timeout=0.2).refuse()


HELPERS = {
    "call": (lambda cluster: cluster.grain(Mailer, "one").send("sold"), False),
    "call that may have run": (call_that_may_have_run, False),
    "publish": (lambda cluster: cluster.publisher().publish("sales", "sold", idempotency_key="sold"), False),
    "job": (lambda cluster: cluster.outbox.call(cluster.grain(Mailer, "one").send, "sold"), False),
    "idempotent call": (lambda cluster: cluster.grain(Mailer, "one").prepare(), True),
    "readonly call": (lambda cluster: cluster.grain(Meter, "one").read(), True),
}


@pytest.mark.parametrize(("helper", "waits"), HELPERS.values(), ids=HELPERS)
def test_keyed_call_does_not_wait_after_an_effect_through_the_applications_cluster(helper, waits):
    async def scenario(sim, cluster):
        APP.update(helper=lambda: helper(cluster), outage=lambda: refuse(sim, 2))

        shop = cluster.grain(Shop, "a", idempotency_key="1")
        (result,) = await asyncio.gather(shop.buy_with_helper("book"), return_exceptions=True)
        await asyncio.sleep(5)

        assert result is None if waits else result.raised is StorageUnavailableError
        assert runs_of("book") == [1]

    run(scenario)


@pytest.mark.parametrize("outage", [stall, refuse])
@pytest.mark.parametrize("seconds", [2, 4.8])
def test_workflows_start_and_take_signals_in_an_outage(outage, seconds):
    async def scenario(sim, cluster):
        def approve(name):
            return cluster.grain(Shop, name, timeout=30).approve.options(key="one")

        waiting = await approve("waiting").start()

        outage(sim, seconds)
        started, _ = await asyncio.gather(approve("new").start(), waiting.signal("approval", "yes"))
        await started.signal("approval", "also")

        assert (await waiting.result(), await started.result()) == ("yes", "also")

    run(scenario)
