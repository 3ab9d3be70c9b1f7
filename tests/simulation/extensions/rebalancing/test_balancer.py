"""Rebalancing after members join or leave, in simulated clusters."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, Props, Reminders, State, transaction
from dbgrains.core.membership.flapping import PROBATION_S
from dbgrains.extensions.rebalancing.rules import BUSY, JOINED_S, TRIED_FIRST, has_clearly_more
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.extensions.rebalancing.rolling_restart import rolling_restart
from tests.simulation.support.operator_events import events_of, logged
from tests.support.parameters import thorough_after_first

GRAINS = 40
CONFIG = replace(simulated_config(), request_timeout_s=5.0)


class Plain(Grain):
    """Keeps nothing."""

    async def call(self) -> str:
        return self.context.self.member_id


class Cart(Plain):
    """Keeps what it has in memory only."""

    def __init__(self) -> None:
        self.items = 0

    async def call(self) -> str:
        self.items += 1
        return await super().call()


class Saving(Cart):
    """Has a place for what it keeps."""

    async def on_stopping(self) -> None:
        """Stands for a save."""


class Ticking(Plain):
    """Has a timer."""

    async def on_started(self) -> None:
        self.context.timers.send_repeatedly(5.0, self.context.self, "tick")

    async def on_receive(self, message: Any) -> None: ...


class TickingLater(Ticking):
    """Also has a timer that its next activation would not create."""

    async def call(self) -> str:
        self.context.timers.send_once(3_600.0, self.context.self, "expire")
        return await super().call()


class Parent(Plain):
    """Has a child."""

    async def on_started(self) -> None:
        async def nothing(_: Any) -> None: ...

        self.context.spawn(Props.from_function(nothing))


def after_a_second_member_came(
    cls: type[Plain],
    config: ClusterConfig = CONFIG,
    other: ClusterConfig | None = None,
    newer: type[Plain] | None = None,
    **options: Any,
) -> tuple[int, int]:
    """All grains start on one member, then another one joins; the grains of each after a while of calls."""

    kind = cls.kind(**options)

    async def scenario(sim: Simulation) -> tuple[int, int]:
        await sim.open_database()
        first = await sim.add_member("first")
        client = await sim.add_client("web")
        grains = [client.cluster.grain(cls, str(number)) for number in range(GRAINS)]

        async def call_all() -> None:
            await asyncio.gather(*(grain.call() for grain in grains))

        await client.process.run(call_all())
        second = sim.make_member("second", config=other or config)
        await second.process.run(second.cluster.start_member())
        for _ in range(10):
            await asyncio.sleep(2.0)
            await client.process.run(call_all())
        return len(first.active(kind.name)), len(second.active(kind.name))

    with quiet():
        stage = Stage(
            kinds=lambda sim: [newer if newer and sim.clients else kind],
            extensions=lambda sim: [Reminders()],
            config=config,
        )
        return Simulation(stage).run(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("kind", thorough_after_first([Plain, Saving]))
def test_new_member_gets_active_grains(kind: type[Plain]):
    left, moved = after_a_second_member_came(kind)

    assert left + moved == GRAINS
    assert moved > GRAINS / 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", thorough_after_first([Cart, Ticking, Parent]))
def test_grains_unsafe_to_move_stay(kind: type[Plain]):
    assert after_a_second_member_came(kind) == (GRAINS, 0)


class Working(Plain):
    """Has turns and streams that take long."""

    async def work(self) -> None:
        await asyncio.sleep(60.0)

    async def follow(self) -> AsyncIterator[int]:
        for number in range(60):
            yield number
            await asyncio.sleep(1.0)


@pytest.mark.gate
@pytest.mark.parametrize("streams", thorough_after_first([False, True]), ids=["a turn", "a stream"])
def test_busy_grains_stay_and_are_reported(streams: bool):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        first = await sim.add_member("first")
        client, events = await sim.add_client("web"), events_of(first)

        async def use(identity: str) -> None:
            grain = client.cluster.grain(Working, identity, timeout=100.0)
            if streams:
                async for _ in grain.follow():
                    pass
            else:
                await grain.work()

        for number in range(70):
            client.spawn(use(str(number)))
        await sim.until(lambda: len(first.active("working")) == 70)
        await sim.add_member("second")

        await sim.until(lambda: "load stays uneven" in events)

        assert len(first.active("working")) == 70

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Working], config=CONFIG)).run(scenario)
    assert "load stays uneven" in lines


@pytest.mark.slow
def test_small_imbalance_is_not_reported():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        first = await sim.add_member("first")
        client, events = await sim.add_client("web"), events_of(first)
        for number in range(30):
            client.spawn(client.cluster.grain(Working, str(number), timeout=100.0).work())
        await sim.until(lambda: len(first.active("working")) == 30)

        await sim.add_member("second")
        await asyncio.sleep(40)

        assert len(first.active("working")) == 30
        assert "load stays uneven" not in events

    Simulation(Stage(kinds=lambda sim: [Working], config=CONFIG)).run(scenario)


@pytest.mark.thorough
def test_concurrent_migrations_converge():
    """As after a rolling restart: the later a member has joined, the fewer it has."""

    async def scenario(sim: Simulation) -> None:
        sim.timeline.on_round = None  # it scans all activations in each iteration, for checkers not used here
        await sim.open_database()
        client = await sim.add_client("web")

        async def start(first: int) -> None:
            await asyncio.gather(*(client.cluster.grain(Plain, str(first + number)).call() for number in range(400)))

        for number in range(4):
            await sim.add_member(f"m{number}")
            await sim.until(lambda: len(client.cluster.members) == len(sim.members))
            await client.process.run(start(400 * number))
        await sim.add_member("last")
        events = events_of(sim.members[0])

        await sim.sleep(JOINED_S + 60.0)  # the last few grains move after 20 to 50 s, depending on the seed

        counts = {member.id: len(member.active("plain")) for member in sim.members}
        assert sum(counts.values()) == 1_600
        for member in sim.members:
            node = member.cluster._running_node("test")
            places = {node.choose_member("plain", identity).id for identity in member.active("plain")}
            assert not any(has_clearly_more(counts[member.id], counts[place]) for place in places), counts
        await sim.until(lambda: events, timeout_s=15.0)
        assert set(events) == {"load evened out"}

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Plain], config=CONFIG)).run(scenario)
    assert "load evened out" in lines


@pytest.mark.slow
def test_kind_can_opt_out():
    assert after_a_second_member_came(Plain, stays=True) == (GRAINS, 0)


@pytest.mark.slow
def test_mixed_versions_prevent_moves():
    class Newer(Plain, kind="plain"):
        async def more(self) -> None: ...

    assert after_a_second_member_came(Plain, newer=Newer) == (GRAINS, 0)


@pytest.mark.thorough
def test_failed_migration_returns_grain():
    tried: set[str] = set()

    class Faulty(Plain, kind="plain"):
        async def on_started(self) -> None:
            tried.add(self.context.identity)
            raise RuntimeError("a bug of the new version")

    assert after_a_second_member_came(Plain, newer=Faulty) == (GRAINS, 0)
    assert 0 < len(tried) <= TRIED_FIRST


class Account(Plain, transactional=False):
    """Pays another one with each call."""

    balance = State(int, default=0)

    async def call(self) -> str:
        other = self.context.grain(Account, str((int(self.context.identity) + 1) % GRAINS))
        async with transaction(self):
            self.balance.value -= 1
            await self.outbox.call(other.receive_money)
        return await super().call()

    @transaction
    async def receive_money(self) -> None:
        self.balance.value += 1


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{}, {"forget_after": timedelta(days=3)}], ids=["", "forget_after"])
def test_busy_outbox_receivers_move(options: dict[str, Any]):
    assert after_a_second_member_came(Account, **options)[1] > GRAINS / 4


@pytest.mark.gate
def test_in_memory_kind_can_opt_in():
    assert after_a_second_member_came(Cart, stays=False)[1] > GRAINS / 4


@pytest.mark.gate
def test_opt_in_overrides_timers_from_on_started():
    assert after_a_second_member_came(Ticking, stays=False)[1] > GRAINS / 4


@pytest.mark.slow
def test_other_timers_pin_despite_opt_in():
    assert after_a_second_member_came(TickingLater, stays=False) == (GRAINS, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "least", "most"), [(CONFIG, 250, 400), (replace(CONFIG, balance_per_s=50), 100, 160)]
)
def test_only_default_rate_grows_with_imbalance(config: ClusterConfig, least: int, most: int):
    """An excess of 2,000 grains doubles the default rate."""

    async def scenario(sim: Simulation) -> int:
        sim.timeline.on_round = None  # it scans all activations in each iteration, for checkers not used here
        await sim.open_database()
        first = await sim.add_member("first")

        async def start() -> None:
            await asyncio.gather(*(first.cluster.grain(Plain, str(number)).call() for number in range(4_000)))

        await first.process.run(start())
        second = await sim.add_member("second")
        await sim.until(lambda: bool(second.active("plain")), timeout_s=2 * JOINED_S)
        await sim.sleep(2.9)
        return len(second.active("plain"))

    with quiet():
        assert least <= Simulation(Stage(kinds=lambda sim: [Plain], config=config)).run(scenario) <= most


@pytest.mark.slow
def test_zero_weight_gets_no_grains():
    idle = replace(CONFIG, labels={"weight": "0"})

    assert after_a_second_member_came(Plain, other=idle) == (GRAINS, 0)


@pytest.mark.slow
def test_zero_rate_disables_moves():
    assert after_a_second_member_came(Plain, replace(CONFIG, balance_per_s=0)) == (GRAINS, 0)


@pytest.mark.thorough
def test_flapping_member_gets_no_grains():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        steady = await sim.add_member("steady")
        events = events_of(steady)
        for _ in range(3):
            flapping = await sim.add_member("flapping")
            await sim.sleep(1.0)
            flapping.crash()
            await sim.until(lambda: len(steady.cluster.members) == 1)
        flapping = await sim.add_member("flapping")
        await sim.until(lambda: len(steady.cluster.members) == 2)

        async def call(first: int) -> None:
            await asyncio.gather(*(steady.cluster.grain(Plain, str(first + number)).call() for number in range(GRAINS)))

        await steady.process.run(call(0))
        assert not flapping.active("plain")
        await sim.sleep(PROBATION_S)
        await steady.process.run(call(GRAINS))
        assert flapping.active("plain")
        assert "a member flaps" in events

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Plain], config=CONFIG)).run(scenario)
    assert "member is lost again and again" in lines


@pytest.mark.thorough
@pytest.mark.parametrize(("busy", "expected"), [(0.9, (10, 25)), (0.2, (25, 35))])
def test_busy_member_gets_fewer_grains(busy: float, expected: tuple[int, int]):
    """The first of two members has the given CPU usage regardless of its load; the other uses 10%."""
    much_busier = "this member is much busier than others"

    async def scenario(sim: Simulation) -> int:
        await sim.open_database()
        for name, part in ("first", busy), ("second", 0.1):
            member = sim.make_member(name)
            member.system.clock.processor = lambda part=part, now=member.system.clock.now: part * now()
            await member.process.run(member.cluster.start_member())
        client, events = await sim.add_client("web"), events_of(sim.members[0])

        async def call_all() -> None:
            await asyncio.gather(*(client.cluster.grain(Plain, str(number)).call() for number in range(60)))

        for _ in range(50):
            await client.process.run(call_all())
            await sim.sleep(5.0)
        assert (much_busier in events) == (busy > BUSY)
        return len(sim.members[0].active("plain"))

    with logged() as lines:
        least, most = expected
        assert least < Simulation(Stage(kinds=lambda sim: [Plain], config=CONFIG)).run(scenario) < most
    assert (much_busier in lines) == (busy > BUSY)


@pytest.mark.thorough
def test_rolling_restart_balances_without_second_move():
    seen = rolling_restart(3, 600)

    assert seen.largest_difference < 0.1
    assert max(seen.needless_moves()) <= 1
