"""One-way calls that take long, on members that leave."""

import asyncio
from contextlib import suppress

import pytest
from opentelemetry.sdk.trace import TracerProvider
from structlog.testing import capture_logs

from dbgrains import Grain, oneway, readonly, reentrant
from dbgrains.config import ClusterConfig
from dbgrains.core.cluster.compatibility import CompatibilityCheck
from dbgrains.errors import ActivationFailedError, CallCycleError, QueueTimeoutError, StorageUnavailableError
from dbgrains.telemetry.request_context import RequestContext, request_values
from dbgrains.telemetry.tracing import Tracing
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members, start_with_client


def sent_while_members_leave(seed, *, count, each_s, all_leave):
    """The numbers of the finished calls, in order."""
    sent = []

    class Mailer(Grain):
        @oneway
        async def send(self, number: int) -> None:
            await asyncio.sleep(each_s)
            sent.append(number)

    async def scenario(simulation):
        members = await start_members(simulation, "ab")
        client = await simulation.add_client("c")
        await simulation.sleep(2)

        async def tell():
            for number in range(count):
                await client.cluster.grain(Mailer, "m").send(number)

        await client.process.run(tell())
        leaving = members if all_leave else [simulation.owner("m", "mailer")]
        await asyncio.gather(*(member.leave() for member in leaving))
        await simulation.sleep(60)

    Simulation(Stage(kinds=lambda _: [Mailer], config=ClusterConfig()), seed=seed).run(scenario)
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("each_s", thorough_after_first([0.4, 5.0, 8.0]))
def test_leaver_starts_no_call_it_would_cancel(seed, each_s):
    assert sent_while_members_leave(seed, count=4, each_s=each_s, all_leave=False) == [0, 1, 2, 3]


def test_cluster_shutdown_drains_briefly(seed):
    assert sent_while_members_leave(seed, count=10, each_s=0.5, all_leave=True) == list(range(10))


@pytest.mark.slow
def test_call_outlasting_shutdown_is_logged(seed):
    with capture_logs() as logs:
        sent = sent_while_members_leave(seed, count=2, each_s=12.0, all_leave=False)

    cancelled = [(line["kind"], line["method"]) for line in logs if line["event"].startswith("one-way call cancelled")]
    assert (sent, cancelled) == ([1], [("mailer", "send")])


@pytest.mark.slow
def test_handed_over_calls_survive_full_mailbox(seed):
    accepted, sent = [], []

    class Mailer(Grain):
        @oneway
        async def send(self, number: int) -> None:
            await asyncio.sleep(1)
            sent.append(number)

    async def scenario(simulation):
        client = await start_with_client(simulation, "ab", client="c")
        await simulation.sleep(2)

        async def tell(number):
            with suppress(QueueTimeoutError):
                await client.cluster.grain(Mailer, "m").send(number)
                accepted.append(number)

        callers = [client.spawn(tell(number)) for number in range(100)]
        await simulation.until(lambda: len(accepted) >= 50)
        await simulation.owner("m", "mailer").leave()
        await simulation.sleep(120)
        assert all(caller.done() for caller in callers)

    Simulation(Stage(kinds=lambda _: [Mailer], config=ClusterConfig(mailbox_count_max=50)), seed=seed).run(scenario)

    assert sorted(sent) == sorted(accepted)


