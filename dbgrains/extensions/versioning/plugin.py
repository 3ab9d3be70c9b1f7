"""Versioning: connects the contract check and the migration of grains to each incarnation."""

from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.core.cluster.internals import internals
from dbgrains.extensions.versioning.contract_check import ContractCheck
from dbgrains.extensions.versioning.field_check import FieldChecks
from dbgrains.extensions.versioning.version_moves import VersionMoves
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.messaging.dispatcher import Dispatcher


class Versioning(NodePlugin):
    def __init__(self, node: Node) -> None:
        self._fields = FieldChecks(node, lambda member_id, kind: self.contracts.shape_on(member_id, kind))
        self.contracts = ContractCheck(node, internals(node.cluster).contracts.by_kind.values, self._fields.update)
        self._moves = VersionMoves(node)

    def start(self, dispatcher: Dispatcher) -> None:
        self.contracts.start()
        self._fields.start()
        self._moves.start(dispatcher, self.contracts)

    async def introduce(self) -> None:
        await self._fields.introduce()

    def contracts_changed(self) -> None:
        self.contracts.recheck()

    async def stop(self) -> None:
        self._fields.stop()
        await self.contracts.stop()
