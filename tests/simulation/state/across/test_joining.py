"""Any grain joins a transaction across grains at its first call. Each test runs with one member, and with three."""

import asyncio
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest

from dbgrains import (
    ClusterConfig,
    Grain,
    GrainError,
    Outcome,
    Reminders,
    State,
    TransactionAbortedError,
    group_commit,
    idempotent,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.telemetry.readers import read_deadlocks
from dbgrains.testing import Simulation, Stage, until
from dbgrains.testing.simulation.storm import quiet
from tests.support.simulation import start_with_client

RUNS = []
STARTS = []
ACTIVE = set()
STARTING = SimpleNamespace(now=0, most=0)

type Step = tuple[str, str, int]
"""A method, the account on which it is called, and its argument. `pause` sleeps for that many milliseconds."""


async def follow(grain: Grain, steps: list[Step]) -> list[int]:
    results = []
    for method, name, amount in steps:
        if method == "pause":
            await asyncio.sleep(amount / 1000)
        else:
            results.append(await getattr(grain.context.grain(Account, name), method)(amount))
    return results


class Account(Grain, transactional=True):
    cents = State(int, default=100)
    notes = State(list[str], default=[])

    async def add(self, cents: int) -> int:
        self.cents.value += cents
        if self.cents.value < 0:
            raise GrainError("too few cents", code="too_few")
        return self.cents.value

    @idempotent
    async def assign(self, cents: int) -> int:
        self.cents.value = cents
        return cents

    @readonly
    async def read(self, _: int = 0) -> int:
        return self.cents.value

    @reentrant
    async def add_in_block(self, cents: int) -> int:
        async with transaction(self):
            self.cents.value += cents
        return self.cents.value

    @reentrant
    async def read_in_block(self, other: str) -> int:
        async with transaction(self):
            await asyncio.sleep(0.1)
            return await self.context.grain(Account, other).read()

    async def relay(self, steps: list[Step]) -> list[int]:
        return await follow(self, steps)

    async def relay_and_catch(self, steps: list[Step]) -> list[int]:
        with suppress(GrainError):
            await follow(self, steps)
        return []

    async def relay_in_group(self, steps: list[Step]) -> list[int]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(follow(self, [step])) for step in steps]
        return [task.result()[0] for task in tasks]

    @transaction(across=True)
    async def run(self, steps: list[Step]) -> list[int]:
        RUNS.append(self.context.identity)
        taken, steps[:] = steps[:], []  # a rerun must get the original argument
        return await follow(self, taken)

    @transaction(across=True)
    async def run_and_catch(self, steps: list[Step]) -> None:
        with suppress(TransactionAbortedError):
            await follow(self, steps)

    @transaction(across=True)
    async def run_in(self, name: str, method: str, steps: list[Step]) -> list[int]:
        RUNS.append(self.context.identity)
        other = self.context.grain(Account, name)
        await other.add(1)
        return await getattr(other, method)(steps)

    @transaction(across=True)
    async def run_together(self, branches: list[list[Step]], in_group: bool) -> None:
        RUNS.append(self.context.identity)
        if not in_group:
            await asyncio.gather(*(follow(self, steps) for steps in branches))
            return
        async with asyncio.TaskGroup() as group:
            for steps in branches:
                group.create_task(follow(self, steps))

    @transaction(across=True)
    async def pay(self, to: "Account") -> None:
        await to.add(1)
        await self.add(-1)

    @transaction(across=True)
    async def pay_all(self, others: list["Account"]) -> None:
        RUNS.append(self.context.identity)
        await asyncio.gather(*(other.add(1) for other in others))
        await self.add(-len(others))

    @transaction(across=True)
    async def ask(self, kind: str, effect: str) -> None:
        await self.context.grain(Tariff if kind == "stateless" else StoredTariff, "x").quote(effect)
        raise GrainError("too expensive", code="declined")

    @group_commit
    async def note(self, text: str) -> None:
        self.notes.value.append(text)

    @transaction(across=True)
    async def note_with(self, other: "Account", text: str) -> None:
        await other.add(1)
        self.notes.value.append(text)

    async def send(self, to: "Account", other: "Account", texts: list[str]) -> None:
        for text in texts:
            await (self.outbox.call(to.note_with, other, text) if "across" in text else self.outbox.call(to.note, text))

    async def schedule_fee(self, delay_s: float) -> None:
        await self.reminders.set("fee", self.pay_fee, after=delay_s)

    @transaction(across=True)
    async def pay_fee(self) -> None:
        await follow(self, [("add", "fees", 1)])
        await self.add(-1)

    @readonly
    async def history(self) -> list[str]:
        return self.notes.value

    async def nap(self) -> None:
        self.context.deactivate()


