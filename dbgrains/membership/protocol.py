"""The membership protocol: gossip, failure detection and the list of members, as one object without I/O.

Start reading with `Membership`. Its methods take what happens: the provider's list, questions and answers of peers, and
ticks. Each returns the steps to carry out, in order. Time and random numbers are arguments, so the same calls give the
same steps, and the simulation runs this code with hundreds of members, without waiting.

One exchange between two members does three things. It brings each side the entries that it lacks: the request carries a
digest, the answer has the missing entries and says what is wanted in return. It proves that the peer is alive. And it
spreads heartbeats, which prove the same to third members. So there are no probes beside the gossip, except those that
one member makes at the request of another.

    tick          →  Ask the members whose turn it is, and those that are silent
    answered      →  Learned, and Tell the peer what it wanted
    failed        →  AskOthers to try the silent member
    others_tried  →  no member reached it: it is suspected, and the suspicion is gossiped as a vote
    tick          →  BlockChanged, once the suspect was silent for long enough and enough members suspect it

`Membership._block_lost` takes that last step, by the rules of `failure_detector`. It also blocks a member that speaks,
if no member can connect to it. `members_of` decides which members are in the list.

A client uses the same class. It asks, publishes nothing, and blocks no member.

Not here: sending and waiting (`gossiper`), the encoding of messages (`codec`), merging entries (`gossip_state`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dbgrains.config import ClusterConfig
from dbgrains.membership import blocks as block_entries
from dbgrains.membership import failure_detector
from dbgrains.membership.blocks import BlockEntry, BlockListReplica, Changes
from dbgrains.membership.failure_detector import Contact, LocalHealth, Standing, Votes, Watched
from dbgrains.membership.gossip_state import Digest, GossipReplica, News, State, Update, Wanted
from dbgrains.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.model.topology import Member, Topology, by_age, is_older

FORGOTTEN_MAX: Final = 10_000
"""Members that are gone and are remembered, so that late news of them is ignored; the oldest go first."""

UNLISTED_MAX: Final = 1_000
"""Owners that are neither listed nor members and whose entries are kept: they are joining, or gone."""

INCARNATION_MAX: Final = 2**63
"""Far above what a member can count to. A larger number in a suspicion is an error of its sender, and would leave no
room for the next one on the wire."""

CLIENT_FANOUT: Final = 1

UNANSWERED_MIN: Final = 2
"""Unanswered questions in a row until a member counts as unreachable: one may get lost."""


@dataclass(frozen=True, slots=True)
class GossipRequest:
    """New entries, and a digest of what the sender holds, so that the answer brings what it lacks.

    Without either it is a ping.
    """

    cluster: str
    sender: str
    news: tuple[News, ...] = ()
    digest: Digest | None = None


@dataclass(frozen=True, slots=True)
class GossipReply:
    """Entries that the sender of the digest lacks, and those that it should send in return."""

    news: tuple[News, ...] = ()
    wanted: tuple[Wanted, ...] = ()
    refused: str = ""
    """Reason why the request was refused, with both values; empty when it was not."""

    blocked: bool = False
    """True if it was refused because the sender is blocked."""


@dataclass(frozen=True, slots=True)
class ProbeRequest:
    """Request to a helper: try to reach this member."""

    cluster: str
    sender: str
    target: Member


@dataclass(frozen=True, slots=True)
class ProbeReply:
    """Result of the helper's attempt."""

    contact: Contact


@dataclass(frozen=True, slots=True)
class Ask:
    """Send the request, then call `answered` with the answer, or `failed`."""

    member: Member
    request: GossipRequest
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Tell:
    """Send the request and ignore the answer."""

    member: Member
    request: GossipRequest


@dataclass(frozen=True, slots=True)
class AskOthers:
    """Ask the helpers to try the target, then call `others_tried` with their results."""

    target: Member
    helpers: tuple[Member, ...]
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Learned:
    """An entry is new here, of another member or of this one."""

    update: Update


@dataclass(frozen=True, slots=True)
class ViewChanged:
    """The list of members has changed."""

    topology: Topology


@dataclass(frozen=True, slots=True)
class SuspicionChanged:
    """A member is suspected, or no longer."""

    member_id: str
    suspected: bool