@pytest.mark.thorough
@pytest.mark.parametrize("absence", ["it starts slowly", "its member leaves"])
def test_buffered_calls_survive_full_mailbox(seed, absence):
    told, sent = [], []

    class Mailer(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        @oneway
        async def send(self, number: int) -> None:
            await asyncio.sleep(0.5)
            sent.append(number)

    class Shop(Grain):
        async def sell(self, first: int) -> None:
            for number in range(first, first + 80):
                with suppress(QueueTimeoutError):
                    await self.context.grain(Mailer, "m").send(number)
                    told.append(number)

    async def scenario(simulation):
        members = await start_members(simulation, "abc")
        client = await simulation.add_client("client")
        await simulation.sleep(2)
        for number in range(30):
            await client.process.run(client.cluster.get(str(number), "shop"))
        home = None
        if absence == "its member leaves":
            await client.process.run(client.cluster.get("m", "mailer"))
            home = simulation.owner("m", "mailer")
        shops = [next(iter(member.active("shop"))) for member in members if member is not home][:2]
        selling = [client.spawn(client.cluster.grain(Shop, shop, timeout=900).sell(100 * int(shop))) for shop in shops]
        if home is not None:
            await simulation.until(lambda: len(told) >= 50)
            await home.leave()
        await simulation.until(lambda: all(shop.done() for shop in selling), 200)
        await simulation.sleep(90)  # all calls take 80 s

    Simulation(Stage(kinds=lambda _: [Mailer, Shop], config=ClusterConfig(mailbox_count_max=50)), seed=seed).run(
        scenario
    )

    assert len(told) >= 100
    assert sorted(sent) == sorted(told)


@pytest.mark.parametrize("extension", [RequestContext, lambda: Tracing(TracerProvider())], ids=["values", "traces"])
def test_buffered_calls_with_headers_await_capacity(seed, extension):
    shops, sent = list("abcdefghij"), []

    class Mailer(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        @oneway
        async def send(self, shop: str) -> None:
            await asyncio.sleep(3)
            sent.append(shop)

    class Shop(Grain):
        async def sell(self) -> None:
            with request_values(tenant="acme"):
                await self.context.grain(Mailer, "m").send(self.context.identity)

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        for shop in shops:
            member.spawn(member.cluster.grain(Shop, shop).sell())
        await simulation.sleep(35)

    kinds = [Mailer.kind(mailbox_count_max=2), Shop]
    stage = Stage(kinds=lambda _: kinds, config=ClusterConfig(), extensions=lambda _: [extension()])
    Simulation(stage, seed=seed).run(scenario)

    assert sorted(sent) == shops


def test_eviction_prefers_idle_grain(seed):
    sent = []

    class Mailer(Grain):
        @oneway
        @reentrant
        async def send(self, seconds: float) -> None:
            await asyncio.sleep(seconds)
            sent.append(self.context.identity)

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        for identity, seconds in {"slow": 20, "a": 0, "b": 0}.items():
            await member.process.run(member.cluster.grain(Mailer, identity).send(seconds))
            await simulation.sleep(1)
        await simulation.sleep(20)

    Simulation(Stage(kinds=lambda _: [Mailer.kind(max_active=2)], config=ClusterConfig()), seed=seed).run(scenario)

    assert sent == ["a", "b", "slow"]


def test_final_calls_survive_cluster_shutdown(seed):
    noted = []

    class Journal(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(0.5)

        @oneway
        async def note(self, session: str) -> None:
            noted.append(session)

    class Session(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(0.1)
            await self.context.grain(Journal, "j").note(self.context.identity)

    sessions = list("abcdefghijkl")

    async def scenario(simulation):
        members = await start_members(simulation, "ab")
        await simulation.sleep(2)
        for identity, kind in [("j", "journal"), *((session, "session") for session in sessions)]:
            await members[0].process.run(members[0].cluster.get(identity, kind))
        await asyncio.gather(*(member.leave() for member in members))

    Simulation(Stage(kinds=lambda _: [Journal, Session], config=ClusterConfig()), seed=seed).run(scenario)

    assert sorted(noted) == sessions


def test_last_member_skips_unrunnable_calls(seed):
    class Player(Grain):
        async def on_stopping(self) -> None:
            name = self.context.identity
            await asyncio.sleep(0.3 if name == "ada" else 0.1)
            await self.context.grain(Player, "eve" if name == "ada" else "ada").say_goodbye()

        @oneway
        async def say_goodbye(self) -> None:
            pass

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        for name in ("ada", "eve"):
            await member.process.run(member.cluster.get(name, "player"))
        began = simulation.now
        await member.leave()
        return simulation.now - began

    assert Simulation(Stage(kinds=lambda _: [Player], config=ClusterConfig()), seed=seed).run(scenario) < 3


@pytest.mark.slow
def test_large_calls_to_dead_member_block_no_turn(seed):
    kept = []

    class Archive(Grain):
        @oneway
        async def keep(self, number: int, page: bytes) -> None:
            kept.append(number)

    class Scanner(Grain):
        async def scan(self, numbers: list[int]) -> float:
            longest_s, loop = 0.0, asyncio.get_running_loop()
            for number in numbers:
                began = loop.time()
                await self.context.grain(Archive, "all").keep(number, bytes(200_000))
                longest_s = max(longest_s, loop.time() - began)
                await asyncio.sleep(0.002)
            return longest_s

    async def scenario(simulation):
        members = await start_members(simulation, "abc")
        await simulation.sleep(2)
        scanner = members[2].cluster.grain(Scanner, "s", timeout=60)
        await members[2].process.run(scanner.scan([0]))
        simulation.owner("all", "archive").crash()
        await simulation.sleep(0.1)

        assert await members[2].process.run(scanner.scan(list(range(1, 200)))) < 0.3
        await simulation.until(lambda: len(kept) == 200)

    kinds = [[Archive], [Archive], [Scanner]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig()), seed=seed).run(scenario)

    assert kept == list(range(200))


@pytest.mark.slow
def test_order_survives_lease_expiry():
    test_large_calls_to_dead_member_block_no_turn(seed=71)


@pytest.mark.gate
def test_resent_call_survives_key_churn_and_shutdown(seed):
    sent = []

    class Mailer(Grain):
        @oneway
        async def send(self, number: int) -> None:
            await asyncio.sleep(0.6)
            sent.append(number)

    async def scenario(simulation):
        client = await start_with_client(simulation, "ab", client="c")
        await simulation.sleep(2)

        async def tell(number):
            await client.cluster.grain(Mailer, "m", idempotency_key=str(number)).send(number)

        for number in range(30):
            await client.process.run(tell(number))
        await simulation.sleep(6)  # so that no key expired shortly before the last call
        owner = simulation.owner("m", "mailer")
        simulation.network.block("c", owner.name)
        last = client.spawn(tell(30))
        await simulation.sleep(0.2)
        simulation.network.break_streams("c")
        simulation.network.unblock("c", owner.name)
        await simulation.until(last.done)
        last.result()
        await owner.leave()
        await simulation.sleep(20)

    Simulation(Stage(kinds=lambda _: [Mailer], config=ClusterConfig(idempotency_count_max=10)), seed=seed).run(scenario)

    assert sent == list(range(31))


@pytest.mark.gate
@pytest.mark.parametrize("failure", thorough_after_first([OSError, StorageUnavailableError]))
@pytest.mark.parametrize("members", thorough_after_first(["a", "abc"]))
def test_only_callerless_calls_survive_failed_starts(seed, members, failure):
    sent, starts = [], []

    class Mailer(Grain):
        async def on_started(self) -> None:
            starts.append(self)
            await asyncio.sleep(0.4)
            if len(starts) in (1, 2, 4, 5, 6):
                raise failure("the database is away")

        @oneway
        async def send(self, number: int) -> None:
            await asyncio.sleep(0.01)
            sent.append(number)
            if number == 4:
                self.context.deactivate()

    class Shop(Grain):
        async def sell(self) -> None:
            for number in range(100):
                await self.context.grain(Mailer, "m").send(number)

    async def scenario(simulation):
        client = await start_with_client(simulation, members)
        await client.process.run(client.cluster.grain(Shop, "tea").sell())
        if failure is OSError:
            with pytest.raises(ActivationFailedError):
                await client.process.run(client.cluster.grain(Mailer, "m").send(-1))
        await simulation.sleep(20)

    Simulation(Stage(kinds=lambda _: [Mailer, Shop], config=ClusterConfig()), seed=seed).run(scenario)

    assert sent == list(range(100))


@pytest.mark.slow
@pytest.mark.parametrize("asks", ["before the start", "during the start"])
def test_start_cycle_is_detected_behind_buffered_calls(asks):
    kept = []

    class Archive(Grain):
        async def on_started(self) -> None:
            if kept:
                with suppress(CallCycleError):
                    await self.context.grain(Scanner, "s").scan([], asks == "during the start")

        @oneway
        async def keep(self, number: int) -> None:
            kept.append(number)

        async def count(self) -> int:
            return len(kept)

    class Scanner(Grain):
        async def scan(self, numbers: list[int], counts: bool) -> None:
            archive = self.context.grain(Archive, "all")
            for number in numbers:
                await archive.keep(number)
            if counts:
                with suppress(CallCycleError):
                    await archive.count()

    async def scenario(simulation):
        members = await start_members(simulation, "abc")
        await simulation.sleep(2)
        scanner = members[2].cluster.grain(Scanner, "s", timeout=60)
        await members[2].process.run(scanner.scan([0], True))
        simulation.owner("all", "archive").crash()
        await simulation.sleep(1.5)
        await members[2].process.run(scanner.scan(list(range(1, 20)), asks == "before the start"))
        await simulation.sleep(15)

    kinds = [[Archive], [Archive], [Scanner]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig()), seed=0).run(scenario)

    assert kept == list(range(20))


@pytest.mark.slow
def test_start_uses_deadline_of_call_behind_buffer():
    loads = []

    class Source(Grain):
        async def load(self) -> None:
            loads.append(None)
            await asyncio.sleep(8)

    class Archive(Grain):
        async def on_started(self) -> None:
            await self.context.grain(Source, "s").load()

        @oneway
        async def keep(self) -> None: ...

        async def ping(self) -> None: ...

    class Scanner(Grain):
        async def scan(self) -> None:
            await self.context.grain(Archive, "all").keep()

    async def scenario(simulation):
        *_, caller = await start_members(simulation, "abc")
        await simulation.sleep(2)
        archive = caller.cluster.grain(Archive, "all", timeout=60)
        await caller.process.run(archive.ping())
        simulation.owner("all", "archive").crash()
        loads.clear()
        await simulation.sleep(1.5)
        await caller.process.run(caller.cluster.grain(Scanner, "s").scan())
        await caller.process.run(archive.ping())

    kinds = [[Archive], [Archive], [Scanner, Source]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig()), seed=0).run(scenario)

    assert len(loads) == 1


@pytest.mark.slow
@pytest.mark.parametrize("run", thorough_after_first(range(6)))
def test_remote_start_cycle_is_detected_behind_buffer(run):
    kept = []

    class Archive(Grain):
        async def on_started(self) -> None:
            if kept:
                await asyncio.sleep(0.5)
                with suppress(CallCycleError):
                    await self.context.grain(Scanner, "s").scan([])

        @oneway
        async def keep(self, number: int) -> None:
            kept.append(number)

        async def ping(self) -> None: ...

    class Scanner(Grain):
        async def scan(self, numbers: list[int]) -> None:
            archive = self.context.grain(Archive, "all")
            for number in numbers:
                await archive.keep(number)
            await archive.ping()

    async def scenario(simulation):
        *hosts, caller = await start_members(simulation, "abcd")
        await simulation.sleep(2)
        scanner = caller.cluster.grain(Scanner, "s", timeout=60)
        await caller.process.run(scanner.scan([0]))
        hosts.remove(owner := simulation.owner("all", "archive"))
        owner.crash()
        await simulation.sleep(1.5)
        for host in hosts:
            host.spawn(host.cluster.grain(Archive, "all").ping())
        await caller.process.run(scanner.scan(list(range(1, 20))))

    kinds = [*([Archive.kind(local_affinity=True)] for _ in "abc"), [Scanner]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig()), seed=run).run(scenario)

    assert kept == list(range(20))