class SlowAccount(Account, kind="account"):
    async def on_started(self) -> None:
        STARTING.now += 1
        STARTING.most = max(STARTING.most, STARTING.now)
        await asyncio.sleep(0.1)
        STARTING.now -= 1


class CountedAccount(Account, kind="account"):
    async def on_started(self) -> None:
        STARTS.append(self.context.identity)
        ACTIVE.add(self.context.identity)

    async def on_stopping(self) -> None:
        ACTIVE.remove(self.context.identity)


class Teller(Grain):
    """It has no state."""

    @transaction(across=True)
    async def run(self, steps: list[Step]) -> list[int]:
        return await follow(self, steps)

    async def pay_later(self, payer: Account, payee: Account) -> None:
        await asyncio.sleep(0.1)
        await payer.pay(payee)

    @idempotent
    @transaction(across=True)
    async def touch(self, account: Account, teller: str) -> None:
        await asyncio.sleep(0.2)
        await self.context.grain(Teller, teller).peek()

    @readonly
    async def peek(self) -> None: ...


class Tariff(Grain):
    @readonly
    async def quote(self, effect: str) -> int:
        fees = self.context.grain(Account, "fees")
        match effect:
            case "call":
                await fees.add(1)
            case "job":
                await self.outbox.call(fees.add, 1)
            case _:
                await self.reminders.set("charge", self.charge, after=1)
        return 5

    @idempotent
    async def charge(self) -> None:
        await self.context.grain(Account, "fees").assign(0)


class StoredTariff(Tariff, transactional=True):
    cents = State(int, default=5)

    @readonly
    async def price(self) -> int:
        return self.cents.value

    @readonly
    async def raise_price(self, how: str) -> None:
        if how == "block":
            async with transaction(self):
                self.cents.value = 6
        elif how == "save":
            await self.cents.save(6)
        else:
            self.cents.save_later(within=1)

    @transaction(across=True)
    async def ask_for_raise(self, name: str, how: str) -> None:
        await self.context.grain(StoredTariff, name).raise_price(how)


class World:
    def __init__(self, sim, cluster):
        self.sim, self.cluster = sim, cluster

    def __call__(self, name, **options):
        return self.cluster.grain(Account, name, **options)

    async def cents(self, *names):
        """The balances, which must be the same in memory and after a reactivation."""
        in_memory = [await self(name).read() for name in names]
        for name in names:
            await self(name).nap()
        assert [await self(name).read() for name in names] == in_memory
        return in_memory

    async def after(self, delay_s, call):
        await asyncio.sleep(delay_s)
        return await call

    @property
    def deadlocks(self):
        return sum(count for member in self.sim.members for _, count in read_deadlocks(member.cluster))


@pytest.fixture(params=["a", "abc"], ids=["together", "apart"])
def run(request):
    def run(work, account=Account):
        async def scenario(sim):
            client = await start_with_client(sim, request.param)
            await client.process.run(work(World(sim, client.cluster)))

        RUNS.clear()
        stage = Stage(
            kinds=lambda _: [account, Teller, Tariff, StoredTariff],
            config=ClusterConfig(request_timeout_s=5),
            extensions=lambda _: [Reminders()],
        )
        with quiet():
            Simulation(stage).run(scenario)

    return run


def pause(milliseconds):
    return "pause", "", milliseconds


def move(source, target, cents, pause_ms=100):
    return [("add", source, -cents), pause(pause_ms), ("add", target, cents)]


# --- joining --------------------------------------------------------------------------------------------------


