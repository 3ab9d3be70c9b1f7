"""Gossiper: runs a `protocol.Membership`. It brings ticks, lists and messages to it, and carries out the steps it
returns.

Nothing is decided here. Start reading with `Gossiper._run` (a round), `post_user` (requests of peers) and `_take` (the
steps).

Members are asked over the system lane, which has a connection of its own: data never delays it, and neither does a peer
that is being connected to. An exchange needs no task: the answer is handled in the step that reads the stream.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.errors import DbgrainsError, MessageError, NotHereError, UnreachableError
from dbgrains.logger import get_logger
from dbgrains.membership import codec as gossip_codec
from dbgrains.membership.failure_detector import Contact
from dbgrains.membership.gossip_state import Update
from dbgrains.membership.heartbeat import MemberHeartbeat, MemberState
from dbgrains.membership.protocol import (
    Ask,
    AskOthers,
    BlockChanged,
    BlockedByOthers,
    BlocksForgotten,
    GossipReply,
    GossipRequest,
    Learned,
    Membership,
    ProbeReply,
    ProbeRequest,
    Step,
    SuspicionChanged,
    Tell,
    ViewChanged,
)
from dbgrains.remote.handshake import Lane
from dbgrains.remote.link import LinkReply
from dbgrains.util.failure_text import failure_fields
from dbgrains.util.tasks import new_task
from dbgrains.wire import gossip_pb2 as wire

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.membership.blocks import BlockEntry
    from dbgrains.model.topology import Member, Topology
    from dbgrains.remote.remote import Remote

GOSSIP_ID: Final = "$gossip"
"""Id of the process that peers send gossip to."""

HELPS_MAX: Final = 64
"""Attempts that are made for other members at a time; further requests are not answered, and count as no help."""

log = get_logger(__name__)


class GossipListener(Protocol):
    """Receiver of what a gossiper finds out; the node implements it."""

    def view_changed(self, topology: Topology) -> None: ...

    def learned(self, update: Update) -> None: ...

    def suspicion_changed(self, member_id: str, *, suspected: bool) -> None: ...

    def block_changed(self, member_id: str, entry: BlockEntry) -> None: ...

    def blocks_forgotten(self, member_ids: Iterable[str]) -> None: ...

    def blocked_by_others(self, reason: str) -> None: ...


class Gossiper(Process):
    """Process that gossips for one incarnation of a member, or for a client."""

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
        """`heartbeat` returns the current state of this member; called once per `heartbeat_interval_s`."""
        self._system = system
        self._config = config
        self._remote = remote
        self._listener = listener
        self.is_client = is_client
        self._heartbeat = heartbeat
        self.machine = Membership(
            cluster, my_id, config, draw=system.random.randrange, size_of=gossip_codec.size_of, is_client=is_client
        )
        self._helping = 0
        self._greetings = 0
        self._steps: deque[Step] = deque()
        self._acting = False
        self._stopped = False
        self._task: asyncio.Task[None] | None = None

    # --- start and stop -----------------------------------------------------------------------------------

    def start(self) -> None:
        if not self.is_client:
            self._system.registry.add(GOSSIP_ID, self)
            self.beat()
        self._task = new_task(self._run(), name="dbgrains gossip")
        self._task.add_done_callback(self._ended)

    @property
    def is_running(self) -> bool:
        return self._task is not None

    def beat(self) -> None:
        self._do(self.machine.pulse(self._heartbeat(), self._now()))

    def announce(self) -> None:
        """Send a heartbeat to all members at once: for a member that leaves."""
        self.beat()
        self._do(self.machine.announcements())

    async def stop(self) -> None:
        self._stopped = True
        if not self.is_client:
            self._system.registry.remove(GOSSIP_ID)
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _ended(self, _: object) -> None:
        if not self._stopped:  # cancelled from outside, as `asyncio.run` does with all tasks at its end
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
                self._do(self.machine.tick(now, self._system.clock.wall()))
                self._greet_blocked()
            except Exception as error:  # noqa: BLE001  a defect in one round must not silence a healthy member
                log.error("gossip round failed", member=self._system.id, **failure_fields(error))

    def _greet_blocked(self) -> None:
        """Greet one of the blocked members that are still listed, in turn. If it blocks this one too, neither would
        connect to the other again.
        """
        if self._remote is not None and (members := self.machine.blocked_but_listed):
            self._greetings += 1
            member = members[self._greetings % len(members)]
            self._remote.greet_blocked(member.address, member.id)

    # --- inputs -------------------------------------------------------------------------------------------

    def register(self, me: Member | None) -> None:
        """Set this process as a member; None: it is not a member any more."""
        self._do(self.machine.register(me, self._now()))

    def listed(self, members: Iterable[Member]) -> None:
        self._do(self.machine.listed(members, self._now()))

    def publish(self, key: str, value: object) -> None:
        self._do(self.machine.publish({key: value}, self._now()))

    def has_announced_leaving(self, member_id: str) -> bool:
        """True if a member published that it leaves, as opposed to one that is lost."""
        beat = self.machine.heartbeat_of(member_id)
        return beat is not None and beat.state in (MemberState.LEAVING, MemberState.LEFT)

    def block(self, member_id: str, reason: str) -> None:
        self._do(self.machine.block(member_id, reason, self._now(), self._system.clock.wall()))

    def clear(self, member_id: str) -> None:
        self._do(self.machine.clear(member_id, self._now(), self._system.clock.wall()))

    async def ask_who_reaches(
        self, me: Member, members: Sequence[Member], is_enough: Callable[[Mapping[str, bool]], bool]
    ) -> Mapping[str, bool]:
        """Ask these members to connect to this process, as they try for any other member.

        Returns member id → whether it reaches this process, of those that have answered. Waits for no more answers once
        `is_enough` says so of them.
        """
        probe = gossip_codec.probe_to_wire(ProbeRequest(self.machine.cluster, self.machine.my_id, me))
        answers: dict[str, bool] = {}
        waiting = {member.id for member in members}
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def finish(member_id: str, answer: object) -> None:
            waiting.discard(member_id)
            contact = gossip_codec.tried_from_wire(answer) if isinstance(answer, wire.ProbeReply) else None
            if contact is not None:
                answers[member_id] = contact is Contact.ANSWERED
            if not done.done() and (not waiting or is_enough(answers)):
                done.set_result(None)

        for member in members:
            self._request(member, probe, 2 * self._timeout_s, partial(finish, member.id), partial(finish, member.id))
        if members:
            await done
        return answers

    # --- requests of peers --------------------------------------------------------------------------------

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, LinkReply) or sender.link is None:
            return  # a member names itself in a handshake, and waits for an answer
        peer = sender.link.peer
        if self._stopped:
            sender.fail(NotHereError(f"member {self._system.id} does not gossip any more"))
        elif not isinstance(message, wire.GossipRequest | wire.ProbeRequest):
            sender.fail(MessageError(f"{GOSSIP_ID} takes no {type(message).__name__}"))
        elif message.sender != peer.member_id:
            sender.fail(MessageError(f"{peer.member_id} gossips in the name of {message.sender!r:.80}"))
        elif peer.is_client:
            self._inform(message, sender)
        elif isinstance(message, wire.ProbeRequest):
            self._help(gossip_codec.probe_from_wire(message), sender)
        else:
            request = gossip_codec.request_from_wire(message, self.machine.state, self._config.gossip.max_send)
            reply, steps = self.machine.asked(request, self._now())
            sender.reply(gossip_codec.reply_to_wire(reply))
            self._do(steps)

    def _inform(self, message: wire.GossipRequest | wire.ProbeRequest, client: ReplyTo) -> None:
        """Answer a client. Clients may ask, and their news is refused: otherwise any client could end any member."""
        if isinstance(message, wire.ProbeRequest) or message.news:
            client.fail(MessageError("a client may ask for gossip, and tell none"))
        else:
            reply = self.machine.asked_by_client(gossip_codec.request_from_wire(message))
            client.reply(gossip_codec.reply_to_wire(reply))

    def right_for(self, message: object) -> None:
        """Every client may ask who the members are."""

    def post_system(self, message: object) -> None:
        """Ignored: a gossiper lives as long as its member, and can't be watched as an actor can."""

    def _help(self, probe: ProbeRequest, sender: ReplyTo) -> None:
        """Try to reach a member that `sender` does not reach."""
        if self._helping >= HELPS_MAX or probe.cluster != self.machine.cluster or probe.target.id == self.machine.my_id:
            return
        self._helping += 1

        def done(contact: Contact) -> None:
            self._helping -= 1
            sender.reply(gossip_codec.tried_to_wire(ProbeReply(contact)))
            self._do(self.machine.tried(probe.target, contact, self._now()))

        ping = GossipRequest(self.machine.cluster, self.machine.my_id)
        self._request(
            probe.target,
            gossip_codec.request_to_wire(ping),
            self._timeout_s,
            lambda _: done(Contact.ANSWERED),
            done,
        )

    # --- steps --------------------------------------------------------------------------------------------

    def _do(self, steps: Iterable[Step]) -> None:
        """Carry out the steps in order. Steps that follow from a step come after those that were there before."""
        self._steps.extend(steps)
        if self._acting:
            return
        self._acting = True
        try:
            while self._steps:
                self._take(self._steps.popleft())
        finally:
            self._acting = False

    def _take(self, step: Step) -> None:
        if self._stopped:
            return
        listener = self._listener
        match step:
            case Learned(update):
                listener.learned(update)
            case Ask():
                self._ask(step)
            case Tell(member, request):
                self._request(member, gossip_codec.request_to_wire(request), self._timeout_s, _nothing, _nothing)
            case AskOthers():
                self._ask_others(step)
            case ViewChanged(topology):
                listener.view_changed(topology)
            case SuspicionChanged(member_id, suspected):
                listener.suspicion_changed(member_id, suspected=suspected)
            case BlockChanged(member_id, entry):
                listener.block_changed(member_id, entry)
            case BlocksForgotten(member_ids):
                listener.blocks_forgotten(member_ids)
            case BlockedByOthers(reason):
                listener.blocked_by_others(reason)

    @property
    def _timeout_s(self) -> float:
        return self._config.failure_detection.probe_timeout_s

    def _ask(self, ask: Ask) -> None:
        def answered(message: object) -> None:
            reply = GossipReply()
            if isinstance(message, wire.GossipReply):
                reply = gossip_codec.reply_from_wire(message, self.machine.state, self._config.gossip.max_send)
            self._do(self.machine.answered(ask, reply, self._now()))

        def failed(contact: Contact) -> None:
            remote, member = self._remote, ask.member
            if contact is Contact.SILENT and remote and remote.is_connected(member.address, member.id, Lane.SYSTEM):
                contact = Contact.LATE
            self._do(self.machine.failed(ask.member, contact, self._now()))

        self._request(ask.member, gossip_codec.request_to_wire(ask.request), ask.timeout_s, answered, failed)

    def _ask_others(self, step: AskOthers) -> None:
        contacts: list[Contact | None] = []
        probe = gossip_codec.probe_to_wire(ProbeRequest(self.machine.cluster, self.machine.my_id, step.target))

        def finish(contact: Contact | None) -> None:
            contacts.append(contact)
            if len(contacts) == len(step.helpers):
                self._do(self.machine.others_tried(step.target, contacts, self._now()))

        def answered(message: object) -> None:
            finish(gossip_codec.tried_from_wire(message) if isinstance(message, wire.ProbeReply) else None)

        for helper in step.helpers:
            self._request(helper, probe, 2 * step.timeout_s, answered, lambda _: finish(None))

    def _request(
        self,
        member: Member,
        message: object,
        timeout_s: float,
        answered: Callable[[object], None],
        failed: Callable[[Contact], None],
    ) -> None:
        if self._remote is None:
            failed(Contact.SILENT)
            return
        deadline = self._now() + timeout_s
        call = _Exchange(answered, failed)
        self._remote.post_probe(member.address, member.id, GOSSIP_ID, message, call, deadline)

    def _now(self) -> float:
        return self._system.clock.now()

    def __repr__(self) -> str:
        return f"Gossiper({self.machine!r})"


class _Exchange(ReplyTo):
    """Reply target that waits for one answer."""

    __slots__ = ("_answered", "_failed", "_over")

    def __init__(self, answered: Callable[[object], None], failed: Callable[[Contact], None]) -> None:
        self._answered = answered
        self._failed = failed
        self._over = False

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if not self._over:
            self._over = True
            try:
                self._answered(message)
            except Exception as error:  # noqa: BLE001  an answer of one peer must not end the stream that brings it
                log.error("gossip answer not understood", **failure_fields(error))

    def fail(self, error: DbgrainsError) -> None:
        if not self._over:
            self._over = True
            self._failed(contact_of(error))


def contact_of(error: DbgrainsError) -> Contact:
    """The contact that an error stands for: whether the process is there.

    The error is a fresh finding: `Remote.post_probe` answers nothing from memory that would count as a refusal.
    """
    if isinstance(error, NotHereError) or (isinstance(error, UnreachableError) and error.refused):
        return Contact.REFUSED
    return Contact.SILENT


def _nothing(_: object) -> None:
    """Ignore the answer."""
