"""Marks a database driver's exception as an outage.

The grain's code gets the driver's own exception, so its handlers work. If the exception escapes from the method, the
caller gets the outage instead, and so does not take it for the method's result.
"""

from typing import Final, Protocol, runtime_checkable

from dbgrains.errors import StorageUnavailableError

_OUTAGE: Final = "_dbgrains_outage"


@runtime_checkable
class DetectsOutages(Protocol):
    """A `StateTransaction` that can classify the errors of the application's statements."""

    def outage_behind(self, error: BaseException) -> StorageUnavailableError | None:
        """The outage that made this transaction's connection raise `error`, or None for any other error."""


def mark_if_outage(error: BaseException, transaction: object) -> None:
    """Call this before the rollback, which releases the transaction's connection."""
    if isinstance(transaction, DetectsOutages) and (outage := transaction.outage_behind(error)) is not None:
        vars(error)[_OUTAGE] = outage


def reported_error(error: BaseException) -> BaseException:
    """The outage that `error` is marked with, or else `error` itself."""
    reported: BaseException = vars(error).get(_OUTAGE, error)
    return reported
