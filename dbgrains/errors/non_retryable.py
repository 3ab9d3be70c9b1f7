"""Recognizes the errors after which a job, a reminder, a step or a topic makes no further attempt."""

from typing import Final

from dbgrains.errors import GrainError, NonRetryableError
from dbgrains.errors.failure_text import leaves_of

NON_RETRYABLE_GROUP: Final = "dbgrains_non_retryable"
"""In the `details` of the GrainError that wraps such a group. Its `code` stays "failed", which handlers may test."""


def is_non_retryable(error: BaseException) -> bool:
    """True for a `NonRetryableError` and for a group of nothing else, even if another grain has raised it."""
    return all(
        isinstance(leaf, GrainError) and (leaf.code == NonRetryableError.code or _wraps_group(leaf))
        for leaf in leaves_of(error)
    )


def _wraps_group(error: GrainError) -> bool:
    return error.details == {NON_RETRYABLE_GROUP: True}
