"""`@internal` also hides the overrides of a method."""

import httpx
import pytest

from dbgrains import Cluster, Grain, internal
from dbgrains.asgi import gateway


class Wallet(Grain):
    async def balance(self) -> int:
        return 0

    @internal
    async def refund(self) -> str:
        return "refunded"


class Auditing:
    async def refund(self) -> str:
        return "audited"


def overriding():
    class Audited(Wallet):
        async def refund(self) -> str:
            return "audited"

    return Audited


def with_mixin():
    class Audited(Auditing, Wallet): ...

    return Audited


@pytest.mark.parametrize("define", [overriding, with_mixin])
async def test_override_stays_hidden_and_warns_once(define):
    with pytest.warns(UserWarning, match=r"Audited\.refund: it overrides an @internal method") as warned:

        class Leaf(define()): ...

    async with Cluster("shop", kinds=[Leaf]) as cluster:
        app = gateway(cluster, kinds=[Leaf])
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            response = await client.post("/leaf/eve/refund")

        assert await cluster.grain(Leaf, "eve").refund() == "audited"
    assert response.status_code == 404
    assert [path.rpartition("/")[2] for path in app.openapi["paths"]] == ["balance"]
    assert len(warned) == 1


def test_decorated_override_neither_warns_nor_hides_its_base(recwarn):
    class Closed(Wallet):
        @internal
        async def balance(self) -> int:
            return 0

        @internal
        async def refund(self) -> str:
            return "closed"

    class Open(Wallet): ...

    assert [path.split("/")[1] for path in gateway(kinds=[Closed, Open]).openapi["paths"]] == ["open"]
    assert not recwarn
