"""LossCheck: after possible data loss, recreates the active grains whose stored state has changed."""

import asyncio
from collections import deque
from typing import Final

from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.cluster.data_loss import on_possible_data_loss
from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.errors import DbgrainsError
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.state.session import session_of

CONCURRENCY: Final = 4
"""Reads at a time. They share the connections with the calls that an outage has delayed."""

RETRY_S: Final = 0.25


class LossCheck(NodePlugin):
    """Reads the record of each grain that has loaded state. Recently used grains go first."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._is_due = asyncio.Event()
        self._listener = on_possible_data_loss(node.system, self._is_due.set)

    def joined(self) -> None:
        self._node.activator.run_until_closed(self._run(), "dbgrains loss check")

    async def stop(self) -> None:
        self._listener.unsubscribe()

    async def _run(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            latest_first = sorted(self._node.activator.cells(), key=lambda cell: -cell.last_used)
            cells: deque[ActivationView] = deque(latest_first)
            await asyncio.gather(*(self._check_each(cells) for _ in range(CONCURRENCY)))

    async def _check_each(self, cells: deque[ActivationView]) -> None:
        while cells and not self._is_due.is_set():  # another signal restarts the pass
            cell = cells.popleft()
            if cell.is_stopped or (session := session_of(grain_in(cell))) is None:
                continue
            try:
                await session.check_version()
            except DbgrainsError:
                cells.append(cell)
                await asyncio.sleep(RETRY_S)
