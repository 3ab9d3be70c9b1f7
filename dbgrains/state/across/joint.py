"""JointTransaction: one grain's part of a transaction across grains, on the coordinator or on a participant."""

from collections.abc import Iterable
from typing import Final

from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import (
    AccessDeniedError,
    ActivationFailedError,
    ActorFailedError,
    CallCycleError,
    ConfigError,
    DbgrainsError,
    IdentityRefusedError,
    MessageError,
    NoMemberForKindError,
)
from dbgrains.errors.transient import OUTAGES
from dbgrains.interfaces.several_writes import FencedWrite
from dbgrains.interfaces.state_store import SaveCode, SaveReply, Write
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.state.commit.draft import Draft
from dbgrains.state.commit.transaction import Transaction
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.state.across.references import Name
lazy from dbgrains.state.commit.value_in_memory import ValueInMemory


def silence_s(cell: ActivationView) -> float:
    """The time after which a participant gives up on a coordinator that it does not hear from."""
    return cell.hosted.activator.config.lease.ttl_s / 2


DIRECT_EFFECT_RULE: Final = (
    "a transaction across grains cannot {effect}, because that could not be rolled back. It was not done. Use the "
    "outbox, as in `self.outbox.call` or `self.outbox.publish`"
)


PARTICIPANT_SQL_RULE: Final = (
    "a participant of a transaction across grains cannot call `connection()`. Run these statements in the method that "
    "has started the transaction, after its calls: they then commit with all participants"
)

_FINAL: Final = (
    AccessDeniedError, ActivationFailedError, ActorFailedError, CallCycleError, ConfigError, IdentityRefusedError,
    MessageError, NoMemberForKindError,
)  # fmt: skip


def is_final(error: DbgrainsError) -> bool:
    """True if a retry of the transaction would meet this error of one of its calls again. Any other is an abort."""
    raised = error.raised if isinstance(error, ActorFailedError) else None
    return isinstance(error, _FINAL) and not (raised is not None and issubclass(raised, OUTAGES))


def joinable(cell: ActivationView, name: Name, message: object, headers: Headers | None) -> CallMessage:
    """Raise ConfigError unless `message` can be a call in the transaction of `cell`. Its receiver checks the method."""
    if not isinstance(message, CallMessage):
        rule = DIRECT_EFFECT_RULE.format(effect="send a grain anything but a method call")
        raise ConfigError(f"{cell.cluster_identity}: {rule}")
    if headers is not None and IDEMPOTENCY_HEADER in headers:
        raise ConfigError(
            f"{message.method.of(name[1])}: a call in a transaction across grains cannot have an idempotency key. "
            "Give the key to the call of the transaction's own method"
        )
    return message


class Joining:
    """The `_held_grains` of a block: any grain, until its commit begins.

    A task that outlives the block may then call all but the `names`. After a rollback it may call none: it could be a
    branch of a `gather`, whose next call would commit alone.
    """

    def __init__(self, names: Iterable[tuple[str, str]] = (), *, is_open: bool = True) -> None:
        self.names, self.is_open = set(names), is_open

    def __contains__(self, name: object) -> bool:
        return self.is_open or name in self.names


class JointTransaction(Transaction):
    """A transaction whose write goes to `_send` instead of the store. Set `_turn` before you enter it."""

    _direct_effect_rule = DIRECT_EFFECT_RULE

    _has_sent = False

    def _draft[T](self, value: ValueInMemory[T]) -> Draft[T]:
        if value not in self._drafts:  # it belongs to the transaction's turn, which outlasts that of a nested call
            self._drafts[value] = Draft(self._session, value, self._turn)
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
