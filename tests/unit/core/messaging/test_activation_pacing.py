"""Grains of a failed member are reactivated at a limited rate, most requested first. Others are not delayed."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dbgrains import ActivationBudgetConfig, ActorSystem, ClusterConfig, ConfigError, NotHereError
from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import VirtualClock
from tests.unit.support.activator import GrainHost, GrantingLookup

BUDGET = ActivationBudgetConfig(rate_per_s=100.0, burst=10, window_s=5.0)

INSTANT_S = 0.001
"""In virtual time: lets queued turns run, and is too short for a paced activation."""


def run_on_host(
    scenario: Callable[[GrainHost], Awaitable[None]], budget: ActivationBudgetConfig | None = BUDGET
) -> None:
    async def run() -> None:
        host = GrainHost(
            ActorSystem("test", clock=VirtualClock()), GrantingLookup(), ClusterConfig(activation_budget=budget)
        )
        try:
            await scenario(host)
        finally:
            await host.stop()

    virtual_clock.run(run())


def test_no_pacing_without_member_failure() -> None:
    async def scenario(host: GrainHost) -> None:
        calls = [host.call(str(number)) for number in range(1000)]
        await asyncio.sleep(INSTANT_S)

        assert host.answered() == 1000
        await asyncio.gather(*calls)

    run_on_host(scenario)


def test_failure_allows_burst_then_fixed_rate() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(210)]
        await asyncio.sleep(INSTANT_S)
        assert host.answered() == 10

        await asyncio.sleep(1.0)
        assert host.answered() == pytest.approx(110, abs=3)
        await asyncio.gather(*calls)

        assert max(host.answered_at.values()) == pytest.approx(2.0, abs=0.05)
        assert list(host.answered_at) == [str(number) for number in range(210)], "equally wanted: in order"

    run_on_host(scenario)


def test_most_requested_start_first() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(100)]
        calls += [host.call("90") for _ in range(3)]

        await asyncio.gather(*calls)

        assert host.answered_at["90"] <= 0.021

    run_on_host(scenario)


def test_other_kinds_and_active_grains_are_not_delayed() -> None:
    async def scenario(host: GrainHost) -> None:
        await host.call("here before")
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(200)]

        await asyncio.gather(host.call("here before"), host.call("a", kind="order"))

        assert host.answered_at["a"] == 0.0
        await asyncio.gather(*calls)

    run_on_host(scenario)


def test_abandoned_calls_activate_nothing() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        late = [host.call(str(number), timeout=0.1) for number in range(100)]
        patient = host.call("patient")

        await asyncio.gather(*late, return_exceptions=True)
        await patient

        assert host.answered() <= 10 + 10 + 2 + 1
        assert host.loop.time() <= 0.2, "those who gave up take nobody's turn"
        await asyncio.sleep(10)
        assert not host.activator.kinds["user"].pending

    run_on_host(scenario)


def test_only_backlog_is_paced_after_window() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(710)]
        await asyncio.sleep(BUDGET.window_s + 0.01)

        newcomer = host.call("newcomer")
        await asyncio.sleep(INSTANT_S)
        assert newcomer.done

        await asyncio.gather(*calls)
        assert max(host.answered_at.values()) == pytest.approx(7.0, abs=0.05)
        later = [host.call(f"later {number}") for number in range(100)]
        await asyncio.sleep(INSTANT_S)
        assert all(call.done for call in later)

    run_on_host(scenario)


def test_leave_fails_waiters_immediately() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(20)]

        host.activator.close("it leaves")

        answers = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(answer) for answer in answers] == [str] * 10 + [NotHereError] * 10
        assert host.loop.time() == 0.0
        assert not host.activator.kinds["user"].pending

    run_on_host(scenario)


def test_no_budget_means_no_pacing() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()
        calls = [host.call(str(number)) for number in range(1000)]
        await asyncio.sleep(INSTANT_S)

        assert host.answered() == 1000
        await asyncio.gather(*calls)

    run_on_host(scenario, budget=None)


@pytest.mark.slow
def test_default_recovers_thousands_per_second() -> None:
    async def scenario(host: GrainHost) -> None:
        host.activator.member_lost()

        await asyncio.gather(*[host.call(str(number)) for number in range(5_000)])

        assert max(host.answered_at.values()) < 1.0

    run_on_host(scenario, budget=ActivationBudgetConfig())


@pytest.mark.parametrize("setting", [{"rate_per_s": 0}, {"burst": 0}, {"window_s": -1}])
def test_invalid_budget_is_rejected(setting: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"activation_budget\."):
        ActivationBudgetConfig(**setting)


def test_backlog_drains_if_waiter_calls_after_window() -> None:
    async def scenario(host: GrainHost) -> None:
        host.on_call = lambda identity: host.call("newcomer", kind="order") if identity == "600" else None
        host.activator.member_lost()

        await asyncio.gather(*[host.call(str(number)) for number in range(710)])

        assert host.answered_at["newcomer"] > BUDGET.window_s
        assert not host.activator.kinds["user"].pending

    run_on_host(scenario)
