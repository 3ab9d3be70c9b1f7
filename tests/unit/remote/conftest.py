"""Peers over a network in memory."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from dbgrains.backends.memory.transport import MemoryNetwork
from tests.support.peers import Peers


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    async with AsyncExitStack() as stack:
        yield Peers(stack, MemoryNetwork())
