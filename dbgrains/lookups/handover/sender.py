"""Sends this member's handover reports, chunk by chunk, using the transfer protocol in `rules`."""

import asyncio
import itertools
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.concurrency.time_slice import paced
from dbgrains.errors import RequestError
from dbgrains.interfaces.plugins import Activation, ClusterServices
from dbgrains.lookups.handover.codec import RPC_TIMEOUT_S, SERVICE, HeldIdentity, chunk_to_wire
from dbgrains.lookups.handover.rules import (
    CHUNK_COUNT_MAX,
    ChunkHeader,
    Finished,
    NextStep,
    Ownership,
    Resend,
    SendAll,
    SendChunk,
    Tenure,
    Verdict,
    next_step,
)
from dbgrains.model.identity import NAME_BYTES_MAX
from dbgrains.model.topology import Member, View, ViewTag
from dbgrains.util.backoff import backoff_s
from dbgrains.wire.lookup_pb2 import ChunkReply

BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 0.5


class Holdings(Protocol):
    """The lookup's side of the handover: it produces this member's reports and merges those of other members."""

    owner_prepares: bool
    """True if this member must finish `prepare` before it grants identities."""

    def installed(self, tenure: Tenure, before: Ownership) -> None:
        """Switch to a new view. Called before any decision is made in that view."""

    async def prepare(self, tenure: Tenure, before: Ownership) -> None:
        """Return once `held_for` is accurate for the new view. The next view cancels this call."""

    def held_for(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """The local activations that `member_id` owns. Unless `everything`, only those whose owner has changed."""

    def merge_report(self, source: str, rows: Sequence[HeldIdentity]) -> list[int]:
        """Record the activations on `source`. Return the indexes of the rows that duplicate an older activation."""

    def deactivate_duplicates(self, activations: Sequence[Activation]) -> None:
        """Deactivate these local activations, because older ones exist on other members."""

    def report_acknowledged(self, member_id: str) -> None:
        """Free the data for a member that has received its whole report."""


class ReportSender:
    """Runs at most one session per receiver. A session ends when the report is acknowledged or the view changes.

    A receiver that acknowledged the report for the previous view gets only the changes, unless it requests everything.
    """

    def __init__(
        self,
        services: ClusterServices,
        holdings: Holdings,
        tasks: TaskSet,
        departed: Mapping[str, Member],
        *,
        is_ordered: bool,
    ) -> None:
        self.bytes_sent = 0
        self._services = services
        self._holdings = holdings
        self._tasks = tasks
        self._departed = departed
        self._is_ordered = is_ordered
        self._acknowledged_in: dict[str, ViewTag] = {}
        """The latest view for which each member acknowledged its whole report."""
        self._session_numbers = itertools.count(1)
        self._sessions: dict[str, asyncio.Task[None]] = {}

    def installed(self, view: View) -> None:
        """Switch to a new view. The caller has cancelled the sessions of the previous one."""
        self._acknowledged_in = {id: tag for id, tag in self._acknowledged_in.items() if id in view}
        self._sessions.clear()

    def send_to(self, member: Member, tenure: Tenure) -> None:
        """Start a session unless one is running. With ordered views, an acknowledged report is not resent."""
        task = self._sessions.get(member.id)
        is_done = self._is_ordered and self._acknowledged_in.get(member.id) == tenure.now.view.tag
        if not is_done and (task is None or task.done()):
            self._sessions[member.id] = self._tasks.spawn(self._session(member, tenure), f"handover to {member.id}")

    async def _session(self, member: Member, tenure: Tenure) -> None:
        """Report our activations to the member that owns their identities, in chunks, until it has all of them.

        A member that acknowledged our report in the previous view gets only the difference `since` then, unless it
        requests everything.
        """
        tag = tenure.now.view.tag
        previous = tenure.previous
        chunk_size = rows_max(self._services)
        # Consume the acknowledgement: the next report can build on this one only if this one is acknowledged too.
        if member.id in previous and self._acknowledged_in.pop(member.id, None) == previous.tag:
            since = previous.tag
            held = self._holdings.held_for(member.id, everything=False)
        else:
            since = None
            held = await self._full_report(member, tenure)
        session = next(self._session_numbers)
        chunk_number = 0
        resends = 0
        while True:
            start = chunk_number * chunk_size
            end = start + chunk_size
            header = ChunkHeader(tag, tenure.me, session, chunk_number, last=end >= len(held), since=since)
            match await self._send_chunk(member, header, held[start:end]):
                case Finished():
                    self._acknowledged_in[member.id] = tag
                    self._holdings.report_acknowledged(member.id)
                    return
                case SendChunk(next_number):
                    chunk_number = next_number
                    resends = 0
                case SendAll():  # the receiver lacks the report that our difference builds on
                    since = None
                    held = await self._full_report(member, tenure)
                    session = next(self._session_numbers)
                    chunk_number = 0
                case Resend(refresh):
                    if refresh:
                        self._services.refresh_view()
                    delay_s = backoff_s(resends, first_s=BACKOFF_MIN_S, max_s=BACKOFF_MAX_S)
                    await asyncio.sleep(jittered(self._services, delay_s))
                    resends += 1

    async def _full_report(self, member: Member, tenure: Tenure) -> Sequence[Activation]:
        """Return all local activations whose identities `member` owns in the current membership view."""
        if self._is_ordered:
            # With ordered views, an acknowledged report is never resent. So the list that the lookup has prepared
            # when the view changed is enough.
            return self._holdings.held_for(member.id, everything=True)
        # With unordered views, the owner may discard a report and request it again later. More grains may have been
        # activated since the view changed, so collect them now.
        held: list[Activation] = []
        async for activation in paced(list(self._services.activations())):
            name = activation.cluster_identity
            owner = tenure.now.owner_of(name.kind, name.identity)
            if owner is not None and owner.id == member.id:
                held.append(activation)
        return held

    async def _send_chunk(self, member: Member, header: ChunkHeader, activations: Sequence[Activation]) -> NextStep:
        """Report the activations that still exist, and deactivate those that the owner finds to be duplicates."""
        live = [a for a in activations if self._services.find_activation(a.cluster_identity) is a]
        rows = [HeldIdentity(a.cluster_identity.kind, a.cluster_identity.identity, a.token) for a in live]
        chunk = chunk_to_wire(header, rows)
        chunk.departed.update({id: departed.address for id, departed in self._departed.items()})
        self.bytes_sent += chunk.ByteSize()
        try:
            reply = await self._services.ask(member, SERVICE, chunk, RPC_TIMEOUT_S)
        except RequestError:
            return Resend(refresh=False)
        if not isinstance(reply, ChunkReply):
            return Resend(refresh=False)
        self._holdings.deactivate_duplicates([live[row] for row in reply.superseded if row < len(live)])
        return next_step(Verdict(reply.verdict), header.number, reply.expected, last=header.last)


def rows_max(services: ClusterServices) -> int:
    """The number of identities that fit in one message even if all have names of the maximum length.

    The cluster checks at startup that its links accept four times the gossip message size. A row holds two names and a
    few numbers.
    """
    message_bytes = 4 * services.config.gossip.message_bytes_max
    row_bytes = 3 * NAME_BYTES_MAX
    return min(CHUNK_COUNT_MAX, message_bytes // row_bytes)


def jittered(services: ClusterServices, seconds: float) -> float:
    return seconds * services.random.uniform(0.75, 1.25)
