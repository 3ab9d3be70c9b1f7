"""The blocks in which a participant runs its calls: `HeldTransaction` if it may write, and else `WithoutWrites`."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol, cast
from weakref import ref

from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.core.activation.turns.open_transaction import OPEN_TRANSACTION, OpenTransaction
from dbgrains.core.activation.turns.task_marker import TaskMarker
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.errors import ConfigError, StorageUnavailableError, TransactionAbortedError
from dbgrains.interfaces.state_store import SaveCode
from dbgrains.interfaces.write_size import count_bytes
from dbgrains.state.across.joint import DIRECT_EFFECT_RULE, PARTICIPANT_SQL_RULE, Joining, JointTransaction
from dbgrains.state.across.messages import Prepared, Release, Verdict
from dbgrains.state.tracking.change_authors import report_readers_mutation
from dbgrains.state.tracking.object_graph import is_mutable
lazy from dbgrains.core.activation.typed_cell import TypedCell
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.host import HostCluster
lazy from dbgrains.interfaces.several_writes import FencedWrite
lazy from dbgrains.interfaces.state_store import SaveReply, Write
lazy from dbgrains.state.across.references import Name

_SHARED: Final = "A @readonly method that a transaction across grains calls can only read"

_EARLY_BYTES_MAX: Final = 16_000
"""A larger write has a message of its own, so that it does not push a reply over the size limit."""

_MARKER: Final = ContextVar[TaskMarker | None]("dbgrains_hold_marker")
"""Inherited by the tasks and callbacks that start during a hold, and so could still use its transaction."""


class CoordinatorLink(Protocol):
    """The part of a `HoldProcess` through which a block exchanges messages with its coordinator."""

    joining: Joining
    asker: ReplyTo
    release: Release | None

    async def forward(self, name: Name, message: object, timeout_s: float | None, headers: Headers | None) -> Any: ...

    async def next_request(self) -> object: ...


class WithoutWrites:
    """The `OpenTransaction` of a participant that is shared, or has no state. Its calls join, and it has no effect."""

    _calling_name = ""
    transaction = None

    def __init__(self, cell: TypedCell, hold: CoordinatorLink) -> None:
        self._cell, self._hold, self._held_grains = cell, hold, hold.joining

    def __enter__(self) -> None:
        cluster: HostCluster = self._cell.system.cluster
        cluster._has_transactions = True
        self._token = OPEN_TRANSACTION.set(cast("OpenTransaction", self))

    def __exit__(self, *_: object) -> None:
        OPEN_TRANSACTION.reset(self._token)

    @property
    def _is_open(self) -> bool:
        return self._hold.release is None

    @property
    def _is_of_running_code(self) -> bool:
        return (turn := CURRENT_TURN.get()) is None or turn.cell is self._cell

    async def _call_held(self, name: Name, message: object, timeout_s: float | None, headers: Headers | None) -> Any:
        return await self._hold.forward(name, message, timeout_s, headers)

    def belongs_to(self, context: object) -> bool:
        return False

    def _adopt(self, block: Any) -> None:
        """The readers have the write lock. So the block runs like a callback's: on copies, and it cannot write."""
        if self._is_open and block._session.context is self._cell:
            block._deadlock = f"Cannot save {block._session.what}. {_SHARED}. Remove @readonly"
            block._held_grains, block._call_held = self._held_grains, self._call_held
            block._direct_effect_rule = DIRECT_EFFECT_RULE

    def _count_effect(self) -> None: ...

    def _uncount_effect(self) -> None: ...

    def _check_direct_effect(self, effect: str) -> None:
        if self._is_open and self._is_of_running_code:
            raise ConfigError(
                f"{self._cell.describe()} cannot {effect}, because that could not be rolled back. It was not done. "
                f"{_SHARED}. Use the outbox in a transactional method"
            )


