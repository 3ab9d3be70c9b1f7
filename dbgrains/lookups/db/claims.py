"""Batched operations on the activation records of one shard: claim, release and read.

`Claims`, `Releases` and `RecordReads` each combine the requests of one event-loop iteration into one database call
(`batching.Batcher`). `claim_rules` decides how to handle the reply to a claim.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from dbgrains.actor.fence import Fence
from dbgrains.concurrency.tasks import TaskSet, settle
from dbgrains.config import ClusterConfig, LeaseConfig
from dbgrains.core.activation.short_outage import allow_retries
from dbgrains.core.activation.store_outage import is_outage
from dbgrains.errors import DbgrainsError, OverloadedError, StorageCorruptError, StorageError, StorageUnavailableError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.interfaces.plugins import Admission, Asker, Elsewhere, Granted, Later
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.batching import AwaitedAdmission, Batcher
from dbgrains.lookups.db.claim_rules import (
    AskLater,
    ClaimAgain,
    ClaimLimits,
    ClaimWithNewRequest,
    FailCallers,
    Grant,
    RenewFirst,
    SendElsewhere,
    next_step,
)
from dbgrains.lookups.db.lease import (
    Claimed,
    ClaimReply,
    Held,
    StaleRequest,
    may_be_of_this_generation,
    reason_not_to_claim,
)
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import Corrupt, IdentityStorage, Record

QUEUED_REQUESTS_MAX: Final = 1_024
"""Limit on queued claims, and on queued reads, if `waiting_line` is not configured."""

RELEASES_WAITING_MAX: Final = 1_000_000
"""Equal to the activation limit of a member, which releases all its records together at shutdown."""

RELEASE_ATTEMPTS_MAX: Final = 5

FAILED_RELEASES_MAX: Final = 10_000
_REPLIES_WITH_TOKEN: Final = (Claimed, Held, StaleRequest)

_LEAVING: Final = "it is leaving the cluster"

log = get_logger(__name__)


class Claims:
    """Asks one database shard, in batches, for the right to activate grains on this member. A granted claim writes
    an ownership record with a new, higher token. The grain may then run while its *fence*, the local view of this
    member's lease, is open. The shard gets a new fence after the lease expired or the database may have lost data.

    Concurrent callers for an identity share one `_Claim`. No step runs in a caller's task, so cancellation cannot leave
    an identity half claimed: the claim completes, and a grant that no caller waits for is released.

    A grant belongs to the era (see `lease`) in which its claim was *sent*. If the lease lapses while the reply is in
    flight, another member may own the record by the time it arrives. That era's fence is then shut, so the grant is
    released unused.
    """

    def __init__(
        self,
        shard: Shard,
        storage: IdentityStorage,
        tasks: TaskSet,
        releases: Releases,
        request_numbers: Iterator[int],
        config: LeaseConfig,
        *,
        waiting_max: int,
    ) -> None:
        self._shard = shard
        self._storage = storage
        self._releases = releases
        self._request_numbers = request_numbers
        self._config = config
        self._limits = ClaimLimits.of(config)
        self._in_flight: dict[str, _Claim] = {}
        """The unfinished claim of each identity: queued, sent, or waiting for a retry."""
        self._is_closed = False
        self._batcher: Batcher[_Claim, ClaimReply] = Batcher(
            "claims",
            tasks,
            perform=self._send_batch,
            on_response=self._handle_outcome,
            failed=self._handle_outcome,
            batch_max=storage.batch_max,
            waiting_max=waiting_max,
            is_wanted=self._keep_if_wanted,
        )

    def ask(self, key: str, asker: Asker) -> None:
        """Claim the identity `key`, and call `asker.admitted` or `asker.refused`, possibly before returning."""
        claim = self._in_flight.get(key)
        if claim is not None:
            # Share the claim. A second one would be granted a new token, which would invalidate the first grant.
            claim.askers.append(asker)
            return
        now = self._shard.boottime()
        if (reason := self._reason_not_to_claim(now)) is not None:
            asker.refused(self._with_limit(self._unavailable(reason)))
            return
        claim = _Claim(key, now, asker)
        try:
            self._batcher.add(claim)
        except OverloadedError as error:
            asker.refused(error)
        else:
            self._in_flight[key] = claim

    async def claim(self, key: str) -> Admission:
        """Claim the identity `key` and wait for the result. If the caller is cancelled, a grant is released."""
        waiter = AwaitedAdmission()
        self.ask(key, waiter)
        response = waiter.response
        try:
            return await response
        except asyncio.CancelledError:
            # A task can be cancelled after its result has arrived, but before it resumes. The grant then counts as
            # delivered although the caller never sees it, so it must be released here.
            has_result = response.done() and not response.cancelled() and response.exception() is None
            if has_result and isinstance(admission := response.result(), Granted):
                self._releases.add(key, admission.token)
            raise

    def close(self) -> None:
        """Reject new claims. In-flight claims complete, and their grants are released."""
        self._is_closed = True
        for claim in list(self._in_flight.values()):
            if claim.awaits_retry:
                self._fail(claim, self._unavailable(_LEAVING))

    def may_have_created(self, key: str, token: int) -> bool:
        """Return True if an in-flight claim may have created the record of `key` with this token.

        Such a record has no activation yet, but must not be released as unused: the grain may be about to start.
        """
        claim = self._in_flight.get(key)
        if claim is None or claim.fence_at_send is None:
            return False  # there is no claim, or it has yet to be sent
        if claim.fence_at_send is not self._shard.fence:
            return True  # the claim may predate the last data loss, so even an old token can be its own
        # The claim was sent after the last data loss, so it cannot have created a record from before that.
        return may_be_of_this_generation(self._shard.lease, token)

    def __len__(self) -> int:
        return len(self._in_flight)

    def _keep_if_wanted(self, claim: _Claim) -> bool:
        """Return True if a claim that waited in the queue should still be sent. Otherwise fail it, and return False.

        A retry is sent even without callers, because its earlier attempt may have created a record to release.
        """
        was_sent = claim.fence_at_send is not None
        if was_sent or any(asker.is_waiting for asker in claim.askers):
            return True
        self._fail(claim, self._unavailable("no caller waits any more"))
        return False

    async def _send_batch(self, batch: list[_Claim]) -> Sequence[ClaimReply]:
        """Send the claims in one database call, and return a reply for each."""
        shard = self._shard
        current_fence = shard.fence
        for claim in batch:
            # A retry keeps its request number, so that the database recognizes a claim whose reply was lost. The first
            # attempt under each fence gets a new number. Otherwise a stale replica could repeat our old grant, although
            # another member has owned the identity since.
            if claim.fence_at_send is not current_fence:
                claim.request_number = next(self._request_numbers)
                claim.fence_at_send = current_fence
        replies = await self._storage.claim(
            shard.number,
            shard.member_id,
            shard.nonce,
            [(claim.key, claim.request_number) for claim in batch],
            generation=shard.lease.generation,
        )
        # Remember the highest fencing token, so that tokens keep increasing even if the database loses its data.
        tokens = [reply.token for reply in replies if isinstance(reply, _REPLIES_WITH_TOKEN)]
        shard.observe(max(tokens, default=0))
        return replies

    def _handle_outcome(self, claim: _Claim, outcome: ClaimReply | StorageError) -> None:
        """Complete, retry or fail a claim after one attempt. `next_step` decides, and limits the retries."""
        if type(outcome) is Claimed:  # fast path: `next_step` would return Grant
            self._handle_grant(claim, outcome.token)
            return
        elapsed_s = self._shard.boottime() - claim.started_at
        unresponsive_member = self._shard.lease.waits_for  # if there is one, the reason for a delay names it
        match next_step(outcome, claim.attempt, elapsed_s, self._limits, unresponsive_member):
            case Grant(token):
                self._handle_grant(claim, token)
            case SendElsewhere(member_id, address, lease_left_s):  # another member owns the identity
                self._deliver(claim, Elsewhere(member_id, address, lease_left_s))
            case AskLater(retry_after_s, reason, at_most_s):
                self._deliver(claim, Later(retry_after_s, reason, at_most_s=at_most_s))
            case RenewFirst():  # the database has no valid lease for this member
                claim.awaits_retry = True
                self._shard.next_renewal().add_done_callback(lambda _: self._retry(claim))
                self._shard.renew_now()
            case ClaimAgain(after_s):  # the database did not respond
                claim.awaits_retry = True
                asyncio.get_running_loop().call_later(after_s, self._retry, claim)
            case ClaimWithNewRequest():  # the record already has a later request number of this member
                claim.request_number = next(self._request_numbers)
                self._retry(claim)
            case FailCallers(error):
                self._fail(claim, error)

    def _retry(self, claim: _Claim) -> None:
        """Queue the next attempt, or fail the claim if this member may no longer claim or the queue is full."""
        if self._in_flight.get(claim.key) is not claim:
            return  # `close` failed the claim during its backoff
        claim.awaits_retry = False
        claim.attempt += 1
        if (reason := self._reason_not_to_claim(self._shard.boottime())) is not None:
            self._fail(claim, self._unavailable(reason))
            return
        try:
            self._batcher.add(claim)
        except OverloadedError as error:
            self._fail(claim, error)

    def _handle_grant(self, claim: _Claim, token: int) -> None:
        """Pass a grant to the callers, or release its record if it is unsafe to use or no caller is still waiting.

        An unused record would keep all other members from activating the grain.
        """
        fence = claim.fence_at_send
        if self._is_closed or fence is None or not fence.is_open:
            # The member started to leave while the reply was in flight, or its lease expired. After an expiry, another
            # member may already own the identity, so activating the grain could create a duplicate.
            self._releases.add(claim.key, token)
            reason = self._reason_not_to_claim(self._shard.boottime())
            self._fail(claim, self._unavailable(reason or "its lease lapsed while it claimed the identity"))
            return
        is_accepted = self._deliver(claim, Granted(token, fence))
        if not is_accepted:
            self._releases.add(claim.key, token)

    def _deliver(self, claim: _Claim, admission: Admission) -> bool:
        """Complete the claim and pass its result to every caller. Return False if none of them is still waiting."""
        del self._in_flight[claim.key]
        is_accepted = False
        for asker in claim.askers:
            try:
                is_accepted |= asker.admitted(admission)
            except Exception as error:  # noqa: BLE001 - the other claims in the batch still need their results
                log.error("claim result handler failed", key=claim.key, **failure_fields(error))
                # The handler may have activated the grain before it raised, so releasing the record would be unsafe.
                # If it did not, the periodic audit releases the record.
                is_accepted = True
        return is_accepted

    def _fail(self, claim: _Claim, error: DbgrainsError) -> None:
        del self._in_flight[claim.key]
        error = self._with_limit(error)
        for asker in claim.askers:
            try:
                asker.refused(error)
            except Exception as defect:  # noqa: BLE001 - the other callers still need their errors
                log.error("claim error handler failed", key=claim.key, **failure_fields(defect))

    def _with_limit(self, error: DbgrainsError) -> DbgrainsError:
        if not is_outage(error):
            return error
        return allow_retries(error, age_s=self._shard.record_outage(self._config), lease=self._config)

    def _reason_not_to_claim(self, now: float) -> str | None:
        return _LEAVING if self._is_closed else reason_not_to_claim(self._shard.lease, now)

    def _unavailable(self, reason: str) -> StorageUnavailableError:
        return StorageUnavailableError(
            f"nothing can be activated on member {self._shard.member_id} now: {reason}",
            retry_after_s=self._config.renew_interval_s,
        )


def queued_requests_max(config: ClusterConfig) -> int:
    """Return the limit on queued claims or reads. Each has a caller, so the wait queue's limit applies if set."""
    return QUEUED_REQUESTS_MAX if config.waiting_line is None else config.waiting_line.count_max


