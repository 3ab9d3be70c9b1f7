"""Handover: members tell each other what they hold, for the lookups without a database.

When members change, identities get new owners, and a new owner may act on an identity only when every member has told
it what it holds. `handover_rules` has the decisions; here are the messages. With each view a member does two things
side by side, until the next view makes it begin again:

    as a holder   it finds out what it holds (`Holdings.prepare`), then sends every other member the part that belongs
                  to that member's share now (`HandoverSender`). An empty part is sent as well: silence means "not yet".
    as an owner   it takes over what other members send, and reminds those that have sent nothing. Identities that it
                  did not own before wait until all members have sent their part (`WaitingRequests`).

Some providers can't put their lists of members in an order (`services.orders_views` is false). Then the handover is
best effort: members agree by the content of their lists, and a member that does not answer for `lease.ttl_s` is given
up. One that answers that it runs grains is waited for. A member that leaves is out of the lists before its grains have
ended, and they may call other grains meanwhile. So it is asked about each identity for which a request waits. Members
that have joined since then hear of it from the others, and by gossip. A list may also change and change back on one
member alone, so the others tell it again when it asks.

`OwnerLookup` computes the owner of an identity, and asks it where the identity is active.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from dbgrains.errors import MessageError, NotHereError, RequestError, SerializationError, UnreachableError
from dbgrains.interfaces.plugins import Activation, ClusterServices, Later, Placement
from dbgrains.logger import get_logger
from dbgrains.lookups.batching import ACTIVATIONS_PER_STEP
from dbgrains.lookups.handover_codec import (
    ANSWER_TIMEOUT_S,
    SERVICE,
    HeldIdentity,
    chunk_to_wire,
    identities_from_wire,
    identities_to_wire,
    piece_from_wire,
    tag_from_wire,
    tag_to_wire,
)
from dbgrains.lookups.handover_rules import (
    CHUNK_COUNT_MAX,
    FRESH,
    Finished,
    Next,
    Ownership,
    Piece,
    PieceVerdict,
    SendAgain,
    SendAll,
    SendPiece,
    SourceProgress,
    Tenure,
    after,
    install,
    judge,
    take,
    told,
)
from dbgrains.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.model.identity import NAME_BYTES_MAX, ClusterIdentity
from dbgrains.model.topology import NO_VIEW, Member, View, ViewTag
from dbgrains.util.tasks import TaskSet
from dbgrains.util.time_slice import in_steps
from dbgrains.wire.lookup_pb2 import Chunk, ChunkReply, Find, Found, Pull, PullReply

PAUSE_MIN_S: Final = 0.02
"""First pause before a message is repeated. Each further pause is twice as long."""

PAUSE_MAX_S: Final = 0.5

REMIND_AFTER_S: Final = 0.1
"""Time that an owner waits for members to send by themselves."""

LATER_MIN_S: Final = 0.05
"""Shortest and longest time after which an owner is asked again that can't answer yet."""

LATER_MAX_S: Final = 0.5

SOONER_S: Final = 2.0
"""Longest wait of a request for an identity that is not settled. Normally it is woken earlier."""

OLD_MEMBER_TELLS_S: Final = 10.0
"""Time that a member of e41f445 or 0.1.0 gets to end the grains that move: it cancels their turns after 5 s. There is a
limit because such a member never tells twice for one list."""

log = get_logger(__name__)


