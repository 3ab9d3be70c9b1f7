"""Runs `protocol.Membership` over the network: feeds it ticks and messages, and executes the steps it returns.

No decisions are made here. See `Gossiper._run` for rounds, `post_user` for incoming requests and `_run_step` for steps.

Gossip uses the system lane, a separate connection, so neither application traffic nor a slow connection attempt to
another peer can delay it. Replies are handled by callbacks as they are read, without a task per exchange.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.core.membership import codec as gossip_codec
from dbgrains.core.membership.failure_detector import Contact
from dbgrains.core.membership.gossip_state import Update
from dbgrains.core.membership.heartbeat import MemberHeartbeat, MemberState
from dbgrains.core.membership.protocol import Membership
from dbgrains.core.membership.steps import (
    BlockChanged,
    BlockedByOthers,
    BlocksExpired,
    EntryUpdated,
    Exchange,
    GossipReply,
    ProbeIndirectly,
    Push,
    Step,
    SuspicionChanged,
    ViewChanged,
)
from dbgrains.errors import DbgrainsError, MessageError, NotHereError, UnreachableError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.remote.handshake import Lane
from dbgrains.remote.link import LinkReply
from dbgrains.wire import gossip_pb2 as wire
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ClusterConfig
lazy from dbgrains.core.membership.blocks import BlockEntry
lazy from dbgrains.model.topology import Member, Topology
lazy from dbgrains.remote.remote import Remote

GOSSIP_ID: Final = "$gossip"
"""The process id to which peers send gossip."""

HELPER_PROBES_MAX: Final = 64
"""Limit on concurrent probes on behalf of other members. Further requests time out at their sender."""

log = get_logger(__name__)


class GossipListener(Protocol):
    """Receives membership events. Implemented by the node."""

    def view_changed(self, topology: Topology) -> None: ...

    def learned(self, update: Update) -> None: ...

    def suspicion_changed(self, member_id: str, *, suspected: bool) -> None: ...

    def block_changed(self, member_id: str, entry: BlockEntry) -> None: ...

    def blocks_forgotten(self, member_ids: Iterable[str]) -> None: ...

    def blocked_by_others(self, reason: str) -> None: ...


class Gossiper(Process):
    """The gossip process of one member incarnation, or of a client."""

    def __init__(
        self,
        cluster: str,
        my_id: str,
        system: ActorSystem,
        config: ClusterConfig,
        remote: Remote | None,
        listener: GossipListener,
        *,
        is_client: bool,
        heartbeat: Callable[[], MemberHeartbeat],
    ) -> None:
        """`heartbeat` returns this member's current heartbeat. It is called every `heartbeat_interval_s`."""
        self._system = system
        self._config = config
        self._remote = remote
        self._listener = listener
        self.is_client = is_client
        self._heartbeat = heartbeat
        self.machine = Membership(
            cluster, my_id, config, draw=system.random.randrange, size_of=gossip_codec.size_of, is_client=is_client
        )
        self._helper_probes = 0
        self._split_checks = 0
        self._steps: deque[Step] = deque()
        self._is_running_steps = False
        self._stopped = False
        self._task: asyncio.Task[None] | None = None

    # --- start and stop -----------------------------------------------------------------------------------

    def start(self) -> None:
        if not self.is_client:
            self._system.registry.add(GOSSIP_ID, self)
            self.beat()
        self._task = new_task(self._run(), name="dbgrains gossip")
        self._task.add_done_callback(self._on_task_done)

    @property
    def is_running(self) -> bool:
        return self._task is not None

    def beat(self) -> None:
        self._run_steps(self.machine.publish_heartbeat(self._heartbeat(), self._now()))

    def announce(self) -> None:
        """Push a heartbeat to all members immediately. Used when this member leaves."""
        self.beat()
        self._run_steps(self.machine.announcements())

    async def stop(self) -> None:
        self._stopped = True
        if not self.is_client:
            self._system.registry.remove(GOSSIP_ID)
        task, self._task = self._task, None
        await cancel_and_wait(task)

    def _on_task_done(self, _: object) -> None:
        if not self._stopped:  # cancelled externally, for example by `asyncio.run` on exit
            self._system.loop_ended()

    async def _run(self) -> None:
        interval_s = self._config.gossip.interval_s
        beat_interval_s = self._config.gossip.heartbeat_interval_s
        next_beat = self._now() + beat_interval_s
        while True:
            await asyncio.sleep(interval_s)
            now = self._now()
            try:
                if now >= next_beat and not self.is_client:
                    next_beat = now + beat_interval_s
                    self.beat()
                self._run_steps(self.machine.tick(now, self._system.clock.wall()))
                self._check_for_split_brain()
            except Exception as error:  # noqa: BLE001  a bug in one round must not make a healthy member look dead
                log.error("gossip round failed", member=self._system.id, **failure_fields(error))

    def _check_for_split_brain(self) -> None:
        """Handshake with one of the blocked members that the provider still lists, taking them in turn.

        If two sides of a partition have blocked each other, neither would otherwise connect to the other again.
        """
        if self._remote is None:
            return
        if members := self.machine.blocked_but_listed:
            self._split_checks += 1
            member = members[self._split_checks % len(members)]
            self._remote.greet_blocked(member.address, member.id)

    # --- inputs -------------------------------------------------------------------------------------------

    def register(self, me: Member | None) -> None:
        """Add this process to its own view, or remove it with None."""
        self._run_steps(self.machine.register(me, self._now()))

    def listed(self, members: Iterable[Member]) -> None:
        self._run_steps(self.machine.listed(members, self._now()))

    def publish(self, key: str, value: object) -> None:
        self._run_steps(self.machine.publish({key: value}, self._now()))

    def has_announced_leaving(self, member_id: str) -> bool:
        """True if the member is leaving or has left gracefully."""
        beat = self.machine.heartbeat_of(member_id)
        return beat is not None and beat.state in (MemberState.LEAVING, MemberState.LEFT)

    def block(self, member_id: str, reason: str) -> None:
        self._run_steps(self.machine.block(member_id, reason, self._now(), self._system.clock.wall()))

    def clear(self, member_id: str) -> None:
        self._run_steps(self.machine.clear(member_id, self._now(), self._system.clock.wall()))

    async def ask_who_reaches(
        self, me: Member, members: Sequence[Member], is_enough: Callable[[Mapping[str, bool]], bool]
    ) -> Mapping[str, bool]:
        """Have `members` probe this process, and return by member id whether each one reached it.

        Members that do not respond are omitted. Returns early once `is_enough` accepts the results so far.
        """
        probe = self._probe_of(me)
        results: dict[str, bool] = {}
        waiting = {member.id for member in members}
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def finish(member_id: str, reply: object) -> None:
            waiting.discard(member_id)
            contact = gossip_codec.contact_in(reply)
            if contact is not None:
                results[member_id] = contact is Contact.RESPONDED
            if not done.done() and (not waiting or is_enough(results)):
                done.set_result(None)

        for member in members:
            on_result = partial(finish, member.id)
            # The member may spend one whole timeout on its own probe before it replies.
            self._request(member, probe, 2 * self._timeout_s, on_reply=on_result, on_failure=on_result)
        if members:
            await done
        return results

    # --- incoming requests --------------------------------------------------------------------------------

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, LinkReply) or sender.link is None:
            return  # only requests from peers identified by a handshake are served
        peer = sender.link.peer
        if self._stopped:
            sender.fail(NotHereError(f"member {self._system.id} has stopped gossiping"))
        elif not isinstance(message, wire.GossipRequest | wire.ProbeRequest):
            sender.fail(MessageError(f"{GOSSIP_ID} does not accept {type(message).__name__}"))
        elif message.sender != peer.member_id:
            sender.fail(MessageError(f"{peer.member_id} sent gossip on behalf of {message.sender!r:.80}"))
        elif peer.is_client:
            self._serve_client(message, sender)
        elif isinstance(message, wire.ProbeRequest):
            self._probe_for_peer(message, sender)
        else:
            request = gossip_codec.request_from_wire(message, self.machine.state, self._config.gossip.max_send)
            reply, steps = self.machine.on_request(request, self._now())
            sender.reply(gossip_codec.reply_to_wire(reply))
            self._run_steps(steps)

    def _serve_client(self, message: wire.GossipRequest | wire.ProbeRequest, client: ReplyTo) -> None:
        """Serve a client's read-only request. If clients could publish, any client could block any member."""
        if isinstance(message, wire.ProbeRequest) or message.news:
            client.fail(MessageError("a client may read gossip but not publish it"))
        else:
            reply = self.machine.on_client_request(gossip_codec.request_from_wire(message))
            client.reply(gossip_codec.reply_to_wire(reply))

    def right_for(self, message: object) -> None:
        """Require no permission: every client may read the membership."""

    def post_system(self, message: object) -> None:
        """Ignore the message: a gossiper lives as long as its member and cannot be watched."""

    def _probe_for_peer(self, probe: wire.ProbeRequest, sender: ReplyTo) -> None:
        """Act as a helper: probe a member that `sender` cannot reach."""
        if (
            self._helper_probes >= HELPER_PROBES_MAX
            or probe.cluster != self.machine.cluster
            or probe.target.id == self.machine.my_id
        ):
            return
        self._helper_probes += 1
        target = gossip_codec.member_from_wire(probe.target)

        def done(contact: Contact) -> None:
            self._helper_probes -= 1
            sender.reply(wire.ProbeReply(contact=contact.value))
            self._run_steps(self.machine.on_probe_for_peer(target, contact, self._now()))

        ping = wire.GossipRequest(cluster=self.machine.cluster, sender=self.machine.my_id)
        self._request(target, ping, self._timeout_s, lambda _: done(Contact.RESPONDED), done)

    # --- steps --------------------------------------------------------------------------------------------

    def _run_steps(self, steps: Iterable[Step]) -> None:
        """Execute steps in FIFO order. Steps caused by a listener are queued behind those already pending."""
        self._steps.extend(steps)
        if self._is_running_steps:
            return
        self._is_running_steps = True
        try:
            while self._steps:
                self._run_step(self._steps.popleft())
        finally:
            self._is_running_steps = False

    def _run_step(self, step: Step) -> None:
        if self._stopped:
            return
        listener = self._listener
        match step:
            case EntryUpdated(update):
                listener.learned(update)
            case Exchange():
                self._exchange(step)
            case Push(member, request):
                self._request(member, gossip_codec.request_to_wire(request), self._timeout_s, _ignore, _ignore)
            case ProbeIndirectly():
                self._probe_indirectly(step)
            case ViewChanged(topology):
                listener.view_changed(topology)
            case SuspicionChanged(member_id, suspected):
                listener.suspicion_changed(member_id, suspected=suspected)
            case BlockChanged(member_id, entry):
                listener.block_changed(member_id, entry)
            case BlocksExpired(member_ids):
                listener.blocks_forgotten(member_ids)
            case BlockedByOthers(reason):
                listener.blocked_by_others(reason)

    @property
    def _timeout_s(self) -> float:
        return self._config.failure_detection.probe_timeout_s

    def _exchange(self, exchange: Exchange) -> None:
        def on_reply(message: object) -> None:
            reply = GossipReply()
            if isinstance(message, wire.GossipReply):
                reply = gossip_codec.reply_from_wire(message, self.machine.state, self._config.gossip.max_send)
            self._run_steps(self.machine.on_reply(exchange, reply, self._now()))

        def on_failure(contact: Contact) -> None:
            remote, member = self._remote, exchange.member
            if contact is Contact.SILENT and remote and remote.is_connected(member.address, member.id, Lane.SYSTEM):
                contact = Contact.LATE
            self._run_steps(self.machine.on_no_reply(exchange.member, contact, self._now()))

        self._request(
            exchange.member, gossip_codec.request_to_wire(exchange.request), exchange.timeout_s, on_reply, on_failure
        )

    def _probe_indirectly(self, step: ProbeIndirectly) -> None:
        """Ask other members to probe the target, and pass on all their results together. None stands for no result."""
        contacts: list[Contact | None] = []
        probe = self._probe_of(step.target)

        def finish(reply: object) -> None:
            contacts.append(gossip_codec.contact_in(reply))
            if len(contacts) == len(step.helpers):
                self._run_steps(self.machine.on_indirect_probes(step.target, contacts, self._now()))

        for helper in step.helpers:
            self._request(helper, probe, 2 * step.timeout_s, on_reply=finish, on_failure=finish)

    def _probe_of(self, member: Member) -> wire.ProbeRequest:
        target = gossip_codec.member_to_wire(member)
        return wire.ProbeRequest(cluster=self.machine.cluster, sender=self.machine.my_id, target=target)

    def _request(
        self,
        member: Member,
        message: object,
        timeout_s: float,
        on_reply: Callable[[object], None],
        on_failure: Callable[[Contact], None],
    ) -> None:
        if self._remote is None:
            on_failure(Contact.SILENT)
            return
        deadline = self._now() + timeout_s
        call = _PendingReply(on_reply, on_failure)
        self._remote.post_probe(member.address, member.id, GOSSIP_ID, message, call, deadline)

    def _now(self) -> float:
        return self._system.clock.now()


class _PendingReply(ReplyTo):
    """Passes the first reply or failure of a request to a callback."""

    __slots__ = ("_is_done", "_on_failure", "_on_reply")

    def __init__(self, on_reply: Callable[[object], None], on_failure: Callable[[Contact], None]) -> None:
        self._on_reply = on_reply
        self._on_failure = on_failure
        self._is_done = False

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if not self._is_done:
            self._is_done = True
            try:
                self._on_reply(message)
            except Exception as error:  # noqa: BLE001  a bad reply must not close the stream
                log.error("failed to process gossip reply", **failure_fields(error))

    def fail(self, error: DbgrainsError) -> None:
        if not self._is_done:
            self._is_done = True
            self._on_failure(contact_of(error))


def contact_of(error: DbgrainsError) -> Contact:
    """Translate the error of a probe into its result.

    `Remote.post_probe` never reports a cached refusal, so `REFUSED` is always a fresh observation.
    """
    if isinstance(error, NotHereError) or (isinstance(error, UnreachableError) and error.refused):
        return Contact.REFUSED
    return Contact.SILENT


def _ignore(_: object) -> None:
    """Discard a reply or failure."""