class _Claim:
    """An in-flight claim and the callers waiting for it."""

    __slots__ = ("askers", "attempt", "awaits_retry", "fence_at_send", "key", "request_number", "started_at")

    fence_at_send: Fence | None
    """The fence of the era in which the claim was last sent, or None before the first attempt."""

    def __init__(self, key: str, started_at: float, asker: Asker) -> None:
        self.key = key
        self.fence_at_send = None
        self.request_number = 0
        self.started_at = started_at
        self.attempt = 1
        self.awaits_retry = False
        self.askers = [asker]


class Releases:
    """Deletes this member's activation records on one shard, so that other members can claim the identities. Releases
    are sent in batches in the background, on a best-effort basis.

    A lost release is harmless. The record still names this member, so the next request is routed here and the member
    claims it again. A release is therefore abandoned after `RELEASE_ATTEMPTS_MAX` attempts, or when
    `FAILED_RELEASES_MAX` others are waiting for a retry.
    """

    def __init__(self, shard: Shard, storage: IdentityStorage, tasks: TaskSet) -> None:
        self._shard = shard
        self._storage = storage
        self._to_retry: list[_Release] = []
        """Failed releases, which wait for the next successful lease renewal."""
        self._batcher: Batcher[_Release, None] = Batcher(
            "releases",
            tasks,
            perform=self._send_batch,
            on_response=self._on_released,
            failed=self._failed,
            batch_max=storage.batch_max,
            waiting_max=RELEASES_WAITING_MAX,
        )

    def add(self, key: str, token: int, on_attempted: Callable[[], None] | None = None) -> None:
        """Release the record in the background. `on_attempted` is called after the first attempt."""
        self._add(_Release(key, token, on_attempted))

    async def release(self, key: str, token: int) -> None:
        """Release the record and wait for the first attempt. Cancelling the caller does not cancel the release."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.add(key, token, lambda: settle(done))
        await done

    def retry(self) -> None:
        """Retry the failed releases, now that the database is responding again."""
        releases, self._to_retry = self._to_retry, []
        for release in releases:
            self._add(release)

    def give_up(self) -> None:
        """Drop all queued releases. The lease has ended, so the records no longer block other members."""
        self._batcher.abandon(StorageUnavailableError("the lease of the records has ended"))
        self._to_retry.clear()

    def _add(self, release: _Release) -> None:
        try:
            self._batcher.add(release)
        except OverloadedError:
            # Skipping the release is safe: this member can claim its own record again, or the audit releases it.
            self._notify_attempted(release)

    async def _send_batch(self, batch: list[_Release]) -> list[None]:
        shard = self._shard
        # A batch must not contain a key twice. Each grant overwrites the record, so only the highest token matters.
        tokens: dict[str, int] = {}
        for release in batch:
            tokens[release.key] = max(release.token, tokens.get(release.key, 0))
        await self._storage.release(shard.number, shard.member_id, list(tokens.items()))
        return [None] * len(batch)  # how many records were still ours makes no difference

    def _on_released(self, release: _Release, _: None) -> None:
        self._notify_attempted(release)

    def _failed(self, release: _Release, _: StorageError) -> None:
        release.failures += 1
        if release.failures < RELEASE_ATTEMPTS_MAX and len(self._to_retry) < FAILED_RELEASES_MAX:
            self._to_retry.append(release)
        self._notify_attempted(release)

    def _notify_attempted(self, release: _Release) -> None:
        """Call the release's callback, unless an earlier attempt has already called it."""
        on_attempted, release.on_attempted = release.on_attempted, None
        if on_attempted is not None:
            try:
                on_attempted()
            except Exception as error:  # noqa: BLE001 - the other releases in the batch still need their callbacks
                log.error("release callback failed", key=release.key, **failure_fields(error))


