"""`save_later` stores every acknowledged change, through outages, failed writes and the end of its activation."""

import asyncio
import random
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    ClusterConfig,
    ConfigError,
    DbgrainsError,
    Grain,
    GrainError,
    Outcome,
    State,
    StateFencedError,
    StorageUnavailableError,
    reentrant,
    transaction,
)
from dbgrains.state.save_slots import SLOTS_MIN
from dbgrains.testing import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import on_memory_database, start_members


class Diary(Grain, transactional=False):
    lines = State(list[str], default_factory=list)
    count = State(int, default=0)

    async def add(self, line: str, within: float = 5) -> None:
        self.lines.value.append(line)
        self.count.value += 1
        self.lines.save_later(within=within)
        self.count.save_later(within=timedelta(seconds=within))

    async def add_now(self, line: str) -> None:
        self.lines.value.append(line)
        await self.lines.save()

    async def add_now_or_later(self, line: str) -> None:
        try:
            await self.add_now(line)
        except StorageUnavailableError:
            self.lines.save_later(within=5)

    @transaction
    async def commit(self, line: str, *, fails: bool = False) -> None:
        await self.add(line)
        if fails:
            raise GrainError("rejected")

    @reentrant
    @transaction
    async def commit_slowly(self, line: str) -> None:
        self.lines.value.append(line)
        await asyncio.sleep(1)

    async def add_number(self) -> None:
        await self.add(7)

    async def add_and_fail(self) -> None:
        await self.add("a")
        raise StorageUnavailableError("another service is down")

    async def read(self) -> list[str]:
        return self.lines.value

    async def close(self) -> None:
        self.context.deactivate()

    async def delete(self) -> None:
        await self.forget()


class Writes:
    """Counts the writes that reach a database, and fails them on request."""

    def __init__(self, database):
        self.count = 0
        self.delay = 0
        self.fail_at = None
        """ "request" loses writes before they are applied, and "reply" afterwards."""
        database.on_request = lambda verb: self._hook(verb, "request")
        database.on_reply = lambda verb: self._hook(verb, "reply")

    async def _hook(self, verb, stage):
        if verb == "write":
            self.count += stage == "request"
            if self.delay:
                await asyncio.sleep(self.delay)
            if self.fail_at == stage:
                raise StorageUnavailableError("no reply")


async def stored(grain):
    await grain.close()
    return await grain.read()


def with_diary(scenario, kind=Diary):
    """Run `scenario` in virtual time, and return the events that were logged as errors."""
    cls = kind if isinstance(kind, type) else Diary
    with capture_logs() as logs:
        on_memory_database(lambda cluster, database: scenario(cluster.grain(cls, "ada"), Writes(database)), kind)
    return [entry["event"] for entry in logs if entry["log_level"] == "error"]


def test_changes_share_one_write_that_is_not_postponed():
    async def scenario(diary, writes):
        for line in "abcde":
            await diary.add(line)
            await asyncio.sleep(0.96)
        assert writes.count == 0
        await asyncio.sleep(0.4)
        assert writes.count == 1

        assert await stored(diary) == list("abcde")
        assert writes.count == 1

    assert with_diary(scenario) == []


def test_earlier_deadline_applies():
    async def scenario(diary, writes):
        await diary.add("a", within=60)
        await diary.add("b", within=0)
        await asyncio.sleep(0.2)
        assert writes.count == 1
        await asyncio.sleep(70)
        assert writes.count == 1

    with_diary(scenario)


@pytest.mark.parametrize("hook", ["none", "adds", "raises", "hangs"])
def test_deactivation_saves(hook):
    class Closing(Diary):
        async def on_stopping(self) -> None:
            await self.add("last")
            if hook == "raises":
                raise ValueError("a bug")
            if hook == "hangs":
                await asyncio.Event().wait()

    async def scenario(diary, _):
        await diary.add("a", within=3600)
        await diary.close()
        await asyncio.sleep(11)
        assert await diary.read() == (["a"] if hook == "none" else ["a", "last"])

    with_diary(scenario, Diary if hook == "none" else Closing)


