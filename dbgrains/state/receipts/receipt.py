"""Receipt: the part of a commit that records which call or message it has handled.

`exactly_once` chooses the receipt of a call, and drives it. There are three kinds:

    `keyed_call.KeyReceipt`          an idempotency key, with the call's result or rejection
    `exactly_once.JobReceipt`        a job or reminder
    `message_dedup.MessageReceipt`   a topic message
"""

from typing import NamedTuple

lazy from dbgrains.state.commit.changes import Changes


class Duplicate(NamedTuple):
    """A call that was applied before. Its method does not run again."""

    result: object = None


class Receipt:
    """The deduplication record of one call. It is in the same write as the application's changes, so a duplicate finds
    it if and only if those changes were applied. The methods are listed in the order in which they are called.
    """

    size = 0
    """How many of the block's changes belong to the receipt."""

    @property
    def is_current(self) -> bool:
        """False if the call no longer needs this receipt.

        A task may wait for the write lock until its turn has ended, or until another task of it has committed.
        """
        raise NotImplementedError

    async def find(self) -> Duplicate | None:
        """Check for a duplicate, inside the block and before the method. A record that needs no result is saved now."""
        raise NotImplementedError

    def record(self, result: object) -> None:
        """Called with the method's result, unless the block deletes the grain."""

    def record_error(self, error: Exception) -> None:
        """Called instead of `record` if the method has raised."""

    def record_deletion(self) -> None:
        """Called instead of `record` if the block deletes the grain, and so must not store the result."""

    def add_to(self, changes: Changes) -> None:
        """Add what `record` has prepared, just before the commit. It does not count against the block's limit."""

    def may_create_record(self) -> bool:
        """Called if the grain has no data, and the block has changed nothing. True if the receipt is stored anyway."""
        return False

    def add_rejection_to(self, changes: Changes) -> bool:
        """Called instead of `add_to` if a call in a group was undone. Returns whether it has added its error."""
        return False

    def committed(self) -> None:
        """Called after the write. A block that is nested, or has nothing to store, makes no write."""

    async def rolled_back(self) -> None:
        """Called when the block has exited with a GrainError, and has released the write lock."""

    def failed(self, error: BaseException) -> None:
        """Called if the block cannot open or fails, and for each block around it that fails."""
