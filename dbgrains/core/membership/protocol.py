"""The membership protocol (gossip, failure detection and the view of members) as a state machine without I/O.

The methods of `Membership` take events and return the steps to execute, in order. Time and randomness are passed in, so
the protocol is deterministic, and tests simulate hundreds of members in virtual time.

Gossip is push-pull: a request carries a digest, and the reply carries the entries that the requester lacks and lists
those that it should push back. Each exchange doubles as a probe, and spreads heartbeats to third members. As in SWIM, a
member is declared dead in stages:

    tick                 →  Exchange with the next members in round-robin order, and with silent ones
    on_no_reply          →  ProbeIndirectly: helpers probe the member for us
    on_indirect_probes   →  SuspicionChanged if none reached it; the suspicion is gossiped as a vote
    tick                 →  BlockChanged, once enough members agree and the suspect has not refuted it in time

`Membership._declare_dead_members` takes the last step. `members_of` computes the view.

`gossiper` does the sending and waiting, `codec` the encoding, and `gossip_state` the merging.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from dbgrains.config import ClusterConfig
from dbgrains.core.membership import blocks as block_entries
from dbgrains.core.membership import failure_detector
from dbgrains.core.membership.blocks import BlockEntry, BlockListReplica, Changes
from dbgrains.core.membership.failure_detector import Contact, ContactHistory, Liveness, LocalHealth, Votes
from dbgrains.core.membership.gossip_state import Delta, GossipReplica, State, Update
from dbgrains.core.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.core.membership.steps import (
    BlockChanged,
    BlockedByOthers,
    BlocksExpired,
    EntryUpdated,
    Exchange,
    GossipReply,
    GossipRequest,
    ProbeIndirectly,
    Push,
    Step,
    SuspicionChanged,
    ViewChanged,
)
from dbgrains.model.topology import Member, Topology, by_age, is_older

UNLISTED_MAX: Final = 1_000
"""Limit on stored gossip state for processes outside the view, which are joining or have left."""

INCARNATION_MAX: Final = 2**63
"""Suspicions with a larger incarnation number are malformed. Refuting one could overflow the wire field."""

CLIENT_FANOUT: Final = 1

FAILED_REQUESTS_MIN: Final = 2
"""Consecutive failed requests after which a member is reported as unreachable."""


class Role(Enum):
    CLIENT = "client"
    """Reads gossip, publishes nothing and blocks no member."""
    MEMBER = "member"
    EVICTED = "evicted"
    """Blocked by the others. They no longer respond, which proves nothing about them, so it blocks no member."""


@dataclass(slots=True)
class Peer:
    """This process's record of one other member, from first contact until it is blocked or long gone."""

    contact: ContactHistory
    heartbeat: MemberHeartbeat | None = None
    is_confirmed: bool = False
    """True after direct contact or a second heartbeat. A single relayed heartbeat may outlive its sender."""
    missing: Member | None = None
    """Set if it dropped out of the view for no known reason. It is still probed and voted on, because the provider may
    unlist a member before the vote is complete."""
    failed_requests: int = 0
    """Consecutive gossip requests from this process that got no reply."""
    awaits_reply: bool = False
    awaits_indirect_probes: bool = False


class ProbeOrder:
    """Shuffled round-robin: every member is chosen once per pass, in a new random order each time."""

    def __init__(self, draw: Callable[[int], int]) -> None:
        self._draw = draw
        self._remaining: list[str] = []

    def take(self, count: int, ids: Callable[[], list[str]]) -> list[str]:
        taken: list[str] = []
        for _ in range(count):
            self._remaining = self._remaining or self.shuffled(ids())
            if self._remaining:
                taken.append(self._remaining.pop())
        return taken

    def shuffled(self, items: list[str]) -> list[str]:
        for last in range(len(items) - 1, 0, -1):
            other = self._draw(last + 1)
            items[last], items[other] = items[other], items[last]
        return items


