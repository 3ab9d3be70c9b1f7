"""Baselines for claims and reminders: plain redis-py on one connection, without any checks.

For each claim, a batch script reads the record, takes the next token and writes the owner, token and address. Reminders
are written and removed with the minimal commands, `BATCH` per pipeline, and nothing is called.
"""

from __future__ import annotations

from collections.abc import Sequence

from redis.asyncio import Redis

SCRIPT = """
local tokens = {}
for i = 2, #KEYS do
  local owner = redis.call('HGET', KEYS[i], 'owner')
  if owner then
    tokens[i - 1] = 0
  else
    local token = redis.call('INCR', KEYS[1])
    redis.call('HSET', KEYS[i], 'owner', ARGV[1], 'token', token, 'address', ARGV[2])
    tokens[i - 1] = token
  end
end
return tokens
"""
BATCH = 64


class BareClaims:
    """Claims, in batches of `BATCH`, one after the other."""

    def __init__(self, url: str) -> None:
        self._redis = Redis.from_url(url)
        self._script = self._redis.register_script(SCRIPT)
        self._round = 0

    async def claim(self, identities: Sequence[str]) -> None:
        """Claim identities that nobody has claimed."""
        self._round += 1
        for start in range(0, len(identities), BATCH):
            keys = [f"{{floor}}:{self._round}:{identity}" for identity in identities[start : start + BATCH]]
            await self._script(keys=["{floor}:token", *keys], args=["member", "127.0.0.1:1"])

    async def close(self) -> None:
        """Forget what was claimed, and disconnect."""
        await self._redis.flushdb()
        await self._redis.aclose()


class BareReminders:
    """Entries of hashes, in the order of a sorted set."""

    def __init__(self, url: str) -> None:
        self._redis = Redis.from_url(url, decode_responses=True)

    async def set(self, names: Sequence[str], due_us: int, text: str) -> None:
        """Write reminders that are due at the same time."""
        for start in range(0, len(names), BATCH):
            pipeline = self._redis.pipeline(transaction=False)
            for name in names[start : start + BATCH]:
                pipeline.hset(f"{{floor}}:{name}", "ring", text)
                pipeline.zadd("{floor}:queue", {name: due_us})
            await pipeline.execute()

    async def call(self, now_us: int) -> int:
        """Read all that is due, and remove it. Returns how many there were."""
        called = 0
        while found := await self._redis.zrangebyscore("{floor}:queue", "-inf", now_us, start=0, num=BATCH):
            names = [str(name) for name in found]
            pipeline = self._redis.pipeline(transaction=False)
            for name in names:
                pipeline.hget(f"{{floor}}:{name}", "ring")
            await pipeline.execute()
            for name in names:
                pipeline.zrem("{floor}:queue", name)
                pipeline.hdel(f"{{floor}}:{name}", "ring")
            await pipeline.execute()
            called += len(names)
        return called

    async def close(self) -> None:
        """Disconnect."""
        await self._redis.aclose()