def test_save_does_not_keep_an_idle_grain_active():
    async def scenario(cluster, _):
        await cluster.grain(Diary, "ada").add("a", within=8)
        await asyncio.sleep(14)
        assert not [one for one in cluster.activations() if one.kind == "diary"]

    on_memory_database(scenario, Diary.kind(idle_timeout_s=10))


def test_forget_discards():
    async def scenario(diary, _):
        await diary.add_now("a")
        await diary.add("b")
        await diary.delete()
        await asyncio.sleep(10)
        assert await stored(diary) == []

    assert with_diary(scenario) == []


@pytest.mark.parametrize("stage", ["request", "reply"])
@pytest.mark.parametrize("is_deactivated", [False, True])
def test_outage_delays_the_save(stage, is_deactivated):
    async def scenario(diary, writes):
        writes.fail_at = stage
        await diary.add("a", within=1)
        await asyncio.sleep(2)
        await diary.add("b", within=1)
        if is_deactivated:
            await diary.close()
        await asyncio.sleep(60)  # far beyond the timeout of a deactivation
        writes.fail_at = None
        await asyncio.sleep(2)
        before = writes.count
        assert await stored(diary) == ["a", "b"]
        assert writes.count == before

    assert with_diary(scenario) == []


@pytest.mark.gate
def test_outage_limits_the_attempts():
    async def scenario(cluster, database):
        writes = Writes(database)
        writes.fail_at = "request"
        for number in range(2 * SLOTS_MIN):
            await cluster.grain(Diary, str(number)).add("a", within=0)
        await asyncio.sleep(2.9)
        assert 0 < writes.count <= 3 * SLOTS_MIN
        writes.fail_at = None

    with capture_logs() as logs:
        on_memory_database(scenario, Diary)

    assert "save_later failed" in [entry["event"] for entry in logs]


def test_failed_transaction_keeps_earlier_changes():
    async def scenario(diary, _):
        await diary.add("a")
        with pytest.raises(GrainError, match="rejected"):
            await diary.commit("x", fails=True)
        await diary.add("b")
        assert await stored(diary) == ["a", "b"]

    assert with_diary(scenario) == []


def test_commit_replaces_the_pending_save():
    async def scenario(diary, writes):
        await diary.add("a")
        await diary.commit("b")
        await asyncio.sleep(10)
        assert await stored(diary) == ["a", "b"]
        assert writes.count == 1

    assert with_diary(scenario) == []


def test_failed_save_keeps_earlier_changes():
    async def scenario(diary, writes):
        await diary.add("a")
        writes.fail_at = "request"
        with pytest.raises(GrainError) as raised:
            await diary.add_now("b")
        writes.fail_at = None
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert await stored(diary) == ["a", "b"]

    with_diary(scenario)


def test_save_later_takes_over_a_failed_save():
    async def scenario(diary, writes):
        writes.fail_at = "request"
        await diary.add_now_or_later("a")
        writes.fail_at = None
        assert await stored(diary) == ["a"]

    assert with_diary(scenario) == []


def test_call_that_fails_afterwards_is_not_retryable():
    async def scenario(diary, _):
        with pytest.raises(GrainError) as raised:
            await diary.add_and_fail()
        assert not raised.value.retryable

    with_diary(scenario)


class Busy(Diary):
    is_closed = State(bool, default=False)

    @reentrant
    async def write(self, how: str, lines: list[str]) -> None:
        for line in lines:
            if how == "save":
                await self.lines.save([*self.lines.value, line])
            else:
                await self.commit(line)

    @reentrant
    async def add_after(self, delay: float, line: str) -> None:
        await asyncio.sleep(delay)
        await self.add(line)

    async def on_receive(self, line: str) -> bool:
        await self.add(line)
        return True

    @transaction
    async def seal(self) -> None:
        self.is_closed.value = bool(self.lines.value)

    async def seal_with_save(self) -> None:
        await self.is_closed.save(True)

    @transaction
    async def length(self) -> int:
        return len(self.lines.value)


@pytest.mark.parametrize("method", ["seal", "seal_with_save"])
def test_write_includes_the_pending_values(method):
    async def scenario(diary, writes):
        await diary.add("a")
        assert (await diary.length(), writes.count) == (1, 0)
        await getattr(diary, method)()
        assert (await stored(diary), writes.count) == (["a"], 1)

    assert with_diary(scenario, Busy) == []