class Holdings(Protocol):
    """The activations of a member, or the entries about them, as its lookup knows them."""

    owner_prepares: bool
    """True if this member, too, must have finished `prepare` before it acts as owner."""

    def installed(self, tenure: Tenure, before: Ownership) -> None:
        """Take note of a new view, before anything is decided by it."""

    async def prepare(self, tenure: Tenure, before: Ownership) -> None:
        """Find out what is held, and return when that is certain. Cancelled by the next view."""

    def held_for(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """The activations that `member_id` must know of. Not `everything`: only those with another owner before."""

    def take(self, source: str, rows: Sequence[HeldIdentity]) -> list[int]:
        """Take over what `source` holds of our share. Returns the rows that must end: an older activation exists."""

    def end_younger(self, activations: Sequence[Activation]) -> None:
        """End these activations of ours: other members have older ones, which stay."""

    def told(self, member_id: str) -> None:
        """Take note that a member has received everything that was held for it."""


class Handover:
    """The present view of one member, and the exchange that goes with it."""

    def __init__(self, services: ClusterServices, slots: int, holdings: Holdings, *, pull: bool) -> None:
        self.services = services
        self.tenure = Tenure(services.member.id, Ownership(NO_VIEW, slots))
        self._holdings = holdings
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)
        self._tasks = TaskSet(self._log, "handover failed")
        self._sender = HandoverSender(services, holdings, self._tasks, lambda: self._departed)
        self._waiting = WaitingRequests()
        self._pull = pull
        self._handlers: dict[type[Message], Callable[[Any], object]] = {
            Chunk: self._chunk_came,
            Pull: self._pull_came,
        }
        self._progress: dict[str, SourceProgress] = {}
        self._superseded: dict[str, set[HeldIdentity]] = {}
        """Activations that must end, of the last piece of each member. It sends that piece again if the answer gets
        lost, without those that have ended meanwhile: so the numbers of the rows may differ."""
        self._had_all: dict[str, ViewTag] = {}
        """The last view as of which each member has told us everything."""
        self._departed: dict[str, Member] = {}
        """Members that were left out of the list and may still hold something. Only where views have no order."""
        self._wanted: dict[HeldIdentity, None] = {}
        """Identities about which the departed members are asked in the next round."""
        self._ended: dict[str, set[HeldIdentity]] = {}
        """Identities that each departed member does not run, by its answers."""
        self._answered_at: dict[str, float] = {}
        """Time of the last answer of each member that is worth waiting for. Counts only where views have no order."""
        self._prepared = False
        self._pulled: set[str] = set()
        self._stopped = False
        self._began = 0.0
        self._is_wait_logged = False
        self.reminders = 0
        """Times that this member was asked to tell what it holds, where views have no order. The owner that asks may
        have forgotten its grants, so those that are still under way are not used."""
        self.has_opened = False
        """True if there was a moment at which this member could start any of its identities."""

    def start(self) -> None:
        """Follow the views, and answer other members. Logs a warning if the provider can't order its lists."""
        self.services.on_view(self._installed)
        self.services.serve(SERVICE, self._answer)
        if not self.services.orders_views:
            self._log.warning(
                "this provider cannot order its lists of members: while the lists of two members differ, one "
                "identity may be active twice; the database lookup does not depend on the provider"
            )

    def serve(self, message: type[Message], answer: Callable[[Any], object]) -> None:
        self._handlers[message] = answer

    async def stop(self) -> None:
        """End the exchange. Later views are ignored."""
        self._stopped = True
        await self._tasks.close()
        self._waiting.cancel()

    @property
    def bytes_sent(self) -> int:
        """Bytes that were sent to other members, for measurements."""
        return self._sender.bytes_sent

    def later(self) -> Later:
        """The answer for an identity of ours that is not settled.

        Raises StorageUnavailableError when the registration of this member has lapsed and the wait has no known end.
        """
        if self.may_act:
            if self._waits_for_first_view and not self._is_wait_logged:
                self._is_wait_logged = True
                wait_s = self.services.config.lease.quarantine_s
                self._log.warning("new grains have to wait", for_s=wait_s, reason=self.why_not_settled())
            return Later(SOONER_S, self.why_not_settled(), self._waiting.sooner())
        registration = self.services.registration
        if registration is not None and registration.refusal is not None:
            raise registration.refusal()
        return Later(LATER_MAX_S, self.why_not_settled())

    @property
    def trouble(self) -> str:
        """Reason why new activations may have to wait now; empty when they don't."""
        return "" if self.may_act and self._is_settled else self.why_not_settled()

    @property
    def _is_settled(self) -> bool:
        return self.tenure.is_member and not self.tenure.missing

    @property
    def _waits_for_first_view(self) -> bool:
        """True while the provider's list is so new that it has no number."""
        return self.services.orders_views and self.tenure.now.view is NO_VIEW

    @property
    def again_s(self) -> float:
        """Pause before an owner is asked again that can't answer yet. Grows with the age of the view."""
        return min(LATER_MAX_S, max(LATER_MIN_S, self._age_s()))

    def may_still_hold(self, member_id: str) -> bool:
        """True if a member that is not in the view may still run activations. Never true where views have an order."""
        return member_id in self._departed

    def may_still_run(self, member_id: str, kind: str, identity: str) -> bool:
        """True if a member that is not in the view may still run this identity. Then it is asked about it soon."""
        wanted = HeldIdentity(kind, identity)
        if member_id not in self._departed or wanted in self._ended.get(member_id, ()):
            return False
        self._wanted[wanted] = None
        return True

    def settled(self, kind: str, identity: str) -> bool:
        """True if this member owns the identity, and knows of each member whether it runs it."""
        tenure = self.tenure
        return tenure.settled(kind, identity) or (
            tenure.owns(kind, identity)
            and all(id in self._departed and not self.may_still_run(id, kind, identity) for id in tenure.missing)
        )

    @property
    def may_act(self) -> bool:
        """True if this member is certainly still in the list. While it may not be, it starts no activation."""
        registration = self.services.registration
        return registration is None or registration.is_open

    def stands(self, view: View | None) -> bool:
        """True if decisions that were made by `view` are still valid."""
        return self.tenure.now.view is view and self.may_act

    def why_not_settled(self) -> str:
        """The reason, for the text of an error."""
        if not self.may_act:
            return f"member {self.tenure.me} could not renew its registration, so other members may take its share"
        if self._waits_for_first_view:
            return (
                f"no new activations for up to {self.services.config.lease.quarantine_s:g} s: the list of members is "
                "new, and others may not be in it yet"
            )
        if not self.tenure.is_member:
            return f"member {self.tenure.me} is in no view yet"
        missing = sorted(self.tenure.missing)
        shown = ", ".join(missing[:4]) + (", ..." if len(missing) > 4 else "")
        return f"members changed (view {self.tenure.now.view.tag}), and {shown} have not told yet what they hold"

    # --- views --------------------------------------------------------------------------------------------

    def _installed(self, view: View) -> None:
        was = self.tenure
        if view.tag == was.now.view.tag or self._stopped:
            return
        if was.is_member and was.me not in view and self.services.orders_views:
            self.tenure = install(was, view, frozenset())
            self.services.lost("it is no longer in the list of members")
            self._drop_what_may_act()
            return
        waits_for = {member.id for member in view.others(was.me)}
        if self._holdings.owner_prepares:
            waits_for.add(was.me)
        if not self.services.orders_views:
            self._departed |= {m.id: m for m in was.now.view.topology.members if m.id not in view}
            if not self.has_opened:
                # A new member may never have had them in its list.
                self._departed |= self._members_in(MemberState.LEAVING)
            self._departed = {id: m for id, m in self._departed.items() if id not in view}
            waits_for |= self._departed.keys()
        self.tenure = install(was, view, frozenset(waits_for) if was.me in view else frozenset())
        self._prepared = False
        self._progress.clear()
        self._superseded.clear()
        self._pulled.clear()
        self._answered_at.clear()
        self._wanted.clear()
        self._ended.clear()
        # An earlier view may come again where views have no order, and what was told for it is forgotten by then.
        self._had_all = {id: tag for id, tag in self._had_all.items() if id in view and tag == was.now.view.tag}
        self._began = self.services.clock.now()
        self._holdings.installed(self.tenure, was.now)
        self._tasks.cancel()
        self._sender.installed(self.tenure.now, was.now.view)
        if self.tenure.is_member:
            self._tasks.spawn(self._hold(self.tenure, was.now), "handover as holder")
            self._tasks.spawn(self._own(self.tenure), "handover as owner")
        self.has_opened = self.has_opened or self._is_settled
        self._waiting.wake()

    def _members_in(self, state: MemberState) -> dict[str, Member]:
        """Members whose latest heartbeat has this state."""
        beats = [beat for beat in self.services.said(GossipKeys.HEARTBEAT) if isinstance(beat, MemberHeartbeat)]
        return {beat.member.id: beat.member for beat in beats if beat.state is state}

    def _drop_what_may_act(self) -> None:
        """Drop activations whose gate is still open, after this member was left out of the list.

        A lost member has shut its gates before, and ends its activations in steps. A member that is leaving has not.
        """
        for activation in list(self.services.activations()):
            if activation.gate is None or activation.gate.is_open:
                self.services.drop(activation, "this member is no longer in the list of members")

    async def _hold(self, tenure: Tenure, before: Ownership) -> None:
        """Find out what is held, then send it to all members.

        With `pull`, and where views have an order, only to members that have asked.
        """
        await self._holdings.prepare(tenure, before)
        self._prepared = True
        if self._holdings.owner_prepares:
            self._heard_all(tenure.me)
        for member in tenure.now.view.others(tenure.me):
            # Where views have no order, an owner stops asking after a while, so holders don't wait for a request.
            if not self._pull or not self.services.orders_views or member.id in self._pulled:
                self._sender.start_session(member)

    # --- as an owner --------------------------------------------------------------------------------------

    async def _own(self, tenure: Tenure) -> None:
        """Remind members that have not told yet what they hold. Without an order of views, give up after a while."""
        pause_s = 0.0 if self._pull else REMIND_AFTER_S
        while True:
            await asyncio.sleep(spread(self.services, pause_s))
            missing = self.tenure.missing - {tenure.me}
            if not missing:
                return
            if not self.services.orders_views:
                since = self.services.clock.now() - self.services.config.lease.ttl_s
                if silent := frozenset(id for id in missing if self._answered_at.get(id, self._began) < since):
                    self._give_up(silent)
                    missing -= silent
            members = [m for id in sorted(missing) if (m := tenure.now.view.topology.get(id) or self._departed.get(id))]
            wanted, self._wanted = list(self._wanted), {}
            count = rows_max(self.services)
            parts = [wanted[at : at + count] for at in range(0, len(wanted), count)] or [[]]
            questions = [(m, part) for m in members for part in (parts if m.id in self._departed else [[]])]
            await asyncio.gather(*(self._remind(member, tenure, part) for member, part in questions))
            pause_s = min(PAUSE_MAX_S, max(PAUSE_MIN_S, pause_s * 2))

    async def _remind(self, member: Member, tenure: Tenure, wanted: Sequence[HeldIdentity]) -> None:
        pull = Pull(view=tag_to_wire(tenure.now.view.tag), member_id=tenure.me)
        if wanted:
            pull.wanted.CopyFrom(identities_to_wire(wanted))
        departed = member.id in self._departed
        try:
            reply = await self.services.ask(member, SERVICE, pull, ANSWER_TIMEOUT_S)
        except RequestError as error:
            if departed and self._has_ended(member, error):
                self._gone(member)
        else:
            if not isinstance(reply, PullReply):
                return
            if departed and reply.idle:
                self._gone(member)
            elif departed and reply.has_left:
                self._answered_at[member.id] = self.services.clock.now()
                self._ended.setdefault(member.id, set()).update(wanted[row] for row in reply.ended if row < len(wanted))
                self._waiting.wake()
            elif PieceVerdict(reply.verdict) is PieceVerdict.OLDER:
                self.services.refresh_view()
            elif not reply.idle and self._age_s() < self._patience_s(reply, departed=departed):
                self._answered_at[member.id] = self.services.clock.now()

    def _has_ended(self, member: Member, error: RequestError) -> bool:
        """True if a member that gave no answer runs nothing any more. Silence and a lost connection don't prove it."""
        if isinstance(error, NotHereError) or (isinstance(error, UnreachableError) and error.refused):
            return True
        return member.id in self._members_in(MemberState.LEFT)

    def _patience_s(self, reply: PullReply, *, departed: bool) -> float:
        """Age of the view up to which a member is waited for that answers that it runs grains.

        Members of e41f445 and 0.1.0 say neither that they have left, nor whether they are going to tell.
        """
        if departed:
            return self.services.config.shutdown_timeout_s
        return math.inf if reply.tells or reply.verdict == PieceVerdict.DIFFERENT.value else OLD_MEMBER_TELLS_S

    def _heard_of_departed(self, addresses: Mapping[str, str]) -> None:
        """Wait also for members that left the list of another one before this member knew them."""
        for id, address in sorted(addresses.items()):
            if id not in self.tenure.now.view and id not in self._departed and id not in self._had_all:
                self._departed[id] = Member(id, address)
                self._answered_at[id] = self.services.clock.now()
                self.tenure = replace(self.tenure, missing=self.tenure.missing | {id})

    def _gone(self, member: Member) -> None:
        """Take note that a member that was left out of the list holds nothing any more."""
        self._departed.pop(member.id, None)
        self._heard_all(member.id)

    def _give_up(self, missing: frozenset[str]) -> None:
        self._log.warning(
            "members did not tell what they hold and are not waited for any longer; identities may be active twice",
            missing=sorted(missing),
        )
        for id in sorted(missing):
            self._departed.pop(id, None)
            self._heard_all(id)

    def _heard_all(self, source: str) -> None:
        """Take note that `source` has told everything as of this view."""
        tenure = self.tenure
        self._had_all[source] = tenure.now.view.tag
        self.tenure = told(tenure, source)
        self.has_opened = self.has_opened or self._is_settled
        if tenure.missing and not self.tenure.missing:
            self._log.info("handover complete", view=str(tenure.now.view.tag), after_s=round(self._age_s(), 3))
            self._waiting.wake()

    # --- messages -----------------------------------------------------------------------------------------

    def _answer(self, message: Any, asker: str | None) -> object:
        handler = self._handlers.get(type(message))
        if handler is None:
            raise SerializationError(f"{SERVICE} of {self.tenure.me} does not know {type(message).__name__}")
        if type(message) is not Find:
            # The message says what a member holds. Accepted from another sender, it could start that member's grains
            # twice.
            if asker is None:
                raise MessageError("a client may ask where a grain is, and tell nothing")
            if message.member_id != asker:
                raise MessageError(f"{asker} speaks in the name of {message.member_id!r:.80}")
        return handler(message)

    def _chunk_came(self, chunk: Chunk) -> ChunkReply:
        piece = piece_from_wire(chunk)
        rows = identities_from_wire(chunk.held)
        known = self._progress.get(piece.source, FRESH)
        taken = take(self.tenure, known, piece, had_all=self._had_all.get(piece.source))
        superseded: list[int] = []
        if taken.progress is not known:
            self._progress[piece.source] = taken.progress
        if taken.verdict is PieceVerdict.ACCEPTED:
            superseded = self._holdings.take(piece.source, rows)
            self._superseded[piece.source] = {rows[row] for row in superseded}
            if piece.source in self.tenure.missing and not self.services.orders_views:
                self._heard_of_departed(chunk.departed)
            if piece.last:
                self._heard_all(piece.source)
        elif taken.verdict is PieceVerdict.REPEATED and piece.number == known.expected - 1:
            superseded = [row for row, held in enumerate(rows) if held in self._superseded.get(piece.source, ())]
        elif taken.verdict is PieceVerdict.NEWER:
            self.services.refresh_view()
        elif taken.verdict is PieceVerdict.STRANGER:
            self._log.warning("handover from a process that is no member", source=piece.source, rows=len(rows))
        return ChunkReply(
            verdict=taken.verdict.value,  # type: ignore[arg-type]
            expected=taken.progress.expected,
            superseded=superseded,
        )

    def _pull_came(self, pull: Pull) -> PullReply:
        verdict = judge(self.tenure, tag_from_wire(pull.view), pull.member_id)
        if verdict is PieceVerdict.ACCEPTED:
            self._pulled.add(pull.member_id)
            if not self.services.orders_views:
                self.reminders += 1
            member = self.tenure.now.view.topology.get(pull.member_id)
            if self._prepared and member is not None and not self._stopped:
                self._sender.start_session(member)
        elif verdict is PieceVerdict.NEWER:
            self.services.refresh_view()
        idle = not self.services.orders_views and next(iter(self.services.activations()), None) is None
        reply = PullReply(verdict=verdict.value, idle=idle)  # type: ignore[arg-type]
        reply.tells = not self.services.orders_views and verdict is PieceVerdict.ACCEPTED
        if not self.services.orders_views and not self.tenure.is_member:
            reply.has_left = True
            names = [ClusterIdentity(one.kind, one.identity) for one in identities_from_wire(pull.wanted)]
            reply.ended.extend(row for row, name in enumerate(names) if self.services.find_activation(name) is None)
        return reply

    def _age_s(self) -> float:
        return self.services.clock.now() - self._began

    def __repr__(self) -> str:
        return f"Handover({self.tenure.now.view!r}, missing={sorted(self.tenure.missing)})"


