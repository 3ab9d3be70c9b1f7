"""Chooses the member that a `Route` tries next. `retry` has the rules, and this module carries them out."""

import asyncio
from dataclasses import replace
from math import inf

from dbgrains.core.activation.request_queue import RequestQueue
from dbgrains.core.activation.short_outage import may_retry_call
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.location_cache import Target
from dbgrains.core.messaging.retry import (
    FIRST_ATTEMPT,
    WRONG_LOCATION,
    Attempt,
    Follow,
    Raise,
    Relay,
    Wait,
    after_step,
    next_step,
)
from dbgrains.errors import (
    DbgrainsError,
    MovedError,
    NoMemberForKindError,
    RequestError,
    StorageUnavailableError,
)
from dbgrains.errors.failure_text import failure_fields, summary_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.model.identity import ClusterIdentity

log = get_logger(__name__)


class TargetSearch:
    """Finds the member to which the waiting calls to one grain are sent next: their *target*. It asks the identity
    lookup, follows redirects and backs off. The calls are retried together, so one decision applies to all of them.
    """

    __slots__ = (
        "_attempt",
        "_dispatcher",
        "_first_outage_at",
        "_grain",
        "_waiting",
        "_wake_up",
        "failed_member_id",
        "last_error",
        "pending_error",
    )

    def __init__(self, dispatcher: Dispatcher, grain: ClusterIdentity, waiting: RequestQueue[ClusterCall]) -> None:
        self._dispatcher = dispatcher
        self._grain = grain
        self._waiting = waiting
        self.pending_error: DbgrainsError | None = None
        """The first error since the last retry decision. It determines the next one."""
        self.last_error: DbgrainsError | None = None
        """The error behind the last retry decision, for callers that time out."""
        self.failed_member_id = ""
        """The member at which a call last failed, which the next lookup may have to avoid."""
        self._attempt = FIRST_ATTEMPT
        self._first_outage_at = inf
        self._wake_up: asyncio.Future[None] | None = None
        """Set during a backoff. Cancelling it ends the delay."""

    async def ask_lookup(self) -> Target | None:
        """Ask the identity lookup which member to try. On failure, set `pending_error` and return None."""
        dispatcher, grain = self._dispatcher, self._grain
        try:
            member = await dispatcher.lookup.locate(grain, self._attempt.unreachable)
        except DbgrainsError as error:
            self.pending_error = error
            return None
        except Exception as error:  # noqa: BLE001  a bug in a custom lookup must reach the callers
            fields = failure_fields(error)
            log.error("lookup failed", member=dispatcher.me.id, kind=grain.kind, identity=grain.identity, **fields)
            name = f"{grain.kind}/{grain.identity:.80}"
            self.pending_error = RequestError(f"the identity lookup failed for {name}: {summary_of(error)}")
            self.pending_error.__cause__ = error
            return None
        if member is None:
            self.pending_error = self._no_member_error()
            return None
        # The lookup returns an unreachable member again if no other member can host the grain.
        return self._relay_if_unreachable(member.id) or Target(member.id, member.address)

    async def handle_error(self, error: DbgrainsError) -> Target | None:
        """Apply the retry rules to `error`: follow a redirect, back off, or fail the waiting calls.

        Returns the target of a redirect. After None, any calls that still wait need a new lookup.
        """
        config = self._dispatcher.config
        self.pending_error, self.last_error = None, error
        relay = self._relay_if_unreachable(error.member_id) if isinstance(error, MovedError) else None
        attempt = self._describe_attempt(error, can_relay=relay is not None)
        step = next_step(error, attempt, retry_min_s=config.retry_min_s, retry_max_s=config.retry_max_s)
        self._attempt = after_step(attempt, step, self.failed_member_id)  # counts the redirects and backoffs
        match step:
            case Follow(member_id, address):
                return Target(member_id, address)
            case Relay():
                return relay
            case Wait(until, fails_callers):
                if fails_callers:
                    self._fail_awaited_calls(error, spares_repeatable=attempt.awaits_storage)
                await self._back_off(until - attempt.now)
            case Raise(out_of_time):
                for call in self._waiting.take_all():  # each caller gets its own copy of the error
                    call.fail_without_retry(call.retry_timeout_error(error) if out_of_time else error.again())
        return None

    def _describe_attempt(self, error: DbgrainsError, *, can_relay: bool) -> Attempt:
        """Collect the inputs of the retry rules, which read no clock and draw no random number themselves."""
        dispatcher = self._dispatcher
        now = dispatcher.system.clock.now()
        lease_ends = self._attempt.lease_ends
        if isinstance(error, MovedError) and error.lease_left_s > 0:
            # If the owner that the redirect names has crashed, the grain becomes available when its lease expires.
            lease_ends = now + error.lease_left_s
        return replace(
            self._attempt,
            now=now,
            deadline=max(call.deadline for call in self._waiting),  # calls with earlier deadlines time out on their own
            jitter=dispatcher.system.random.random(),
            lease_ends=lease_ends,
            relays=can_relay,
            has_no_caller=any(map(dispatcher.is_buffered_one_way, self._waiting)),
            awaits_storage=self._is_short_outage(error, now) and any(call.awaits_storage for call in self._waiting),
        )

    def _is_short_outage(self, error: DbgrainsError, now: float) -> bool:
        """True if the host reports an outage that is still short."""
        if not isinstance(error, StorageUnavailableError) or not error._retry_until:
            return False
        self._first_outage_at = min(self._first_outage_at, now)
        return may_retry_call(error, now=now, first_failed_at=self._first_outage_at)

    def _fail_awaited_calls(self, error: DbgrainsError, *, spares_repeatable: bool) -> None:
        """Fail the calls whose callers can handle `error`. Buffered one-way calls would be lost, so they stay."""
        for call in list(self._waiting):
            stays = self._dispatcher.is_buffered_one_way(call) or (spares_repeatable and call.awaits_storage)
            if not stays and self._waiting.remove(call):
                call.fail_without_retry(error.again())

    async def _back_off(self, delay_s: float) -> None:
        """Sleep for `delay_s`, until the membership changes, or until no call is waiting."""
        wake_up = self._wake_up = self._dispatcher.members.on_next_change()
        try:
            await asyncio.wait((wake_up,), timeout=delay_s)
        finally:
            wake_up.cancel()
            self._wake_up = None

    @property
    def is_backing_off(self) -> bool:
        return self._wake_up is not None

    def interrupt_backoff(self) -> None:
        if self._wake_up is not None:
            self._wake_up.cancel()

    def reset_backoff(self) -> None:
        if self._attempt.waits:
            self._attempt = replace(self._attempt, waits=0)

    def is_waiting_for_lease(self, target: Target) -> bool:
        """True if `target` will probably reject calls until the lease of the grain's unavailable owner expires."""
        error = self.last_error
        if isinstance(error, MovedError) and target.member_id == error.member_id:
            return False  # the lease is the target's own: another caller may have started the activation there
        has_backed_off = self._attempt.waits > 0
        was_owner_unavailable = has_backed_off and isinstance(error, WRONG_LOCATION)
        return was_owner_unavailable and self._dispatcher.system.clock.now() < self._attempt.lease_ends

    def _relay_if_unreachable(self, member_id: str) -> Target | None:
        """Return a target that reaches `member_id` through a random third member, if the direct attempt has failed."""
        dispatcher, unreachable = self._dispatcher, self._attempt.unreachable
        topology = dispatcher.members.topology
        if member_id not in unreachable or member_id not in topology:
            return None
        relays = [other for other in topology.members if other.id != dispatcher.me.id and other.id not in unreachable]
        if not relays:
            return None
        relay = relays[int(dispatcher.system.random.random() * len(relays))]
        return Target(relay.id, relay.address, host_id=member_id)

    def _no_member_error(self) -> NoMemberForKindError:
        """Build the error for a kind that no member hosts, with advice on how to fix that."""
        members, kind = self._dispatcher.members, self._grain.kind
        hint = "Add its class, or its ClusterKind, to the kinds of at least one member: Cluster(..., kinds=[...])."
        hint = self._dispatcher.hosting_hints.get(kind, hint)
        if not members.members:
            hint = "Start a member first, such as `dbgrains run shop:cluster`: a client hosts no grains."
        error = NoMemberForKindError(
            f"No member can host kind {kind!r} ({members.describe()}){members.guess(self._grain)}.\n{hint}"
        )
        error.retryable = self._dispatcher.remote is not None  # without remoting, no other member can join
        return error
