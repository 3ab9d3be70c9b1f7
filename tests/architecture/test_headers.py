"""Members of other releases, and stored jobs, depend on the strings of the headers."""

import re
from pathlib import Path

import pytest

from dbgrains.model import headers

ROOT = Path(__file__).parents[2]

RELEASED = {
    "CHAIN_HEADER": "dbgrains-chain",
    "IDEMPOTENCY_HEADER": "dbgrains-idempotency-key",
    "DIGEST_HEADER": "dbgrains-idempotency-digest",
    "REPACKED_DIGEST_HEADER": "dbgrains-idempotency-repacked",
    "UNSURE_HEADER": "dbgrains-may-have-run",
    "KEEP_HEADER": "dbgrains-keep-key",
    "RUN_HEADER": "dbgrains-run",
    "TRANSACTION_HEADER": "dbgrains-in-transaction",
    "REJECTED_BY_HEADER": "dbgrains-refused-by",
    "RELAYED_FOR_HEADER": "dbgrains-relayed-for",
    "OWN_MESSAGE_HEADER": "dbgrains-own-message",
    "TIMER_HEADER": "dbgrains-timer",
    "ONEWAY_CALLER_HEADER": "dbgrains-told-by",
    "RESENT_HEADER": "dbgrains-sent-on",
    "PROBE_HEADER": "dbgrains-gone-on",
    "IN_LINE_HEADER": "dbgrains-in-line",
    "MAX_ACTIVE_HEADER": "dbgrains-max-active",
    "OUTBOX_HEADER": "dbgrains-outbox",
    "PUBLISHER_HEADER": "dbgrains-publishing-job",
    "REMINDER_HEADER": "dbgrains-reminder",
    "PERMIT_HEADER": "dbgrains-job-permit",
    "TIMEOUT_HEADER": "dbgrains-job-timeout",
    "TRACKED_HEADER": "dbgrains-job-tracked",
    "FAILURE_HEADER": "dbgrains-job-failure",
    "URGENT_HEADER": "dbgrains-job-urgent",
    "TOPIC_HEADER": "dbgrains-topic",
    "SEQUENCE_HEADER": "dbgrains-topic-sequence",
    "EPOCH_HEADER": "dbgrains-topic-epoch",
    "DEAD_LETTER_HEADER": "dbgrains-topic-dead-letter",
    "FORWARDER_HEADER": "dbgrains-topic-forwarder",
    "FORMER_HEADER": "dbgrains-topic-former-member",
    "ONLY_ASKS_HEADER": "dbgrains-topic-only-asks",
    "CACHE_MISS_HEADER": "dbgrains-topic-cache-miss",
    "QUEUED_HEADER": "dbgrains-queued",
    "CAUSE_HEADER": "dbgrains-cause",
    "UNTRACED_HEADER": "dbgrains-untraced",
}


def test_headers_keep_their_strings():
    assert {name: text for name, text in vars(headers).items() if name.endswith("_HEADER")} == RELEASED


def test_each_header_is_documented():
    page = (ROOT / "docs/design/formats.md").read_text(encoding="utf-8")

    assert re.findall(r"^\| `(dbgrains-[a-z-]+)`", page, re.MULTILINE) == list(RELEASED.values())


@pytest.mark.gate
def test_no_other_module_defines_a_header():
    definition = re.compile(r' = "dbgrains-[a-z-]+"|"dbgrains-[a-z-]+"[:\]]')
    modules = [path for path in (ROOT / "dbgrains").rglob("*.py") if definition.search(path.read_text("utf-8"))]

    assert modules == [ROOT / "dbgrains/model/headers.py"]
