"""Verifies that the other members can connect to a joining process.

A process that can only make outgoing connections would be assigned grains that no member can call.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from dbgrains.core.cluster.phase import JoinPolicy, Phase
from dbgrains.errors import UnreachableError
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.model.topology import Member

REACHED_BY_MAX: Final = 15
"""The size of the sample of members that are asked to connect to this one."""

REACHED_WITHIN_S: Final = 10.0
"""The time that the members get to connect to a joining process. Firewalls and DNS may be updated late."""


class ReachabilityCheck:
    """Asks a sample of the members to connect to one node. A reply is True if that member could connect."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._last_replies: dict[str, bool] = {}
        """By member ID. A reply stays valid while its member is silent."""
        self._first_failed_at: float | None = None

    @property
    def has_failed(self) -> bool:
        """True if the members have ever replied that none of them can connect."""
        return self._first_failed_at is not None

    async def wait_until_reached(self) -> None:
        """Repeat the check until it passes, it raises, or the node is blocked."""
        node = self._node
        while node.phase is not Phase.LOST and not await self.is_reached_by(node.topology.members):
            await asyncio.sleep(node.config.lease.renew_interval_s)

    async def is_reached_by(self, members: Sequence[Member]) -> bool:
        """Check once. One member is enough, and UnreachableError is raised after `REACHED_WITHIN_S` without one.

        A process that rejoins under ordered views waits for a majority instead, which would otherwise block it again.
        """
        node = self._node
        peers = [member for member in members if member.id != node.member.id and member.id not in node.former_ids]
        if not peers:
            return True
        shuffled = node.random.sample(peers, len(peers))
        if node.former_ids and node.policy is JoinPolicy.ORDERED_VIEWS:
            return await self._is_reached_by_majority(shuffled)
        if await self._is_reached_by_one(shuffled):
            return True
        now = node.clock.now()
        if self._first_failed_at is None:
            self._first_failed_at = now
        if now - self._first_failed_at >= REACHED_WITHIN_S:
            raise self.error()
        return False

    async def _is_reached_by_majority(self, peers: Sequence[Member]) -> bool:
        sample = peers[:REACHED_BY_MAX]

        def is_majority(replies: Mapping[str, bool]) -> bool:
            return 2 * sum(replies.values()) >= len(sample)  # with this process itself, that is more than half

        return is_majority(await self._ask(sample, until=is_majority))

    async def _is_reached_by_one(self, peers: Sequence[Member]) -> bool:
        """True if an established member can connect, or if no peer has replied: they may all be dead.

        Peers that are still joining may be behind the same firewall as this process, so their replies count only if no
        established member replies.
        """
        is_joining = self._node.compatibility.handshakes.joins_too
        sample = sorted(peers, key=lambda member: is_joining(member.id))[:REACHED_BY_MAX]

        def prefer_established(member_ids: list[str]) -> list[str]:
            return [member_id for member_id in member_ids if not is_joining(member_id)] or member_ids

        asked = [member.id for member in sample]
        replies = await self._ask(sample, until=lambda so_far: any(map(so_far.get, prefer_established(asked))))
        self._last_replies |= replies
        voters = prefer_established([member_id for member_id in asked if member_id in self._last_replies])
        return not voters or any(self._last_replies[member_id] for member_id in voters)

    async def _ask(self, sample: Sequence[Member], until: Callable[[Mapping[str, bool]], bool]) -> Mapping[str, bool]:
        node = self._node
        replies = await node.gossiper.ask_who_reaches(node.member, sample, until)
        if node.phase is not Phase.JOINED:  # fail now: once it is listed, it owns identities and grains move to it
            node.compatibility.raise_if_most_reject([member.id for member in sample])
        return replies

    def error(self) -> UnreachableError:
        me = self._node.member
        return UnreachableError(
            f"{me.id} cannot join cluster {self._node.cluster_name!r}: it reaches other members, and none of "
            f"them can connect to its address {me.address}. Open that port for them, or set the address "
            "that they see: RemoteConfig(advertised_host=..., advertised_port=...)"
        )
