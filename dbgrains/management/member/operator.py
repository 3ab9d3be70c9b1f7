"""OperatorService: answers the questions of the command line and the dashboard on each member.

The messages come first, then the service, then `ask_member` for those who ask. No message activates a grain or waits
for one. What a member tells about its activity is in `reports`.

Questions use the lane of membership traffic, so a member that is full of user messages still answers. Only processes
that passed the handshake can ask; with TLS these are the processes with a certificate. Questions change nothing. The
commands are logged with the name of the operator, and `ClusterConfig.operator_drain` switches them off, as
`operator_states` does with the question for a grain's state.
`DrainMember` must name the present incarnation, and is refused for the last host of a kind unless forced.
`DeactivateGrain` must name the token of the present activation. `ForgetGrain` is the exception to the first rule: what
is stored may only be removed by an activation.

Most questions are answered in the step in which they arrive. `FindIdentity` has to wait for the lookup, and
`ReportState` for the store of the states. They run in tasks, whose number is bounded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from dbgrains.actor.future import Future
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.cluster.extensions import NodePlugin, Slot
from dbgrains.config import Action, Right
from dbgrains.errors import (
    ActivationFailedError,
    ActorFailedError,
    ClusterNotRunningError,
    ClusterStateError,
    DbgrainsError,
    Outcome,
    OverloadedError,
    RequestCancelledError,
    UnreachableError,
)
from dbgrains.grains.context import ForgetGrain, GrainForgotten
from dbgrains.logger import get_logger
from dbgrains.management.member import messages as reports
from dbgrains.management.member.activation import report_activation
from dbgrains.management.member.activity import report_activity, storage_trouble
from dbgrains.management.member.call_meter import CallMeter
from dbgrains.management.member.event_log import EventLog
from dbgrains.management.member.state import report_state
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.remote.handshake import Lane
from dbgrains.util.failure_text import failure_fields, text_of
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from collections.abc import Callable

    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.cluster.node import Node
    from dbgrains.model.topology import Member

ROWS_MAX: Final = 1000
"""Largest number of activations in one answer. Ask for the rest with an offset."""

OPERATOR_SERVICE: Final = "$operator"

LOOKUPS_MAX: Final = 64

NAME_LENGTH_MAX: Final = 200

FURTHER_ANSWERS: Final[dict[type, Callable[[Any, Any], object]]] = {}
"""Functions that answer questions about parts above this one, by the type of the question."""

T = TypeVar("T")

log = get_logger(__name__)


class DescribeMember(msgspec.Struct, frozen=True):
    """Ask how a member is doing. The answer is a MemberDescription."""


class MemberDescription(msgspec.Struct, frozen=True):
    """State of one member, from its own view."""

    member_id: str
    state: str
    up_s: float
    """Time since this incarnation joined."""

    activations: dict[str, int]
    """Number of activations by kind, for every hosted kind."""

    differences: list[str] = []


class ListActivations(msgspec.Struct, frozen=True):
    """Ask for the activations of a member. The answer is an ActivationList."""

    kind: str = ""
    """Name of the kind; '' for all kinds."""

    offset: int = 0
    limit: int = ROWS_MAX


class ActivationRow(msgspec.Struct, frozen=True):
    kind: str
    identity: str
    token: int


class ActivationList(msgspec.Struct, frozen=True):
    """Page of the activations of a member. They may change between two questions, so pages may overlap or have gaps."""

    rows: list[ActivationRow]
    more: bool


class FindIdentity(msgspec.Struct, frozen=True):
    """Ask any member where an identity is recorded as active. The answer is an IdentityFound."""

    kind: str
    identity: str


class IdentityFound(msgspec.Struct, frozen=True):
    """Record of the identity lookup; `member_id` is '' when there is none."""

    member_id: str = ""
    address: str = ""
    token: int = 0
    live: bool = False
    """True if the lease of the owner is running."""
    lease_age_s: float | None = None
    """Time since the owner renewed its lease; None without a lease."""


class InspectActivation(msgspec.Struct, frozen=True):
    """Ask the owner of an identity about its activation. The answer is an ActivationDetails."""

    kind: str
    identity: str


class ActivationDetails(msgspec.Struct, frozen=True):
    """State of an activation, from the view of its member."""

    active: bool
    token: int = 0
    may_act_s: float | None = None
    """Time for which it may act if its lease is not renewed; 0 while suspended, None without a lease."""


class DrainMember(msgspec.Struct, frozen=True):
    """Tell a member to leave the cluster. It answers with a DrainBegun when it begins to leave."""

    member_id: str
    """Id of the incarnation that must leave; another one refuses."""

    force: bool = False
    """True to leave also as the last host of a kind."""

    asked_by: str = ""


class DrainBegun(msgspec.Struct, frozen=True):
    """The member has begun to leave."""

    activations: int
    budget_s: float
    """Longest time for which it waits for running turns."""


class DeactivateGrain(msgspec.Struct, frozen=True):
    """Tell a member to end an activation, so that the next call starts another one. It answers with a
    DeactivationBegun."""

    kind: str
    identity: str
    token: int
    """Token of the activation that must end; another one goes on."""

    asked_by: str = ""


class DeactivationBegun(msgspec.Struct, frozen=True):
    """The activation ends, and `on_stopping` runs as ever."""

    cancelled: str = ""
    """The method that was cancelled where it waited; empty if none ran."""


MESSAGES: Final = (
    *reports.MESSAGES,
    DescribeMember,
    MemberDescription,
    ListActivations,
    ActivationList,
    FindIdentity,
    IdentityFound,
    InspectActivation,
    ActivationDetails,
    DrainMember,
    DrainBegun,
    DeactivateGrain,
    DeactivationBegun,
    ForgetGrain,
    GrainForgotten,
)

COMMANDS: Final = (DrainMember, DeactivateGrain, ForgetGrain)
"""Messages that change something. An `AccessPolicy` leaves them to operators."""


OPERATOR: Final[Slot[OperatorService]] = Slot("operator service")


def install_operator_service(cluster: CoreCluster) -> None:
    service = OperatorService(cluster)
    OPERATOR.fill(cluster, service)
    cluster._serve(OPERATOR_SERVICE, service, service.close)
    cluster._hooks.on_node.append(lambda node: node.plugins.append(service))
    if cluster.remote is not None:
        for cls in MESSAGES:
            cluster.remote.serializers.register(cls, f"dbgrains.operator.{cls.__name__}")


class OperatorService(Process, NodePlugin):
    """Serves the requests of operators to one process, across its incarnations."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._joined_at: dict[str, float] = {}
        self._lookups = TaskSet(log, "lookup for an operator failed")
        self._events = EventLog(cluster.system, self._has_announced_leaving)
        self._meter = CallMeter(cluster.system, cluster.kinds.values())

    def joined(self) -> None:
        node = self._running()
        self._joined_at = {node.member.id: self._cluster.system.clock.now()}
        if not node.is_client:
            self._events.joined(node.member.id, len(node.members.members))

    async def close(self) -> None:
        """Cancel the open lookups; their callers get an error."""
        self._events.close()
        self._meter.stop()
        await self._lookups.close()

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, ReplyTo):
            return
        try:
            if isinstance(message, FindIdentity):
                self._in_task(self._find(message, self._running()), sender)
            elif isinstance(message, ForgetGrain):
                self._in_task(self._forget(message, self._running()), sender)
            elif isinstance(message, reports.ReportState):
                self._in_task(self._report_state(message, self._running()), sender)
            else:
                sender.reply(self._answer(message, self._running()))
        except DbgrainsError as error:
            sender.fail(error)
        except Exception as error:  # noqa: BLE001  extensions are asked too; the operator must get an answer
            sender.fail(_defect("report", error))

    def right_for(self, message: object) -> Right:
        """Most questions need the right to look. Commands, and the question for a state, need that to operate."""
        needs_more = isinstance(message, (*COMMANDS, reports.ReportState))
        return Right(Action.OPERATE if needs_more else Action.LOOK, type(message).__name__)

    def post_system(self, message: object) -> None:
        """Ignore the message: this service cannot be stopped or watched."""

    def _has_announced_leaving(self, member_id: str) -> bool:
        node = self._cluster._node
        return node is not None and node.gossiper.has_announced_leaving(member_id)

    def _running(self) -> Node:
        node = self._cluster._node
        if node is None:
            raise ClusterNotRunningError(f"this process has not joined cluster {self._cluster.name!r} yet")
        return node

    def _answer(self, message: object, node: Node) -> object:
        if isinstance(message, COMMANDS):
            self._check_takes_commands(node)
        match message:
            case DescribeMember():
                return MemberDescription(
                    member_id=node.member.id,
                    state=self._cluster.state.value,
                    up_s=self._up_s(node),
                    activations={name: len(hosted.active) for name, hosted in node.activator.kinds.items()},
                    differences=[
                        f"{one.member_id}: {text}"
                        for one in node.contract_check.differences()
                        for text in one.differences
                    ],
                )
            case reports.ReportActivity():
                return report_activity(message, self._cluster, node, self._up_s(node), self._meter, self._events)
            case reports.ReportActivation(kind, identity):
                hosted, now = node.activator.kinds.get(kind), node.system.clock.now()
                return report_activation(hosted, identity, now, storage_trouble(self._cluster))
            case ListActivations():
                return _listed(message, node)
            case InspectActivation(kind, identity):
                found = node.find_activation(ClusterIdentity(kind, identity))
                if found is None:
                    return ActivationDetails(active=False)
                gate = found.gate
                left_s = None if gate is None else max(0.0, gate.valid_until - gate.boottime())
                return ActivationDetails(active=True, token=found.token, may_act_s=left_s)
            case DrainMember():
                return self._begin_drain(message, node)
            case DeactivateGrain():
                return self._deactivate(message, node)
            case other if (answer := FURTHER_ANSWERS.get(type(other))) is not None:
                return answer(other, self._cluster)
            case other:
                raise ClusterStateError(
                    f"member {node.member.id} does not know the operator's question {type(other).__name__}"
                )

    def _up_s(self, node: Node) -> float:
        return self._cluster.system.clock.now() - self._joined_at.get(node.member.id, 0.0)

    def _begin_drain(self, asked: DrainMember, node: Node) -> DrainBegun:
        me = node.member
        if asked.member_id != me.id:
            raise ClusterStateError(f"{asked.member_id} was asked to leave, and this is {me.id}")
        alone = sorted(kind for kind in me.kinds if {host.id for host in node.topology.hosting(kind)} <= {me.id})
        if alone and not asked.force:
            raise ClusterStateError(
                f"member {me.id} is the last that hosts kind {', '.join(map(repr, alone))}: without it their grains "
                "cannot be reached. Start another member first, or force it"
            )
        asked_by = asked.asked_by[:NAME_LENGTH_MAX] or "unnamed"
        log.warning("asked to leave by an operator", cluster=self._cluster.name, member=me.id, asked_by=asked_by)
        begun = DrainBegun(activations=node.activator.count, budget_s=self._cluster.leaves_within_s)
        self._cluster._lifecycle.leave_by_command(f"an operator asked for it: {asked_by}")
        return begun

    def _deactivate(self, asked: DeactivateGrain, node: Node) -> DeactivationBegun:
        me = node.member.id
        hosted = node.activator.kinds.get(asked.kind)
        cell = None if hosted is None else hosted.cell(asked.identity)
        if cell is None or cell.token != asked.token:
            raise ClusterStateError(
                f"{asked.kind}/{asked.identity:.80} with token {asked.token} is not active on member {me} any more"
            )
        asked_by = asked.asked_by[:NAME_LENGTH_MAX] or "unnamed"
        turns = report_activation(hosted, asked.identity, node.system.clock.now(), "").turns
        log.warning(
            "grain deactivated by an operator", cluster=self._cluster.name, member=me, kind=asked.kind,
            identity=asked.identity, asked_by=asked_by,
        )  # fmt: skip
        node.activator.passivate(cell)
        # Otherwise the end would wait for the turn, and a grain that is stuck has one that doesn't end.
        ended = f"{cell.describe()} was ended by an operator: {asked_by}"
        is_cancelled = cell.cancel_turn(RequestCancelledError(ended, outcome=Outcome.MAY_HAVE_RUN))
        return DeactivationBegun(cancelled=turns[0].method if is_cancelled and turns else "")

    def _check_takes_commands(self, node: Node) -> None:
        if not self._cluster.config.operator_drain:
            raise ClusterStateError(f"member {node.member.id} takes no commands: ClusterConfig.operator_drain is off")

    async def _forget(self, asked: ForgetGrain, node: Node) -> object:
        """Send the request to the grain, wherever it is: only an activation may delete stored data."""
        self._check_takes_commands(node)
        if self._cluster.kinds[asked.kind].contract is None:
            raise ClusterStateError(
                f"kind {asked.kind!r:.80} is made from Props: its actors know themselves what they keep"
            )
        identity = check_name("identity", asked.identity)
        try:
            reply = await self._cluster.request(identity, asked.kind, asked)
        except ActivationFailedError:  # the request waited behind an ordinary call; now it starts its own activation
            reply = await self._cluster.request(identity, asked.kind, asked)
        log.warning(
            "grain forgotten for an operator", cluster=self._cluster.name, member=node.member.id, kind=asked.kind,
            identity=asked.identity, asked_by=asked.asked_by[:NAME_LENGTH_MAX] or "unnamed",
        )  # fmt: skip
        return reply

    async def _find(self, asked: FindIdentity, node: Node) -> IdentityFound:
        identity = ClusterIdentity(check_name("kind", asked.kind), check_name("identity", asked.identity))
        placement = await self._cluster.lookup.find(identity)
        if placement is None:
            return IdentityFound()
        return IdentityFound(
            placement.member_id, placement.address, placement.token, placement.live, placement.lease_age_s
        )

    async def _report_state(self, asked: reports.ReportState, node: Node) -> reports.StateReport:
        me = node.member.id
        if not self._cluster.config.operator_states:
            raise ClusterStateError(f"member {me} shows no states: ClusterConfig.operator_states is off")
        hosted = node.activator.kinds.get(asked.kind)
        if hosted is None:
            raise ClusterStateError(f"member {me} does not host kind {asked.kind!r:.80}")
        return await report_state(hosted, check_name("identity", asked.identity), node.system)

    def _in_task(self, work: Coroutine[Any, Any, object], sender: ReplyTo) -> None:
        if len(self._lookups) >= LOOKUPS_MAX:
            work.close()
            raise OverloadedError(f"{LOOKUPS_MAX} lookups of operators are under way; try again", retry_after_s=0.5)
        self._lookups.spawn(_answered(work, sender), "dbgrains operator lookup")

    def __repr__(self) -> str:
        return f"OperatorService({self._cluster.name!r})"


