"""The jobs with which a run's write tells the limits about its changed tickets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from dbgrains.model.identity import LIMIT_KIND, key_form
from dbgrains.reminders.rules import StoredCall
from dbgrains.workflows.records import Ticket


def calls_to_limits(run_id: str, old: Sequence[Ticket], new: Sequence[Ticket]) -> Iterator[StoredCall]:
    """A release for each ticket that is gone, and a request for each new one."""
    old_keys, new_keys = {ticket.key for ticket in old}, {ticket.key for ticket in new}
    for ticket in old:
        is_released = ticket.is_granted and not ticket.concurrency  # by `RunGrain.grant`, because it needs no slot
        if ticket.key not in new_keys and not is_released:
            yield _call(ticket.limit, "release", ticket)
    for ticket in new:
        if ticket.key not in old_keys:
            yield _call(ticket.limit, "request", run_id, ticket)


def _call(limit: str, method: str, *arguments: object) -> StoredCall:
    return StoredCall(key_form(LIMIT_KIND, limit), method, msgspec.msgpack.encode(arguments))