def test_grains_that_the_method_finds_commit_or_roll_back_together(run):
    async def work(account):
        assert await account("t").run([("add", "b", 30), ("read", "b", 0), ("add", "a", -30)]) == [130, 130, 70]
        with pytest.raises(GrainError, match="too few"):
            await account("t").run([("add", "b", 71), ("assign", "c", 0), ("add", "a", -71)])

        assert await account.cents("a", "b", "c") == [70, 130, 100]

    run(work)


def test_grains_that_a_participant_calls_join(run):
    async def work(account):
        assert await account("t").run_in("p", "relay", move("a", "b", 5)) == [95, 105]
        with pytest.raises(GrainError, match="too few"):
            await account("t").run_in("p", "relay", [("add", "b", 96), ("add", "a", -96)])

        assert await account.cents("p", "a", "b") == [101, 95, 105]

    run(work)


@pytest.mark.parametrize(
    ("method", "steps", "message"),
    [
        ("relay", [("add", "a", 1), ("add", "t", 1)], "waits for account/p in the same transaction"),
        ("relay", [("add", "a", 1), ("add_in_block", "b", 1)], "neither transactional nor @readonly"),
        ("relay_and_catch", [("add", "a", 1), ("add", "b", -101)], "has continued after one of its calls failed"),
    ],
)
def test_a_participants_mistake_in_a_call_rolls_everything_back(run, method, steps, message):
    async def work(account):
        with pytest.raises(GrainError, match=message):
            await account("t").run_in("p", method, steps)

        assert await account.cents("t", "p", "a", "b") == [100] * 4

    run(work)


def test_a_branch_that_outlives_the_rollback_commits_nothing(run):
    async def work(account):
        with pytest.raises(GrainError, match="too few"):
            await account("t").run_together([[("add", "a", -101)], [pause(500), ("assign", "b", 0)]], False)
        await asyncio.sleep(1)

        assert await account.cents("a", "b") == [100, 100]

    run(work)


def test_a_rejection_in_a_task_group_keeps_its_code_and_is_stored_with_the_key(run):
    async def work(account):
        branches = [[("add", "a", -101)], [("add", "b", 101)]]
        for _ in range(2):
            with pytest.raises(GrainError) as raised:
                await account("t", idempotency_key="k").run_together(branches, True)
            assert raised.value.code == "too_few"
            await account("t").nap()
        with pytest.raises(GrainError) as raised:
            await account("t").run_in("p", "relay_in_group", [*branches[0], *branches[1]])

        assert (raised.value.code, RUNS) == ("too_few", ["t", "t"])

    run(work)


def test_a_class_without_state_applies_a_key_once(run):
    async def work(account):
        teller = account.cluster.grain(Teller, "t", idempotency_key="k")
        for delay_s in (0, 2 * ClusterConfig().idempotency_ttl_s):
            await asyncio.sleep(delay_s)
            assert await teller.run(move("a", "b", 5)) == [95, 105]

        assert await account.cents("a", "b") == [95, 105]

    run(work)


@pytest.mark.parametrize("kind", ["stateless", "stored"])
@pytest.mark.parametrize(
    ("effect", "message"), [("call", "too expensive"), ("job", "can only read"), ("reminder", "can only read")]
)
def test_a_reader_leaves_no_effect_behind(run, kind, effect, message):
    async def work(account):
        with pytest.raises(GrainError, match=message):
            await account("t").ask(kind, effect)
        await asyncio.sleep(5)

        assert await account.cents("fees") == [100]

    run(work)


@pytest.mark.parametrize("how", ["block", "save", "save_later"])
def test_a_shared_grain_cannot_write(run, how):
    async def work(account):
        with pytest.raises(GrainError, match="can only read"):
            await account.cluster.grain(StoredTariff, "t").ask_for_raise("x", how)

        assert await account.cluster.grain(StoredTariff, "x").price() == 5

    run(work)


def test_the_65th_grain_is_refused(run):
    async def work(account):
        steps = [("add", f"n{number}", 1) for number in range(64)]
        with pytest.raises(GrainError, match=r"jobs.* workflow") as raised:
            await account("t").run(steps)

        assert raised.value.code == "too_many_grains"
        assert await account("t").run(steps[:63]) == [101] * 63

    run(work)


