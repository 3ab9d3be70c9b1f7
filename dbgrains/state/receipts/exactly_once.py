"""Runs a `@transaction` method in its block, once per idempotency key, job, reminder or topic message.

Start with `in_block`. It chooses a `Receipt` from the running turn, skips a duplicate, and lets the block commit the
receipt with the method's changes.
"""

from collections.abc import Awaitable, Callable
from functools import wraps

from dbgrains.actor.scheduler.load import yield_to_other_writes
from dbgrains.core.grains.codec import PASSES_ARGUMENTS_ON
from dbgrains.core.grains.method import ACROSS, GROUP_COMMIT, IS_TRANSACTION
from dbgrains.errors import DbgrainsError, GrainError
from dbgrains.jobs.queue.calls import SKIPS_DUPLICATES, is_acknowledged, is_called_by_queue, is_method, is_queue_call
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.model.headers import TOPIC_HEADER
from dbgrains.state.receipts.keyed_call import KeyReceipt
from dbgrains.state.receipts.message_dedup import MessageReceipt, handles_message
from dbgrains.state.receipts.receipt import Receipt
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.state.commit.transaction import Transaction


def in_block(
    function: Callable[..., Awaitable[object]], block_type: type[Transaction]
) -> Callable[..., Awaitable[object]]:
    """Implement the decorator `@transaction`: run the method `function` in a block of `block_type`.

    If the call may be delivered twice, the block also commits a *receipt*: a record that this call was applied. A
    duplicate finds that record, and skips `function`.
    """
    block_type = getattr(function, ACROSS, None) or getattr(function, GROUP_COMMIT, block_type)
    has_group_commit, is_across = block_type._has_group_commit, hasattr(function, ACROSS)

    @wraps(function)
    async def method(self: GrainBase, *args: object, **kwargs: object) -> object:
        block = block_type(self)
        if is_across:
            block._declare(method, (args, kwargs))
        receipt = _receipt_for(block, self, method, (args, kwargs))
        try:
            async with block:
                # Yielding saves CPU time on a busy member.
                if block._session.writes_overlap and not (has_group_commit and block._outer):
                    await yield_to_other_writes()
                deduplicates = receipt is not None and not block._deadlock and receipt.is_current
                if receipt is not None and deduplicates:
                    block._attach(receipt)
                    duplicate = await receipt.find()
                    # `find` may have added changes. Count them, so that the commit can tell if `function` made any.
                    receipt.size = block._outermost._changes.size
                    if duplicate is not None:
                        return duplicate.result

                if has_group_commit:
                    block._method_started()
                try:
                    try:
                        result = await function(self, *args, **kwargs)
                    except ExceptionGroup as group:
                        if block._held_grains and (cause := _failed_call_in(group)) is not None:
                            raise cause from cause.__cause__
                        raise
                except GrainError as error:
                    if receipt is not None and deduplicates:
                        receipt.record_error(error)
                    raise
                if (turn := block._turn) and turn.used_values is not None and turn.used_values.copies is not None:
                    block._check_copies(result)
                if has_group_commit:
                    block._method_returned(result)
                if receipt is not None and deduplicates:
                    if block.forgets:
                        receipt.record_deletion()
                    else:
                        receipt.record(result)
                if has_group_commit and block._has_encoded_reply:
                    args, kwargs, result = (), {}, None  # or the group's next call would take their objects for shared
                return result
        except BaseException as error:
            if receipt is not None:
                receipt.failed(error)
                if isinstance(error, GrainError):
                    await receipt.rolled_back()
            raise

    # Markers for the code that inspects a grain's class, and cannot import this module.
    setattr(method, PASSES_ARGUMENTS_ON, method)  # not True, because `wraps` copies it to outer decorators
    setattr(method, SKIPS_DUPLICATES, True)
    setattr(method, IS_TRANSACTION, True)
    return method


def _failed_call_in(group: ExceptionGroup[Exception]) -> Exception | None:
    """The error that `gather` would have raised instead of a `TaskGroup`. None if the group has a bug to report."""
    if group.split(DbgrainsError)[1] is not None:
        return None
    first = group.exceptions[0]
    return _failed_call_in(first) if isinstance(first, ExceptionGroup) else first


def _receipt_for(block: Transaction, grain: object, method: Callable[..., object], arguments: object) -> Receipt | None:
    """Choose how to recognize a duplicate of this call: by its topic message, job or reminder, or idempotency key.

    None if the call has none of these. Also None if `method` is only a helper of the method that was called: a receipt
    would mark the whole call as done, although the rest of it may still fail.
    """
    session = block._session
    context = session.context
    # A topic has delivered a message, and `method` is its handler.
    if TOPIC_HEADER in context.headers and is_method(type(grain), "on_receive", method):
        outer = session.transaction
        if outer is not None and handles_message(outer):  # as in `super().on_receive(...)`: one receipt covers both
            return None
        return MessageReceipt(session, arguments)

    turn = context.current_turn()
    if turn is None or not turn.headers:
        return None
    if is_queue_call(turn):  # a job or a reminder has started this turn, by calling `method` or another one
        return JobReceipt(turn) if is_called_by_queue(grain, method) else None
    if session.transaction is None:  # only an outermost transaction can store a key
        return KeyReceipt.of(session, turn, grain, method)  # None if the caller has sent no idempotency key
    return None


class JobReceipt(Receipt):
    """Acknowledges the calling job or reminder, as the application can with `reminders.acknowledge()`."""

    def __init__(self, turn: Turn) -> None:
        self._turn = turn

    @property
    def is_current(self) -> bool:
        return not (self._turn.is_over or is_acknowledged(self._turn))

    async def find(self) -> None:
        """A duplicate raises ReminderOutdatedError, here or at the commit."""
        context = self._turn.cell
        await REMINDERS.for_system(context.system).of(context).acknowledge()
