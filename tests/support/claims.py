"""How tests of a storage claim records: as a member does, who knows the shard's history from its renewals."""

from __future__ import annotations

from dbgrains.lookups.db.storage import ClaimReply, IdentityStorage


async def generation_of(storage: IdentityStorage, member: str = "a", *, shard: int = 0) -> int:
    """What `member`, which has joined, is told when it renews."""
    return (await storage.renew(shard, member, "n", token_seen=0, generation=0, more=False)).generation


async def claim(
    storage: IdentityStorage, *claims: tuple[str, int], member: str = "a", shard: int = 0
) -> list[ClaimReply]:
    """Claim (key, request number) pairs for `member`, after a renewal."""
    generation = await generation_of(storage, member, shard=shard)
    return await storage.claim(shard, member, "n", claims, generation=generation)
