"""Claims records in an identity storage as a member does: with the generation from its last renewal."""

from dbgrains.lookups.db.storage import ClaimReply, IdentityStorage


async def generation_of(storage: IdentityStorage, member: str = "a", *, shard: int = 0) -> int:
    """Renew the lease of `member`, which must have joined, and return the shard's generation."""
    return (await storage.renew(shard, member, "n", token_seen=0, generation=0, more=False)).generation


async def claim(
    storage: IdentityStorage, *claims: tuple[str, int], member: str = "a", shard: int = 0
) -> list[ClaimReply]:
    """Claim (key, request number) pairs for `member`, after a renewal."""
    generation = await generation_of(storage, member, shard=shard)
    return await storage.claim(shard, member, "n", claims, generation=generation)