@pytest.mark.parametrize("stage", ["request", "reply"])
def test_failed_commit_leaves_the_values_that_it_included_pending(stage):
    async def scenario(diary, writes):
        await diary.add("a", within=600)
        writes.fail_at = stage
        with pytest.raises(GrainError):
            await diary.seal()
        await diary.add("b", within=600)
        await asyncio.sleep(60)  # leaves the settling to the deactivation
        writes.fail_at = None
        assert await stored(diary) == ["a", "b"]

    assert with_diary(scenario, Busy) == []


@pytest.mark.parametrize("how", ["commit", "save"])
@pytest.mark.parametrize("is_message", [False, True])
def test_call_waits_for_a_write_that_replaces_its_value(how, is_message):
    async def scenario(cluster, database):
        diary, writes = cluster.grain(Busy, "ada"), Writes(database)
        await cluster.grain(Busy, "bob").add("shows that this kind uses save_later")
        writes.delay = 0.1
        writing = asyncio.ensure_future(diary.write(how, ["a", "c"]))
        await asyncio.sleep(0.05)
        await (cluster.request("ada", "busy", "b") if is_message else diary.add("b"))
        await writing
        assert await stored(diary) == ["a", "b", "c"]

    on_memory_database(scenario, Busy)


def test_running_call_fails_if_a_commit_would_overwrite_its_change():
    async def scenario(diary, writes):
        await diary.add("a")
        writes.delay = 0.1
        added, _ = await asyncio.gather(
            diary.add_after(0.05, "x"), diary.write("commit", ["b"]), return_exceptions=True
        )
        assert "a concurrent write is replacing it" in str(added)
        assert await stored(diary) == ["a", "b"]

    assert with_diary(scenario, Busy) == []


class Counter(Grain, transactional=False):
    count = State(int, default=0)
    visits = State(int, default=0)

    @reentrant
    async def visit(self, at: float) -> None:
        await asyncio.sleep(at)
        await self.visits.save(1)

    @reentrant
    async def replace(self, at: float) -> None:
        await asyncio.sleep(at)
        await self.count.save(self.count.value + 1)

    @reentrant
    async def assign(self, at: float, within: float | None = None) -> None:
        await asyncio.sleep(at)
        self.count.value += 1
        if within is None:
            await self.count.save()
        else:
            self.count.save_later(within=within)

    async def read(self) -> int:
        return self.count.value

    async def close(self) -> None:
        self.context.deactivate()


def errors_and_count(calls_of):
    """Make concurrent calls, whose writes take half a second each."""
    found = []

    async def scenario(counter, writes):
        await counter.read()
        writes.delay = 0.25  # for the request, and again for the reply
        errors = await asyncio.gather(*calls_of(counter), return_exceptions=True)
        found.extend([errors, await stored(counter)])

    assert with_diary(scenario, Counter) == []
    return found


def test_save_later_fails_during_a_replacement_that_has_waited_for_a_pending_write():
    def calls_of(counter):
        return counter.visit(0), counter.assign(0.1, within=0), counter.replace(0.4), counter.assign(1.2, within=0)

    (*others, error), count = errors_and_count(calls_of)

    assert "a concurrent write is replacing it" in str(error)
    assert (others, count) == ([None] * 3, 2)


def test_save_of_a_replaced_value_fails_although_a_pending_write_has_passed_it():
    def calls_of(counter):
        queued = counter.replace(0.1), counter.visit(0.15), counter.assign(0, within=0.3)
        return *queued, counter.assign(0.8, within=0), counter.assign(0.55)

    (*others, error), count = errors_and_count(calls_of)

    assert "other code has changed it" in str(error)
    assert (others, count) == ([None] * 4, 3)


class Following(Diary):
    async def replace_beside_task(self, how: str) -> None:
        """Replace the lines, while a task adds one 50 ms later."""

        async def follow():
            await asyncio.sleep(0.05)
            await self.add("during")

        task = asyncio.create_task(follow())
        try:
            if how == "assign":
                self.lines.value = ["new"]
                await self.lines.save()
            else:
                await (self.lines.clear() if how == "clear" else self.lines.save(["new"]))
        finally:
            await task