def _listed(asked: ListActivations, node: Node) -> ActivationList:
    kinds = node.activator.kinds
    hosted = [kinds[asked.kind]] if asked.kind in kinds else [] if asked.kind else list(kinds.values())
    offset, limit = max(0, asked.offset), min(max(1, asked.limit), ROWS_MAX)
    cells = chain.from_iterable(one.active.values() for one in hosted)
    rows = [ActivationRow(cell.kind, cell.identity, cell.token) for cell in islice(cells, offset, offset + limit + 1)]
    return ActivationList(rows=rows[:limit], more=len(rows) > limit)


async def _answered(work: Coroutine[Any, Any, object], sender: ReplyTo) -> None:
    try:
        sender.reply(await work)
    except DbgrainsError as error:
        sender.fail(error)
    except asyncio.CancelledError:
        sender.fail(ClusterNotRunningError("the member stopped before the lookup had answered"))
        raise
    except Exception as error:  # noqa: BLE001  a lookup is foreign code; its caller must get an answer
        sender.fail(_defect("lookup", error))


def _defect(what: str, error: Exception) -> ActorFailedError:
    """Log an unexpected error, and return that for the operator."""
    log.error("question of an operator failed", what=what, **failure_fields(error))
    text = text_of(error)
    return ActorFailedError(f"the {what} failed: {text}", type_name=type(error).__name__, text=text)


async def ask_member(cluster: CoreCluster, member: Member, message: object, reply: type[T], timeout_s: float) -> T:
    """Send a question to one member and return its answer. `cluster` is a client or member of the same cluster."""
    remote = cluster.remote
    answer = Future(cluster.system, target=f"{OPERATOR_SERVICE} of {member.id}", asked=type(message), timeout=timeout_s)
    if member.id == cluster.member_id and not cluster.is_client:
        OPERATOR.require(cluster).post_user(message, answer)
    elif remote is None:
        raise UnreachableError(f"{member.id} was not asked: this cluster opens no connections")
    else:
        remote.post_request(
            member.address, member.id, OPERATOR_SERVICE, message, answer, answer.deadline, lane=Lane.SYSTEM
        )
    found = await answer
    if not isinstance(found, reply):
        raise ClusterStateError(f"{member.id} answered {type(found).__name__}, expected {reply.__name__}")
    return found