@pytest.mark.thorough
@pytest.mark.parametrize("beside_others", [reentrant, readonly])
def test_calls_sent_during_shutdown_keep_order(beside_others):
    got = []

    class Receiver(Grain):
        @oneway
        async def put(self, number: int) -> None:
            got.append(number)

        async def start(self) -> None: ...

    class Relay(Grain):
        async def start(self) -> None: ...

        @beside_others
        async def tell(self, receiver: str, number: int) -> None:
            await asyncio.sleep(0 if number else 0.1)
            await self.context.grain(Receiver, receiver, timeout=20).put(number)

    async def scenario(simulation):
        client = await start_with_client(simulation, "abc")
        relay = client.cluster.grain(Relay, "1", timeout=20)
        await client.process.run(relay.start())
        home = simulation.owner("1", "relay")
        for receiver in map(str, range(50)):
            await client.process.run(client.cluster.grain(Receiver, receiver).start())
            if simulation.owner(receiver, "receiver") is not home:
                break

        async def tell_all():
            for number in range(4):
                await relay.tell(receiver, number)

        simulation.owner(receiver, "receiver").crash()
        await simulation.sleep(0.95)
        client.spawn(tell_all())
        await simulation.sleep(0.05)
        await home.leave()
        await simulation.until(lambda: len(got) == 4)

    for seed in range(5):
        got.clear()
        Simulation(Stage(kinds=lambda _: [Receiver, Relay], config=ClusterConfig()), seed=seed).run(scenario)
        assert got == [0, 1, 2, 3], f"seed {seed}"


