"""`max_active` under a burst of calls."""

import asyncio

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain
from tests.support.waiting import until


@pytest.mark.parametrize(("max_active", "grains", "calls_each"), [(100, 120, 1), (1, 300, 1), (5, 50, 3)])
async def test_queued_calls_run_before_eviction(max_active, grains, calls_each):
    activations = []

    class Price(Grain):
        def __init__(self) -> None:
            activations.append(self)

        async def get(self) -> str:
            await asyncio.sleep(0)
            return self.context.identity

    names = [str(number) for number in range(grains) for _ in range(calls_each)]
    async with Cluster("shop", kinds=[Price.kind(max_active=max_active)]) as cluster:
        assert await asyncio.gather(*(cluster.grain(Price, name).get() for name in names)) == names
        await until(lambda: len([one for one in cluster.activations() if one.kind == "price"]) <= max_active)

    assert len(activations) == grains


@pytest.mark.parametrize(
    ("limits", "expected"),
    [({"idle_timeout_s": None}, [6]), ({"idle_timeout_s": None, "max_active": 50}, []), ({}, [])],
)
async def test_unlimited_kind_warns_once_of_many_activations(limits, expected, monkeypatch):
    for module in ("hosted_kind", "lifecycle.activate"):
        monkeypatch.setattr(f"dbgrains.core.activation.{module}.ACTIVE_WARNED", 5)

    class Visit(Grain):
        async def touch(self) -> None: ...

    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Visit.kind(**limits)]) as cluster:
            for number in range(10):
                await cluster.grain(Visit, str(number)).touch()

    assert [
        line["active"] for line in logs if "never deactivated" in line["event"] and line["kind"] == "visit"
    ] == expected
