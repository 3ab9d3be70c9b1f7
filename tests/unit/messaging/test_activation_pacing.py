"""Grains of a failed member are reactivated at a limited rate, most requested first. Others are not delayed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dbgrains import ActivationBudgetConfig, ActorSystem, ClusterConfig, ConfigError, NotHereError
from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import VirtualClock
from tests.unit.support.activator import GrainHost, GrantingLookup

BUDGET = ActivationBudgetConfig(rate_per_s=100.0, burst=10, window_s=5.0)


def play(story: Callable[[GrainHost], Awaitable[None]], budget: ActivationBudgetConfig | None = BUDGET) -> None:
    async def run() -> None:
        scene = GrainHost(
            ActorSystem("test", clock=VirtualClock()), GrantingLookup(), ClusterConfig(activation_budget=budget)
        )
        try:
            await story(scene)
        finally:
            await scene.stop()

    virtual_clock.run(run())


def test_no_pacing_without_member_failure() -> None:
    async def story(scene: GrainHost) -> None:
        calls = [scene.call(str(number)) for number in range(1000)]

        assert scene.answered() == 1000
        await asyncio.gather(*calls)

    play(story)


def test_failure_allows_burst_then_fixed_rate() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(210)]
        assert scene.answered() == 10

        await asyncio.sleep(1.0)
        assert scene.answered() == pytest.approx(110, abs=3)
        await asyncio.gather(*calls)

        assert max(scene.answered_at.values()) == pytest.approx(2.0, abs=0.05)
        assert list(scene.answered_at) == [str(number) for number in range(210)], "equally wanted: in order"

    play(story)


def test_most_requested_start_first() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(100)]
        calls += [scene.call("90") for _ in range(3)]

        await asyncio.gather(*calls)

        assert scene.answered_at["90"] <= 0.021

    play(story)


def test_other_kinds_and_active_grains_are_not_delayed() -> None:
    async def story(scene: GrainHost) -> None:
        await scene.call("here before")
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(200)]

        await asyncio.gather(scene.call("here before"), scene.call("a", kind="order"))

        assert scene.answered_at["a"] == 0.0
        await asyncio.gather(*calls)

    play(story)


def test_abandoned_calls_activate_nothing() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        late = [scene.call(str(number), timeout=0.1) for number in range(100)]
        patient = scene.call("patient")

        await asyncio.gather(*late, return_exceptions=True)
        await patient

        assert scene.answered() <= 10 + 10 + 2 + 1
        assert scene.loop.time() <= 0.2, "those who gave up take nobody's turn"
        await asyncio.sleep(10)
        assert not scene.activator.kinds["user"].pending

    play(story)


def test_only_backlog_is_paced_after_window() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(710)]
        await asyncio.sleep(BUDGET.window_s + 0.01)

        newcomer = scene.call("newcomer")
        assert newcomer.done

        await asyncio.gather(*calls)
        assert max(scene.answered_at.values()) == pytest.approx(7.0, abs=0.05)
        assert all(call.done for call in [scene.call(f"later {number}") for number in range(100)])

    play(story)


def test_leave_fails_waiters_immediately() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(20)]

        scene.activator.close("it leaves")

        answers = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(answer) for answer in answers] == [str] * 10 + [NotHereError] * 10
        assert scene.loop.time() == 0.0
        assert not scene.activator.kinds["user"].pending

    play(story)


def test_no_budget_means_no_pacing() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()
        calls = [scene.call(str(number)) for number in range(1000)]

        assert scene.answered() == 1000
        await asyncio.gather(*calls)

    play(story, budget=None)


def test_default_recovers_thousands_per_second() -> None:
    async def story(scene: GrainHost) -> None:
        scene.activator.member_lost()

        await asyncio.gather(*[scene.call(str(number)) for number in range(5_000)])

        assert max(scene.answered_at.values()) < 1.0

    play(story, budget=ActivationBudgetConfig())


@pytest.mark.parametrize("setting", [{"rate_per_s": 0}, {"burst": 0}, {"window_s": -1}])
def test_invalid_budget_is_rejected(setting: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"activation_budget\."):
        ActivationBudgetConfig(**setting)


def test_backlog_drains_if_waiter_calls_after_window() -> None:
    async def story(scene: GrainHost) -> None:
        scene.on_call = lambda identity: scene.call("newcomer", kind="order") if identity == "600" else None
        scene.activator.member_lost()

        await asyncio.gather(*[scene.call(str(number)) for number in range(710)])

        assert scene.answered_at["newcomer"] > BUDGET.window_s
        assert not scene.activator.kinds["user"].pending

    play(story)