@dataclass(frozen=True, slots=True)
class BlockChanged:
    """An incarnation was blocked, or its block was taken back."""

    member_id: str
    entry: BlockEntry


@dataclass(frozen=True, slots=True)
class BlocksForgotten:
    """Entries of the block list have expired."""

    member_ids: list[str]


@dataclass(frozen=True, slots=True)
class BlockedByOthers:
    """The other members have blocked this incarnation."""

    reason: str


Step: TypeAlias = (
    Ask | Tell | AskOthers | Learned | ViewChanged | SuspicionChanged | BlockChanged | BlocksForgotten | BlockedByOthers
)


class Membership:
    """All that one process knows of the members, and the decisions that follow from it."""

    def __init__(
        self,
        cluster: str,
        my_id: str,
        config: ClusterConfig,
        *,
        draw: Callable[[int], int],
        size_of: Callable[[object], int],
        is_client: bool = False,
    ) -> None:
        """`draw(n)` returns a random number below n; `size_of(value)` is the size of a gossiped value in a message."""
        self.cluster = cluster
        self.my_id = my_id
        self.view = Topology()
        self.block_list = BlockListReplica()
        self.health = LocalHealth()
        self.watched: dict[str, Watched] = {}
        self._config = config
        self._draw = draw
        self._is_client = is_client
        self._me: Member | None = None
        self._incarnation = 0
        self._is_over = False
        self._listed: dict[str, Member] = {}
        self._gossip = GossipReplica(my_id, config.gossip, size_of)
        self._heartbeats: dict[str, MemberHeartbeat] = {}
        self.reliefs: Mapping[str, float] = {}
        """`MemberHeartbeat.relief` of the members that have one."""
        self._proven: set[str] = set()
        self._missing: dict[str, Member] = {}
        """Silent members that are no longer listed. They are still asked and judged: the list may drop them before the
        members have voted."""
        self._forgotten: dict[str, None] = {}
        self._asked: set[str] = set()
        self._trying: set[str] = set()
        self._unanswered: dict[str, int] = {}
        """Member id → questions of this process in a row without an answer."""
        self._queue: list[str] = []
        self._ticked_at: float | None = None
        self._in_minority_at = -math.inf
        """Last time at which this member had lost touch with the majority."""
        self._steps: list[Step] = []

    @property
    def state(self) -> State:
        """Entries of all members, as far as they are known here."""
        return self._gossip.state

    @property
    def unreachable(self) -> frozenset[str]:
        """Members that don't answer this process, or that no member reaches.

        A member that others reach and this process does not is among them: its entries come through third members.
        """
        silent = {id_ for id_, count in self._unanswered.items() if count >= UNANSWERED_MIN}
        silent.update(id_ for id_, known in self.watched.items() if known.suspected_at is not None)
        return frozenset(id_ for id_ in silent if id_ in self.view)

    @property
    def part(self) -> frozenset[str]:
        """This member and those that it certainly reaches. Empty while it is no member."""
        if self._me is None or self._is_over:
            return frozenset()
        return frozenset({self.my_id, *(id_ for id_ in self._proven if id_ in self.view and self._reaches(id_))})

    @property
    def blocked_but_listed(self) -> list[Member]:
        """Blocked members that the provider still lists. They may be the other part of a split cluster."""
        found = [self._listed[id_] for id_ in sorted(self._listed.keys() & self.block_list.ids)]
        return [member for member in found if all(member.address != other.address for other in self.view.members)]

    def gives_way_to(self, part: Collection[str]) -> bool:
        """True if this member must join again, because it and a member of that `part` have blocked each other.

        The smaller part gives way, or the half without the oldest member. In doubt a member stays, and the two meet
        again: all of its own list count for it, and a part that claims one of them has not heard of the block yet.
        """
        own = {self.my_id, *(member.id for member in self.view.members)}
        return own.isdisjoint(part) and not is_majority(own, own.union(part))

    # --- this process -------------------------------------------------------------------------------------

    def register(self, me: Member | None, now: float) -> list[Step]:
        """Set this process as a member; None: it is not a member any more."""
        self._me = me
        self._update_view(now)
        return self._take_steps()

    def retire(self) -> None:
        """Stop blocking members, because this incarnation was blocked.

        Peers no longer answer it, which proves nothing about them.
        """
        self._is_over = True

    def publish(self, values: Mapping[str, object], now: float) -> list[Step]:
        self._write(values, now)
        return self._take_steps()

    def pulse(self, heartbeat: MemberHeartbeat, now: float) -> list[Step]:
        self._write_heartbeat(heartbeat, now)
        return self._take_steps()

    def listed(self, members: Iterable[Member], now: float) -> list[Step]:
        self._listed = {member.id: member for member in members if member.id != self.my_id}
        self._update_view(now)
        return self._take_steps()

    def block(self, member_id: str, reason: str, now: float, wall: float) -> list[Step]:
        self._blocks_changed(self.block_list.block(member_id, reason, self.my_id, now, wall), now)
        return self._take_steps()

    def clear(self, member_id: str, now: float, wall: float) -> list[Step]:
        self._blocks_changed(self.block_list.clear(member_id, self.my_id, now, wall), now)
        return self._take_steps()

    # --- a round ------------------------------------------------------------------------------------------

    def tick(self, now: float, wall: float) -> list[Step]:
        """Do one round of gossip. Call it every `interval_s`; a late call shows that this process did not run."""
        self._notice_own_absence(now)
        if forgotten := self.block_list.forget(now - self._config.failure_detection.block_expiry_s):
            self._steps.append(BlocksForgotten(forgotten))
            self._publish_blocks(now)
        self._publish_votes(now)
        self._block_lost(now, wall)
        if self._heartbeats.keys() - self._listed.keys():
            self._update_view(now)  # a member that is not listed stays one only while it is heard of
        self._forget_old(now)
        self._ask_some(now)
        return self._take_steps()

    def _notice_own_absence(self, now: float) -> None:
        before, self._ticked_at = self._ticked_at, now
        if before is None:
            return
        gap_s = now - before - self._config.gossip.interval_s
        if gap_s > self._config.failure_detection.loop_lag_s:
            self.health = self.health.worse()
            self.watched = {id_: failure_detector.slept(known, gap_s, now) for id_, known in self.watched.items()}
        else:
            self.health = self.health.better()

    def _ask_some(self, now: float) -> None:
        """Ask the members that missed an exchange or fell silent, and the next ones of a shuffled round-robin."""
        config = self._config
        fanout = CLIENT_FANOUT if self._is_client else config.gossip.fanout
        detection = config.failure_detection
        doubtful = [
            id_
            for id_, known in self.watched.items()
            if self._member(id_) is not None
            and id_ not in self._asked
            and failure_detector.needs_probe(known, now, detection)
        ]
        chosen = self._shuffled(doubtful)[:fanout]
        while fanout > 0:
            if not self._queue:
                self._queue = self._shuffled([m.id for m in self.view.members if m.id != self.my_id])
                if not self._queue:
                    break
            id_ = self._queue.pop()
            fanout -= 1
            if id_ in self.view and id_ not in self._asked and id_ not in chosen:
                chosen.append(id_)
        timeout_s = detection.probe_timeout_s * self.health.patience
        for id_ in chosen:
            member = self._member(id_)
            if member is not None:
                request = GossipRequest(self.cluster, self.my_id, *self._gossip.request_for(id_))
                self._asked.add(id_)
                self._steps.append(Ask(member, request, timeout_s))

    def announcements(self) -> list[Step]:
        """Send own entries to all members at once: for news that can't wait for the next round, such as leaving.

        They may need several messages, and the latest entry is in the last one.
        """
        others = [member for member in self.view.members if member.id != self.my_id]
        steps: list[Step] = []
        since = 0
        while (news := self._gossip.own_news(since)) and news[0].entries:
            steps += [Tell(member, GossipRequest(self.cluster, self.my_id, news)) for member in others]
            since = news[0].entries[-1][1].sequence
        return steps

    def published(self, member_id: str, key: str) -> object:
        return self._gossip.value_of(member_id, key)

    def has_vanished(self, member_id: str) -> bool:
        """True if a former member did not say that it leaves: its process was killed, or stands still."""
        heartbeat = self._heartbeats.get(member_id)
        return heartbeat is not None and heartbeat.state.hosts and member_id not in self.view

    def heartbeat_of(self, member_id: str) -> MemberHeartbeat | None:
        said = self._gossip.value_of(member_id, GossipKeys.HEARTBEAT)
        return said if isinstance(said, MemberHeartbeat) else None

    def leaving_member(self, member_id: str, now: float) -> Member | None:
        """A member that says that it leaves, and was heard of lately: out of the list, it still ends its grains."""
        heartbeat, known = self._heartbeats.get(member_id), self.watched.get(member_id)
        if heartbeat is None or known is None or heartbeat.state is not MemberState.LEAVING:
            return None
        return heartbeat.member if now - known.heard_at <= self._grace_s() else None

    def loads(self, kind: str) -> dict[str, int]:
        """Member id → activations of `kind` there, by the latest heartbeats."""
        beats = dict(self._heartbeats)
        if (own := self.heartbeat_of(self.my_id)) is not None:
            beats[self.my_id] = own
        return {id_: beat.actor_statistics.actor_count.get(kind, 0) for id_, beat in beats.items()}

    # --- questions and answers ----------------------------------------------------------------------------

    def asked(self, request: GossipRequest, now: float) -> tuple[GossipReply, list[Step]]:
        if refusal := self._refusal(request):
            return refusal, []
        self._forgotten.pop(request.sender, None)
        self._learn(request.news, now)
        self._heard(request.sender, now)
        return self._answer(request), self._take_steps()

    def asked_by_client(self, request: GossipRequest) -> GossipReply:
        """Answer a client: it gets the entries that it lacks, and is asked for none."""
        return self._refusal(request) or replace(self._answer(request), wanted=())

    def _refusal(self, request: GossipRequest) -> GossipReply | None:
        sender = request.sender
        if request.cluster != self.cluster:
            reason = f"{self.my_id} is of cluster {self.cluster!r}, {sender} is of {request.cluster!r}"
            return GossipReply(refused=reason)
        if sender in self.block_list.ids:
            return GossipReply(refused=_reason_of_block(sender, self.block_list.blocks[sender]), blocked=True)
        return None

    def _answer(self, request: GossipRequest) -> GossipReply:
        return GossipReply() if request.digest is None else GossipReply(*self._gossip.reply_to(request.digest))

    def answered(self, request: Ask, reply: GossipReply, now: float) -> list[Step]:
        """Take the answer to an `Ask`."""
        id_ = request.member.id
        self._asked.discard(id_)
        if reply.blocked:
            self._steps.append(BlockedByOthers(reply.refused))
            return self._take_steps()
        self._forgotten.pop(id_, None)
        self._unanswered.pop(id_, None)
        self._reached(id_, now)
        if reply.refused:
            return self._take_steps()
        self._gossip.received(id_, request.request.news)
        self._learn(reply.news, now)
        if news := self._gossip.wanted_by(id_, reply.wanted):
            self._steps.append(Tell(request.member, GossipRequest(self.cluster, self.my_id, news)))
        return self._take_steps()

    def failed(self, member: Member, contact: Contact, now: float) -> list[Step]:
        """Note that an `Ask` got no answer, and let other members try."""
        id_ = member.id
        self._asked.discard(id_)
        known = self.watched.get(id_)
        if known is None or self._member(id_) is None or id_ == self.my_id:
            return self._take_steps()
        self._gossip.not_received(id_)
        self._unanswered[id_] = self._unanswered.get(id_, 0) + 1
        self.watched[id_] = failure_detector.missed(known, now, contact)
        if self._is_client or known.suspected_at is not None or id_ in self._trying:
            return self._take_steps()
        helpers = self._helpers(id_)
        if helpers:
            detection = self._config.failure_detection
            self._trying.add(id_)
            self._steps.append(AskOthers(member, helpers, detection.probe_timeout_s * self.health.patience))
        else:
            self._suspect(id_, now)
        return self._take_steps()

    def others_tried(self, target: Member, contacts: Sequence[Contact | None], now: float) -> list[Step]:
        """Take the results of the helpers; None for a helper that did not answer in time."""
        id_ = target.id
        self._trying.discard(id_)
        if Contact.ANSWERED in contacts:
            # Other members reach it and this one does not: the fault may be here.
            self.health = self.health.worse()
            self._reached(id_, now)
        else:
            if None in contacts:
                self.health = self.health.worse()
            self._suspect(id_, now)
        return self._take_steps()

    def tried(self, target: Member, contact: Contact, now: float) -> list[Step]:
        """Take the result of an attempt that this member made for another one."""
        if contact is Contact.ANSWERED:
            self._reached(target.id, now)
        return self._take_steps()

    # --- what is known of one member ----------------------------------------------------------------------

    def _heard(self, id_: str, now: float, incarnation: int = 0, *, proves: bool = True) -> None:
        known = self.watched.get(id_)
        if known is not None:
            self.watched[id_] = failure_detector.heard(known, now, incarnation)
            if known.suspected_at is not None:
                self._suspicions_changed(id_, now, suspected=False)
        elif id_ in self.state or id_ in self._listed:
            self.watched[id_] = Watched(now, incarnation)
        else:
            return  # the sender is a client
        if proves:
            self._proven.add(id_)

    def _reached(self, id_: str, now: float) -> None:
        """Note that a member has answered, this one or another one that tried."""
        self._heard(id_, now)
        known = self.watched.get(id_)
        if known is not None and known.unreached_at is not None:
            self.watched[id_] = failure_detector.reached(known, now)
            self._publish_votes(now)

    def _suspect(self, id_: str, now: float) -> None:
        known = self.watched.get(id_)
        if known is None or self._member(id_) is None:
            return
        self.watched[id_] = failure_detector.unreached(known, now)
        if known.suspected_at is None and self.watched[id_].suspected_at is not None:
            self._suspicions_changed(id_, now, suspected=True)
        else:
            self._publish_votes(now)

    def _suspicions_changed(self, id_: str, now: float, *, suspected: bool) -> None:
        self._steps.append(SuspicionChanged(id_, suspected))
        self._publish_votes(now)

    def _publish_votes(self, now: float) -> None:
        if self._is_client:
            return
        votes = self._votes(now)
        self._write({key: ids for key, ids in votes.items() if ids != self._gossip.value_of(self.my_id, key, {})}, now)

    def _votes(self, now: float) -> dict[str, dict[str, int]]:
        """Gossip key → the members that this one votes against, with their incarnation numbers."""
        watched = self.watched.items()
        # Where packets get lost, most members fail to connect now and then. So each waits before it votes.
        since = now - self._config.failure_detection.unreachable_s
        return {
            GossipKeys.SUSPECTS: {id_: known.incarnation for id_, known in watched if known.suspected_at is not None},
            GossipKeys.UNREACHED: {
                id_: known.incarnation
                for id_, known in watched
                if known.unreached_at is not None and known.unreached_at <= since
            },
        }

    def _block_lost(self, now: float, wall: float) -> None:
        """Block the members that are dead, or that no member can connect to, by the rules of failure detection.

        A client blocks none, and neither does a member that is leaving or was blocked itself. One that was without the
        majority a moment ago waits: when a network comes back, connections open one after the other.
        """
        if self._me is None or self._is_over:
            return
        if self._is_in_minority(now):
            self._in_minority_at = now
        if now - self._in_minority_at < self._config.failure_detection.unreachable_s:
            return
        for id_, known in list(self.watched.items()):
            member = self._member(id_)
            if member is not None and (reason := self._reason_to_block(member, known, now)):
                self._blocks_changed(self.block_list.block(id_, reason, self.my_id, now, wall), now)

    def _is_in_minority(self, now: float) -> bool:
        """True if the members that this one doesn't vote against, itself included, are no majority."""
        against = {id_ for ids in self._votes(now).values() for id_ in ids}
        if not against:
            return False
        electorate = self._electorate()
        return not is_majority(set(electorate) - against, electorate)

    def _reason_to_block(self, member: Member, known: Watched, now: float) -> str:
        health, spread_s, detection = self.health, self._spread_s(), self._config.failure_detection
        heartbeat_s = self._config.gossip.heartbeat_interval_s
        if known.suspected_at is not None:
            votes = self._suspicion_votes(member.id, known.incarnation, known.suspected_at)
            standing = failure_detector.standing(known, now, votes, health, spread_s, heartbeat_s, detection)
            if standing is Standing.DEAD:
                how = "its port refuses connections" if known.refused_at is not None else "it does not answer"
                return f"{how}, silent for {now - known.heard_at:.1f} s, {_agreement(votes)}"
        if known.unreached_at is not None:
            votes = self._connection_votes(member.id)
            if failure_detector.is_cut_off(known, now, votes, health, spread_s, detection):
                for_s = now - known.unreached_at
                return f"no member can connect to its address {member.address} for {for_s:.1f} s, {_agreement(votes)}"
        return ""

    def _suspicion_votes(self, id_: str, incarnation: int, since: float) -> Votes:
        """Votes that a member is dead, which is suspected `since` then.

        Only members that were heard of later count as reached: if a cluster splits, one member is missed first.
        """
        electorate = self._electorate()
        voters = self._voters(GossipKeys.SUSPECTS, id_, incarnation, electorate)
        reached = [
            other
            for other in electorate
            if other == self.my_id or (self._reaches(other) and self.watched[other].heard_at >= since)
        ]
        return Votes(len(voters), len(electorate) - 1, is_majority(reached, electorate))

    def _connection_votes(self, id_: str) -> Votes:
        """Votes that no member can connect to one that speaks. What it says doesn't take them back."""
        electorate = self._electorate()
        voters = self._voters(GossipKeys.UNREACHED, id_, 0, electorate)
        return Votes(len(voters), len(electorate) - 1, is_majority(voters, electorate))

    def _electorate(self) -> list[str]:
        """Members that count when one is judged, itself included.

        Silent members that left the list are among them: they may be the larger part of a split cluster.
        """
        return [*(member.id for member in self.view.members), *self._missing]

    def _voters(self, key: str, id_: str, incarnation: int, electorate: Iterable[str]) -> list[str]:
        """This member, and those that it reaches and that say the same under `key`, of this or a later incarnation."""
        voters = [self.my_id]
        for other in electorate:
            if other not in (id_, self.my_id) and self._reaches(other):
                votes = self._gossip.value_of(other, key, {})
                if isinstance(votes, Mapping) and votes.get(id_, -1) >= incarnation:
                    voters.append(other)
        return voters

    def _member(self, id_: str) -> Member | None:
        """A member that this process asks and judges: in the list, or missing from it."""
        return self.view.get(id_) or self._missing.get(id_)

    def _reaches(self, id_: str) -> bool:
        known = self.watched.get(id_)
        return known is not None and known.is_reached

    def _helpers(self, id_: str) -> tuple[Member, ...]:
        able = [m.id for m in self.view.members if m.id not in (id_, self.my_id) and self._reaches(m.id)]
        chosen = self._shuffled(able)[: self._config.failure_detection.indirect_count]
        return tuple(member for helper in chosen if (member := self.view.get(helper)) is not None)

    def _grace_s(self) -> float:
        """Time that a member that is not listed may be silent. News of it takes a while through third members."""
        news_s = 2 * self._config.gossip.heartbeat_interval_s + self._spread_s()
        return max(self._config.failure_detection.list_grace_s, news_s)

    def _spread_s(self) -> float:
        gossip = self._config.gossip
        return gossip.interval_s * (1 + math.ceil(math.log(max(1, len(self.view)), 1 + gossip.fanout)))

    # --- news ---------------------------------------------------------------------------------------------

    def _learn(self, news: Iterable[News], now: float) -> None:
        is_full = len(self.state) >= len(self.view) + UNLISTED_MAX
        welcome = [
            item
            for item in news
            if item.owner != self.my_id
            and item.owner not in self._forgotten
            and item.owner not in self.block_list.ids
            and (not is_full or item.owner in self.state or item.owner in self._listed)
        ]
        changes = False
        for update in self._gossip.merge(welcome, now):
            self._steps.append(Learned(update))
            match update.key:
                case GossipKeys.HEARTBEAT:
                    changes |= self._take_heartbeat(update, now)
                case GossipKeys.SUSPECTS:
                    self._refute(update.entry.value, now)
                case GossipKeys.BLOCKED:
                    self._blocks_changed(self.block_list.merge(update.entry.value, now), now)
        if changes:
            self._update_view(now)

    def _take_heartbeat(self, update: Update, now: float) -> bool:
        """Take a heartbeat of another member. Returns whether it may change the list of members."""
        heartbeat = update.entry.value
        if not isinstance(heartbeat, MemberHeartbeat) or heartbeat.member.id != update.owner:
            return False
        proves = update.owner in self._heartbeats
        self._heartbeats[update.owner] = heartbeat
        self._note_relief(update.owner, heartbeat.relief)
        if not heartbeat.state.hosts:
            self._missing.pop(update.owner, None)
        self._heard(update.owner, now, heartbeat.incarnation, proves=proves)
        return not heartbeat.state.hosts or self.view.get(update.owner) != heartbeat.member

    def _refute(self, suspects: object, now: float) -> None:
        """Refute a suspicion of this member: publish a heartbeat with a higher incarnation number."""
        if self._is_client or not isinstance(suspects, Mapping):
            return
        suspected = suspects.get(self.my_id, -1)
        if not self._incarnation <= suspected < INCARNATION_MAX:
            return
        self._incarnation = suspected + 1
        self.health = self.health.worse()
        if (heartbeat := self.heartbeat_of(self.my_id)) is not None:
            self._write_heartbeat(heartbeat, now)

    def _blocks_changed(self, changes: Changes, now: float) -> None:
        if not changes:
            return
        for id_, entry in changes:
            self._steps.append(BlockChanged(id_, entry))
            if entry.blocked and id_ == self.my_id:
                self._steps.append(BlockedByOthers(_reason_of_block(id_, entry)))
            elif entry.blocked:
                if id_ in self.state:
                    self._forget({id_})
                self.watched.pop(id_, None)
        self._publish_votes(now)
        self._publish_blocks(now)
        self._update_view(now)

    def _publish_blocks(self, now: float) -> None:
        if not self._is_client:
            entries = block_entries.gossiped(self.block_list.blocks, self._config.gossip.message_bytes_max)
            self._write({GossipKeys.BLOCKED: entries}, now)

    # --- the view -----------------------------------------------------------------------------------------

    def _update_view(self, now: float) -> None:
        """Determine the members anew, and report a change."""
        for id_ in self._listed:
            if id_ not in self.watched and id_ not in self.block_list.ids:
                self.watched[id_] = Watched(now)
        members = members_of(
            self._me, self._listed, self._heartbeats.values(), self.watched, self._proven, self.block_list.ids,
            now=now, grace_s=self._grace_s(),
        )  # fmt: skip
        if len(members) == len(self.view) and all(self.view.get(member.id) == member for member in members):
            return
        before, view = self.view, Topology(members)
        self.view = view
        self._keep_missing(before)
        self._steps.append(ViewChanged(view))
        for id_ in [id_ for id_ in self.watched if id_ not in view and id_ not in self.state]:
            del self.watched[id_]
        for id_ in [id_ for id_ in self._unanswered if id_ not in view]:
            del self._unanswered[id_]
        if self._me is not None:
            self._write({GossipKeys.TOPOLOGY: view.hash}, now)
            self._publish_votes(now)

    def _keep_missing(self, before: Topology) -> None:
        """Keep asking and judging members that left the list, unless the reason is known: blocked, left or replaced."""
        if self._is_client:
            return
        addresses = {member.address for member in self.view.members}
        self._missing = {
            member.id: member
            for member in (*self._missing.values(), *before.members)
            if member.address not in addresses
            and member.id not in self.block_list.ids
            and (heartbeat := self._heartbeats.get(member.id)) is not None
            and heartbeat.state.hosts
        }

    def _forget_old(self, now: float) -> None:
        """Forget the entries of members that are long gone.

        Entries of one that was gone before this process heard of it are not passed on. Otherwise each new member would
        hand them to the next one, and they would stay for as long as members are replaced.
        """
        horizon, lately = now - self._config.gossip.forget_after_s, now - self._grace_s()
        gone, withheld = set(), set()
        for id_ in self.state:
            # An old list would bring back a member of which it was forgotten that it has left.
            if id_ != self.my_id and id_ not in self.view and id_ not in self._listed:
                known = self.watched.get(id_)
                if known is None or known.heard_at < horizon:
                    gone.add(id_)
                elif id_ not in self._proven and known.heard_at < lately:
                    withheld.add(id_)
        self._gossip.withheld = frozenset(withheld)
        if not gone >= self._missing.keys():
            gone -= self._missing.keys()  # one by one, the last of them would be judged by too few
        if gone:
            self._forget(gone)

    def _forget(self, ids: set[str]) -> None:
        self._gossip.forget(ids)
        for id_ in ids:
            self._heartbeats.pop(id_, None)
            self._note_relief(id_, 0.0)
            self._missing.pop(id_, None)
            self.watched.pop(id_, None)
            self._proven.discard(id_)
            self._forgotten[id_] = None
        while len(self._forgotten) > FORGOTTEN_MAX:
            del self._forgotten[next(iter(self._forgotten))]

    # --- common -------------------------------------------------------------------------------------------

    def _note_relief(self, member_id: str, relief: float) -> None:
        if relief != self.reliefs.get(member_id, 0.0):
            others = {id_: found for id_, found in self.reliefs.items() if id_ != member_id}
            self.reliefs = {**others, member_id: relief} if relief else others

    def _write_heartbeat(self, heartbeat: MemberHeartbeat, now: float) -> None:
        self._note_relief(self.my_id, heartbeat.relief)
        self._write({GossipKeys.HEARTBEAT: replace(heartbeat, incarnation=self._incarnation, encoded=b"")}, now)

    def _write(self, values: Mapping[str, object], now: float) -> None:
        self._steps += [Learned(update) for update in self._gossip.write(values, now)]

    def _shuffled(self, items: list[str]) -> list[str]:
        for last in range(len(items) - 1, 0, -1):
            other = self._draw(last + 1)
            items[last], items[other] = items[other], items[last]
        return items

    def _take_steps(self) -> list[Step]:
        steps, self._steps = self._steps, []
        return steps

    def __repr__(self) -> str:
        return f"Membership({self.my_id} of {self.cluster!r}, {len(self.view)} members, {self.health})"


