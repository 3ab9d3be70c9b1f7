"""The message headers that dbgrains itself sets. The table in docs/design/formats.md has their values.

Other releases read these strings, so they never change, even where a constant has since got a better name.
"""

from typing import Final

HEADER_PREFIX: Final = "dbgrains-"

# Calls
CHAIN_HEADER: Final = "dbgrains-chain"
IDEMPOTENCY_HEADER: Final = "dbgrains-idempotency-key"
DIGEST_HEADER: Final = "dbgrains-idempotency-digest"
REPACKED_DIGEST_HEADER: Final = "dbgrains-idempotency-repacked"
UNSURE_HEADER: Final = "dbgrains-may-have-run"
KEEP_HEADER: Final = "dbgrains-keep-key"
TRANSACTION_HEADER: Final = "dbgrains-in-transaction"
RUN_HEADER: Final = "dbgrains-run"
REJECTED_BY_HEADER: Final = "dbgrains-refused-by"
RELAYED_FOR_HEADER: Final = "dbgrains-relayed-for"
OWN_MESSAGE_HEADER: Final = "dbgrains-own-message"
TIMER_HEADER: Final = "dbgrains-timer"

# One-way calls and activation
ONEWAY_CALLER_HEADER: Final = "dbgrains-told-by"
RESENT_HEADER: Final = "dbgrains-sent-on"
PROBE_HEADER: Final = "dbgrains-gone-on"
IN_LINE_HEADER: Final = "dbgrains-in-line"
MAX_ACTIVE_HEADER: Final = "dbgrains-max-active"

# Jobs and reminders
OUTBOX_HEADER: Final = "dbgrains-outbox"
PUBLISHER_HEADER: Final = "dbgrains-publishing-job"
REMINDER_HEADER: Final = "dbgrains-reminder"
TIMEOUT_HEADER: Final = "dbgrains-job-timeout"
TRACKED_HEADER: Final = "dbgrains-job-tracked"
PERMIT_HEADER: Final = "dbgrains-job-permit"
FAILURE_HEADER: Final = "dbgrains-job-failure"
URGENT_HEADER: Final = "dbgrains-job-urgent"

# Topics
TOPIC_HEADER: Final = "dbgrains-topic"
SEQUENCE_HEADER: Final = "dbgrains-topic-sequence"
EPOCH_HEADER: Final = "dbgrains-topic-epoch"
DEAD_LETTER_HEADER: Final = "dbgrains-topic-dead-letter"
FORWARDER_HEADER: Final = "dbgrains-topic-forwarder"
FORMER_HEADER: Final = "dbgrains-topic-former-member"
ONLY_ASKS_HEADER: Final = "dbgrains-topic-only-asks"
CACHE_MISS_HEADER: Final = "dbgrains-topic-cache-miss"

# Tracing
QUEUED_HEADER: Final = "dbgrains-queued"
CAUSE_HEADER: Final = "dbgrains-cause"
UNTRACED_HEADER: Final = "dbgrains-untraced"
