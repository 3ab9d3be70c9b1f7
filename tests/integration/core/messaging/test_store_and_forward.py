"""One-way calls while the receiver's member leaves or is replaced."""

import asyncio
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterConfig, DeadLetter, Grain, GrainError, RequestTimeoutError, oneway
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.support.waiting import until


@dataclass(frozen=True)
class Outbid:
    amount: int


class Bidder(Grain):
    amounts: ClassVar[list[int]] = []  # what all activations were told

    @oneway
    async def outbid(self, amount: int) -> None:
        self.amounts.append(amount)


class Busy(Grain):
    """Notes what it was told when it has time."""

    may_go_on = asyncio.Event()
    notes: ClassVar[list[int]] = []  # of all activations

    async def work(self) -> None:
        await self.may_go_on.wait()

    @oneway
    async def note(self, number: int) -> None:
        self.notes.append(number)

    async def write(self, number: int) -> None:
        self.notes.append(number)


class Auction(Grain):
    async def bid(self, amount: int, bidder: str) -> None:
        await self.context.grain(Bidder, bidder).outbid(amount)

    async def publish(self, amount: int) -> int:
        result = await self.context.cluster.publisher().publish("bids", Outbid(amount))
        return result.accepted

    async def tell_in_tasks(self, busy: str, count: int) -> None:
        """Make the calls at once, every second one in a way that waits for the answer."""
        receiver = self.context.grain(Busy, busy)
        await asyncio.gather(*(receiver.write(n) if n % 2 else receiver.note(n) for n in range(count)))

    async def close(self) -> None:
        self.context.deactivate()


async def _auction_on(member: Cluster, cluster: ClusterFixture) -> Auction:
    """An auction that runs on this member."""
    for number in range(100):
        auction = member.grain(Auction, f"{number}")
        await auction.bid(0, "nobody")
        if cluster.owner_of(f"{number}", "auction") is member:
            return auction
    raise AssertionError("no auction was placed there")


@pytest.mark.gate
@pytest.mark.short_lease
async def test_receiver_failover_blocks_no_turn():
    async with cluster_of(2, kinds=[Auction, Bidder]) as cluster:
        here = cluster.members[0]
        await here.grain(Bidder, "ann").outbid(0)
        lost = cluster.owner_of("ann", "bidder")
        here = next(member for member in cluster.members if member is not lost)
        auction = await _auction_on(here, cluster)
        Bidder.amounts.clear()

        await cluster.kill(lost)
        for amount in (1, 2, 3):
            await auction.bid(amount, "ann")
        told_at_once = list(Bidder.amounts)
        await auction.close()

        await until(lambda: len(Bidder.amounts) == 3)
        assert (told_at_once, Bidder.amounts) == ([], [1, 2, 3])


@pytest.mark.gate
@pytest.mark.short_lease
async def test_topic_failover_blocks_no_publisher():
    got: list[int] = []

    async def note(context: Any) -> None:
        got.append(context.message.amount)

    async with cluster_of(2, kinds=[Auction, Bidder], topics=True, messages=[Outbid]) as cluster:
        await cluster.members[0].publisher().publish("bids", Outbid(0))
        lost = cluster.owner_of("bids", TOPIC_KIND)
        here = next(member for member in cluster.members if member is not lost)
        await here.subscribe("bids", note)
        auction = await _auction_on(here, cluster)
        accepted = [await auction.publish(1)]

        await cluster.kill(lost)
        accepted += [await auction.publish(amount) for amount in (2, 3)]

        await until(lambda: len(got) == 3)
        assert (accepted, got) == ([1, 0, 0], [1, 2, 3])


async def test_leftover_calls_run_on_other_member(monkeypatch):
    monkeypatch.setattr("dbgrains.core.cluster.leave.OTHERS_LEAVE_WITHIN_S", 0.0)
    async with cluster_of(2, kinds=[Busy]) as cluster:
        busy = cluster.members[0].grain(Busy, "b")
        await busy.note(0)
        leaving = cluster.owner_of("b", "busy")
        working = asyncio.create_task(busy.work())
        for number in (1, 2, 3):
            await busy.note(number)

        end = asyncio.create_task(cluster.leave(leaving))
        await until(lambda: not cluster.owners_of("b", "busy"))
        Busy.may_go_on.set()
        await asyncio.gather(working, end)

        await until(lambda: len(Busy.notes) == 4)
        assert Busy.notes == [0, 1, 2, 3]