def test_it_has_its_callers_time(run):
    async def work(account):
        assert await account("t", timeout=60).run(move("a", "b", 5, pause_ms=50_000)) == [95, 105]

    run(work)


def test_its_participant_does_not_evict_a_waiting_coordinator(run):
    async def work(account):
        for payer, payee in ("za", "az", "zb", "ya"):
            await account(payer).pay(account(payee))

        await account("z").pay_all([account(name) for name in "abcde"])

        assert await account.cents("a", "b", "y", "z") == [102, 102, 99, 94]

    run(work, Account.kind(max_active=1))


def test_a_burst_beyond_max_active_activates_each_payer_once(run):
    async def work(account):
        ACTIVE.clear()
        STARTS.clear()
        payers, payees = ([f"{role}{number}" for number in range(60)] for role in "za")
        await asyncio.gather(*(account(own).pay(account(to)) for own, to in zip(payers, payees, strict=True)))

        assert [STARTS.count(name) for name in payers] == [1] * 60
        await until(lambda: len(ACTIVE) <= 2 * len(account.sim.members))
        assert await account.cents(*payers, *payees) == [99] * 60 + [101] * 60

    run(work, CountedAccount.kind(max_active=2))


def test_the_arguments_activate_concurrently(run):
    async def work(account):
        STARTING.most = 0
        await account("z").pay_all([account(name) for name in "abcde"])

        assert STARTING.most == 5

    run(work, SlowAccount)


def test_overlapping_groups_of_arguments_are_never_aborted(run):
    async def work(account):
        names, draw = [f"n{number:02}" for number in range(16)], Random(1)
        groups = [draw.sample(names, 9) for _ in range(30)]
        calls = [account(own).pay_all([account(name) for name in others]) for own, *others in groups]
        await asyncio.gather(*(account.after(number * 0.005, call) for number, call in enumerate(calls)))

        changes = [sum(-8 if group[0] == name else name in group for group in groups) for name in names]
        assert (len(RUNS), await account.cents(*names)) == (30, [100 + change for change in changes])

    run(work)


# --- sharing --------------------------------------------------------------------------------------------------


def test_readers_share_a_grain_and_later_ones_queue_behind_a_writer(run):
    async def work(account):
        reading = [("read", "event", 0), pause(1000), ("read", "event", 0)]
        early = [account(f"e{number}").run(reading) for number in range(8)]  # one by one, they would time out
        writer = account.after(0.3, account("event").add(1))
        late = account.after(0.6, account("late").run(reading))

        assert await asyncio.gather(*early, writer, late) == [*[[100, 100]] * 8, 101, [101, 101]]

    run(work)


def test_a_reentrant_write_waits_for_the_readers(run):
    async def work(account):
        reader = account("t").run([("read", "a", 0), pause(1000), ("read", "a", 0)])

        assert await asyncio.gather(reader, account.after(0.3, account("a").add_in_block(1))) == [[100, 100], 101]

    run(work)


def test_a_reader_changes_the_grain_ahead_of_a_waiting_reentrant_write(run):
    async def work(account):
        reader = account("t").run([("read", "a", 0), pause(1000), ("add", "a", 10)])

        assert await asyncio.gather(reader, account.after(0.3, account("a").add_in_block(1))) == [[100, 110], 111]

    run(work)


def test_a_reader_changes_the_grain_once_the_other_readers_have_ended(run):
    async def work(account):
        reader = account("r").run([("read", "a", 0), pause(1000), ("read", "a", 0)])
        writer = account("w").run([("read", "a", 0), pause(300), ("add", "a", 1)])

        assert await asyncio.gather(reader, writer) == [[100, 100], [100, 101]]
        assert account.deadlocks == 0

    run(work)


def test_readers_that_all_go_on_to_write_lose_no_update_and_stop_sharing(run):
    async def work(account):
        steps = [("read", "a", 0), pause(50), ("add", "a", 1)]
        for first in (100, 106):
            deadlocks = account.deadlocks
            calls = [account(f"t{number}", idempotency_key=str(first)).run(steps) for number in range(6)]
            assert sorted(await asyncio.gather(*calls)) == [[seen, seen + 1] for seen in range(first, first + 6)]

        assert account.deadlocks == deadlocks > 0

    run(work)


