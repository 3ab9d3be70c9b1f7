"""Mistakes with state fields raise an error."""

import operator

import pytest

from dbgrains import Cluster, ConfigError, Grain, GrainError, State, transaction


async def run(body):
    class Hall(Grain, transactional=True):
        status = State(str, default="")
        wanted = State(str, default="")

        async def run(self) -> None:
            body(self)

    async with Cluster("shop", kinds=[Hall]) as cluster:
        await cluster.grain(Hall, "east").run()


@pytest.mark.parametrize("use", [bool, lambda it: it == "a", lambda it: it != "a", lambda it: it in ("a", "b")])
async def test_condition_without_value_raises(use):
    with pytest.raises(GrainError, match=r"Use `self\.status\.value`"):
        await run(lambda hall: use(hall.status))


@pytest.mark.parametrize("compare", [operator.eq, operator.ne])
async def test_comparing_two_fields_raises(compare):
    with pytest.raises(GrainError, match=r"Use `self\.status\.value`"):
        await run(lambda hall: compare(hall.status, hall.wanted))


async def test_stateless_transaction_is_rejected():
    class Announcer(Grain):
        @transaction
        async def announce(self) -> None:
            await self.outbox.publish("news", "paid")

    class Counting(Announcer, transactional=False):
        count = State(int, default=0)

    class Transactional(Announcer, transactional=True):
        pass

    kinds = [Announcer.kind(lambda context: Counting()), Counting, Transactional]
    async with Cluster("shop", kinds=kinds) as cluster:
        for cls in (Announcer, Counting, Transactional):
            await cluster.grain(cls, "a").announce()

    with pytest.raises(ConfigError, match=r"Announcer.announce: .* declares no state; add a State"):
        Cluster("shop", kinds=[Announcer])
