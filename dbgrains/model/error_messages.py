"""The messages of errors that have no class of their own. Producers recognize them, so they must not change."""

from typing import Final

REPLY_WITHHELD: Final = (
    "this call ran while its grain had no valid lease, so its reply was withheld; it was not run again"
)

DELIVERY_UNKNOWN: Final = "the publish was retried with its key, and the topic doesn't know whether it was handled"
"""A subscriber's failure in the reply to a duplicate publish."""