# --- deadlocks ------------------------------------------------------------------------------------------------


def test_a_deadlock_aborts_one_call_without_a_key_and_names_the_cycle(run):
    async def work(account):
        older, younger = account("x").run(move("a", "b", 1, 300)), account("y").run(move("b", "a", 10, 300))
        result, error = await asyncio.gather(older, account.after(0.1, younger), return_exceptions=True)

        assert (result, type(error), error.outcome) == ([99, 101], TransactionAbortedError, Outcome.NOT_STARTED)
        assert "account/y.run waits for account/a, and account/x.run waits for account/b" in str(error)
        assert (RUNS, account.deadlocks, await account.cents("a", "b")) == (["x", "y"], 1, [99, 101])

    run(work)


def test_catching_the_abort_commits_nothing(run):
    async def work(account):
        younger = account.after(0.1, account("y").run_and_catch(move("b", "a", 10, 300)))
        _, error = await asyncio.gather(account("x").run(move("a", "b", 1, 300)), younger, return_exceptions=True)

        assert (type(error), await account.cents("a", "b")) == (TransactionAbortedError, [99, 101])

    run(work)


@pytest.mark.parametrize("how", ["key", "job", "relay", "gather", "group"])
def test_the_victim_is_the_one_that_may_rerun(run, how):
    async def work(account):
        steps, keyed = move("a", "b", 1, 300), account("x", idempotency_key="k")
        calls = {
            "key": lambda: keyed.run(steps),
            "job": lambda: account.cluster.outbox.call(account("x").run, steps),
            "relay": lambda: keyed.run_in("p", "relay", steps),
            "gather": lambda: keyed.run_together([steps[:1], steps[1:]], False),
            "group": lambda: keyed.run_together([steps[:1], steps[1:]], True),
        }
        await asyncio.gather(calls[how](), account.after(0.1, account("y").run(move("b", "a", 10, 300))))
        await asyncio.sleep(0.6)  # less than the backoff of a failed job

        assert (RUNS, await account.cents("a", "b")) == (["x", "y", "x"], [109, 91])

    run(work)


def test_a_ring_of_three_loses_one(run):
    async def work(account):
        calls = [account(f"t{one}").run(move(one, other, 1, 300)) for one, other in ("ab", "bc", "ca")]
        results = await asyncio.gather(*calls, return_exceptions=True)

        assert sum(isinstance(result, TransactionAbortedError) for result in results) == 1
        assert sorted(await account.cents("a", "b", "c")) == [99, 100, 101]

    run(work)


def test_a_transaction_that_holds_only_its_arguments_gives_way_without_an_abort(run):
    async def work(account):
        await asyncio.gather(
            account("t").run(move("b", "a", 10, 300)), account.after(0.1, account("a").pay(account("b")))
        )

        assert (account.deadlocks, await account.cents("a", "b")) == (0, [109, 91])

    run(work)


@pytest.mark.parametrize("run", ["abc"], indirect=True)
def test_a_probe_that_outlives_its_transaction_is_no_dead_letter(run):
    async def work(account):
        calls = (account(str(n)).run([("read", "price", 0), pause(0), ("add", f"a{n % 2}", 1)]) for n in range(12))

        await asyncio.gather(*(account.after(n * 0.002, call) for n, call in enumerate(calls)))

        assert [member.cluster.system.dead_letters.count for member in account.sim.members] == [0, 0, 0]

    run(work)


def test_a_long_wait_is_no_deadlock(run):
    async def work(account):
        slow, waiting = account("x").run([("add", "b", 1), pause(3000)]), account("y").run(move("a", "b", 1))
        results = await asyncio.gather(slow, account.after(0.1, waiting), account.after(0.5, account("a").read()))

        assert results == [[101], [99, 102], 99]

    run(work)


