"""Counter: the grain of the demo, which keeps its value in Redis.

An increment is acknowledged after it was saved. The save is fenced: it carries the token of the activation, so a member
that was paused, cut off or blocked can't overwrite what its successor has written.

The database lookup has a record of each activation, and the token is compared with that (`Counter`). Other lookups have
no records. There the token is written beside the value, and a smaller one is refused (`TokenCounter`, `TokenStates`).
Any database can do that for a grain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.actor.messages import Started
from dbgrains.backends.redis.client.client import RedisClient
from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.backends.redis.grain_state import RedisGrainState
from dbgrains.errors import StateFencedError
from dbgrains.model.identity import key_form

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.api.cluster import Cluster


KIND: Final = "counter"

TIMEOUT_S: Final = 2.0

LOAD: Final = """
local found = redis.call('HMGET', KEYS[1], 'token', 'value')
local token = found[1] or '0'
if #token < #ARGV[1] or (#token == #ARGV[1] and token < ARGV[1]) then
  redis.call('HSET', KEYS[1], 'token', ARGV[1])
elseif token ~= ARGV[1] then
  return 'fenced'
end
return found[2] or '0'
"""
"""A Lua script that reads the value and refuses smaller tokens from now on.

Tokens have more than 53 bits, so they are compared as text."""

SAVE: Final = """
if redis.call('HGET', KEYS[1], 'token') ~= ARGV[1] then
  return 'fenced'
end
redis.call('HSET', KEYS[1], 'value', ARGV[2])
return 'ok'
"""


class Increment(msgspec.Struct, frozen=True):
    """Add one. The answer is the new CounterValue."""


class ReadCounter(msgspec.Struct, frozen=True):
    """Read the counter. The answer is its CounterValue."""


class CounterValue(msgspec.Struct, frozen=True):
    """The value of a counter, and the activation that gave it."""

    value: int
    member_id: str
    token: int


MESSAGES: Final = (Increment, ReadCounter, CounterValue)


class Counter:
    """A counter with the database lookup. When a save fails, the actor fails too and restarts from the stored value."""

    def __init__(self) -> None:
        self._state: RedisGrainState[int] | None = None

    async def receive(self, context: GrainCell) -> CounterValue | None:
        match context.message:
            case Started():
                self._state = RedisGrainState(context, int, default=0)
                await self._state.load()
                return None
            case Increment() | ReadCounter() as asked:
                assert self._state is not None and self._state.value is not None
                if isinstance(asked, Increment):
                    await self._state.save(self._state.value + 1)
                return CounterValue(self._state.value, context.system.id, context.token)
            case _:
                return None


class TokenCounter:
    """A counter with a lookup that keeps no records."""

    def __init__(self, states: TokenStates) -> None:
        self._states = states
        self._value = 0

    async def receive(self, context: GrainCell) -> CounterValue | None:
        match context.message:
            case Started():
                self._value = await self._states.load(context.kind, context.identity, context.token)
                return None
            case Increment() | ReadCounter() as asked:
                if isinstance(asked, Increment):
                    await self._states.save(context.kind, context.identity, context.token, self._value + 1)
                    self._value += 1
                return CounterValue(self._value, context.system.id, context.token)
            case _:
                return None


class TokenStates:
    """The stored values of one member's counters. It is an extension of the cluster."""

    def __init__(self, redis_url: str, cluster_name: str) -> None:
        self._client = RedisClient(RedisTarget.parse(redis_url), timeout_s=TIMEOUT_S, needed="+eval")
        self._prefix = f"dg:{cluster_name}:demo:"
        self._started = False

    async def load(self, kind: str, identity: str, token: int) -> int:
        """Read the value; from now on older activations can't write it."""
        return int(await self._run(LOAD, kind, identity, token))

    async def save(self, kind: str, identity: str, token: int, value: int) -> None:
        """Save the value; StateFencedError when a younger activation has loaded it."""
        await self._run(SAVE, kind, identity, token, value)

    async def start(self, cluster: Cluster) -> None:
        """Do nothing: a grain may start before this is called, so the first one connects."""

    async def stop(self) -> None:
        """Disconnect. Grains stop later, but they write nothing then."""
        if self._started:
            await self._client.stop()

    async def _run(self, script: str, kind: str, identity: str, *arguments: int) -> bytes:
        if not self._started:
            self._started = True
            self._client.start()
        key = self._prefix + key_form(kind, identity)
        reply = await self._client.command("EVAL", script, 1, key, *arguments)
        if reply == b"fenced":
            raise StateFencedError(f"{kind}/{identity:.80}: a younger activation has the value")
        return bytes(reply)
