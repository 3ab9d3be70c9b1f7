"""What local and remote callers learn from a failed call."""

from decimal import Decimal
from uuid import UUID

import pytest

from dbgrains import Cluster, Grain, GrainError, SerializationError, State, workflow
from dbgrains.json_api.public_text import is_for_callers
from dbgrains.testing import cluster_of

ARGUMENTS = [17, 0, None, UUID(int=7), Decimal("2.5"), KeyError("k"), b"\xff", (1, 2), ["a"], {"id": 1}, object()]


class NotFoundError(GrainError, keep_class=True):
    pass


class Shop(Grain, transactional=True):
    count = State(int, default=0)

    async def fail(self, index: int, is_kept: bool) -> None:
        raise (NotFoundError if is_kept else GrainError)(ARGUMENTS[index])

    @workflow
    async def order(self) -> None:
        raise NotFoundError(17)

    async def halve(self) -> int:
        self.count.value += 1
        return 0.5

    async def touch(self) -> None:
        self.count.value += 1
        return 1

    async def read(self) -> int:
        return self.count.value


async def error_of(call):
    with pytest.raises(GrainError) as raised:
        await call
    error = raised.value
    return type(error), str(error), error.args, str(error.text), error.code, error.outcome


@pytest.mark.gate
async def test_error_with_any_argument_is_the_same_for_all_callers():
    async with cluster_of(2, kinds=[Shop]) as fixture:
        one, other = (member.grain(Shop, "a") for member in fixture.members)

        for index in range(len(ARGUMENTS)):
            for is_kept in (True, False):
                assert await error_of(one.fail(index, is_kept)) == await error_of(other.fail(index, is_kept))
        for shop in (one, other):
            assert (await error_of(shop.fail(0, True)))[:4] == (NotFoundError, "17", (17,), "17")
            assert (await error_of(shop.order()))[:3] == (NotFoundError, "17", (17,))


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize("argument", [17, UUID(int=7), {"id": 1}])
async def test_local_handler_gets_the_argument_in_text(argument, is_kept):
    async with Cluster("shop", kinds=[Shop]) as cluster:
        with pytest.raises(GrainError) as raised:
            await cluster.grain(Shop, "a").fail(ARGUMENTS.index(argument), is_kept)

        assert raised.value.text == argument
        assert is_for_callers(raised.value)


@pytest.mark.parametrize("method", ["halve", "touch"])
async def test_invalid_result_reports_the_commit(method):
    async with Cluster("shop", kinds=[Shop]) as cluster:
        shop = cluster.grain(Shop, "a")

        with pytest.raises(SerializationError, match="its transaction has committed"):
            await getattr(shop, method)()

        assert await shop.read() == 1
