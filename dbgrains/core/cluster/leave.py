"""LeaveProcedure: undoes the steps of a join in reverse order, within `shutdown_timeout_s`.

For a member that has fully joined, a graceful shutdown runs these steps:

1. Announce that it is leaving, so that no more grains are placed here.
2. Deactivate the grains (the drain).
3. Deregister from the provider, and stop serving calls.
4. Stop the lookup, which releases the leases, and then gossip.

A step that fails or times out is logged, and the next one still runs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from dbgrains.core.activation.grain_names import stop_serving_grain_names
from dbgrains.core.activation.lifecycle.drain import drain, drop, fence_all
from dbgrains.core.cluster.phase import JoinPolicy, Phase
from dbgrains.core.membership.heartbeat import MemberState
from dbgrains.core.membership.withdrawal import withdrawn
from dbgrains.core.messaging.relay import asker_of, close_relay
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.remote.link import LinkReply
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.cluster.garbage_collection.manager import GcManager
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.cluster.watchdog import Watchdog
lazy from dbgrains.interfaces.plugins import ClusterProvider, OrderedProvider
lazy from dbgrains.model.topology import Member

OTHERS_LEAVE_WITHIN_S: Final = 1.0
"""The time for the announcements of members that were shut down together with this one to arrive."""

MIN_STEP_S: Final = 0.25
"""The minimum timeout of each step, even if the shutdown deadline has passed."""

MOVING_REPLIES_MAX_S: Final = 3.0
"""The time for a grain's pending replies when a lookup moves it off a leaving member. The lookup drops it after 5 s."""

AFTER_DRAIN_MAX_S: Final = 0.5
"""The end of the shutdown timeout that is reserved for releasing the lease, so that other members can take over the
remaining grains immediately."""

AFTER_DRAIN_SHARE: Final = 0.05
"""Limits `AFTER_DRAIN_MAX_S` to this fraction of a short timeout."""

DRAIN_STEP: Final = "activations"

log = get_logger(__name__)


class _Step(NamedTuple):
    name: str
    undo: Callable[[], Awaitable[None]]


