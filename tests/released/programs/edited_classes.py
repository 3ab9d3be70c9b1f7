"""Stored state survives new aliases, and a newer field stays with its own object when older code saves."""

import asyncio
from typing import Literal

import msgspec
from pydantic import AliasChoices, Field, create_model
from typing_extensions import TypeAliasType

from dbgrains import Cluster, Grain, State
from dbgrains.config import RemoteConfig
from dbgrains.testing.redis_server import EmbeddedRedis


async def deploy(redis, annotation, value=None):
    class Box(Grain, transactional=True):
        item = State(annotation)

        async def visit(self) -> str:
            self.item.value = value or self.item.value
            return repr(self.item.value)

    async with Cluster("shop", kinds=[Box], redis=redis.url, remote=RemoteConfig.bind_to_localhost()) as cluster:
        return await cluster.grain(Box, "a", timeout=30).visit()


async def history(*deployments):
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        print([await deploy(redis, *one) for one in deployments][-1])


def payments(*fields):
    card, transfer = (msgspec.defstruct(name, fields, tag=True) for name in ("Card", "Transfer"))
    return TypeAliasType("Payment", card | transfer), card, transfer


async def main():
    old = create_model("Account", credit=(int, 0))
    await history((old, old(credit=500)), (create_model("Account", credit=(int, Field(0, alias="cents"))),))

    (old, _, transfer), (new, card, _) = payments(), payments(("verified", bool, False))
    await history((new, card(verified=True)), (old, transfer()), (new,))

    old = create_model("Bill", status=(Literal["open", "paid"], "open"))
    new = create_model("Bill", __base__=old, note=(str, ""))
    await history((new, new(note="mine")), (old, old(status="paid")), (new,))

    old, new = (
        create_model("Credit", cents=(int, Field(0, validation_alias=AliasChoices(*keys))))
        for keys in (("amount", "cents"), ("cents", "amount"))
    )
    await history((old, old(cents=100)), (new, new(cents=120)), (old,))


asyncio.run(main())
