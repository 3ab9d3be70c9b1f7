"""The last step of a request in the activator: it is delivered to its activation, or rejected.

Plain requests from other members skip this module when their grain is active: they find the activation by its name.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.core.activation.idempotency.deduplication import DIGEST_HEADER
from dbgrains.core.activation.idempotency.keyed_run import JOB_KEY_PREFIX
from dbgrains.core.activation.methods.invoker import GrainActor, InlineGrainActor
from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
from dbgrains.core.activation.one_way import OnewaySender
from dbgrains.core.activation.turns.job_attempt import OUTBOX_HEADER
from dbgrains.core.grains.idempotency_key import IDEMPOTENCY_HEADER, unsure_since
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import DbgrainsError
from dbgrains.renamed import renamed_in_module

if TYPE_CHECKING:
    from dbgrains.actor.mailbox import Queued
    from dbgrains.actor.system import ActorSystem
    from dbgrains.core.activation.activation import GrainCell

PROBE_HEADER: Final = "dbgrains-gone-on"
"""Makes an `Activate` a probe (see `messaging.store_and_forward`). Lists the senders that have buffered calls."""

IN_LINE_HEADER: Final = "dbgrains-in-line"
"""In the reply to a probe: the number of messages that wait for space in the grain's mailbox."""

MAX_ACTIVE_HEADER: Final = "dbgrains-max-active"
"""In the reply to an `Activate`: the kind's `max_active`, if the member has reached it."""


@dataclass(frozen=True, slots=True)
class Activate:
    """A request that only activates a grain. The reply is the activation's PID; the grain never sees it."""


def deliver(item: Queued, cell: GrainCell) -> None:
    """Post a request to the mailbox of its activation. Two kinds of request get a reply without running: `Activate`,
    and the duplicate of a call with an idempotency key, which shares the outcome of the first call.
    """
    message, sender, headers, deadline = item
    if type(message) is Activate:
        _respond_to_activate(cell, sender, headers)
        return
    if type(sender) is OnewaySender:
        # Acknowledge a one-way call. It may have waited at the full mailbox of an activation that has since stopped.
        sender.leave_line()
    if headers is None or not isinstance(sender, ReplyTo) or not (key := headers.get(IDEMPOTENCY_HEADER)):
        cell.post_user(message, sender, headers, deadline)
        return

    # The request has an idempotency key. A digest of its arguments reveals a key that is reused for another call. That
    # cannot happen to a job (a durable call), whose key is its ID.
    sent_digest = headers.get(DIGEST_HEADER)
    is_job = key.startswith(JOB_KEY_PREFIX)
    digest = message.digest(sent_digest) if isinstance(message, CallMessage) and not is_job else sent_digest
    # The cache rejects a retry whose first attempt it may have evicted, unless the actor detects duplicates itself.
    # An infinite `first_sent_at` turns that check off.
    first_sent_at = unsure_since(headers, deadline)  # infinite unless an earlier attempt may have run
    if first_sent_at < inf and cell.hosted.kind.deduplicates(cell.actor):
        first_sent_at = inf

    caches = cell.hosted.idempotency_caches
    cache = caches.get(cell.identity)
    if cache is None:
        cache = caches.create(cell.identity)
    # A *run* is the one execution that all calls with this key share.
    new_run = cache.enter(
        key,
        sender,
        deadline,
        digest,
        queued_count=len(cell.box or ()) + cell.in_line,
        unsure_since=first_sent_at,
        has_lease=cell.fence is None or cell.fence.origin.is_open,
        stores_key=partial(_stores_key, cell, message),
    )
    if new_run is None:  # a duplicate, or rejected: the cache responds, so no turn runs
        if getattr(headers, "cell", None) is not cell:  # a grain's calls to itself do not reset its idle time
            cell.note_use()
        return
    if OUTBOX_HEADER in headers and isinstance(cell.actor, InlineGrainActor):
        # A job's turn awaits the database. A grain whose methods never suspend has an actor that cannot await.
        WaitingGrainActor.replace_inline_actor(cell, cell.actor)
    # The run replaces the sender, and passes the reply to all duplicates. It has no deadline: theirs may be later.
    cell.post_user(message, new_run, headers, None)


def _respond_to_activate(cell: GrainCell, sender: Sender, headers: Headers | None) -> None:
    """Reply with the activation's PID. For a probe, first accept the one-way calls of the senders that it lists."""
    marks = None if headers is None else headers.get(PROBE_HEADER)
    if marks:
        cell.accept_buffered(frozenset(marks.split()))
    if isinstance(sender, ReplyTo):
        report = {} if marks is None else {IN_LINE_HEADER: str(cell.in_line)}
        limit = cell.hosted.kind.max_active
        if limit is not None and len(cell.hosted.active) >= limit:
            report[MAX_ACTIVE_HEADER] = str(limit)
        sender.reply(cell.self, report or None)


def _stores_key(cell: GrainCell, message: object) -> bool:
    """True if a `@transaction` handles `message`, and stores its idempotency key."""
    grain = cell.actor.grain if isinstance(cell.actor, GrainActor) else None
    if grain is None or grain.__dbgrains_states__ is None:
        return False
    return grain.__dbgrains_states__.stores_keys(grain, message.method if isinstance(message, CallMessage) else None)


def reject(item: Queued, error: DbgrainsError, system: ActorSystem) -> None:
    """Fail a request. A message whose sender does not wait for a reply becomes a dead letter."""
    message, sender, headers, _ = item
    if isinstance(sender, ReplyTo) and not sender.hides_errors:
        sender.fail(error)
    else:
        system.dead_letters.add(system.pid_of("@place"), message, sender, headers, error)


if not TYPE_CHECKING:
    __getattr__ = renamed_in_module(__name__, GONE_ON_HEADER="PROBE_HEADER")
