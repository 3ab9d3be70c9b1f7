"""Fixtures: an actor system per test, and a log that its actors share."""

import signal
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from dbgrains.actor.system import ActorSystem
from dbgrains.config import ActorSystemConfig
from tests.unit.support.actors import Diary


@pytest_asyncio.fixture
async def system(seed: int) -> AsyncIterator[ActorSystem]:
    """An actor system that is shut down and checked for leaks after the test."""
    system = ActorSystem("test", ActorSystemConfig(seed=seed, stop_timeout_s=2.0))
    yield system
    await system.shutdown()
    assert len(system.pending) == 0
    assert system.workers.waiting_turns == 0


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Make SIGINT raise KeyboardInterrupt, even in a shell's background job, where the signal is ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def diary() -> Diary:
    return Diary()