class HandoverSender:
    """Sends each other member what this member holds of its share, piece by piece.

    There is one session with each member in the present view. It ends when that member has received everything, or with
    the view. If the member had received everything as of the view before, only changes are sent, unless it answers that
    it needs everything.
    """

    def __init__(
        self, services: ClusterServices, holdings: Holdings, tasks: TaskSet, departed: Callable[[], dict[str, Member]]
    ) -> None:
        self.bytes_sent = 0
        self._departed = departed
        self._services = services
        self._holdings = holdings
        self._tasks = tasks
        self._now = Ownership(NO_VIEW)
        self._before = NO_VIEW
        self._told: dict[str, ViewTag] = {}
        """The last view as of which each member has received everything."""
        self._numbers = itertools.count(1)
        self._sessions: dict[str, asyncio.Task[None]] = {}

    def installed(self, now: Ownership, before: View) -> None:
        """Begin a new view. The sessions of the view before have been cancelled."""
        self._now, self._before = now, before
        self._told = {id: tag for id, tag in self._told.items() if id in now.view}
        self._sessions.clear()

    def start_session(self, member: Member) -> None:
        """Begin a session, unless one is running or the member has received everything.

        Where views have no order, a member that asks again has had another view meanwhile, and is told again.
        """
        task = self._sessions.get(member.id)
        is_told = self._services.orders_views and self._told.get(member.id) == self._now.view.tag
        if not is_told and (task is None or task.done()):
            session = self._session(member, self._now.view, self._before)
            self._sessions[member.id] = self._tasks.spawn(session, f"handover to {member.id}")

    async def _session(self, member: Member, view: View, before: View) -> None:
        """Send one member everything that belongs to its share now. Ends when the member has received it."""
        me, pause_s, count = self._services.member.id, PAUSE_MIN_S, rows_max(self._services)
        changes_only = member.id in before and self._told.pop(member.id, None) == before.tag
        held = self._holdings.held_for(member.id, everything=False) if changes_only else await self._share_of(member)
        session, number = next(self._numbers), 0
        while True:
            end = (number + 1) * count
            last = end >= len(held)
            part = [a for a in held[end - count : end] if self._is_held(a)]
            piece = Piece(view.tag, me, session, number, last, before.tag if changes_only else None)
            step = await self._send(member, piece, part)
            match step:
                case Finished():
                    self._told[member.id] = view.tag
                    self._holdings.told(member.id)
                    return
                case SendPiece(number):
                    pause_s = PAUSE_MIN_S
                case SendAll():
                    changes_only = False
                    held = await self._share_of(member)
                    session, number = next(self._numbers), 0
                case SendAgain(refresh):
                    if refresh:
                        self._services.refresh_view()
                    await asyncio.sleep(spread(self._services, pause_s))
                    pause_s = min(PAUSE_MAX_S, pause_s * 2)

    async def _share_of(self, member: Member) -> Sequence[Activation]:
        """All activations here that `member` owns. Where it may be told again, also those newer than the view."""
        if self._services.orders_views:
            return self._holdings.held_for(member.id, everything=True)
        held: list[Activation] = []
        async for activations in in_steps(list(self._services.activations())):
            for activation in activations:
                name = activation.cluster_identity
                owner = self._now.owner_of(name.kind, name.identity)
                if owner is not None and owner.id == member.id:
                    held.append(activation)
        return held

    async def _send(self, member: Member, piece: Piece, part: Sequence[Activation]) -> Next:
        names = [activation.cluster_identity for activation in part]
        chunk = chunk_to_wire(
            piece, [HeldIdentity(n.kind, n.identity, a.token) for n, a in zip(names, part, strict=True)]
        )
        chunk.departed.update({id: one.address for id, one in self._departed().items()})
        self.bytes_sent += chunk.ByteSize()
        try:
            reply = await self._services.ask(member, SERVICE, chunk, ANSWER_TIMEOUT_S)
        except RequestError:
            return SendAgain(refresh=False)
        if not isinstance(reply, ChunkReply):
            return SendAgain(refresh=False)
        rows = [row for row in reply.superseded if row < len(part)]
        if rows:
            self._holdings.end_younger([part[row] for row in rows])
        return after(PieceVerdict(reply.verdict), piece.number, reply.expected, last=piece.last)

    def _is_held(self, activation: Activation) -> bool:
        return self._services.find_activation(activation.cluster_identity) is activation

    def __repr__(self) -> str:
        return f"HandoverSender({self._now.view!r}, to={sorted(self._sessions)})"


