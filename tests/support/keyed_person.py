"""A person whose keyed calls return personal data, and who can be deleted."""

import pytest

from dbgrains import Grain, GrainError, State, StateMap, group_commit, readonly
from dbgrains.interfaces.state_store import KEYS, KeyRange, is_last_page
from dbgrains.state.session import session_of

SECRET = "Secret Lane"


class Person(Grain, transactional=True, listed=True):
    address = State(str, default="", index=True)
    parcels = StateMap(int, str)

    @group_commit
    async def move(self, number: int) -> str:
        self.address.value = f"{number} {SECRET}"
        return self.address.value

    async def receive(self) -> None:
        await self.parcels.put(await self.parcels.count(), "tea")

    async def close(self, *, is_regretted: bool = False) -> None:
        await self.forget()
        if is_regretted:
            raise ValueError("regretted")

    async def take_out(self) -> str:
        address = self.address.value
        await self.forget()
        return address

    async def leave(self) -> None:
        self.context.deactivate()

    @readonly
    async def read(self) -> tuple[str, int]:
        return self.address.value, await self.parcels.count()

    @readonly
    async def stored(self) -> tuple[int, int]:
        """The number of stored keys, and of those that contain an address."""
        entries, first = [], b""
        while True:
            entries += (page := await session_of(self).store.scan(self.context, KEYS, KeyRange(first), 1000))
            if is_last_page(page, 1000):
                return len(entries), sum(SECRET.encode() in entry for _, entry in entries)
            first = page[-1][0] + b"\0"


def person(cluster, key=None, name="ada"):
    return cluster.grain(Person, name, idempotency_key=None if key is None else str(key), timeout=60)


async def assert_erased(call):
    with pytest.raises(GrainError, match="deleted") as caught:
        await call
    assert caught.value.code == "idempotency_result_lost"


async def found_people(cluster):
    """The people who are listed, and those whom the index finds by the default address."""
    searches = cluster.find(Person), cluster.find(Person, Person.address == "")
    return [[one.cluster_identity.identity async for one in search] for search in searches]
