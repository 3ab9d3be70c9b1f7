"""Fixtures: an actor system per test, and a log that its actors share."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from dbgrains.actor.system import ActorSystem
from dbgrains.config import ActorSystemConfig
from tests.unit.support.actors import Diary


@pytest_asyncio.fixture
async def system(seed: int) -> AsyncIterator[ActorSystem]:
    """Stopped, and checked to have left nothing, at the end of the test."""
    system = ActorSystem("test", ActorSystemConfig(seed=seed, stop_timeout_s=2.0))
    yield system
    await system.shutdown()
    assert len(system.pending) == 0
    assert system.workers.waiting_turns == 0


@pytest.fixture
def interruptible() -> Iterator[None]:
    """SIGINT raises KeyboardInterrupt, also where tests run in the background of a shell, which ignores it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def diary() -> Diary:
    return Diary()
