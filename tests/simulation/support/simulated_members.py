"""SimulatedMembers: hundreds of members in one thread, over a simulated network and in simulated time.

    cluster = SimulatedMembers(100, seed=7)
    cluster.run(5.0)
    cluster.freeze(cluster.members[3])
    cluster.run_until(lambda: all(len(m.view) == 99 for m in cluster.up() if m is not cluster.members[3]), 6.0)

All decisions are made by the product's own `Membership`. Simulated are the network (delay, loss, cuts in one direction
or both), the processes (killed, frozen, blocked, joining again) and the provider (whole, partial, empty, stale or
hanging lists). Events happen in the order of their time, then in the order in which they were made, so a seed always
gives the same run.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from dbgrains.config import ClusterConfig
from dbgrains.core.membership import codec as gossip_codec
from dbgrains.core.membership.failure_detector import Contact
from dbgrains.core.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.core.membership.protocol import Membership
from dbgrains.core.membership.steps import (
    BlockChanged,
    BlockedByOthers,
    Exchange,
    GossipReply,
    GossipRequest,
    ProbeIndirectly,
    Push,
    Step,
    ViewChanged,
)
from dbgrains.model.identity import ulid
from dbgrains.model.topology import Member, Topology
from dbgrains.wire import gossip_pb2 as wire

DELAY_S: Final = 0.0005

REFUSAL_S: Final = 0.001

REJOIN_S: Final = 0.2

LIST_INTERVAL_S: Final = 0.75

WALL_START_S: Final = 1_700_000_000.0

LOOK_INTERVAL_S: Final = 0.02
"""Interval at which `run_until` checks its condition."""


class SimulatedMembers:
    """A cluster of simulated members, their network and their provider."""

    def __init__(
        self,
        size: int,
        *,
        seed: int,
        config: ClusterConfig | None = None,
        joined: bool = True,
        through_wire: bool = False,
    ) -> None:
        """Make the members. With `joined`, the provider knows all members from the start.

        With `through_wire`, each message is encoded and decoded as between processes, which is slower.
        """
        self.now = 0.0
        self.config = config or ClusterConfig.for_lan()
        self.random = random.Random(seed)
        self.members: list[GossipingMember] = []
        self.registered: dict[str, Member] = {}
        """The members that are really registered."""
        self.block_records: list[BlockRecord] = []
        self.views: list[tuple[float, int, Topology]] = []
        self.network = MemberNetwork(self.random, self.later, through_wire=through_wire)
        self.rejoins = True
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        for _ in range(size):
            process = self.add(joined=False)
            if joined:
                self.registered[process.id] = process.member
        self._report()

    # --- the cluster ----------------------------------------------------------------------------------------

    def add(self, *, joined: bool = True, address: str | None = None) -> GossipingMember:
        """Start another process."""
        number = len(self.members)
        member = self._incarnation(number, address or f"10.0.0.{number}:1")
        process = GossipingMember(number, member.address, self._machine(member), member)
        self.members.append(process)
        self.network.bind(process)
        self._start(process, joined=joined)
        return process

    def run(self, seconds: float) -> None:
        """Let `seconds` pass."""
        self.run_until(lambda: False, seconds)

    def run_until(self, condition: Callable[[], object], seconds: float) -> float | None:
        """Let time pass until `condition` holds; returns how much, or None when it took more than `seconds`."""
        begin, end = self.now, self.now + seconds
        look_at = begin
        while self._events and self._events[0][0] <= end:
            at = self._events[0][0]
            if at > look_at:
                if condition():
                    return self.now - begin
                look_at = at + LOOK_INTERVAL_S
            self.now, _, happens = heapq.heappop(self._events)
            happens()
        self.now = end
        return seconds if condition() else None

    def up(self) -> list[GossipingMember]:
        """The processes that run."""
        return [process for process in self.members if process.is_up]

    def agree(self, among: Iterable[GossipingMember] | None = None) -> bool:
        """True if all running processes (or those in `among`) see exactly each other."""
        these = list(self.up() if among is None else among)
        expected = {process.id for process in these}
        return all({m.id for m in process.view.members} == expected for process in these)

    def topology_consensus(self) -> bool:
        """True if each running member knows that all others see the same topology."""
        these = self.up()
        for process in these:
            view = process.view
            if len(view) != len(these):
                return False
            for other in these:
                if process.machine.published(other.id, GossipKeys.TOPOLOGY) != view.hash:
                    return False
        return True

    # --- faults -------------------------------------------------------------------------------------------

    def kill(self, process: GossipingMember, *, refuses: bool = True) -> None:
        """Kill a process. Afterwards its port refuses connections, or nothing answers there."""
        process.is_up = False
        process.answers_refusal = refuses
        process.waiting.clear()
        process.frozen = False

    def restart(self, process: GossipingMember) -> None:
        """Start a new process at the address of one that has exited, and register it with the provider."""
        self._become(process)

    def freeze(self, process: GossipingMember) -> None:
        """Freeze a process, as SIGSTOP or a blocked event loop does: connections stay open."""
        process.frozen = True

    def resume(self, process: GossipingMember) -> None:
        """Resume a frozen process, starting with the events that arrived while it was frozen."""
        process.frozen = False
        while process.waiting and not process.frozen:
            process.waiting.popleft()()

    def leave(self, process: GossipingMember) -> None:
        """Have a process announce that it leaves, and then leave."""
        machine = process.machine
        self._do(process, machine.publish_heartbeat(MemberHeartbeat(process.member, MemberState.LEAVING), self.now))
        self._do(process, machine.announcements())
        self._do(process, machine.register(None, self.now))
        self.registered.pop(process.id, None)
        self._report()
        self.later(2 * self.config.gossip.interval_s, lambda: self.kill(process))

    def cut(self, one: GossipingMember, other: GossipingMember, *, both: bool = True) -> None:
        """Lose everything from `one` to `other`, and with `both` also the other way round."""
        self.network.cut(one, other)
        if both:
            self.network.cut(other, one)

    def split(self, one: Iterable[GossipingMember], other: Iterable[GossipingMember], *, rejects: bool = False) -> None:
        """Cut two groups off from each other. With `rejects`, connections are refused instead of silent."""
        other = list(other)
        for a in one:
            for b in other:
                if rejects:
                    self.network.reject(a, b)
                    self.network.reject(b, a)
                else:
                    self.cut(a, b)

    def wall_in(self, process: GossipingMember, *, rejects: bool = False) -> None:
        """Let no other member connect to this process, which still connects to them."""
        for other in self.members:
            if other is not process:
                self.network.reject(other, process, silently=not rejects)

    def heal(self) -> None:
        """Undo all cuts."""
        self.network.heal()

    def later(self, delay_s: float, happens: Callable[[], None]) -> None:
        """Schedule an event."""
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), happens))

    # --- processes ----------------------------------------------------------------------------------------

    def _incarnation(self, number: int, address: str) -> Member:
        made = int(self.now * 1000) + 1
        return Member(f"m{number}.{ulid(made, self.random.getrandbits(80))}", address, frozenset({"k"}))

    def _machine(self, member: Member) -> Membership:
        return Membership("sim", member.id, self.config, draw=self.random.randrange, size_of=_size_of)

    def _start(self, process: GossipingMember, *, joined: bool = True) -> None:
        machine, member = process.machine, process.member
        process.is_up = True
        self._do(process, machine.publish_heartbeat(MemberHeartbeat(member, MemberState.ACTIVE), self.now))
        self._do(process, machine.register(member, self.now))
        if joined:
            self.registered[member.id] = member
            self._report()
        self.later(self.random.random() * self.config.gossip.interval_s, lambda: self._tick(process, machine))
        self.later(self.random.random() * LIST_INTERVAL_S, lambda: self._poll(process, machine))
        self.later(self.config.gossip.heartbeat_interval_s, lambda: self._pulse(process, machine))

    def _become(self, process: GossipingMember) -> None:
        """Start a new incarnation at the same address."""
        self.registered.pop(process.id, None)
        process.member = self._incarnation(process.number, process.address)
        process.machine = self._machine(process.member)
        self.network.bind(process)
        self._start(process)

    def _tick(self, process: GossipingMember, machine: Membership) -> None:
        process.in_turn(machine, lambda: self._ticked(process, machine))

    def _ticked(self, process: GossipingMember, machine: Membership) -> None:
        self._do(process, machine.tick(self.now, self._wall(process)))
        self.later(self.config.gossip.interval_s, lambda: self._tick(process, machine))

    def _pulse(self, process: GossipingMember, machine: Membership) -> None:
        def beat() -> None:
            self._do(process, machine.publish_heartbeat(MemberHeartbeat(process.member, MemberState.ACTIVE), self.now))
            self.later(self.config.gossip.heartbeat_interval_s, lambda: self._pulse(process, machine))

        process.in_turn(machine, beat)

    def _poll(self, process: GossipingMember, machine: Membership) -> None:
        def poll() -> None:
            self._list(process)
            self.later(LIST_INTERVAL_S, lambda: self._poll(process, machine))

        process.in_turn(machine, poll)

    def _report(self) -> None:
        for process in self.members:
            if process.is_up and not process.frozen:
                self._list(process)

    def _list(self, process: GossipingMember) -> None:
        if not process.list_hangs:
            listed = tuple(self.registered.values()) if process.listed is None else process.listed
            self._do(process, process.machine.listed(listed, self.now))

    def _wall(self, process: GossipingMember) -> float:
        return WALL_START_S + self.now + process.wall_offset_s

    # --- what their machines want -------------------------------------------------------------------------

    def _do(self, process: GossipingMember, steps: list[Step]) -> None:
        machine = process.machine
        for step in steps:
            match step:
                case Exchange():
                    self._ask(process, machine, step)
                case Push():
                    self._tell(process, step)
                case ProbeIndirectly():
                    self._ask_others(process, machine, step)
                case BlockChanged(member_id, entry):
                    if entry.blocked:
                        self.block_records.append(BlockRecord(self.now, process.id, member_id, entry.by))
                case ViewChanged(topology):
                    self.views.append((self.now, process.number, topology))
                case BlockedByOthers(reason):
                    if process.machine is machine:
                        process.lost.append(reason)
                        process.is_up = False
                        self.registered.pop(process.id, None)
                        if self.rejoins:
                            self.later(REJOIN_S, lambda: self._become(process))
                    return

    def _tell(self, process: GossipingMember, tell: Push) -> None:
        def arrive(target: GossipingMember) -> None:
            self._take(process, target, tell.request)

        self.network.send(process, tell.member, tell.request, arrive, None)

    def _ask(self, process: GossipingMember, machine: Membership, ask: Exchange) -> None:
        over = False

        def end(happens: Callable[[], list[Step]]) -> None:
            nonlocal over
            if not over:
                over = True
                process.in_turn(machine, lambda: self._do(process, happens()))

        def arrive(target: GossipingMember) -> None:
            reply = self.network.reply_as_received(target, process, self._take(process, target, ask.request))
            self.network.back(target, process, lambda: end(lambda: machine.on_reply(ask, reply(), self.now)))

        self.network.send(process, ask.member, ask.request, arrive, lambda: end(refused))

        def refused() -> list[Step]:
            return machine.on_no_reply(ask.member, Contact.REFUSED, self.now)

        def silent() -> list[Step]:
            is_open = self.network.is_connected(process, ask.member)
            return machine.on_no_reply(ask.member, Contact.LATE if is_open else Contact.SILENT, self.now)

        self.later(ask.timeout_s, lambda: end(silent))

    def _ask_others(self, process: GossipingMember, machine: Membership, step: ProbeIndirectly) -> None:
        said: dict[str, Contact] = {}

        def helped(helper: GossipingMember) -> None:
            over = False
            helping = helper.machine

            def end(contact: Contact) -> None:
                nonlocal over
                if not over:
                    over = True
                    self._do(helper, helping.on_probe_for_peer(step.target, contact, self.now))
                    self.network.back(helper, process, lambda: said.setdefault(helper.id, contact))

            ping = GossipRequest("sim", helper.id)

            def reached(target: GossipingMember) -> None:
                if not self._take(helper, target, ping).refused:
                    self.network.back(target, helper, lambda: end(Contact.RESPONDED))

            self.network.send(helper, step.target, ping, reached, lambda: end(Contact.REFUSED))
            self.later(step.timeout_s, lambda: end(Contact.SILENT))

        for helper in step.helpers:
            self.network.send(process, helper, None, helped, None)

        def over() -> None:
            contacts = [said.get(helper.id) for helper in step.helpers]
            process.in_turn(
                machine, lambda: self._do(process, machine.on_indirect_probes(step.target, contacts, self.now))
            )

        self.later(2 * step.timeout_s, over)

    def _take(self, sender: GossipingMember, target: GossipingMember, request: GossipRequest) -> GossipReply:
        reply, steps = target.machine.on_request(self.network.as_received(sender, target, request), self.now)
        self._do(target, steps)
        return reply

    def __repr__(self) -> str:
        return f"SimulatedMembers({len(self.up())} of {len(self.members)} up, at {self.now:.3f} s)"


@dataclass
class Traffic:
    """Counts of what one member has sent."""

    messages: int = 0
    states: int = 0
    """Number of member states in the messages."""

    digests: int = 0
    """Number of versions in the messages."""

    bytes: int = 0
    """Size of the encoded messages; only counted with `through_wire`."""


@dataclass
class GossipingMember:
    """A process: its address stays, and each time it joins again it is another incarnation."""

    number: int
    address: str
    machine: Membership
    member: Member
    is_up: bool = True
    answers_refusal: bool = True
    """True if the machine refuses connections while the process is down. A machine without power does not."""

    frozen: bool = False
    waiting: deque[Callable[[], None]] = field(default_factory=deque)
    """Events that came while the process was frozen."""

    wall_offset_s: float = 0.0
    listed: tuple[Member, ...] | None = None
    """A list that the provider gives this process instead of the true one."""

    list_hangs: bool = False
    lost: list[str] = field(default_factory=list)
    """The reasons why its incarnations ended."""

    traffic: Traffic = field(default_factory=Traffic)

    @property
    def id(self) -> str:
        return self.member.id

    @property
    def view(self) -> Topology:
        return self.machine.view

    def in_turn(self, machine: Membership, happens: Callable[[], object]) -> None:
        """Call `happens` if this incarnation still runs; after a freeze if the process is frozen."""
        if not self.is_up or self.machine is not machine:
            return
        if self.frozen:
            self.waiting.append(lambda: self.in_turn(machine, happens))
        else:
            happens()


class MemberNetwork:
    """The network between simulated members: delay, loss, and cuts in one direction or both.

    `later(delay_s, happens)` schedules an event. With `through_wire`, each message is encoded and decoded.
    """

    def __init__(
        self, random: random.Random, later: Callable[[float, Callable[[], None]], None], *, through_wire: bool
    ) -> None:
        self.loss = 0.0
        """Share of messages that are lost."""
        self._random = random
        self._later = later
        self._through_wire = through_wire
        self._cut: set[tuple[int, int]] = set()
        self._rejected: dict[tuple[int, int], bool] = {}
        """Pairs of which the first can't connect to the second, and whether it gets no answer instead of a refusal."""
        self._by_address: dict[str, GossipingMember] = {}

    def bind(self, process: GossipingMember) -> None:
        """Connect the address of a process with this process."""
        self._by_address[process.address] = process

    def cut(self, one: GossipingMember, other: GossipingMember) -> None:
        """Lose everything that `one` sends to `other`."""
        self._cut.add((one.number, other.number))

    def reject(self, one: GossipingMember, other: GossipingMember, *, silently: bool = False) -> None:
        """Let `one` open no connection to `other`, as a firewall does. Answers to requests of `other` still pass."""
        self._rejected[one.number, other.number] = silently

    def heal(self) -> None:
        """Undo all cuts."""
        self._cut.clear()
        self._rejected.clear()

    def is_connected(self, process: GossipingMember, member: Member) -> bool:
        """True if a connection from a process to a member is open. Messages on it may be lost, or come late."""
        target = self._by_address.get(member.address)
        if target is None or not target.is_up or target.id != member.id:
            return False
        way = process.number, target.number
        return way not in self._rejected and way not in self._cut and way[::-1] not in self._cut

    def send(
        self,
        process: GossipingMember,
        member: Member,
        request: GossipRequest | None,
        arrives: Callable[[GossipingMember], None],
        refused: Callable[[], None] | None,
    ) -> None:
        """Deliver a request to the address of `member`. None represents an indirect ping request."""
        if request is not None:
            self._count(process, request.deltas, 0 if request.digest is None else len(request.digest.hashes))
        target = self._by_address.get(member.address)
        if target is None or (process.number, target.number) in self._cut:
            return
        if (silently := self._rejected.get((process.number, target.number))) is not None:
            if refused is not None and not silently:
                self._later(REFUSAL_S, refused)
            return
        if not target.is_up or target.id != member.id:
            if refused is not None and target.answers_refusal and (target.number, process.number) not in self._cut:
                self._later(REFUSAL_S, refused)
            return
        if self._random.random() < self.loss:
            return
        incarnation = target.machine
        self._later(self._delay_s(), lambda: target.in_turn(incarnation, lambda: arrives(target)))

    def back(self, process: GossipingMember, to: GossipingMember, happens: Callable[[], object]) -> None:
        """Deliver a reply."""
        if (process.number, to.number) in self._cut or self._random.random() < self.loss:
            return
        incarnation = to.machine
        self._later(self._delay_s(), lambda: to.in_turn(incarnation, happens))

    def as_received(self, process: GossipingMember, to: GossipingMember, request: GossipRequest) -> GossipRequest:
        """The request as its receiver decodes it."""
        if not self._through_wire:
            return request
        data = gossip_codec.request_to_wire(request).SerializeToString()
        process.traffic.bytes += len(data)
        return gossip_codec.request_from_wire(wire.GossipRequest.FromString(data), to.machine.state)

    def reply_as_received(
        self, process: GossipingMember, to: GossipingMember, reply: GossipReply
    ) -> Callable[[], GossipReply]:
        """The reply as its receiver decodes it when it arrives."""
        self._count(process, reply.deltas, len(reply.wanted))
        if not self._through_wire:
            return lambda: reply
        data = gossip_codec.reply_to_wire(reply).SerializeToString()
        process.traffic.bytes += len(data)
        return lambda: gossip_codec.reply_from_wire(wire.GossipReply.FromString(data), to.machine.state)

    def _delay_s(self) -> float:
        return DELAY_S * (0.5 + self._random.random())

    def _count(self, process: GossipingMember, deltas: Iterable[object], versions: int) -> None:
        traffic = process.traffic
        traffic.messages += 1
        traffic.states += len(tuple(deltas))
        traffic.digests += versions

    def __repr__(self) -> str:
        return f"MemberNetwork({len(self._by_address)} addresses, {len(self._cut)} cuts, loss {self.loss:g})"


@dataclass(frozen=True, slots=True)
class BlockRecord:
    """A record that a member was blocked: when, where this was learned, and by which member."""

    at_s: float
    where: str
    member_id: str
    by: str


def _size_of(value: object) -> int:
    return 100