class Membership:
    """One process's *view* of the cluster (its member list), and the gossip protocol that maintains it. Members vote on
    unresponsive peers, and a majority *blocks* them: declares them dead. A peer that drops out of the view without
    explanation is *missing*. It still counts in votes, because it may be on the other side of a partition.
    """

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
        """`draw(n)` returns a random number below n. `size_of(value)` estimates the encoded size of a gossip value."""
        self.cluster = cluster
        self.my_id = my_id
        self.view = Topology()
        self.peers: dict[str, Peer] = {}
        self.block_list = BlockListReplica()
        self.health = LocalHealth()
        self.reliefs: Mapping[str, float] = {}
        """The non-zero values of `MemberHeartbeat.relief`, cached because every placement reads them."""
        self._config = config
        self._role = Role.CLIENT if is_client else Role.MEMBER
        self._me: Member | None = None
        self._listed: dict[str, Member] = {}
        """The provider's latest list, without this member."""
        self._gossip = GossipReplica(my_id, config.gossip, size_of)
        self._order = ProbeOrder(draw)
        self._last_in_minority_at = -math.inf
        self._steps: list[Step] = []

    # --- queries ------------------------------------------------------------------------------------------

    @property
    def state(self) -> State:
        return self._gossip.state

    @property
    def unreachable(self) -> frozenset[str]:
        """Members that are suspected, or that this process cannot reach even though others can."""
        return frozenset(
            id_
            for id_, peer in self.peers.items()
            if id_ in self.view and (peer.failed_requests >= FAILED_REQUESTS_MIN or peer.contact.is_suspected)
        )

    @property
    def partition_side(self) -> frozenset[str]:
        """This member's side of a network partition: itself and the members it can reach. Empty for a non-member."""
        if self._me is None or self._role is Role.EVICTED:
            return frozenset()
        confirmed = (id_ for id_, peer in self.peers.items() if peer.is_confirmed and id_ in self.view)
        return frozenset({self.my_id, *filter(self._is_reachable, confirmed)})

    @property
    def blocked_but_listed(self) -> list[Member]:
        """Blocked members that the provider still lists. They may be the other side of a split brain."""
        found = [self._listed[id_] for id_ in sorted(self._listed.keys() & self.block_list.ids)]
        return [member for member in found if all(member.address != other.address for other in self.view.members)]

    def loses_split_to(self, part: Collection[str]) -> bool:
        """Resolve a split brain in which two sides have blocked each other. True if this member must rejoin.

        The smaller side loses, or in a tie the side without the oldest member. When in doubt this member stays, and the
        comparison is repeated on the next contact. So its whole view counts for its side, and it ignores a `part` that
        overlaps the view, whose sender has not learned of the block yet.
        """
        own = {self.my_id, *(member.id for member in self.view.members)}
        return own.isdisjoint(part) and not is_majority(own, own.union(part))

    def published(self, member_id: str, key: str) -> object:
        return self._gossip.value_of(member_id, key)

    def heartbeat_of(self, member_id: str) -> MemberHeartbeat | None:
        value = self._gossip.value_of(member_id, GossipKeys.HEARTBEAT)
        return value if isinstance(value, MemberHeartbeat) else None

    def has_vanished(self, member_id: str) -> bool:
        """True if a former member never announced its departure, because it crashed or is frozen."""
        heartbeat = self.heartbeat_of(member_id) if member_id in self.peers else None
        return heartbeat is not None and heartbeat.state.hosts and member_id not in self.view

    def leaving_member(self, member_id: str, now: float) -> Member | None:
        """Return the member if it is leaving and still alive. It is out of the view but still deactivating grains."""
        peer = self.peers.get(member_id)
        if peer is None or peer.heartbeat is None or peer.heartbeat.state is not MemberState.LEAVING:
            return None
        return peer.heartbeat.member if now - peer.contact.last_seen_at <= self._grace_s() else None

    def loads(self, kind: str) -> dict[str, int]:
        """The number of activations of `kind` by member id, as of the latest heartbeats."""
        beats = {id_: peer.heartbeat for id_, peer in self.peers.items()} | {self.my_id: self.heartbeat_of(self.my_id)}
        return {id_: beat.actor_statistics.actor_count.get(kind, 0) for id_, beat in beats.items() if beat is not None}

    # --- local inputs -------------------------------------------------------------------------------------

    def register(self, me: Member | None, now: float) -> list[Step]:
        """Add this process to its own view, or remove it with None."""
        self._me = me
        self._update_view(now)
        return self._take_steps()

    def retire(self) -> None:
        """Record that this member was blocked."""
        if self._role is Role.MEMBER:
            self._role = Role.EVICTED

    def publish(self, values: Mapping[str, object], now: float) -> list[Step]:
        self._write(values, now)
        return self._take_steps()

    def publish_heartbeat(self, heartbeat: MemberHeartbeat, now: float) -> list[Step]:
        previous = self.heartbeat_of(self.my_id)
        self._write_heartbeat(heartbeat, previous.incarnation if previous else 0, now)
        return self._take_steps()

    def listed(self, members: Iterable[Member], now: float) -> list[Step]:
        """Apply a new list from the cluster provider."""
        self._listed = {member.id: member for member in members if member.id != self.my_id}
        self._update_view(now)
        return self._take_steps()

    def block(self, member_id: str, reason: str, now: float, wall: float) -> list[Step]:
        self._apply_blocks(self.block_list.block(member_id, reason, self.my_id, now, wall), now)
        return self._take_steps()

    def clear(self, member_id: str, now: float, wall: float) -> list[Step]:
        self._apply_blocks(self.block_list.clear(member_id, self.my_id, now, wall), now)
        return self._take_steps()

    def announcements(self) -> list[Step]:
        """Push all of this member's entries to every member now. Used when leaving cannot wait for the next round."""
        others = [member for member in self.view.members if member.id != self.my_id]
        steps: list[Step] = []
        since = 0
        while True:  # the entries may need several messages, and the newest, which announces the leave, comes last
            deltas = self._gossip.own_deltas(since)
            if not deltas or not deltas[0].entries:
                return steps
            steps += [Push(member, GossipRequest(self.cluster, self.my_id, deltas)) for member in others]
            _, last_sent = deltas[0].entries[-1]
            since = last_sent.sequence

    # --- a gossip round -----------------------------------------------------------------------------------

    def tick(self, now: float, wall: float) -> list[Step]:
        """Run one round. Call it every `interval_s`: a late call is taken to mean that this process was paused."""
        self._check_own_lag(now)
        if expired := self.block_list.expire(now - self._config.failure_detection.block_expiry_s):
            self._steps.append(BlocksExpired(expired))
            self._publish_blocks(now)
        self._publish_votes(now)
        self._declare_dead_members(now, wall)
        if any(peer.heartbeat is not None and id_ not in self._listed for id_, peer in self.peers.items()):
            self._update_view(now)  # an unlisted member's grace period may have expired
        self._purge_departed(now)
        self._start_exchanges(now)
        return self._take_steps()

    def _check_own_lag(self, now: float) -> None:
        before = self.health.ticked_at
        self.health = replace(self.health, ticked_at=now)
        if before is None:
            return
        lag_s = now - before - self._config.gossip.interval_s
        if lag_s > self._config.failure_detection.loop_lag_s:
            self.health = self.health.worse()
            for peer in self.peers.values():
                peer.contact = failure_detector.after_local_pause(peer.contact, lag_s, now)
        else:
            self.health = self.health.better()

    def _start_exchanges(self, now: float) -> None:
        """Gossip with up to `fanout` members that need a probe, and with the next `fanout` in round-robin order."""
        fanout = CLIENT_FANOUT if self._role is Role.CLIENT else self._config.gossip.fanout
        urgent = [
            id_
            for id_, peer in self.peers.items()
            if failure_detector.needs_probe(peer.contact, now, self._config.failure_detection)
            and not peer.awaits_reply
            and self._monitored(id_) is not None
        ]
        chosen = self._order.shuffled(urgent)[:fanout]
        regular = self._order.take(fanout, lambda: [m.id for m in self.view.members if m.id != self.my_id])
        chosen += [id_ for id_ in regular if id_ in self.view]  # members may have left since the pass was shuffled
        for id_ in chosen:
            member, peer = self._monitored(id_), self.peers.get(id_)
            if member is not None and peer is not None and not peer.awaits_reply:
                request = GossipRequest(self.cluster, self.my_id, *self._gossip.request_for(id_))
                peer.awaits_reply = True
                self._steps.append(Exchange(member, request, self._probe_timeout_s()))

    # --- declaring members dead ---------------------------------------------------------------------------

    def _declare_dead_members(self, now: float, wall: float) -> None:
        """Block every member that `failure_detector` finds dead or cut off. This is the only automatic block.

        Only a registered member in the majority may do so. After a partition heals, connections reopen one by one, so a
        member that was recently in the minority waits `unreachable_s` before it blocks those it has not reached yet.
        """
        if self._me is None or self._role is Role.EVICTED:
            return
        if self._is_in_minority(now):
            self._last_in_minority_at = now
        if now - self._last_in_minority_at < self._config.failure_detection.unreachable_s:
            return
        for id_, peer in list(self.peers.items()):
            if peer.contact.is_reachable:
                continue
            member = self._monitored(id_)
            if member is None:
                continue
            if reason := self._reason_to_block(member, peer.contact, now):
                self._apply_blocks(self.block_list.block(id_, reason, self.my_id, now, wall), now)

    def _reason_to_block(self, member: Member, contact: ContactHistory, now: float) -> str:
        """The reason to declare `member` dead: it is silent, or cannot be connected to. Empty if there is none yet."""
        health = self.health
        spread_s = self._spread_s()
        detection = self._config.failure_detection
        heartbeat_s = self._config.gossip.heartbeat_interval_s
        if contact.suspected_at is not None:
            votes = self._suspicion_votes(member.id, contact.incarnation, contact.suspected_at)
            liveness = failure_detector.liveness(contact, now, votes, health, spread_s, heartbeat_s, detection)
            if liveness is Liveness.DEAD:
                how = "its port refuses connections" if contact.refused_at is not None else "it does not answer"
                return f"{how}, silent for {now - contact.last_seen_at:.1f} s, {_agreement(votes)}"
        if contact.unreachable_at is not None:
            votes = self._connection_votes(member.id)
            if failure_detector.is_cut_off(contact, now, votes, health, spread_s, detection):
                for_s = now - contact.unreachable_at
                return f"no member can connect to its address {member.address} for {for_s:.1f} s, {_agreement(votes)}"
        return ""

    def _is_in_minority(self, now: float) -> bool:
        """True if this member and those it does not vote against are not a majority."""
        against = {id_ for ids in self._own_votes(now).values() for id_ in ids}
        if not against:
            return False
        electorate = self._electorate()
        return not is_majority(set(electorate) - against, electorate)

    def _suspicion_votes(self, id_: str, incarnation: int, since: float) -> Votes:
        """Count the votes that a member, suspected `since` that time, is dead.

        Only members seen after that time count toward our majority. In a partition, one member is always suspected
        first, while the rest of the other side still looks reachable.
        """
        electorate = self._electorate()
        voters = self._voters(GossipKeys.SUSPECTS, id_, incarnation, electorate)
        reachable = [
            other
            for other in electorate
            if other == self.my_id or (self._is_reachable(other) and self.peers[other].contact.last_seen_at >= since)
        ]
        return Votes(voters=len(voters), others=len(electorate) - 1, majority=is_majority(reachable, electorate))

    def _connection_votes(self, id_: str) -> Votes:
        """Count the votes that a member accepts no connections. The member cannot refute these."""
        electorate = self._electorate()
        voters = self._voters(GossipKeys.UNREACHED, id_, incarnation=0, electorate=electorate)
        return Votes(voters=len(voters), others=len(electorate) - 1, majority=is_majority(voters, electorate))

    def _electorate(self) -> list[str]:
        """The view plus the missing members, which may be the larger side of a partition."""
        return [*(member.id for member in self.view.members), *self._missing_ids()]

    def _voters(self, key: str, id_: str, incarnation: int, electorate: Iterable[str]) -> list[str]:
        """This member, and the reachable members that vote under `key` against this or a later incarnation number."""
        voters = [self.my_id]
        for other in electorate:
            if other not in (id_, self.my_id) and self._is_reachable(other):
                votes = self._gossip.value_of(other, key, {})
                if isinstance(votes, Mapping) and votes.get(id_, -1) >= incarnation:
                    voters.append(other)
        return voters

    def _own_votes(self, now: float) -> dict[str, dict[str, int]]:
        """By gossip key, the members that this member votes against, with their incarnation numbers."""
        contacts = [(id_, peer.contact) for id_, peer in self.peers.items() if not peer.contact.is_reachable]
        # On a lossy network most members occasionally fail to connect, so each one waits before it votes.
        cutoff = now - self._config.failure_detection.unreachable_s
        return {
            GossipKeys.SUSPECTS: {id_: contact.incarnation for id_, contact in contacts if contact.is_suspected},
            GossipKeys.UNREACHED: {
                id_: contact.incarnation
                for id_, contact in contacts
                if contact.unreachable_at is not None and contact.unreachable_at <= cutoff
            },
        }

    def _publish_votes(self, now: float) -> None:
        if self._role is not Role.CLIENT:
            votes = self._own_votes(now).items()
            self._write({key: ids for key, ids in votes if ids != self._gossip.value_of(self.my_id, key, {})}, now)

    def _apply_blocks(self, changes: Changes, now: float) -> None:
        """Act on changes of the block list: drop the blocked peers, and gossip the new list and our remaining votes."""
        if not changes:
            return
        for id_, entry in changes:
            self._steps.append(BlockChanged(id_, entry))
            if entry.blocked and id_ == self.my_id:
                self._steps.append(BlockedByOthers(_reason_of_block(id_, entry)))
            elif entry.blocked and id_ in self.state:  # delete its gossip entries along with its peer record
                self._purge({id_})
            elif entry.blocked:  # it has gossiped nothing that we hold
                self.peers.pop(id_, None)
        self._publish_votes(now)
        self._publish_blocks(now)
        self._update_view(now)

    def _publish_blocks(self, now: float) -> None:
        if self._role is not Role.CLIENT:
            entries = block_entries.gossiped(self.block_list.blocks, self._config.gossip.message_bytes_max)
            self._write({GossipKeys.BLOCKED: entries}, now)

    # --- messages -----------------------------------------------------------------------------------------

    def on_request(self, request: GossipRequest, now: float) -> tuple[GossipReply, list[Step]]:
        if rejection := self._rejection(request):
            return rejection, []
        self._gossip.revive(request.sender)
        self._merge(request.deltas, now)
        self._mark_alive(request.sender, now)
        return self._reply(request), self._take_steps()

    def on_client_request(self, request: GossipRequest) -> GossipReply:
        """Send a client the entries it lacks, and request none in return."""
        return self._rejection(request) or replace(self._reply(request), wanted=())

    def _rejection(self, request: GossipRequest) -> GossipReply | None:
        sender = request.sender
        if request.cluster != self.cluster:
            reason = f"{self.my_id} belongs to cluster {self.cluster!r}, {sender} to {request.cluster!r}"
            return GossipReply(refused=reason)
        if sender in self.block_list.ids:
            return GossipReply(refused=_reason_of_block(sender, self.block_list.blocks[sender]), blocked=True)
        return None

    def _reply(self, request: GossipRequest) -> GossipReply:
        return GossipReply() if request.digest is None else GossipReply(*self._gossip.reply_to(request.digest))

    def on_reply(self, exchange: Exchange, reply: GossipReply, now: float) -> list[Step]:
        id_ = exchange.member.id
        if (peer := self.peers.get(id_)) is not None:
            peer.awaits_reply, peer.failed_requests = False, 0
        if reply.blocked:
            self._steps.append(BlockedByOthers(reply.refused))
            return self._take_steps()
        self._gossip.revive(id_)
        self._mark_reachable(id_, now)
        if not reply.refused:
            self._gossip.acknowledged(id_, exchange.request.deltas)
            self._merge(reply.deltas, now)
            if deltas := self._gossip.wanted_by(id_, reply.wanted):
                self._steps.append(Push(exchange.member, GossipRequest(self.cluster, self.my_id, deltas)))
        return self._take_steps()

    def on_no_reply(self, member: Member, result: Contact, now: float) -> list[Step]:
        """Handle a failed `Exchange`: probe the member indirectly, or suspect it if there are no helpers."""
        id_ = member.id
        if (peer := self.peers.get(id_)) is not None:
            peer.awaits_reply = False
        if peer is None or self._monitored(id_) is None or id_ == self.my_id:
            return self._take_steps()
        self._gossip.unacknowledged(id_)
        peer.failed_requests += 1
        peer.contact = failure_detector.after_failed_probe(peer.contact, now, result)
        if self._role is Role.CLIENT or peer.contact.is_suspected or peer.awaits_indirect_probes:
            return self._take_steps()
        if helpers := self._choose_helpers(id_):
            peer.awaits_indirect_probes = True
            self._steps.append(ProbeIndirectly(member, helpers, self._probe_timeout_s()))
        else:
            self._suspect(id_, now)
        return self._take_steps()

    def on_indirect_probes(self, target: Member, results: Sequence[Contact | None], now: float) -> list[Step]:
        """Handle the results of a `ProbeIndirectly`. None stands for a helper that did not respond in time."""
        if (peer := self.peers.get(target.id)) is not None:
            peer.awaits_indirect_probes = False
        if Contact.RESPONDED in results or None in results:
            self.health = self.health.worse()  # others reach the target, or we miss a helper too: the fault may be ours
        if Contact.RESPONDED in results:
            self._mark_reachable(target.id, now)
        else:
            self._suspect(target.id, now)
        return self._take_steps()

    def on_probe_for_peer(self, target: Member, result: Contact, now: float) -> list[Step]:
        """Handle the result of a probe that this member sent as a helper."""
        if result is Contact.RESPONDED:
            self._mark_reachable(target.id, now)
        return self._take_steps()

    def _merge(self, deltas: Sequence[Delta], now: float) -> None:
        """Apply gossip about other members. Blocked members are ignored, and so are unknown ones if the state is
        full."""
        if not deltas:
            return
        is_full = len(self.state) >= len(self.view) + UNLISTED_MAX
        accepted = [
            delta
            for delta in deltas
            if delta.owner != self.my_id
            and delta.owner not in self.block_list.ids
            and (not is_full or delta.owner in self.state or delta.owner in self._listed)
        ]
        may_change_view = False
        for update in self._gossip.merge(accepted, now):
            self._steps.append(EntryUpdated(update))
            match update.key:
                case GossipKeys.HEARTBEAT:
                    may_change_view |= self._apply_heartbeat(update, now)
                case GossipKeys.SUSPECTS:
                    self._refute(update.entry.value, now)
                case GossipKeys.BLOCKED:
                    self._apply_blocks(self.block_list.merge(update.entry.value, now), now)
        if may_change_view:
            self._update_view(now)

    def _apply_heartbeat(self, update: Update, now: float) -> bool:
        """Record another member's heartbeat, and return whether the view may have changed."""
        id_, heartbeat = update.owner, update.entry.value
        # The owner is not in the state if an earlier entry of the same message has blocked it.
        if not isinstance(heartbeat, MemberHeartbeat) or heartbeat.member.id != id_ or id_ not in self.state:
            return False
        peer = self._peer(id_, now)
        is_first = peer.heartbeat is None
        peer.heartbeat = heartbeat
        self._set_relief(id_, heartbeat.relief)  # an overloaded member asks placement for fewer grains
        accepts_grains = heartbeat.state.hosts
        if not accepts_grains:
            peer.missing = None  # it is joining or leaving, which explains why it is not in the view
        # A first heartbeat may be an old one that others still relay. Only a later one confirms that the peer exists.
        self._mark_alive(id_, now, heartbeat.incarnation, confirms=not is_first)
        is_in_view_unchanged = self.view.get(id_) == heartbeat.member
        return not (accepts_grains and is_in_view_unchanged)

    def _refute(self, suspects: object, now: float) -> None:
        """If this member is among the `suspects`, publish a heartbeat with a higher incarnation number."""
        heartbeat = self.heartbeat_of(self.my_id)
        if heartbeat is None or not isinstance(suspects, Mapping):
            return
        suspected = suspects.get(self.my_id, -1)
        if heartbeat.incarnation <= suspected < INCARNATION_MAX:
            self.health = self.health.worse()
            self._write_heartbeat(heartbeat, suspected + 1, now)

    # --- peers --------------------------------------------------------------------------------------------

    def _peer(self, id_: str, now: float) -> Peer:
        """The record of a member, which is created on first contact."""
        if id_ not in self.peers:
            self.peers[id_] = Peer(ContactHistory(now))
        return self.peers[id_]

    def _mark_alive(self, id_: str, now: float, incarnation: int = 0, *, confirms: bool = True) -> None:
        """Record a sign of life, which ends a suspicion."""
        if id_ not in self.peers and id_ not in self.state and id_ not in self._listed:
            return  # a client
        peer = self._peer(id_, now)
        was_suspected = peer.contact.is_suspected
        peer.contact = failure_detector.after_sign_of_life(peer.contact, now, incarnation)
        peer.is_confirmed |= confirms
        if was_suspected:
            self._steps.append(SuspicionChanged(id_, suspected=False))
            self._publish_votes(now)

    def _mark_reachable(self, id_: str, now: float) -> None:
        """Record a reply to a direct or indirect probe."""
        self._mark_alive(id_, now)
        peer = self.peers.get(id_)
        if peer is not None and peer.contact.unreachable_at is not None:
            peer.contact = failure_detector.after_reply(peer.contact, now)
            self._publish_votes(now)

    def _suspect(self, id_: str, now: float) -> None:
        peer = self.peers.get(id_)
        if peer is None or self._monitored(id_) is None:
            return
        was_suspected = peer.contact.is_suspected
        peer.contact = failure_detector.after_failed_indirect_probes(peer.contact, now)
        if peer.contact.is_suspected and not was_suspected:
            self._steps.append(SuspicionChanged(id_, suspected=True))
        self._publish_votes(now)

    def _monitored(self, id_: str) -> Member | None:
        """Return the member if this process probes it and votes on it: it is in the view, or missing from it."""
        return self.view.get(id_) or (self.peers[id_].missing if id_ in self.peers else None)

    def _missing_ids(self) -> set[str]:
        return {id_ for id_, peer in self.peers.items() if peer.missing is not None}

    def _is_reachable(self, id_: str) -> bool:
        return id_ in self.peers and self.peers[id_].contact.is_reachable

    def _choose_helpers(self, target_id: str) -> tuple[Member, ...]:
        ids = [m.id for m in self.view.members if m.id not in (target_id, self.my_id) and self._is_reachable(m.id)]
        chosen = self._order.shuffled(ids)[: self._config.failure_detection.indirect_count]
        return tuple(member for helper in chosen if (member := self.view.get(helper)) is not None)

    # --- the view -----------------------------------------------------------------------------------------

    def _update_view(self, now: float) -> None:
        """Recompute the view from the provider's list, the heartbeats and the blocks, and announce it if it changed."""
        blocked = self.block_list.ids
        for id_ in self._listed:  # start the failure detector's clock for newly listed members
            if id_ not in self.peers and id_ not in blocked:
                self.peers[id_] = Peer(ContactHistory(now))
        members = members_of(self._me, self._listed, self.peers, blocked, now=now, grace_s=self._grace_s())
        if len(members) == len(self.view) and all(self.view.get(member.id) == member for member in members):
            return  # unchanged
        before, view = self.view, Topology(members)
        self.view = view
        self._steps.append(ViewChanged(view))
        # A departed peer's record stays until `_purge_departed` deletes its gossip entries.
        self.peers = {id_: peer for id_, peer in self.peers.items() if id_ in view or id_ in self.state}
        self._mark_missing_peers(before)
        if self._me is not None:
            self._write({GossipKeys.TOPOLOGY: view.hash}, now)
            self._publish_votes(now)

    def _mark_missing_peers(self, previous_view: Topology) -> None:
        """Mark the peers that have dropped out of the view without explanation, and unmark all others.

        A departure is explained if the peer announced it, or if another member has taken its address. Blocked peers
        have no record any more. A client does not vote, so it marks none.
        """
        addresses = {member.address for member in self.view.members}
        for id_, peer in self.peers.items():
            member = previous_view.get(id_) or peer.missing  # it may have been missing before this change
            was_hosting = self._role is not Role.CLIENT and peer.heartbeat is not None and peer.heartbeat.state.hosts
            is_address_vacant = member is not None and member.address not in addresses
            peer.missing = member if was_hosting and is_address_vacant else None
            if id_ not in self.view:
                peer.failed_requests = 0

    def _purge_departed(self, now: float) -> None:
        """Delete the entries of members that have been gone for `forget_after_s`.

        Entries of a member that was gone before this process first saw it are not relayed. Otherwise each new member
        would pass them to the next, and they would survive for as long as members keep being replaced.
        """
        purge_before = now - self._config.gossip.forget_after_s
        withhold_before = now - self._grace_s()
        gone, withheld = set(), set()
        for id_ in self.state:
            # Keep listed members. Without its "left" heartbeat, a stale list would put a member back in the view.
            if id_ != self.my_id and id_ not in self.view and id_ not in self._listed:
                peer = self.peers.get(id_)
                if peer is None or peer.contact.last_seen_at < purge_before:
                    gone.add(id_)
                elif not peer.is_confirmed and peer.contact.last_seen_at < withhold_before:
                    withheld.add(id_)
        self._gossip.withheld = frozenset(withheld)
        # Purge missing members together. One by one, the electorate would shrink until a minority could block the rest.
        if gone:
            missing = self._missing_ids()
            if not missing.issubset(gone):
                gone -= missing
        if gone:
            self._purge(gone)

    def _purge(self, ids: set[str]) -> None:
        self._gossip.purge(ids)
        for id_ in ids:
            self.peers.pop(id_, None)
            self._set_relief(id_, 0.0)

    # --- helpers ------------------------------------------------------------------------------------------

    def _probe_timeout_s(self) -> float:
        return self._config.failure_detection.probe_timeout_s * self.health.multiplier

    def _grace_s(self) -> float:
        """Time that an unlisted member may be silent and stay in the view. Its heartbeats may arrive only by relay."""
        relayed_s = 2 * self._config.gossip.heartbeat_interval_s + self._spread_s()
        return max(self._config.failure_detection.list_grace_s, relayed_s)

    def _spread_s(self) -> float:
        """Estimated time for a gossip update to reach all members."""
        gossip = self._config.gossip
        # Each round multiplies the informed members by 1 + fanout. The update may wait one interval for the first.
        rounds = math.ceil(math.log(max(1, len(self.view)), 1 + gossip.fanout))
        return gossip.interval_s * (1 + rounds)

    def _set_relief(self, member_id: str, relief: float) -> None:
        if relief != self.reliefs.get(member_id, 0.0):
            others = {id_: found for id_, found in self.reliefs.items() if id_ != member_id}
            self.reliefs = {**others, member_id: relief} if relief else others

    def _write_heartbeat(self, heartbeat: MemberHeartbeat, incarnation: int, now: float) -> None:
        self._set_relief(self.my_id, heartbeat.relief)
        self._write({GossipKeys.HEARTBEAT: replace(heartbeat, incarnation=incarnation, encoded=b"")}, now)

    def _write(self, values: Mapping[str, object], now: float) -> None:
        self._steps += [EntryUpdated(update) for update in self._gossip.write(values, now)]

    def _take_steps(self) -> list[Step]:
        steps, self._steps = self._steps, []
        return steps