def _agreement(votes: Votes) -> str:
    return "1 member agrees" if votes.voters == 1 else f"{votes.voters} members agree"


def _reason_of_block(member_id: str, entry: BlockEntry) -> str:
    return f"{member_id} was blocked by {entry.by}: {entry.reason}"


def members_of(
    me: Member | None,
    listed: Mapping[str, Member],
    heartbeats: Iterable[MemberHeartbeat],
    watched: Mapping[str, Watched],
    proven: Collection[str],
    blocked: Collection[str],
    *,
    now: float,
    grace_s: float,
) -> list[Member]:
    """The current members, from the provider's list and from what members publish themselves.

    The list is a hint. What counts, in this order:

        blocked                               not a member, for good
        publishes that it leaves              not a member: nothing may be placed there
        this process, once registered         a member, whatever the list says: its own row may be late or lost
        listed                                a member, until it is blocked
        not listed, but heard of lately       a member until it is suspected: one list that left it out proves nothing
        anything else                         not a member

    Of two incarnations with one address only the newer one can be alive (ids carry their time).

    `proven` are the members that were heard again after they were first heard of. `grace_s` is how long a member that
    is not listed may be silent.
    """
    candidates = dict(listed)
    for heartbeat in heartbeats:
        member = heartbeat.member
        if heartbeat.state in (MemberState.LEAVING, MemberState.LEFT):
            candidates.pop(member.id, None)
        elif member.id not in listed and member.id in proven and heartbeat.state is not MemberState.JOINING:
            silent = watched.get(member.id)
            if silent is not None and silent.suspected_at is None and now - silent.heard_at <= grace_s:
                candidates[member.id] = member
    if me is not None:
        candidates[me.id] = me
    by_address: dict[str, Member] = {}
    for member in candidates.values():
        if member.id in blocked:
            continue
        rival = by_address.get(member.address)
        if rival is None or member == me or (rival != me and is_older(rival.id, member.id)):
            by_address[member.address] = member
    return list(by_address.values())


def is_majority(part: Collection[str], members: Collection[str]) -> bool:
    """True if `part` has more than half of the members, or exactly half with the oldest one. Both hold distinct ids."""
    count = sum(1 for id in members if id in part)
    return 2 * count > len(members) or (2 * count == len(members) > 0 and min(members, key=by_age) in part)
