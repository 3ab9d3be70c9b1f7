"""A redelivered topic message is applied once, with `transactional=True` or `transaction`."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from dbgrains import transaction
from tests.simulation.state.ledger import Ledger, TransactionalLedger, publish_in_outage

pytestmark = pytest.mark.slow


@pytest.fixture(params=[TransactionalLedger, Ledger])
def ledger(request):
    return request.param


@pytest.mark.parametrize("count", [1, 30])
@pytest.mark.parametrize("arrives", [False, True])
def test_unacknowledged_writes_apply_once(ledger, count: int, arrives: bool):
    assert publish_in_outage(ledger, "a", count, arrives) == ("a", 1)


@pytest.mark.parametrize("arrives", [False, True])
def test_unacknowledged_nested_blocks_apply_once(ledger, arrives: bool):
    class Together(ledger):
        async def on_receive(self, text: str) -> None:
            async with transaction(self):
                for part in text:
                    await super().on_receive(part)

    assert publish_in_outage(Together, "abc", 12, arrives) == ("abc", 3)


@pytest.mark.parametrize("is_one_block", [False, True])
def test_reordered_blocks_apply_once(ledger, is_one_block: bool):
    errors = {"a": ValueError("this part is attempted again"), "abc": ValueError("the message comes again")}

    class Late(ledger):
        async def add(self, text: str) -> None:
            await asyncio.sleep(0)
            if text in errors:
                raise errors.pop(text)
            await super().add(text)

        async def _attempt(self, part: str) -> None:
            with suppress(ValueError):
                return await super().on_receive(part)
            return await super().on_receive(part)

        async def on_receive(self, text: str) -> None:
            async with transaction(self) if is_one_block else nullcontext():
                await asyncio.gather(*map(self._attempt, text))
            self.context.deactivate()  # the deduplication record is read again
            if text in errors:
                raise errors.pop(text)

    assert sorted(publish_in_outage(Late, "abc", 0, arrives=False)[0]) == ["a", "b", "c"]


@pytest.mark.parametrize("late_s", [0.001, 2])
@pytest.mark.parametrize("has_own_block", [False, True])
def test_task_of_failed_block_saves_nothing(ledger, late_s, has_own_block, caplog):
    errors = [ValueError("the message comes again")]

    class Gathers(ledger):
        async def _check(self):
            if errors:
                raise errors.pop()

        async def _count(self, text):
            async with transaction(self) if has_own_block else nullcontext():
                await asyncio.sleep(late_s)
                await self._increment()
                await self.seen.save([*self.seen.value, text])

        async def add(self, text: str) -> None:
            await asyncio.gather(self._count(text), self._check())

    assert publish_in_outage(Gathers, "a", 0, arrives=False) == ("a", 1)
    assert "save of a failed transaction refused" in caplog.text