@pytest.mark.parametrize(("how", "expected"), [("clear", []), ("save", ["new"]), ("assign", ["new", "during"])])
@pytest.mark.parametrize("earlier_save", ["stored", "pending", "in flight"])
def test_plain_write_fails_no_save_later(how, expected, earlier_save):
    async def scenario(cluster, database):
        diary, writes = cluster.grain(Following, "ada"), Writes(database)
        writes.delay = 0.25
        await (diary.add_now("a") if earlier_save == "stored" else diary.add("a", 5 * (earlier_save == "pending")))
        await asyncio.sleep(0.3)
        await diary.replace_beside_task(how)
        assert await diary.read() == await stored(diary) == expected

    with capture_logs() as logs:
        on_memory_database(scenario, Following)

    assert any("replaced changes" in entry["event"] for entry in logs) is (how != "assign")


@pytest.mark.parametrize("how", ["clear", "save"])
def test_failed_plain_write_leaves_the_old_value_with_its_later_changes(how):
    async def scenario(diary, writes):
        await diary.add("a")
        writes.delay, writes.fail_at = 0.1, "request"
        with pytest.raises(GrainError, match="no reply"):
            await diary.replace_beside_task(how)
        writes.fail_at = None
        assert await stored(diary) == ["a", "during"]

    assert with_diary(scenario, Following) == []


def test_open_transaction_fails_if_it_would_overwrite_a_change():
    async def scenario(diary, _):
        committing = asyncio.ensure_future(diary.commit_slowly("a"))
        await asyncio.sleep(0.5)
        await diary.add("b")
        with pytest.raises(GrainError, match=r"Nothing was written.*its own State"):
            await committing
        assert await stored(diary) == ["b"]

    assert with_diary(scenario) == []


def test_first_invalid_value_fails_its_call():
    async def scenario(diary, _):
        with pytest.raises(GrainError, match=r"Diary\.lines of diary/ada must be list"):
            await diary.add_number()
        await diary.add("a")
        assert await stored(diary) == ["a"]

    with_diary(scenario)


def test_later_invalid_value_fails_only_its_call():
    async def scenario(diary, _):
        await diary.add("a")
        await diary.add("b")
        with pytest.raises(GrainError, match="must be list"):
            await diary.add_number()
        await diary.add("c")
        assert await stored(diary) == ["a", "b", "c"]

    assert with_diary(scenario) == ["grain method failed"]


def test_large_invalid_value_is_reported_and_returns_to_its_last_check():
    async def scenario(diary, _):
        await diary.add("a" * 3000)
        await diary.add_number()
        await asyncio.sleep(6)
        await diary.add("c")
        assert await stored(diary) == ["a" * 3000, "c"]

    assert with_diary(scenario) == ["changes are lost, because save_later found an invalid value"]


@pytest.mark.parametrize("within", [-1, float("nan"), float("inf"), "5", None, timedelta(days=2)])
def test_invalid_delay_is_rejected(within):
    class Impatient(Diary):
        async def check(self) -> None:
            with pytest.raises(ConfigError, match="save_later: within is"):
                self.lines.save_later(within=within)

    with_diary(lambda diary, _: diary.check(), Impatient)


@pytest.mark.gate
@pytest.mark.parametrize("change", ["leave", "join"])
def test_grains_move_with_their_pending_saves(seed, change):
    names = [str(number) for number in range(60)]

    async def scenario(sim):
        first, *_ = await start_members(sim, "a")
        for name in names:
            await first.process.run(first.cluster.grain(Diary, name).add(name, within=3600))
        second = await sim.add_member("b")
        if change == "leave":
            await first.leave()
        else:
            await sim.until(lambda: len(second.active("diary")) >= 15, timeout_s=60)
        return [await second.process.run(second.cluster.grain(Diary, name).read()) for name in names]

    assert Simulation(Stage(kinds=lambda _: [Diary]), seed=seed).run(scenario) == [[name] for name in names]