def leave_with_own_messages(count: int, *, loops: bool = False) -> tuple[list[int], float, list[str]]:
    """A member leaves while calls wait whose grain sends itself work. Returns the work that was done, the time of the
    leaving, and the warnings about the grain."""
    done: list[int] = []

    class Order(Grain):
        @oneway
        async def cancel(self, numbers: list[int]) -> None:
            await asyncio.sleep(0.1)
            for number in numbers:
                self.context.send(self.context.self, number)

        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.1)
            done.append(number)
            if loops:
                self.context.send(self.context.self, number + 1)

    async def scenario(sim: Simulation) -> float:
        client = await start_with_client(sim, "ab")
        for numbers in (range(count // 2), range(count // 2, count)):
            await client.process.run(client.cluster.grain(Order, "a").cancel(list(numbers)))
        began = sim.now
        await sim.owner("a", "order").leave()
        return sim.now - began

    with capture_logs() as logs:
        took_s = Simulation(Stage(kinds=lambda _: [Order], config=ClusterConfig()), seed=1).run(scenario)
    return done, took_s, [one["event"] for one in logs if one["log_level"] == "warning" and "itself" in one["event"]]


def test_shutdown_drains_self_messages():
    done, _, warnings = leave_with_own_messages(4)

    assert (done, warnings) == (list(range(4)), [])


def test_undrained_self_messages_warn():
    done, _, warnings = leave_with_own_messages(300)

    assert 0 < len(done) < 20
    assert set(warnings) == {"message from a grain to itself was lost"}


def test_self_message_loop_does_not_block_shutdown():
    done, took_s, warnings = leave_with_own_messages(1, loops=True)

    assert done[0] == 0
    assert (len(done) < 4, took_s < 2, warnings) == (True, True, ["message from a grain to itself was lost"])


@pytest.mark.parametrize("by_timer", [False, True])
def test_late_self_messages_warn_but_timers_do_not(by_timer: bool):
    class Order(Grain):
        async def close(self) -> None:
            self.context.deactivate()
            if by_timer:
                self.context.timers.send_repeatedly(0.1, self.context.self, "tick")
            else:
                self.context.send(self.context.self, "closed")
            await asyncio.sleep(0.5)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member, client = await sim.add_member("a"), await sim.add_client("client")
        await client.process.run(client.cluster.grain(Order, "a").close())
        await sim.sleep(1)
        assert not member.active("order")

    with capture_logs() as logs:
        Simulation(Stage(kinds=lambda _: [Order]), seed=1).run(scenario)

    assert [one["event"] for one in logs].count("message from a grain to itself was lost") == (0 if by_timer else 1)


def test_late_self_messages_warn_without_await():
    class Order(Grain):
        async def close(self) -> None:
            self.context.deactivate()
            self.context.send(self.context.self, "closed")

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ["a"])
        await client.process.run(client.cluster.get("a", "order"))
        await client.process.run(client.cluster.grain(Order, "a").close())
        await sim.sleep(1)

    with capture_logs() as logs:
        Simulation(Stage(kinds=lambda _: [Order]), seed=1).run(scenario)

    assert [one["event"] for one in logs].count("message from a grain to itself was lost") == 1


def test_grain_can_call_during_join(monkeypatch):
    await_acceptance = CompatibilityCheck.wait_until_accepted

    async def slowly(joining: CompatibilityCheck) -> None:
        await asyncio.sleep(0 if joining._node.is_client else 2)
        await await_acceptance(joining)

    class Audit(Grain):
        async def note(self) -> str:
            return self.context.system.cluster.state.value

    class Order(Grain):
        async def place(self) -> str:
            return await self.context.grain(Audit, "a").note()

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        client = await sim.add_client("client")
        monkeypatch.setattr(CompatibilityCheck, "wait_until_accepted", slowly)
        placed = client.spawn(client.cluster.grain(Order, "a").place())
        await sim.add_member("a")

        assert placed.result() == "starting"

    Simulation(Stage(kinds=lambda _: [Order, Audit], config=ClusterConfig()), seed=1).run(scenario)


def called_back_while_leaving(clerks: list[str], *, each_s: float, is_reentrant: bool, after_s: float) -> list[int]:
    """The numbers of the one-way calls finished `after_s` after the leave. Each calls a clerk, which calls back."""
    checked: list[int] = []

    class Clerk(Grain):
        async def check(self) -> None:
            await self.context.grain(Till, "a").look()

    class Till(Grain):
        @oneway
        @(reentrant if is_reentrant else lambda method: method)
        async def add(self, number: int) -> None:
            await asyncio.sleep(each_s)
            await self.context.grain(Clerk, clerks[number]).check()
            checked.append(number)

        @reentrant
        async def look(self) -> None:
            pass

    async def scenario(sim: Simulation) -> list[int]:
        client = await start_with_client(sim, "ab")

        async def add() -> None:
            for number in range(len(clerks)):
                await client.cluster.grain(Till, "a").add(number)

        await client.process.run(add())
        await sim.owner("a", "till").leave()
        await sim.sleep(after_s)
        return list(checked)

    return Simulation(Stage(kinds=lambda _: [Till, Clerk], config=ClusterConfig()), seed=1).run(scenario)


@pytest.mark.gate
def test_callbacks_succeed_during_shutdown():
    checked = called_back_while_leaving(["a"] * 15, each_s=0.05, is_reentrant=False, after_s=20)

    assert checked == list(range(15))


def test_reentrant_callback_works_during_shutdown():
    done = called_back_while_leaving(list("012345"), each_s=0.3, is_reentrant=True, after_s=0)

    assert sorted(done) == list(range(6))
