"""Inspector: sends operator requests to members."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from dbgrains.concurrency.tasks import cancel_and_wait
from dbgrains.errors import ClusterStateError, DbgrainsError
from dbgrains.management.member.operator import ask_member
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.model.topology import Member

CONCURRENCY_MAX: Final = 64

HEDGED_REQUESTS: Final = 3
"""The number of members that `ask_any` queries concurrently, because one of them may be unhealthy."""


class Inspector:
    """Queries the members of the cluster that `cluster` has joined, as a member or a client."""

    def __init__(self, cluster: CoreCluster, timeout_s: float) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s
        self._concurrency = asyncio.Semaphore(CONCURRENCY_MAX)

    @property
    def members(self) -> tuple[Member, ...]:
        """The live members, sorted by ID."""
        return self.cluster.member_list.members

    async def ask[T](self, member: Member, message: object, reply: type[T]) -> T:
        async with self._concurrency:
            return await ask_member(self.cluster, member, message, reply, self.timeout_s)

    async def ask_all[T](
        self, members: Iterable[Member], message: object, reply: type[T]
    ) -> list[tuple[Member, T | DbgrainsError]]:
        """Send one request to all these members, and return each member's reply or error."""

        async def ask(member: Member) -> tuple[Member, T | DbgrainsError]:
            try:
                return member, await self.ask(member, message, reply)
            except DbgrainsError as error:
                return member, error

        return list(await asyncio.gather(*(ask(member) for member in members)))

    async def ask_any[T](self, message: object, reply: type[T], *, among: Sequence[Member] | None = None) -> T:
        """Send a request that any member can serve, or any `among` these, and return the first successful reply."""
        members = self.members if among is None else among
        if not members:
            raise ClusterStateError(f"cluster {self.cluster.name!r} has no members: is its name right?")
        asked = [asyncio.ensure_future(self.ask(member, message, reply)) for member in members[:HEDGED_REQUESTS]]
        try:
            error: DbgrainsError | None = None
            for response in asyncio.as_completed(asked):
                try:
                    return await response
                except DbgrainsError as failed:
                    error = failed
            assert error is not None
            raise error
        finally:
            await cancel_and_wait(*asked)