def test_lost_lease_is_reported(seed):
    async def scenario(sim):
        first, second = await start_members(sim, "ab")
        await first.process.run(first.cluster.grain(Diary, "ada").add("a", within=3600))
        owner = sim.owner("ada", "diary")
        other = second if owner is first else first
        owner.pause(30)
        await sim.sleep(10)
        await other.process.run(other.cluster.grain(Diary, "ada").read())
        await sim.sleep(30)
        return await other.process.run(other.cluster.grain(Diary, "ada").read())

    with capture_logs() as logs:
        assert Simulation(Stage(kinds=lambda _: [Diary], config=ClusterConfig()), seed=seed).run(scenario) == []

    assert any("stopped before save_later could save them" in entry["event"] for entry in logs)


@pytest.mark.parametrize(("outage_s", "expected"), [(12, ["a"]), (20, ["a"]), (60, [])])
def test_shutdown_waits_for_a_lapsed_lease(seed, outage_s, expected):
    async def scenario(sim):
        (member,) = await start_members(sim, "a")
        await member.process.run(member.cluster.grain(Diary, "ada").add("a", within=3600))
        member.link.is_cut = True
        await sim.sleep(9)
        leaving = asyncio.create_task(member.leave())
        await sim.sleep(outage_s - 9)
        member.link.is_cut = False
        await sim.until(leaving.done, timeout_s=7)
        successor = await sim.add_member("b")
        return await successor.process.run(successor.cluster.grain(Diary, "ada", timeout=30).read())

    with capture_logs() as logs:
        assert Simulation(Stage(kinds=lambda _: [Diary], config=ClusterConfig()), seed=seed).run(scenario) == expected

    assert any("changes are lost" in entry["event"] for entry in logs) == (not expected)


def test_background_task_loses_no_accepted_change(seed):
    accepted = []

    class Reader(Diary):
        async def follow(self) -> None:
            self.task = asyncio.create_task(self._follow())

        async def _follow(self) -> None:
            with suppress(StateFencedError):
                while self.context.may_act:
                    await self.add(line := str(len(accepted)))
                    accepted.append(line)
                    await asyncio.sleep(0.0001)  # much shorter than a write

    async def scenario(sim):
        (member,) = await start_members(sim, "a")
        reader = member.cluster.grain(Reader, "ada")
        await member.process.run(reader.follow())
        return await member.process.run(stored(reader))

    with capture_logs() as logs:
        lines = Simulation(Stage(kinds=lambda _: [Reader]), seed=seed).run(scenario)

    assert len(accepted) > 1
    assert lines == accepted
    assert not [entry for entry in logs if entry["log_level"] == "error"]


@pytest.mark.parametrize("number", thorough_after_first(range(20)))
def test_random_calls_lose_nothing(seed, number):
    choose = random.Random(f"{seed} {number}")
    acknowledged, rejected, found = [], [], []

    async def scenario(diary, writes):
        for line in map(str, range(100)):
            await asyncio.sleep(choose.choice([0, 0, 0.3, 0.7]))
            if choose.random() < 0.2:
                writes.fail_at = choose.choice([None, None, "request", "reply"])
            call = choose.choice(["add"] * 6 + ["add_now", "add_now_or_later", "commit", "reject", "close"])
            if call == "close":
                writes.fail_at = None
            with suppress(GrainError):
                if call == "close":
                    await stored(diary)
                elif call == "reject":
                    rejected.append(line)
                    await diary.commit(line, fails=True)
                else:
                    await (diary.add(line, within=1) if call == "add" else getattr(diary, call)(line))
                    acknowledged.append(line)
        writes.fail_at = None
        found.extend(await stored(diary))

    errors = with_diary(scenario)

    assert found == sorted(set(found) - set(rejected), key=int)
    assert set(acknowledged) <= set(found)
    assert errors == []


