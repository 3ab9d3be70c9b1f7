"""JointTransaction: one grain's part of a transaction across grains, on the coordinator or on a participant."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.interfaces.several_writes import FencedWrite
from dbgrains.interfaces.state_store import SaveCode, SaveReply, Write
from dbgrains.state.commit.draft import Draft
from dbgrains.state.commit.transaction import Transaction

if TYPE_CHECKING:
    from dbgrains.core.activation.view import ActivationView
    from dbgrains.state.commit.value_in_memory import ValueInMemory


def silence_s(cell: ActivationView) -> float:
    """The time after which a participant gives up on a coordinator that it does not hear from."""
    return cell.hosted.activator.config.lease.ttl_s / 2


class JointTransaction(Transaction):
    """A transaction whose write goes to `_send` instead of the store. Set `_turn` before you enter it."""

    _direct_effect_rule = (
        "a transaction across grains cannot {effect}, because that could not be rolled back. It was not done. Only the "
        "method that has started it may call grains, and only those among its arguments. Pass the grain to that one, "
        "or use the outbox, as in `self.outbox.call` or `self.outbox.publish`"
    )

    _has_sent = False

    def _draft[T](self, value: ValueInMemory[T]) -> Draft[T]:
        if value not in self._drafts:  # it belongs to the transaction's turn, which outlasts that of a nested call
            self._drafts[value] = Draft(value, self._turn)
        return self._drafts[value]

    async def _commit(self) -> None:
        """A grain that has only read still has its token and version checked."""
        self._changes.send = self._send
        try:
            await super()._commit()
        finally:
            self._changes.send = None  # a write in doubt keeps its changes
        if not self._has_sent and (reply := await self._send(None)).code is not SaveCode.OK:
            raise self._session.handle_rejection(reply)

    async def _send(self, write: Write | None) -> SaveReply:
        """See `Changes.send`. `write` is None if the grain has changed nothing."""
        raise NotImplementedError

    def _part(self, write: Write | None) -> FencedWrite:
        self._has_sent = True
        cell = self._session.context
        return FencedWrite(cell.cluster_identity, cell.system.id, cell.token, self._session.version, write)

    def _applied(self, write: Write | None) -> SaveReply:
        """The reply that the store would have given to `write` alone."""
        deletes_record = write is not None and write.forgets and not write._keeps_keys
        return SaveReply(SaveCode.OK, version=0 if deletes_record else self._session.version + 1)
