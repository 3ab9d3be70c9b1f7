"""A call that has failed is repeated with its idempotency key."""

from __future__ import annotations

import pytest

from dbgrains import Grain, GrainError, StorageUnavailableError
from tests.integration.typed_grains import WORLDS, caller_in


class Meter(Grain):
    async def start(self) -> None:
        self.context.timers.send_repeatedly(60, self.context.self, "charge")
        raise StorageUnavailableError("away")

    async def count_timers(self) -> int:
        return len(self.context.timers)

    async def refuse(self) -> None:
        raise GrainError("no", details={"missing": ["card"]})


@pytest.mark.parametrize("world", WORLDS)
async def test_a_method_that_has_started_a_timer_does_not_run_again(world: str):
    async with caller_in(world, [Meter]) as caller:
        meter = caller.grain(Meter, "m", idempotency_key="k")
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await meter.start()
            assert not caught.value.retryable

        assert await meter.count_timers() == 1


async def test_each_caller_gets_its_own_details():
    async with caller_in("alone", [Meter]) as caller:
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await caller.grain(Meter, "m", idempotency_key="k").refuse()
            assert caught.value.details["missing"].pop() == "card"