async def test_last_member_drains_accepted_calls():
    notes = list[int]()

    class Slow(Grain):
        @oneway
        async def note(self, number: int) -> None:
            await asyncio.sleep(0.001)
            notes.append(number)

    async with Cluster("shop", kinds=[Slow]) as cluster:
        for number in range(20):
            await cluster.grain(Slow, "s").note(number)

    assert notes == list(range(20))


async def test_cluster_shutdown_drains_accepted_calls():
    notes: dict[str, list[int]] = {name: [] for name in "abcdef"}
    may_go_on = asyncio.Event()

    class Slow(Grain):
        @oneway
        async def note(self, name: str, number: int) -> None:
            await may_go_on.wait()
            await asyncio.sleep(0.001)
            notes[name].append(number)

    async with cluster_of(3, kinds=[Slow]) as cluster:
        for name in notes:
            for number in range(20):
                await cluster.members[0].grain(Slow, name).note(name, number)

        leaving = asyncio.gather(*map(cluster.leave, list(cluster.members)))
        may_go_on.set()
        await leaving

    assert notes == {name: list(range(20)) for name in notes}


async def test_rejected_activation_dead_letters_calls():
    is_open, may_close, letters = [True], asyncio.Event(), list[DeadLetter]()

    class Account(Grain):
        async def close(self) -> None:
            await may_close.wait()
            is_open.clear()
            self.context.deactivate()

        @oneway
        async def note(self, number: int) -> None: ...

    async with Cluster("shop", kinds=[Account.kind(can_spawn=lambda _: bool(is_open))]) as cluster:
        cluster.system.event_stream.subscribe(DeadLetter, letters.append)
        account = cluster.grain(Account, "a")
        closing = asyncio.ensure_future(account.close())
        await asyncio.gather(account.note(1), account.note(2))

        may_close.set()
        await closing

        await until(lambda: len(letters) == 2)


async def test_mixed_calls_start_in_order():
    async with cluster_of(2, kinds=[Auction, Busy]) as cluster:
        for receiver in "abcd":  # some of them run on the other member
            Busy.notes.clear()

            await cluster.members[0].grain(Auction, "a").tell_in_tasks(receiver, 20)

            await until(lambda: len(Busy.notes) == 20)
            assert Busy.notes == list(range(20))


@dataclass
class Ticket:
    """Is valid when it is sent, and not when its turn comes."""

    is_valid: ClassVar[bool]
    seat: int

    def __post_init__(self) -> None:
        if not self.is_valid:
            raise ValueError("the show has begun")


class Usher(Grain):
    async def begin_show(self) -> None:
        await self.context.grain(Usher, self.context.identity).admit(Ticket(1))
        Ticket.is_valid = False

    @oneway
    async def admit(self, ticket: Ticket) -> None:
        pass


async def test_undecodable_accepted_call_is_logged():
    Ticket.is_valid = True
    async with cluster_of(1, kinds=[Usher]) as cluster:
        with capture_logs() as logs:
            await cluster.members[0].grain(Usher, "1").begin_show()

            await until(lambda: "the show has begun" in str(logs))


@pytest.mark.parametrize("error", [RequestTimeoutError("no answer"), GrainError("no register")])
async def test_accepted_calls_survive_can_spawn_error(error: Exception):
    errors, may_close, notes = list[Exception](), asyncio.Event(), list[int]()

    def is_known(_: str) -> bool:
        if errors:
            raise errors.pop()
        return True

    class Account(Grain):
        @oneway
        async def close(self) -> None:
            await may_close.wait()
            errors.append(error)
            self.context.deactivate()

        @oneway
        async def note(self, number: int) -> None:
            notes.append(number)

    async with Cluster("shop", kinds=[Account.kind(can_spawn=is_known)]) as cluster:
        account = cluster.grain(Account, "a")
        await asyncio.gather(account.close(), account.note(1), account.note(2))

        may_close.set()

        await until(lambda: notes == [1, 2])


@pytest.mark.gate
async def test_cancelled_on_stopping_is_logged():
    class Stuck(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            await asyncio.Event().wait()

    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Stuck], config=ClusterConfig(shutdown_timeout_s=1)) as cluster:
            await cluster.grain(Stuck, "a").open()

    assert "on_stopping cancelled" in str(logs)
