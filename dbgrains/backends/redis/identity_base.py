"""What the three parts of `RedisIdentityStorage` share: the client, the shards' keys, and running a script."""

from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from typing import Any, Final

from dbgrains.backends.redis.client.client import ScriptClient, as_text
from dbgrains.backends.redis.client.opening import RedisStore
from dbgrains.backends.redis.client.operations import OperationCounts
from dbgrains.backends.redis.client.script import packaged_scripts
from dbgrains.backends.redis.client.url import Deployment
from dbgrains.backends.redis.identity_keys import ShardKeys
from dbgrains.backends.redis.reminders import scan_keys
from dbgrains.errors import StorageCorruptError, StorageUnavailableError

PAGE: Final = 256

SCRIPTS: Final = packaged_scripts("identity")


class RedisStorageBase(RedisStore):
    """Runs the scripts of `lua/identity/`. `RedisIdentityStorage` sets the attributes of this class and its parts."""

    operations: OperationCounts
    """Metrics by script name: `renew`, `claim`, `write`, ..."""
    _deployment: Deployment
    _cluster: str
    _shards: int
    _keys: list[ShardKeys]

    @property
    def shards(self) -> int:
        return self._shards

    async def keys(self, part: str, pattern: str) -> AsyncIterator[Sequence[str]]:
        """List the keys of one type (`part`, such as `S`) in all shards, without their prefix.

        A key that exists throughout the scan is returned at least once.
        """
        async for keys in scan_keys(self._running(), self._cluster, part, pattern):
            yield keys

    async def _run(
        self,
        script: str,
        keys: Sequence[str | bytes],
        arguments: Sequence[str | bytes | int] = (),
        *,
        weight: int = 1,
        lease: bool = False,
        confirmed: bool = False,
    ) -> Any:
        try:
            call = self._call(script, keys, arguments, weight=weight, confirmed=confirmed, lease=lease)
            return await self.operations.counted(script, call)
        except StorageCorruptError as error:
            raise await self._with_offending_key(error, keys[:4]) from error

    def _call(
        self,
        script: str,
        keys: Sequence[str | bytes],
        arguments: Sequence[str | bytes | int],
        *,
        weight: int,
        confirmed: bool,
        lease: bool = False,
    ) -> Awaitable[Any]:
        if confirmed:
            return self._running().run_confirmed(SCRIPTS[script], keys, arguments, weight)
        return self._running().run(SCRIPTS[script], keys, arguments, weight=weight, lease=lease)

    async def _command(self, *words: str | bytes | int) -> Any:
        try:
            return await self._running().command(*words)
        except StorageCorruptError as error:
            raise await self._with_offending_key(error, [str(words[1])]) from error

    async def _with_offending_key(self, error: StorageCorruptError, keys: Sequence[str | bytes]) -> StorageCorruptError:
        """Add the offending key to a WRONGTYPE error, because the server does not name it."""
        for key in map(as_text, keys):
            letter = key.partition("}:")[2][:1]  # the letter after the hash tag says what a key holds: see `ShardKeys`
            expected = {"I": "set", "O": "zset", "X": "zset", "Q": "zset", "F": "zset"}.get(letter, "hash")
            found = as_text(await self._running().command("TYPE", key))
            if found not in (expected, "none"):
                return StorageCorruptError(f"redis: {key} is a {found}, expected a {expected}; delete or rename it")
        return error

    def _running(self) -> ScriptClient:
        client = self._redis.client
        if client is None:
            raise StorageUnavailableError("redis: the storage is not running")
        return client


def encode_changes(changes: Mapping[Any, bytes | None]) -> list[Any]:
    """Encode changes for `write`: the count and (name, value) pairs to set, then the count and names to remove."""
    kept = [part for pair in changes.items() if pair[1] is not None for part in pair]
    removed = [name for name, value in changes.items() if value is None]
    return [len(kept) // 2, *kept, len(removed), *removed]