class HeldTransaction(JointTransaction):
    """The transaction of a participant. Once it has handed over its write, only a verdict rules that write out.

    It builds that write at `Prepare`, as the block exits, or *early*: after a call, while the block stays open.
    """

    early_write: Write | None = None

    def __init__(self, grain: GrainBase, hold: CoordinatorLink, *, inherits_lock: bool) -> None:
        super().__init__(grain)
        self._inherits_lock = inherits_lock
        self._hold, self._turn, self._held_grains = hold, CURRENT_TURN.get(), hold.joining
        _MARKER.set(TaskMarker())

    async def _call_held(self, name: Name, message: object, timeout_s: float | None, headers: Headers | None) -> Any:
        self._nested += 1
        try:
            return await self._hold.forward(name, message, timeout_s, headers)
        finally:
            self._nested -= 1

    async def _admit_sql(self) -> None:
        raise ConfigError(f"{self._session.what}: {PARTICIPANT_SQL_RULE}")

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Undo the mutations of a `@readonly` method, as outside a transaction, unless it opens a block of its own."""
        if self._changes.forgets:  # the commit refuses any later change
            yield
            return
        if self._tracked_objects is not None:
            self._add_tracked(self._tracked_objects)
        for draft in self._drafts.values():
            if (checked := draft.check()) is not None:
                draft.set_savepoint(checked)
        before = {draft: draft.value for draft in self._drafts.values()}
        self._tracked_objects, self._has_had_nested = None, False
        yield
        if self._has_had_nested or self._changes.forgets:
            return
        self._tracked_objects = None
        for draft in self._drafts.values():
            if not (draft.value is before[draft] if draft in before else draft.has_original_root):
                raise self._rolled_back(f"a @readonly method has assigned to {draft.memory.name}. Remove @readonly")
            if draft.check() is not None:
                draft.return_to_savepoint()
                report_readers_mutation(draft.memory)

    @property
    def _changes_state(self) -> bool:
        return True  # another participant may

    # --- the early write ----------------------------------------------------------------------------------

    def prepare_early(self, method: tuple[str, str]) -> FencedWrite | None:
        """Return the part for a commit without further calls, if `reopen` can take it back. Try this only once.

        `method` is that of the coordinator. None leaves the write, and any error in it, to `Prepare`.
        """
        session, changes = self._session, self._changes
        if method in session.context.hosted.prepared_late_for or not self._may_prepare_early():
            return None
        self._method, self._changes_of_calls = method, changes.copy()
        try:
            self._add_drafts()
            session.begin_write(changes)
            session.check_can_write(changes)
            session.check_no_duplicate(changes)
            write = session.build_write(changes)
        except Exception:  # noqa: BLE001 - a later call may correct an invalid value
            write = None
        if write is None or not changes.size:  # a grain that was only read must confirm its hold
            self._drop_write()
        elif count_bytes(write) > _EARLY_BYTES_MAX:
            self.reopen()
        else:
            self.early_write, session.has_handed_over = write, True
            return self._part(write)
        return None

    def _may_prepare_early(self) -> bool:
        """False if other code could still change the transaction, or if building its write would have an effect."""
        marker = ref(cast("TaskMarker", _MARKER.get()))
        _MARKER.set(None)
        changes = self._changes
        if marker() is not None or self._kept_values or self._session.context.hosted.states_saved_later:
            return False
        may_share_objects = (
            len(self._drafts) > 1 and sum(is_mutable(draft.value) for draft in self._drafts.values()) > 1
        )
        return not (may_share_objects or changes.reminders or changes.external or changes.forgets)

    def reopen(self) -> None:
        """Drop the early write. This kind builds no further one for that method, which would waste it again."""
        self._session.context.hosted.prepared_late_for.add(self._method)
        self._drop_write()

    def _drop_write(self) -> None:
        session = self._session
        assert session.lock is not None
        self.early_write = session.lock.sending = None
        session.remove_open(self._changes)
        self._changes = self._changes_of_calls
        session.add_open(self._changes)
        for draft in self._drafts.values():
            draft.reopen()

    def _add_drafts(self) -> None:
        if self.early_write is None:
            super()._add_drafts()

    async def _conclude(self, write: Write) -> None:
        """Apply the verdict to the early write."""
        session = self._session
        if (reply := self._outcome(write)).code is not SaveCode.OK:
            raise session.handle_rejection(reply)
        self.early_write = None
        session.advance_to(reply.version, write)
        await session.finish_write(self._changes)

    def _failed(self, error: BaseException) -> None:
        release = self._hold.release
        if self.early_write is not None and (release is None or release.verdict is not Verdict.ABORTED):
            self._session.put_in_doubt(self.early_write, self._changes, error, has_other_parts=True)
            self._session.context.deactivate()  # its reads could be stale
        super()._failed(error)

    # --- the commit ---------------------------------------------------------------------------------------

    async def _commit(self) -> None:
        if self.early_write is not None:
            await self._conclude(self.early_write)
            return
        if self._changes.external:
            self._hold.asker.reply(Prepared(asks_again=True))
            if await self._hold.next_request() is None:
                raise self._aborted()
        await super()._commit()

    async def _send(self, write: Write | None) -> SaveReply:
        self._session.has_handed_over = True
        self._hold.asker.reply(Prepared(self._part(write)))
        await self._hold.next_request()
        return self._outcome(write)

    def _outcome(self, write: Write | None) -> SaveReply:
        release = self._hold.release or Release(Verdict.UNKNOWN)
        if release.verdict is Verdict.COMMITTED:
            return self._applied(write)
        if release.rejection is not None:
            return release.rejection
        if release.verdict is Verdict.ABORTED:
            raise self._aborted()
        if write is not None:  # in a failover, its barrier may win on another primary than the commit
            self._session.context.deactivate()
        raise StorageUnavailableError(f"the outcome of a transaction across grains is unknown to {self._session.what}")

    def _aborted(self) -> TransactionAbortedError:
        return TransactionAbortedError(f"Rolled back the part of {self._session.what} in a transaction across grains")
