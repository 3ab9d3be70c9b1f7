"""Reads the primary database directly, by docs/design/formats.md. Members would hide data that has only expired.

Grains are named by their decoded identities. Every method blocks.
"""

from urllib.parse import unquote

from redis import Redis

from tests.long.chaos.bank_databases import BankPostgres, BankRedis


class StoredInRedis:
    def __init__(self, servers: BankRedis, cluster: str) -> None:
        self._servers, self._cluster, self._tag = servers, cluster, f"{{dg:{cluster}:0}}"

    def primary_port(self) -> int:
        return self._servers.primary().port

    def values(self, kind: str, name: str) -> dict[str, bytes]:
        """The only `State` of a class has an empty name."""
        return self._for_each_key(f"S:{kind}/*", "HGET", f"={name}" if name else "d")

    def key_counts(self, kind: str) -> dict[str, int]:
        """The number of idempotency keys of each grain that has any."""
        return self._for_each_key(f"E:dbgrains.keys:{kind}/*", "HLEN")

    def grains(self, kind: str) -> set[str]:
        """The grains that have any state, map, job or index entry."""
        with self._connection() as redis:
            indexed = redis.zrangebylex(f"{self._tag}:X", f"[{kind}/", f"({kind}/~")
        return {*self._for_each_key(f"[SEOR]*:{kind}/*", "EXISTS"), *(unquote(one.split(b"\0")[-1]) for one in indexed)}

    def message_count(self, topic: str) -> int:
        with self._connection() as redis:
            return sum(int(batch[b"n"]) for _, batch in redis.xrange(f"{{dg:{self._cluster}:T:{topic}}}:M"))

    def _for_each_key(self, pattern: str, command: str, *arguments: str) -> dict:
        with self._connection() as redis, redis.pipeline(transaction=False) as pipeline:
            keys = list(redis.scan_iter(f"{self._tag}:{pattern}", count=2000))
            for key in keys:
                pipeline.execute_command(command, key, *arguments)
            return {_identity(key.decode()): reply for key, reply in zip(keys, pipeline.execute(), strict=True)}

    def _connection(self) -> Redis:
        return Redis(host="127.0.0.1", port=self.primary_port(), socket_timeout=None)


class StoredInPostgres:
    def __init__(self, servers: BankPostgres) -> None:
        self._servers = servers

    def primary_port(self) -> int:
        return self._servers.primary.port

    def values(self, kind: str, name: str) -> dict[str, bytes]:
        found = self._by_grain("encode(value, 'hex')", "values", kind, f"AND name = '{name}'")
        return {identity: bytes.fromhex(value) for identity, value in found.items()}

    def key_counts(self, kind: str) -> dict[str, int]:
        found = self._by_grain("count(*)", "entries", kind, "AND name = 'dbgrains.keys' GROUP BY grain")
        return {identity: int(count) for identity, count in found.items()}

    def grains(self, kind: str) -> set[str]:
        tables = ("grains", "values", "entries", "index_entries", "reminders")
        return {identity for table in tables for identity in self._by_grain("1", table, kind, "GROUP BY grain")}

    def message_count(self, topic: str) -> int:
        return int(self._servers.primary.sql(f"SELECT sum(count) FROM dbgrains_messages WHERE topic = '{topic}'") or 0)

    def _by_grain(self, column: str, table: str, kind: str, rest: str) -> dict[str, str]:
        query = f"SELECT grain, {column} FROM dbgrains_{table} WHERE starts_with(grain, '{kind}/') {rest}"
        rows = (line.split("|") for line in self._servers.primary.sql(query).splitlines())
        return {_identity(grain): value for grain, value in rows}


Stored = StoredInRedis | StoredInPostgres


def stored_in(servers: BankRedis | BankPostgres, cluster: str) -> Stored:
    return StoredInRedis(servers, cluster) if isinstance(servers, BankRedis) else StoredInPostgres(servers)


def _identity(key: str) -> str:
    return unquote(key.partition("/")[2])
