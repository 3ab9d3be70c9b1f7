"""The member list of `RedisProvider` in virtual time: the provider and its Lua scripts as they ship, on the simulated
database.

So the list is exposed to that database's faults: it restarts from an older snapshot, is flushed, fails over while the
old primary serves on, and its clock jumps.

    replace(storm, stage=replace(storm.stage, registry=RedisRegistry), prepare=open_list)
"""

import asyncio
from collections.abc import Callable, Sequence, Sized
from functools import cache
from typing import Any

from dbgrains.backends.memory.database import MemoryShard
from dbgrains.backends.redis.client.script import Script
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.errors import StorageUnavailableError
from dbgrains.testing.simulation.database import SimulatedDatabase
from dbgrains.testing.simulation.simulation import NAME, Simulation
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from tests.support.lua import require_lua

FACTS = f"{{dg:{NAME}:members}}:M"


class Hashes(MemoryShard):
    """The hashes of the list, which the database copies, loses and brings back with its other data."""

    def __init__(self) -> None:
        super().__init__()
        self.by_key: dict[str, dict[str, str]] = {}

    def copy(self) -> Hashes:
        twin = Hashes()
        twin.by_key = {key: dict(fields) for key, fields in self.by_key.items()}
        return twin


def hashes(database: SimulatedDatabase) -> dict[str, dict[str, str]]:
    """The hashes that a database holds now, by their keys."""
    held = database._data.shards.setdefault((NAME, -1), Hashes())
    assert isinstance(held, Hashes)
    return held.by_key


class LuaServer:
    """Runs scripts as Redis does, with the few commands that those of the member list use."""

    def __init__(self) -> None:
        self._lua = require_lua().LuaRuntime(unpack_returned_tuples=True)
        self._functions: dict[str, Any] = {}
        self._database: Any = None
        self._redis = self._lua.table_from({"call": self._call, "pcall": self._call})

    def run(self, script: Script, database: SimulatedDatabase, keys: Sequence[str], arguments: Sequence[object]) -> Any:
        """The reply of a script, as a client gets it."""
        function = self._functions.get(script.sha)
        if function is None:
            text = f"function(redis, KEYS, ARGV) {script.text}\nend"
            function = self._functions[script.sha] = self._lua.eval(text)
        self._database = database
        return _reply(function(self._redis, self._table(keys), self._table([str(one) for one in arguments])))

    def _table(self, values: Sequence[object]) -> Any:
        return self._lua.table_from(list(values))

    def _call(self, command: str, *arguments: Any) -> Any:
        database = self._database
        match command, arguments:
            case "TIME", ():
                seconds, microseconds = divmod(database.now_us, 1_000_000)
                return self._table([str(seconds), str(microseconds)])
            case "INFO", ("replication",):
                return f"master_replid:{database.history_id}\r\nmaster_replid2:{0:040}\r\n"
            case "INFO", ("server",):
                return f"run_id:{database.history_id}\r\n"
        key, *rest = arguments
        fields = hashes(database).setdefault(key, {})
        match command:
            case "HGET":
                return fields.get(rest[0], False)
            case "HMGET":
                return self._table([fields.get(field, False) for field in rest])
            case "HGETALL":
                return self._table([text for field in fields.items() for text in field])
            case "HSET":
                fields.update(zip(rest[::2], rest[1::2], strict=True))
                return 0
            case "HDEL":
                return sum(fields.pop(field, None) is not None for field in rest)
        raise NotImplementedError(command)


def _reply(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, Sized):  # a Lua table
        return [_reply(value[number]) for number in range(1, len(value) + 1)]
    return value


lua_server: Callable[[], LuaServer] = cache(LuaServer)


class RedisRegistry:
    """Gives each process a `RedisProvider` whose scripts run on the database that the process is connected to."""

    def __init__(self, timeline: Timeline) -> None:
        require_lua()
        self.sim: Simulation | None = None
        self.is_cut_off: Callable[[SimulatedProcess], bool] = lambda process: False
        self.missed: set[str] = set()
        """Names of processes that don't reach the list, but the database."""

    def provider(self, process: SimulatedProcess) -> RedisProvider:
        """The side of a process."""
        provider = RedisProvider("redis://simulated")
        provider._redis = SimulatedAccess(self, process)  # type: ignore[assignment]
        return provider

    def database_of(self, process: SimulatedProcess) -> SimulatedDatabase:
        """The server that a process is connected to: the old one for a while after a fail-over."""
        assert self.sim is not None
        member = self.sim.member(process.name)
        return self.sim.primary if member is None else member.storage.database


class SimulatedAccess:
    """Plays `RedisAccess` and the client that it makes."""

    deployment = "simulated"

    def __init__(self, registry: RedisRegistry, process: SimulatedProcess) -> None:
        self.client: SimulatedAccess | None = None
        self._registry = registry
        self._process = process
        self._timeout_s = 0.0

    async def open(self, cluster: str, *, timeout_s: float, reads_only: bool = False) -> SimulatedAccess:
        self.client, self._timeout_s = self, timeout_s
        return self

    async def close(self) -> None:
        self.client = None

    async def run(self, script: Script, keys: Sequence[str], arguments: Sequence[object] = (), *, lease: bool) -> Any:
        if self._process.name in self._registry.missed:
            await asyncio.sleep(self._timeout_s)
            raise StorageUnavailableError("no answer")
        database = self._registry.database_of(self._process)
        return await database.perform(
            "members", lambda: lua_server().run(script, database, keys, arguments), self._timeout_s
        )


def open_list(sim: Simulation) -> None:
    """Connect the registry, and let its list have been in use for long."""
    assert isinstance(sim.registry, RedisRegistry)
    sim.registry.sim = sim
    database, id = sim.primary, sim.primary.history_id
    lease = sim.stage.config.lease
    opened_us = database.now_us - round(lease.quarantine_s * 1_000_000)
    hashes(database)[FACTS] = {
        "gen": str(opened_us), "last": str(database.now_us), "view": str(opened_us // 1000), "list": "",
        "rid": id, "run": f"{id} {id}",
    }  # fmt: skip
