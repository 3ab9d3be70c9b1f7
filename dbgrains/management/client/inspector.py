"""Inspector: sends the questions of an operator to members."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, TypeVar

from dbgrains.errors import ClusterStateError, DbgrainsError
from dbgrains.management.member.operator import ask_member

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.model.topology import Member

T = TypeVar("T")

ASKED_AT_ONCE_MAX: Final = 64

SUBSTITUTES: Final = 3
"""Members that are asked at the same time when any one can answer: one of them may be in trouble."""


class Inspector:
    """Asks the members of the cluster that `cluster` has joined, as a member or a client."""

    def __init__(self, cluster: CoreCluster, timeout_s: float) -> None:
        self.cluster = cluster
        self.timeout_s = timeout_s
        self._places = asyncio.Semaphore(ASKED_AT_ONCE_MAX)

    @property
    def members(self) -> tuple[Member, ...]:
        """The living members, sorted by id."""
        return self.cluster.member_list.members

    async def ask(self, member: Member, message: object, reply: type[T], *, timeout_s: float | None = None) -> T:
        async with self._places:
            return await ask_member(self.cluster, member, message, reply, timeout_s or self.timeout_s)

    async def ask_all(
        self, members: Iterable[Member], message: object, reply: type[T]
    ) -> list[tuple[Member, T | DbgrainsError]]:
        """Ask these members the same, and return what each has answered, or why it has not."""

        async def ask(member: Member) -> tuple[Member, T | DbgrainsError]:
            try:
                return member, await self.ask(member, message, reply)
            except DbgrainsError as error:
                return member, error

        return list(await asyncio.gather(*(ask(member) for member in members)))

    async def ask_any(self, message: object, reply: type[T]) -> T:
        """Ask a question that all members can answer, and return the first good answer."""
        members = self.members
        if not members:
            raise ClusterStateError(f"cluster {self.cluster.name!r} has no members: is its name right?")
        asked = [asyncio.ensure_future(self.ask(member, message, reply)) for member in members[:SUBSTITUTES]]
        try:
            error: DbgrainsError | None = None
            for answer in asyncio.as_completed(asked):
                try:
                    return await answer
                except DbgrainsError as failed:
                    error = failed
            assert error is not None
            raise error
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