class WaitingRequests:
    """Requests for identities that are not settled. They wait until the handover is complete, and go on in steps."""

    def __init__(self) -> None:
        self._futures: dict[asyncio.Future[None], None] = {}
        self._due = 0
        """Requests that have yet to be woken, in this iteration of the event loop and later ones."""
        self._waking = False

    def sooner(self) -> asyncio.Future[None]:
        """A future for the moment at which an identity may be settled."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures[future] = None
        future.add_done_callback(self._forget)
        return future

    def wake(self) -> None:
        """Wake the requests that wait now, some per loop iteration, because each may start a grain."""
        self._due = len(self._futures)  # including requests that came while earlier ones were being woken
        if self._due and not self._waking:
            self._waking = True
            self._wake_some()

    def cancel(self) -> None:
        for future in list(self._futures):
            future.cancel()

    def _wake_some(self) -> None:
        for future in list(itertools.islice(self._futures, min(self._due, ACTIVATIONS_PER_STEP))):
            del self._futures[future]
            if not future.done():
                future.set_result(None)
        self._due = max(0, self._due - ACTIVATIONS_PER_STEP)
        if self._due:
            asyncio.get_running_loop().call_soon(self._wake_some)
        else:
            self._waking = False

    def _forget(self, future: asyncio.Future[None]) -> None:
        self._futures.pop(future, None)

    def __repr__(self) -> str:
        return f"WaitingRequests({len(self._futures)})"


class OwnerLookup:
    """Computes the owner of an identity by the newest view, and asks it where the identity is active. Changes nothing.

    Members and clients use it alike.
    """

    def __init__(
        self, services: ClusterServices, slots: int, here: Callable[[ClusterIdentity], Placement | None]
    ) -> None:
        """`here` returns what this member knows of an identity that it owns."""
        self._services = services
        self._ownership = Ownership(services.view, slots)
        self._active_here = here

    def owner_of(self, identity: ClusterIdentity) -> Member | None:
        """The owner by the newest view, or by the plain list of members until there is a view.

        A client also goes by the plain list when all members of its view are gone: a registry that was set up anew
        knows nothing of that view, and may give smaller numbers.
        """
        view, topology = self._services.view, self._services.topology
        members = view.topology.members
        if not members or (self._services.is_client and not any(member.id in topology for member in members)):
            view = View(0, topology)
        ownership = self._ownership
        if view is not ownership.view and view != ownership.view:
            ownership = self._ownership = Ownership(view, ownership.slots, base=ownership)
        return ownership.owner_of(identity.kind, identity.identity)

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        """Ask the owner where the identity is active."""
        owner = self.owner_of(identity)
        if owner is None:
            return None
        if owner.id == self._services.member.id:
            return self._active_here(identity)
        answer = await self._services.ask(
            owner, SERVICE, Find(kind=identity.kind, identity=identity.identity), ANSWER_TIMEOUT_S
        )
        if not isinstance(answer, Found) or not answer.member_id:
            return None
        return Placement(answer.member_id, answer.address, answer.token, live=True)

    def serve(self, handover: Handover) -> None:
        """Answer other processes that ask this member as the owner."""
        handover.serve(Find, self._find_came)

    def _find_came(self, find: Any) -> Found:
        placement = self._active_here(ClusterIdentity(find.kind, find.identity))
        if placement is None:
            return Found()
        return Found(member_id=placement.member_id, address=placement.address, token=placement.token)


def rows_max(services: ClusterServices) -> int:
    """Identities in one message: so few that it fits through the links, however long their names are.

    A cluster checks that its links take four times as much as a message of gossip. A row has two names, and some
    numbers.
    """
    return min(CHUNK_COUNT_MAX, 4 * services.config.gossip.message_bytes_max // (3 * NAME_BYTES_MAX))


def spread(services: ClusterServices, seconds: float) -> float:
    """Vary a pause a little, so that members that begin together don't go on together."""
    return seconds * services.random.uniform(0.75, 1.25)