class _Release:
    __slots__ = ("failures", "key", "on_attempted", "token")

    def __init__(self, key: str, token: int, on_attempted: Callable[[], None] | None) -> None:
        self.key = key
        self.token = token
        self.on_attempted = on_attempted
        self.failures = 0


class RecordReads:
    """Reads activation records of one shard in batches. Needs no lease and changes nothing."""

    def __init__(self, shard: int, storage: IdentityStorage, tasks: TaskSet, *, waiting_max: int) -> None:
        self._shard = shard
        self._storage = storage
        self._batcher: Batcher[_Read, Record | Corrupt | None] = Batcher(
            "lookups",
            tasks,
            perform=self._send_batch,
            on_response=self._on_response,
            failed=self._failed,
            batch_max=storage.batch_max,
            waiting_max=waiting_max,
        )

    async def find(self, key: str) -> Record | None:
        read = _Read(key, asyncio.get_running_loop().create_future())
        self._batcher.add(read)
        return await read.response

    async def _send_batch(self, batch: list[_Read]) -> Sequence[Record | Corrupt | None]:
        keys = list(dict.fromkeys(read.key for read in batch))  # a batch must not contain a key twice
        records = dict(zip(keys, await self._storage.lookup(self._shard, keys), strict=True))
        return [records[read.key] for read in batch]

    def _on_response(self, read: _Read, record: Record | Corrupt | None) -> None:
        if isinstance(record, Corrupt):
            self._failed(read, StorageCorruptError(record.detail))
        elif not read.response.done():
            read.response.set_result(record)

    def _failed(self, read: _Read, error: StorageError) -> None:
        if not read.response.done():
            read.response.set_exception(error)


class _Read:
    __slots__ = ("key", "response")

    def __init__(self, key: str, response: asyncio.Future[Record | None]) -> None:
        self.key = key
        self.response = response