@pytest.mark.parametrize("number", thorough_after_first(range(20)))
def test_random_concurrent_calls_lose_nothing(seed, number):
    choose = random.Random(f"{seed} {number}")
    acknowledged, found = [], []

    async def call_randomly(diary, writes, name):
        for line in (f"{name}{count}" for count in range(30)):
            await asyncio.sleep(choose.choice([0, 0.01, 0.1, 0.5]))
            if choose.random() < 0.1:
                writes.fail_at = choose.choice([None, None, None, "request", "reply"])
            calls = [partial(diary.add, line, 0.5), partial(diary.add_after, 0.01, line)] * 3
            calls += [partial(diary.write, "commit", [line]), partial(diary.commit_slowly, line)]
            with suppress(DbgrainsError):
                await choose.choice([*calls, partial(diary.add_now_or_later, line)])()
                acknowledged.append(line)
                if choose.random() < 0.1:
                    await diary.seal_with_save()

    async def scenario(diary, writes):
        writes.delay = 0.02
        await asyncio.gather(*(call_randomly(diary, writes, name) for name in "abc"))
        writes.fail_at = None
        found.extend(await stored(diary))

    errors = with_diary(scenario, Busy)

    assert len(found) == len(set(found))
    assert set(acknowledged) <= set(found)
    assert not [error for error in errors if "lost" in error]


def test_due_save_does_not_undo_a_replacement_in_flight():
    class Resetting(Diary):
        @reentrant
        async def reset(self) -> None:
            await self.lines.save(["new"])

    async def scenario(diary, writes):
        await diary.add("old", 0.2)
        writes.delay = 0.2
        await diary.reset()
        await asyncio.sleep(3)
        assert await stored(diary) == ["new"]

    assert with_diary(scenario, Resetting) == []


@pytest.mark.parametrize("placeholder", ["draft", None])
def test_method_can_finish_its_change_after_another_write(placeholder):
    class Drafting(Diary):
        async def draft(self) -> None:
            lines = self.lines.value
            self.lines.save_later(within=5)
            lines.append(placeholder)
            await self.count.save(1)
            lines[-1] = "final"

    async def scenario(diary, writes):
        await diary.draft()
        assert await stored(diary) == ["final"]

    assert with_diary(scenario, Drafting) == []


class Contended(Diary):
    @reentrant
    @transaction
    async def hold_lock(self) -> None:
        await asyncio.sleep(1)

    async def draft(self, placeholder: str | None, seconds: float) -> None:
        lines = self.lines.value
        lines.append(placeholder)
        await asyncio.sleep(seconds)
        lines[-1] = "final"


@pytest.mark.parametrize("placeholder", ["draft", None])
def test_save_that_gets_the_lock_during_a_method_is_repeated_after_it(placeholder):
    async def scenario(diary, writes):
        await diary.add("a", within=0.2)
        holding = asyncio.ensure_future(diary.hold_lock())
        await asyncio.sleep(0.6)
        await diary.draft(placeholder, 2)
        await holding
        await asyncio.sleep(0.5)

        assert writes.count == 2
        assert await stored(diary) == ["a", "final"]
        assert writes.count == 2

    assert with_diary(scenario, Contended) == []


def test_overlapping_methods_and_transactions_do_not_starve_a_save():
    async def scenario(diary, writes):
        await diary.add("a", within=0.2)
        holding = asyncio.gather(diary.hold_lock(), diary.hold_lock())
        for _ in range(8):  # the lock is taken whenever no method runs, and changes hands only during one
            await asyncio.sleep(0.5)
            holding = asyncio.gather(holding, diary.hold_lock())
            await asyncio.sleep(0.1)
            await diary.draft("draft", 0.41)

        assert writes.count > 0
        await holding

    assert with_diary(scenario, Contended) == []


@pytest.mark.parametrize("within", [0, 60])
def test_idle_timeout_stops_a_grain_that_keeps_changing_itself(within):
    counts = []

    class Ticking(Diary):
        async def on_started(self) -> None:
            self.task = asyncio.create_task(self._tick())

        async def _tick(self):
            while True:
                await asyncio.sleep(0.02)
                await self.add("tick", within)

        async def on_stopping(self) -> None:
            self.task.cancel()
            counts.append(self.count.value)

    async def scenario(cluster, database):
        Writes(database).delay = 0.02
        diary = cluster.grain(Ticking, "ada")
        await diary.read()
        await asyncio.sleep(6)
        assert counts == [len(await diary.read())]

    on_memory_database(scenario, Ticking.kind(idle_timeout_s=4))