@pytest.mark.parametrize("method", ["relay", "read_in_block"])
def test_a_cycle_through_another_method_is_found(run, method):
    async def work(account):
        argument = [pause(100), ("read", "a", 0)] if method == "relay" else "a"
        other = account.after(0.1, getattr(account("b"), method)(argument))
        error, _ = await asyncio.gather(account("t").run(move("a", "b", 1, 150)), other, return_exceptions=True)

        assert "it has deadlocked" in str(error)
        assert await account.cents("a", "b") == [100, 100]

    run(work)


def test_a_cycle_through_a_transaction_that_holds_nothing_yet_is_found(run):
    async def work(account):
        teller = account.cluster.grain(Teller, "busy")
        touching = account.cluster.grain(Teller, "t").touch(account("a"), "busy")
        await asyncio.gather(touching, account.after(0.05, teller.pay_later(account("z"), account("a"))))

        assert (account.deadlocks, await account.cents("a", "z")) == (1, [101, 99])

    run(work)


# --- faults ---------------------------------------------------------------------------------------------------


async def placed_apart(account, count):
    """The names of accounts on different members."""
    names = {}
    for name in map(str, range(100)):
        await account(name).read()
        names.setdefault(account.sim.owner(name, "account").name, name)
        if len(names) == count:
            break
    return names.values()


@pytest.mark.parametrize("run", ["abc"], indirect=True)
def test_a_participant_that_loses_its_coordinator_rolls_back(run):
    async def work(account):
        own, relay, third = await placed_apart(account, 3)
        steps = [("add", third, 1), pause(1000), ("add", third, 1)]
        call = asyncio.ensure_future(account(own).run_in(relay, "relay", steps))
        await asyncio.sleep(0.5)
        account.sim.owner(own, "account").crash()
        await asyncio.wait([call])

        assert call.exception() is not None
        assert await account.cents(relay, third) == [100, 100]

    run(work)


@pytest.mark.parametrize("run", ["abc"], indirect=True)
def test_a_reader_that_has_lost_its_shared_grain_does_not_commit(run):
    async def work(account):
        own, event = await placed_apart(account, 2)
        steps = [("read", event, 0), ("add", own, 1), pause(20_000)]
        call = asyncio.ensure_future(account(own, timeout=60).run(steps))
        await asyncio.sleep(0.5)
        account.sim.owner(event, "account").crash()
        await account(event, timeout=15).assign(0)

        with pytest.raises(TransactionAbortedError):
            await call
        assert await account.cents(own, event) == [100, 0]

    run(work)


# --- jobs -----------------------------------------------------------------------------------------------------


def test_a_slow_job_across_grains_delays_only_the_later_jobs_of_its_sender(run):
    async def work(account):
        shop, bank = account("shop"), account("bank")
        texts = ["1", "2 across", "3", "4", "5 across", "6 across", "7"]
        busy = asyncio.ensure_future(bank.relay([pause(2000)]))
        await account("first").send(shop, bank, texts)
        await asyncio.sleep(0.5)
        await account("second").send(shop, bank, ["other"])
        await busy
        await asyncio.sleep(1)

        assert await shop.history() == ["1", "other", *texts[1:]]

    run(work)


def test_jobs_keep_their_order_if_the_grain_is_deactivated_while_one_waits(run):
    async def work(account):
        shop, bank = account("shop"), account("bank")
        texts = ["1 across", "2", "3 across", "4"]
        busy = asyncio.ensure_future(bank.relay([pause(2000)]))
        await account("first").send(shop, bank, texts)
        await asyncio.sleep(0.5)
        await shop.nap()
        await busy
        await asyncio.sleep(5)

        assert await shop.history() == texts

    run(work)


@pytest.mark.parametrize("run", ["a"], indirect=True)
def test_a_reminder_starts_it_unless_it_is_postponed_while_it_waits(run):
    async def work(account):
        await account("a").schedule_fee(1)
        holding = account("t").run([("add", "a", 0), pause(2000)])
        await asyncio.gather(holding, account.after(0.5, account("a").schedule_fee(10)))
        await asyncio.sleep(1)
        assert await account.cents("a", "fees") == [100, 100]

        await asyncio.sleep(10)

        assert await account.cents("a", "fees") == [99, 101]

    run(work)
