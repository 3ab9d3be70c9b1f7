"""The names of the Redis keys that hold leases, activation records and grain state."""


class ShardKeys:
    """Key names of one shard.

    They share a hash tag, so that a script touches only one slot. User-chosen names follow the tag and are
    percent-encoded, so an identity cannot address another slot or cluster.
    """

    __slots__ = ("_index", "_records", "_states", "_tag", "complete", "entries", "head", "history", "leases")

    def __init__(self, cluster: str, shard: int) -> None:
        self._tag = tag = f"{{dg:{cluster}:{shard}}}"
        self.history = f"{tag}:M"
        self.leases = f"{tag}:L"
        self.head = [self.history, self.leases]
        self._records = f"{tag}:A:".encode()
        self._index = f"{tag}:I:"
        self._states = f"{tag}:S:"
        self.entries = f"{tag}:X"
        """The entries of all indexes."""
        self.complete = f"{tag}:N"
        """The indexes that are complete."""

    def record(self, key: str) -> bytes:
        """Return a record's key as bytes, which saves redis-py from encoding hundreds of keys per batch."""
        return self._records + key.encode()

    def index(self, member: str) -> str:
        return self._index + member

    def state(self, key: str) -> str:
        return self._states + key

    def map(self, name: str, key: str) -> tuple[str, str]:
        """Return the keys of a map: the hash of entries and the sorted set of their keys."""
        return f"{self._tag}:E:{name}:{key}", f"{self._tag}:O:{name}:{key}"


def layout_key(cluster: str) -> str:
    """The key with the number of shards. It belongs to no shard, so it has no hash tag."""
    return f"dg:{cluster}:cfg"
