"""`ClaimService`: members ask the owner of an identity for a grant, and give it back.

All claims for one owner in one iteration of the event loop travel in one message. A grant is valid only in the view by
which it was made. A reply that arrives after the next view is not used, because other members may have been told by
then that this member does not run the identity. The same holds when an owner has asked to be told again meanwhile.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Final

from dbgrains.errors import DbgrainsError, RequestError, StorageError, StorageUnavailableError, UnreachableError
from dbgrains.interfaces.plugins import Admission, Asker, Elsewhere, Granted, Later
from dbgrains.logger import get_logger
from dbgrains.lookups.batching import Batcher, StopSignal
from dbgrains.lookups.handover.codec import (
    RPC_TIMEOUT_S,
    SERVICE,
    HeldIdentity,
    identities_from_wire,
    identities_to_wire,
    tag_from_wire,
    tag_to_wire,
)
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.rules import Verdict, check_view
from dbgrains.lookups.handover.sender import rows_max
from dbgrains.lookups.partition.directory import Directory
from dbgrains.model.topology import NO_VIEW, Member
from dbgrains.util.tasks import TaskSet
from dbgrains.wire.lookup_pb2 import ELSEWHERE, GRANTED, LATER, Claims, ClaimsReply, Releases, ReleasesReply

WAITING_MAX: Final = 100_000

OWNER_AWAY_S: Final = 0.25
"""Pause before an owner is asked again that did not answer."""

OWNER_GONE_S: Final = 2 * OWNER_AWAY_S
"""Time without an answer after which callers are sent to other members: those may reach the owner."""

UNRELEASED_MAX: Final = 100_000
"""Grants that wait to be given back while their owners don't answer. Beyond that the oldest are forgotten: their owners
go on naming this member, which is granted them again with the next request for the identity."""

RELEASES_MAX: Final = 1_000
"""Grants that are given back in one round of messages."""

RELEASE_PAUSE_S: Final = 0.25
"""Pause after a round in which no owner answered."""

STOP_TIMEOUT_S: Final = 1.0

log = get_logger(__name__)


class ClaimService:
    """Claims identities from other owners, and answers other members as the owner of our share."""

    def __init__(self, handover: Handover, directory: Directory) -> None:
        self._handover = handover
        self._directory = directory
        self._services = handover.services
        self._tasks = TaskSet(log)
        self._batchers: dict[str, Batcher[_Claim, Admission | UnreachableError]] = {}
        self._silent_since: dict[str, float] = {}
        """Times since which owners have not answered, in the present view."""
        self._unreleased: dict[HeldIdentity, asyncio.Future[None] | None] = {}
        """Grants to give back, each with the future of the caller that waits for it."""
        self._releasing = False
        self._stop = StopSignal()
        handover.serve(Claims, self._on_claims)
        handover.serve(Releases, self._on_releases)

    # --- asking -------------------------------------------------------------------------------------------

    def ask(self, owner: Member, kind: str, identity: str, asker: Asker) -> None:
        """Ask `owner` for a grant, by the present view.

        The answer is `Later` if the view has changed when the reply comes.
        """
        try:
            self._batcher(owner).add(_Claim(HeldIdentity(kind, identity), asker))
        except DbgrainsError as error:
            asker.refused(error)

    def installed(self) -> None:
        """Drop the claims to members that have left."""
        self._silent_since.clear()
        view = self._handover.tenure.now.view
        for member_id in [id for id in self._batchers if id not in view]:
            self._batchers.pop(member_id).abandon(StorageUnavailableError(f"{member_id} has left"))

    def _batcher(self, owner: Member) -> Batcher[_Claim, Admission | UnreachableError]:
        batcher = self._batchers.get(owner.id)
        if batcher is None:

            async def perform(batch: list[_Claim]) -> Sequence[Admission | UnreachableError]:
                return await self._perform(owner, batch)

            batcher = self._batchers[owner.id] = Batcher(
                f"claims of {owner.id}",
                self._tasks,
                perform,
                self._answered,
                _failed,
                batch_max=rows_max(self._services),
                waiting_max=WAITING_MAX,
            )
        return batcher

    async def _perform(self, owner: Member, batch: list[_Claim]) -> Sequence[Admission | UnreachableError]:
        view = self._handover.tenure.now.view
        for claim in batch:
            claim.view, claim.report_epoch = view, self._handover.report_epoch
        claims = Claims(
            view=tag_to_wire(view.tag),
            member_id=self._handover.tenure.me,
            wanted=identities_to_wire([claim.held for claim in batch]),
        )
        try:
            reply = await self._services.ask(owner, SERVICE, claims, RPC_TIMEOUT_S)
        except RequestError as error:
            return [self._unanswered(owner, error)] * len(batch)
        self._silent_since.pop(owner.id, None)
        if not isinstance(reply, ClaimsReply):
            raise StorageUnavailableError(f"{owner.id} answered a claim with {type(reply).__name__}")
        verdict = Verdict(reply.verdict)
        if verdict in (Verdict.OLDER, Verdict.NOT_MEMBER):
            self._services.refresh_view()
        if verdict is not Verdict.ACCEPTED or len(reply.outcomes) != len(batch):
            return [
                Later(
                    self._handover.retry_after_s, f"its owner {owner.id} has another list of members ({verdict.value})"
                )
            ] * len(batch)
        return [self._admission(reply, row) for row in range(len(batch))]

    def _unanswered(self, owner: Member, error: RequestError) -> Later | UnreachableError:
        now = self._services.clock.now()
        why = f"its owner {owner.id} does not answer {self._handover.tenure.me}: {error}"
        if now - self._silent_since.setdefault(owner.id, now) < OWNER_GONE_S:
            return Later(OWNER_AWAY_S, why)
        return UnreachableError(why)

    def _admission(self, reply: ClaimsReply, row: int) -> Admission:
        match reply.outcomes[row]:
            case 0:
                return Granted(reply.tokens[row], self._services.registration)
            case 1:
                member = self._handover.tenure.now.view.topology.get(reply.members[reply.member_rows[row]])
                if member is not None:
                    return Elsewhere(member.id, member.address)
                return Later(self._handover.retry_after_s, "it is on a member that has left")
            case _:
                return Later(self._handover.retry_after_s, reply.reason)

    def _answered(self, claim: _Claim, admission: Admission | UnreachableError) -> None:
        if isinstance(admission, UnreachableError):
            claim.asker.refused(admission.again())
            return
        # Checked for each answer: they are passed on in steps, and members may change in between.
        is_outdated = not self._handover.is_current(claim.view) or claim.report_epoch != self._handover.report_epoch
        if isinstance(admission, Granted) and is_outdated:
            admission = Later(self._handover.retry_after_s, "members changed while its owner was asked")
        admission = self.checked(claim.held.kind, claim.held.identity, admission)
        if not claim.asker.admitted(admission) and isinstance(admission, Granted):
            held = claim.held._replace(token=admission.token)
            self._tasks.spawn(self.release(held), "give an unwanted grant back")

    def checked(self, kind: str, identity: str, admission: Admission) -> Admission:
        """Return `admission`, or `Later` for a grant that equals one which is still to be given back.

        Where views have no order, two owners may give the same token. The old release would then free the new grant.
        """
        if isinstance(admission, Granted) and HeldIdentity(kind, identity, admission.token) in self._unreleased:
            return Later(self._handover.retry_after_s, "its last activation had the same token")
        return admission

    # --- giving back --------------------------------------------------------------------------------------

    async def release(self, held: HeldIdentity) -> None:
        """Tell the owner that the activation has ended. Waits for the first answer.

        If an owner does not answer, the release is repeated in the background.
        """
        if len(self._unreleased) >= UNRELEASED_MAX:
            self._released(next(iter(self._unreleased)))
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._unreleased[held] = done
        if not self._releasing:
            self._releasing = True
            self._tasks.spawn(self._release_all(), "give grants back")
        await done

    async def _release_all(self) -> None:
        """Give back all grants, each to its present owner."""
        go_on, count = True, rows_max(self._services)
        try:
            await asyncio.sleep(0)  # activations that end in this iteration are included
            while self._unreleased and go_on:
                by_owner: dict[Member, list[HeldIdentity]] = {}
                for held in list(itertools.islice(self._unreleased, RELEASES_MAX)):
                    owner = self._handover.tenure.now.owner_of(held.kind, held.identity)
                    if owner is None or owner.id == self._handover.tenure.me:
                        self._directory.release(self._handover.tenure.me, held)
                        self._released(held)
                    else:
                        rows = by_owner.setdefault(owner, [])
                        if len(rows) < count:
                            rows.append(held)
                asked = sum(map(len, by_owner.values()))
                known = sum(await asyncio.gather(*(self._release_some(*some) for some in by_owner.items())))
                if known < asked:
                    self._wait_no_longer()
                if asked and not known:
                    go_on = await self._stop.pause(RELEASE_PAUSE_S)
        finally:
            self._releasing = False
            self._wait_no_longer()

    async def _release_some(self, owner: Member, rows: list[HeldIdentity]) -> int:
        """Give grants back to one owner. Returns how many it has taken note of."""
        releases = Releases(member_id=self._handover.tenure.me, ended=identities_to_wire(rows))
        try:
            reply = await self._services.ask(owner, SERVICE, releases, RPC_TIMEOUT_S)
        except RequestError:
            reply = None
        foreign = set(reply.foreign) if isinstance(reply, ReleasesReply) else set(range(len(rows)))
        for row, held in enumerate(rows):
            if row not in foreign:
                self._released(held)
            elif held in self._unreleased:  # try other grants first
                self._unreleased[held] = self._unreleased.pop(held)
        return len(rows) - len(foreign)

    def _released(self, held: HeldIdentity) -> None:
        done = self._unreleased.pop(held, None)
        if done is not None and not done.done():
            done.set_result(None)

    def _wait_no_longer(self) -> None:
        """Let callers go on although an owner did not answer. The grants are given back later, or may be claimed again
        before."""
        for held, done in self._unreleased.items():
            if done is not None:
                self._unreleased[held] = None
                if not done.done():
                    done.set_result(None)

    async def stop(self) -> None:
        """End claims and releases. Grants that are left over do no harm: this member leaves the view."""
        self._stop.set()
        for batcher in self._batchers.values():
            batcher.abandon(StorageUnavailableError("this member is stopping"))
        await self._tasks.idle(RPC_TIMEOUT_S + STOP_TIMEOUT_S)

    # --- answering ----------------------------------------------------------------------------------------

    def _on_claims(self, claims: Claims) -> ClaimsReply:
        verdict = check_view(self._handover.tenure, tag_from_wire(claims.view), claims.member_id)
        reply = ClaimsReply(verdict=verdict.value)  # type: ignore[arg-type]
        if verdict is Verdict.NEWER:
            self._services.refresh_view()
        if verdict is not Verdict.ACCEPTED:
            return reply
        members: dict[str, int] = {}
        outcomes, tokens, member_rows = [], [], []
        for held in identities_from_wire(claims.wanted):
            outcome, token, named = LATER, 0, 0
            match self._directory.claim(claims.member_id, held.kind, held.identity):
                case Granted(token, _):
                    outcome = GRANTED
                case Elsewhere(member_id, _):
                    outcome = ELSEWHERE
                    named = members.setdefault(member_id, len(members))
                case Later(_, reason):
                    reply.reason = reason
            outcomes.append(outcome)
            tokens.append(token)
            member_rows.append(named)
        reply.outcomes.extend(outcomes)
        reply.tokens.extend(tokens)
        reply.member_rows.extend(member_rows)
        reply.members.extend(members)
        return reply

    def _on_releases(self, releases: Releases) -> ReleasesReply:
        rows = identities_from_wire(releases.ended)
        foreign = [row for row, held in enumerate(rows) if not self._directory.release(releases.member_id, held)]
        return ReleasesReply(foreign=foreign)


class _Claim:
    """One identity that is to be started here."""

    __slots__ = ("asker", "held", "report_epoch", "view")

    def __init__(self, held: HeldIdentity, asker: Asker) -> None:
        self.held = held
        self.asker = asker
        self.view = NO_VIEW
        self.report_epoch = 0


def _failed(claim: _Claim, error: StorageError) -> None:
    claim.asker.admitted(Later(OWNER_AWAY_S, str(error)))
