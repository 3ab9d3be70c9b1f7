"""`context.message` is the running call's own message, whichever calls run concurrently with it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import contextmanager

import pytest

from dbgrains import Cluster, Grain, GrainError, Interceptor, State, group_commit, readonly, reentrant
from dbgrains.testing import until

USERS = ["ada", "banned", "bo", "cy", "banned", "di"]


class Audit(Interceptor):
    def __init__(self):
        self.seen = []

    async def start(self, cluster): ...

    async def stop(self): ...

    def around_request(self, request):
        return request

    def around_method(self, method):
        @contextmanager
        def around(context, headers):
            before = context.message
            if "banned" in str(before):
                raise GrainError("banned")
            yield
            self.seen.append((str(before), str(context.message)))

        return around


class Auction(Grain, transactional=True):
    bidders = State(list[str], default=[])

    async def on_started(self) -> None:
        self.arrived = 0

    @group_commit
    async def bid(self, user: str) -> None:
        self.bidders.value.append(user)

    @reentrant
    async def watch(self, user: str) -> None:
        await self._meet_the_others()

    @readonly
    async def read(self, user: str) -> None:
        await self._meet_the_others()

    async def follow(self, user: str) -> AsyncIterator[str]:
        await self._meet_the_others()
        yield str(self.context.message)

    async def _meet_the_others(self):
        self.arrived += 1
        await until(lambda: self.arrived == 4)


@pytest.mark.parametrize("method", ["bid", "watch", "read"])
async def test_interceptor_sees_each_call_before_and_after_it_waits(method):
    audit = Audit()
    async with Cluster("auctions", kinds=[Auction], extensions=[audit]) as cluster:
        auction = cluster.grain(Auction, "vase")
        await auction.bid("house")
        audit.seen.clear()

        results = await asyncio.gather(*map(getattr(auction, method), USERS), return_exceptions=True)

    admitted = [user for user, result in zip(USERS, results, strict=True) if not isinstance(result, GrainError)]
    assert admitted == ["ada", "bo", "cy", "di"]
    assert [before for before, _ in audit.seen] == [after for _, after in audit.seen]
    assert sorted(user for user in admitted for before, _ in audit.seen if repr(user) in before) == admitted


async def test_stream_sees_the_call_that_opened_it():
    users = ["ada", "bo", "cy", "di"]
    async with Cluster("auctions", kinds=[Auction]) as cluster:
        auction = cluster.grain(Auction, "vase")

        async def follow(user):
            return [message async for message in auction.follow(user)]

        results = await asyncio.gather(*map(follow, users))

    assert all(repr(user) in message for user, [message] in zip(users, results, strict=True))
