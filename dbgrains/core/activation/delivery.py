"""The last step of a request in the activator: it is delivered to its activation, or rejected.

Plain requests from other members skip this module when their grain is active: they find the activation by its name.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.core.activation.idempotency.keyed_run import JOB_KEY_PREFIX
from dbgrains.core.activation.methods.inline_invoker import InlineGrainActor
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
from dbgrains.core.activation.one_way import OnewaySender, OwnLine
from dbgrains.core.grains.idempotency_key import sent_digests, unsure_since
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import DbgrainsError
from dbgrains.model.headers import (
    DIGEST_HEADER,
    IDEMPOTENCY_HEADER,
    IN_LINE_HEADER,
    MAX_ACTIVE_HEADER,
    OUTBOX_HEADER,
    PROBE_HEADER,
    REMINDER_HEADER,
    UNSURE_HEADER,
)
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.host import HostCluster

_SKIP_EVICTION_CHECK: Final = inf
"""A time of a first attempt that is later than any removal, so the idempotency cache cannot have lost the key."""


@dataclass(frozen=True, slots=True)
class Activate:
    """A request that only activates a grain. The reply is the activation's PID; the grain never sees it."""


def deliver(item: Queued, cell: GrainCell) -> None:
    """Post a request to the mailbox of its activation, `cell`, unless it only activates the grain or is a duplicate."""
    message, sender, headers, deadline = item
    if type(message) is Activate:
        _respond_to_activate(cell, sender, headers)
        return
    if type(sender) is OnewaySender:
        # Acknowledge a one-way call. It may have waited at the full mailbox of an activation that has since stopped.
        sender.leave_line()
    if headers is not None and isinstance(sender, ReplyTo) and headers.get(IDEMPOTENCY_HEADER):
        _deliver_once(cell, message, sender, headers, deadline)
    else:
        cell.post_user(message, sender, headers, deadline)


def _deliver_once(cell: GrainCell, message: object, sender: ReplyTo, headers: Headers, deadline: float | None) -> None:
    """Post a request that has an idempotency key, unless the grain's cache of recent keys responds to it instead.

    All calls with one key share one execution, the *run*. The first call creates it, and duplicates get its outcome.
    """
    key = headers[IDEMPOTENCY_HEADER]
    is_from_queue = key.startswith(JOB_KEY_PREFIX)
    if not is_from_queue:
        cluster: HostCluster = cell._system.cluster
        cluster._has_keyed_calls = True
    # A digest of the arguments reveals a key that is reused for another call. A job's key is its ID, so it never is.
    if isinstance(message, CallMessage) and not is_from_queue:
        digest = message.digest(headers.get(DIGEST_HEADER))
    else:
        digest = sent_digests(headers) or None
    # If an earlier attempt may have run, the cache must reach back to that attempt. Otherwise it rejects the retry,
    # because it may have dropped the key, and the call would run twice.
    may_have_run = UNSURE_HEADER in headers

    caches = cell.hosted.idempotency_caches
    cache = caches.get(cell.identity)
    if cache is None:
        cache = caches.create(cell.identity)
    new_run = cache.enter(
        key,
        sender,
        deadline,
        digest,
        queued_count=len(cell.box or ()) + cell.in_line,  # in the mailbox, or waiting for space in it
        unsure_since=_first_attempt_at(cell, headers, deadline) if may_have_run else _SKIP_EVICTION_CHECK,
        has_lease=cell.fence is None or cell.fence.origin.is_open,
        stores_key=partial(_stores_key, cell, message),
    )
    if new_run is None:  # a duplicate, or rejected: the cache responds to `sender`
        is_call_to_itself = getattr(headers, "cell", None) is cell
        if not is_call_to_itself:
            cell.note_use()  # resets the grain's idle time, although no method runs
        return
    if (OUTBOX_HEADER in headers or REMINDER_HEADER in headers) and isinstance(cell.actor, InlineGrainActor):
        # Such a call uses the database, so it suspends even if its method does not. Switch to an actor that can wait.
        WaitingGrainActor.replace_inline_actor(cell, cell.actor)
    # The run replaces the sender, and passes the reply to all duplicates. It has no deadline: theirs may be later.
    cell.post_user(message, new_run, headers, None)


def _first_attempt_at(cell: GrainCell, headers: Headers, deadline: float | None) -> float:
    """When a retried call was first sent. If the idempotency cache may have dropped its key since, it rejects the
    retry, which could run twice. An actor that detects duplicates itself does not need that protection.
    """
    if cell.hosted.kind.deduplicates(cell.actor):
        return _SKIP_EVICTION_CHECK
    return unsure_since(headers, deadline)


def _respond_to_activate(cell: GrainCell, sender: Sender, headers: Headers | None) -> None:
    """Reply with the activation's PID. For a probe, first accept the one-way calls of the senders that it lists."""
    marks = None if headers is None else headers.get(PROBE_HEADER)
    if marks:
        accept_buffered(cell, frozenset(marks.split()))
    if isinstance(sender, ReplyTo):
        report = {} if marks is None else {IN_LINE_HEADER: str(cell.in_line)}
        limit = cell.hosted.kind.max_active
        if limit is not None and len(cell.hosted.active) >= limit:
            report[MAX_ACTIVE_HEADER] = str(limit)
        sender.reply(cell.self, report or None)


def accept_buffered(cell: GrainCell, marks: Collection[str] | None) -> None:
    """Acknowledge one-way calls although the mailbox is still full, because their callers no longer wait.

    Such a caller would never see a timeout, so its call would be lost. `marks` has a hash of the identity of each
    calling grain whose calls to accept. None accepts the calls of all grains, but only in the mailbox's wait queue,
    and not in the separate wait queue of a topic (`OwnLine`).
    """
    if cell._running_turns is not None and (line := cell._running_turns.one_way_line) is not None:
        line.accept_buffered(marks)
    if marks is not None and (own_line := cell.get(OwnLine)) is not None:
        own_line.accept_buffered(marks)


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