class LeaveProcedure:
    """A stack of undo steps, which `JoinProcedure` fills. `run` pops them, so the last step that was pushed runs first,
    and none runs twice. They share one deadline, which is None until `run` starts.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._steps: list[_Step] = []
        self._deadline: float | None = None
        self.running_step: str | None = None

    def push(self, name: str, undo: Callable[[], Awaitable[None]]) -> None:
        self._steps.append(_Step(name, undo))

    def push_provider(self, provider: ClusterProvider) -> None:
        """Add the steps that take this process off the provider's member list.

        They run around the drain, which deactivates the grains: withdraw (stay listed, but host nothing), drain, stop
        the provider. A member stays registered during its drain, so that new members can find it.
        """
        node = self._node
        # Set only if ownership of grains follows from the provider's numbered member lists (views).
        ordered = node.ordered_provider if node.uses_views and not node.is_client else None

        async def stop_provider() -> None:
            if ordered is not None:
                # Once this member is unregistered, others may activate its grains. Any that have outlasted the drain
                # would then run twice, so block their effects first.
                fence_all(node.activator, node.activator.closed or "it leaves the cluster")
            await provider.stop(graceful=self._is_graceful)

        if node.is_client:
            self.push("provider", stop_provider)
        else:
            # Steps run from the end of the list, so this one runs right after the drain.
            below_drain = [step.name for step in self._steps].index(DRAIN_STEP)
            self._steps.insert(below_drain, _Step("provider", stop_provider))
        if ordered is not None:  # runs before the drain, so that the grains have new owners to move to
            self.push("withdrawal", partial(self._withdraw, ordered))

    def discard(self, *names: str) -> None:
        self._steps = [step for step in self._steps if step.name not in names]

    async def run(self) -> None:
        node = self._node
        self._deadline = node.clock.now() + node.config.shutdown_timeout_s
        if self._is_graceful:
            node.activator.leaves_soon = True
            self.push("announcement", self._announce)
        else:
            await drop(node.activator, node.activator.closed or "the member stops without leaving")
        while self._steps:
            name, undo = self._steps.pop()
            self.running_step = name
            timeout_s = max(MIN_STEP_S, self._deadline - node.clock.now())
            try:
                async with asyncio.timeout(timeout_s):
                    await undo()
            except TimeoutError:
                log.warning("stopping took too long", what=name, budget_s=round(timeout_s, 3), **node.log_fields)
            except Exception as error:  # noqa: BLE001  the remaining steps must still run
                log.error("stopping failed", what=name, **node.log_fields, **failure_fields(error))
        self.running_step = None

    def reply_deadline(self) -> float | None:
        """The deadline for the pending replies of a grain that the lookup moves away. None unless leaving."""
        now = self._node.clock.now()
        if self._deadline is None:
            return None
        left_s = self._deadline - now
        return now + min(MOVING_REPLIES_MAX_S, left_s / 3)

    @property
    def has_lost_work(self) -> bool:
        """True if a graceful shutdown has lost pending saves or `on_stopping` hooks."""
        return self._is_graceful and self._node.activator.stopping.lost_work.exists

    @property
    def _is_graceful(self) -> bool:
        return self._node.phase is Phase.LEAVING

    async def _announce(self) -> None:
        node = self._node
        if not node.is_client and node.gossiper.is_running:
            node.heartbeat.state = MemberState.LEAVING
            node.gossiper.announce()
            node.gossiper.register(None)

    async def _withdraw(self, provider: OrderedProvider) -> None:
        """Publish a view in which this member hosts nothing, so that its grains are handed over while it is listed."""
        node = self._node
        if self._is_graceful and any(member.id != node.member.id for member in node.view.topology.members):
            node.member = withdrawn(node.member)
            await provider.withdraw()

    async def drain(self) -> None:
        """Deactivate the grains. Then use the remaining time to deliver their buffered one-way calls to peers."""
        node = self._node
        now = node.clock.now()
        deadline = self._deadline
        assert deadline is not None
        # With records in a database, any member can take a grain over, so we propose one. The other lookups compute
        # the next host from the member list.
        successor = self._successor if self._is_graceful and node.policy is JoinPolicy.DATABASE else None
        reserved_s = min(AFTER_DRAIN_MAX_S, AFTER_DRAIN_SHARE * (deadline - now))  # for releasing the lease afterwards
        until = deadline - reserved_s
        if self._is_graceful:
            self._keep_calls_that_no_peer_can_run(now)
        await drain(node.activator, "it leaves the cluster", until, successor)
        has_peers = self._is_graceful and any(member.id != node.member.id for member in node.members.members)
        flush_s = until - node.clock.now() if has_peers else 0.0
        await node.activator.outbound.one_way_calls.close(flush_s)

    def _keep_calls_that_no_peer_can_run(self, now: float) -> None:
        """Tell the activator which calls it must still run during the drain.

        A leaving member normally passes calls on to its peers. That fails if they are all shutting down too.
        """
        activator = self._node.activator
        activator.may_be_last = partial(self._may_be_last, now + OTHERS_LEAVE_WITHIN_S)
        if self._node.policy is JoinPolicy.ORDERED_VIEWS:
            activator.is_needed_by_peer = self._is_needed_by_peer

    def _may_be_last(self, known_at: float, kind: str) -> bool:
        """True if no other host of `kind` is known to stay. Before `known_at`, any of them may be leaving too."""
        node = self._node
        others = (member.id for member in node.topology.hosting(kind) if member.id != node.member.id)
        return node.clock.now() < known_at or all(map(node.gossiper.has_announced_leaving, others))

    def _is_needed_by_peer(self, kind: str, request: Queued) -> bool:
        """True if `request` comes from another leaving member, and no host of `kind` stays.

        With consistent hashing, that member cannot activate a grain that this one owns. If this one rejected the call,
        each could wait for the other to leave.
        """
        _, sender, headers, _ = request
        topology = self._node.view.topology
        if topology.hosting(kind) or not isinstance(sender, LinkReply) or sender.link is None:
            return False
        peer = topology.get(asker_of(sender.link.peer, headers) or "")
        return peer is not None and not peer.kinds

    def _successor(self, kind: str, identity: str) -> Member | None:
        chosen = self._node.choose_member(kind, identity)
        return None if chosen is None or chosen.id == self._node.member.id else chosen

    async def stop_serving(self) -> None:
        stop_serving_grain_names(self._node.system.registry)
        close_relay(self._node.system.registry)
        await self._node.activator.stopping.deferred.close()

    async def stop_lookup(self) -> None:
        try:
            await self._node.cluster.lookup.stop()
        finally:
            self._node.release_services()

    async def stop_gossip(self, watchdog: Watchdog, gc_manager: GcManager) -> None:
        node = self._node
        try:
            if self._is_graceful and not node.is_client:
                node.heartbeat.state = MemberState.LEFT
                node.gossiper.announce()
        finally:
            gc_manager.stop()
            node.cluster.gossip.attach(None)
            for plugin in node.plugins:
                await plugin.stop()
            watchdog.stop()
            node.heartbeat.stop()
            await node.gossiper.stop()
