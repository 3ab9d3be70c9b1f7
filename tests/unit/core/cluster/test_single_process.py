"""A cluster of one process, which no other member can join."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, NoMemberForKindError, SingleNodeIdentityLookup


class Cart(Grain):
    async def add(self) -> None: ...


class Forgotten(Grain):
    async def add(self) -> None: ...


async def test_unhosted_kind_fails_fast():
    async with (
        asyncio.timeout(20),
        Cluster(name="alone", lookup=SingleNodeIdentityLookup(), kinds=[Cart]) as cluster,
    ):
        with pytest.raises(NoMemberForKindError, match="No member can host kind 'forgotten'") as refused:
            await cluster.grain(Forgotten, "f", timeout=60.0).add()
        with pytest.raises(NoMemberForKindError, match=r"did you mean ClusterIdentity\(kind='cart', identity='c'\)\?"):
            await cluster.request("cart", "c", "a message", timeout=60.0)

    assert not refused.value.retryable


class Numbered(Grain):
    async def token(self) -> int:
        return self.context.token

    async def end(self) -> None:
        self.context.deactivate()


async def test_tokens_increase_per_activation():
    lookup = SingleNodeIdentityLookup()
    async with Cluster(name="alone", lookup=lookup, kinds=[Numbered]) as cluster:
        tokens = [await cluster.grain(Numbered, identity).token() for identity in "abc"]
        await cluster.grain(Numbered, "a").end()
        tokens.append(await cluster.grain(Numbered, "a").token())

    assert tokens == sorted(set(tokens))
