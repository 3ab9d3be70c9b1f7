"""Peers that connect over real sockets."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from tests.support.peers import Peers


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    async with AsyncExitStack() as stack:
        yield Peers(stack, None)
