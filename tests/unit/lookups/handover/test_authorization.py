"""A report about a member's grains is accepted only from that member, and never from a client."""

from collections.abc import Sequence
from typing import Any

import pytest

from dbgrains import Cluster
from dbgrains.actor.future import Future
from dbgrains.errors import MessageError
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.handover.codec import SERVICE, HeldIdentity, identities_to_wire
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Where, Witness, grain_kind
from dbgrains.wire.lookup_pb2 import Chunk, Claims, Find, Pull, Releases, Supersede


async def ask(sender: Cluster, receiver: Cluster, message: object) -> Any:
    """Send a request to a member's lookup service, as any process can after the handshake."""
    assert sender.remote is not None
    answer = Future(sender.system, timeout=5.0)
    sender.remote.post_request(receiver.member.address, receiver.member_id, SERVICE, message, answer)
    return await answer


@pytest.mark.parametrize("by", ["a client", "another member"])
async def test_impersonator_cannot_deactivate_grain(by: str):
    witness = Witness()
    async with cluster_of(
        3, kinds=[grain_kind("near", witness, local_affinity=True)], messages=MESSAGES, client=True,
        site=MemorySite(lookup=PartitionIdentityLookup),
    ) as cluster:  # fmt: skip
        home, *others = cluster.members
        forger = cluster.client if by == "a client" else others[0]
        assert await home.request("1", "near", Where()) == home.member_id

        for member in cluster.members:
            if member is forger:
                continue
            found = await ask(forger, member, Find(kind="near", identity="1"))
            ended = identities_to_wire([HeldIdentity("near", "1", found.token)])
            with pytest.raises(MessageError):
                await ask(forger, member, Releases(member_id=home.member_id, ended=ended))

        assert [await other.request("1", "near", Where()) for other in others] == [home.member_id] * 2
    assert witness.doubles == []


@pytest.mark.parametrize(
    ("lookup", "messages"),
    [
        (PartitionIdentityLookup, (Chunk, Pull, Claims, Releases, Supersede)),
        (ConsistentHashIdentityLookup, (Chunk, Pull)),
    ],
)
async def test_member_reports_only_on_own_behalf(lookup: type, messages: Sequence[Any]):
    async with cluster_of(3, client=True, site=MemorySite(lookup=lookup)) as cluster:
        receiver, forger, victim = cluster.members

        for message in messages:
            with pytest.raises(
                MessageError, match=f"{forger.member_id} sent a message on behalf of '{victim.member_id}'"
            ):
                await ask(forger, receiver, message(member_id=victim.member_id))
            for name in (victim.member_id, cluster.client.member_id, ""):
                with pytest.raises(MessageError, match="a client may only look up the location of a grain"):
                    await ask(cluster.client, receiver, message(member_id=name))