def _agreement(votes: Votes) -> str:
    return "1 member agrees" if votes.voters == 1 else f"{votes.voters} members agree"


def _reason_of_block(member_id: str, entry: BlockEntry) -> str:
    return f"{member_id} was blocked by {entry.by}: {entry.reason}"


def members_of(
    me: Member | None,
    listed: Mapping[str, Member],
    peers: Mapping[str, Peer],
    blocked: Collection[str],
    *,
    now: float,
    grace_s: float,
) -> list[Member]:
    """Compute the view from the provider's list, which is only a hint, and from gossip. The first matching rule wins.

        blocked                                  out, permanently
        this process, once registered            in, even if the provider lists it late or has lost its entry
        has announced that it is leaving         out, so that nothing is placed there
        listed                                   in
        unlisted, but seen within `grace_s`      in unless suspected, because one incomplete list proves nothing
        otherwise                                out

    Of two incarnations with the same address, only the newer one can be alive.
    """
    candidates = dict(listed)
    for id_, peer in peers.items():
        if (heartbeat := peer.heartbeat) is None:
            continue
        is_live = not peer.contact.is_suspected and now - peer.contact.last_seen_at <= grace_s
        if heartbeat.state in (MemberState.LEAVING, MemberState.LEFT):
            candidates.pop(id_, None)
        elif id_ not in listed and peer.is_confirmed and heartbeat.state.hosts and is_live:
            candidates[id_] = heartbeat.member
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
    """True if `part` has more than half of `members`, or exactly half including the oldest. Ids must be distinct."""
    count = sum(1 for id in members if id in part)
    if members and 2 * count == len(members):
        return min(members, key=by_age) in part
    return 2 * count > len(members)
