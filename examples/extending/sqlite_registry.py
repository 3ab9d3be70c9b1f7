"""Discovery through a SQLite file, for the processes of one host.

    Cluster(..., provider=RegistryProvider(SqliteRegistry("members.sqlite")))

A `Registry` only reads entries and replaces them by compare-and-swap. `RegistryProvider` does the rest.
"""

import sqlite3
import uuid

from dbgrains import StorageUnavailableError
from dbgrains.backends.discovery.kv_rules import Entry


class SqliteRegistry:
    def __init__(self, path: str) -> None:
        self.path = path

    async def open(self, cluster: str, timeout_s: float) -> None:
        self.cluster = cluster
        self.file = sqlite3.connect(self.path, timeout=timeout_s, isolation_level=None)
        self.run("pragma synchronous = off")  # members re-register if the file is lost
        self.run("create table if not exists entries (cluster, name, version, data, primary key (cluster, name))")

    async def close(self) -> None:
        self.file.close()

    async def read(self) -> dict[str, Entry]:
        rows = self.run("select name, version, data from entries where cluster = ?", self.cluster)
        return {name: Entry(version, data) for name, version, data in rows.fetchall()}

    async def write(self, name: str, data: bytes, version: str) -> str:
        new = uuid.uuid4().hex  # never reuse a version, even after a deletion
        if version:
            change = "update entries set version = ?, data = ? where cluster = ? and name = ? and version = ?"
            done = self.run(change, new, data, self.cluster, name, version)
        else:
            done = self.run("insert or ignore into entries values (?, ?, ?, ?)", self.cluster, name, new, data)
        return new if done.rowcount else ""

    async def delete(self, name: str, version: str) -> bool:
        where = "cluster = ? and name = ? and version = ?"
        return self.run(f"delete from entries where {where}", self.cluster, name, version).rowcount > 0

    def run(self, command: str, *values: object) -> sqlite3.Cursor:
        try:
            return self.file.execute(command, values)  # blocks briefly; use an async client for a server
        except sqlite3.Error as error:
            raise StorageUnavailableError(f"{self.path}: {error}") from error
