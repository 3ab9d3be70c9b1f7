"""The removal of a dead member with very many records: how long it keeps Redis busy, and what stays behind."""

import re
from dataclasses import dataclass
from pathlib import Path

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.lookups.db.storage import Claimed, LeaseTerms, SweepCode
from dbgrains.testing.redis_server import RedisServer

DEAD = "dead.01K9ZZZZZZZZZZZZZZZZZZZZZZ"
TERMS = LeaseTerms(ttl_s=3600, gap_s=3600, quarantine_s=0)
_INDEX = f"{{dg:removal:0}}:I:{DEAD}"
_PART = 5_000


@dataclass(frozen=True)
class Removal:
    """What was seen."""

    longest_ms: float
    """Processor time that 999 of 1,000 commands kept to: the system may interrupt any of them."""
    swept: int
    left: list[str]
    """Keys that are still there."""
    largest_batch: int
    """The most records that one command deleted, or was asked to scan."""
    commands: set[str]
    """The names of the commands that the server ran during the sweep, including those of scripts."""


async def remove(server: RedisServer, records: int, *, shrunk_from: int = 0) -> Removal:
    """Give a member so many records, have it die, and sweep. `shrunk_from`: its index once had so many entries."""
    server.reply_to("FLUSHALL")
    storage = RedisIdentityStorage(server.url)
    await storage.start("removal", TERMS, operation_timeout_s=30)
    try:
        generation = (await storage.join(0, DEAD, "n", "127.0.0.1:50000", 0)).generation
        for start in range(0, shrunk_from, _PART):
            server.reply_to("SADD", _INDEX, *(f"k/gone-{n}" for n in range(start, min(start + _PART, shrunk_from))))
        for start in range(0, records, storage.batch_max):
            batch = [(f"k/{n}", n + 1) for n in range(start, min(start + storage.batch_max, records))]
            replies = await storage.claim(0, DEAD, "n", batch, generation=generation)
            assert all(isinstance(reply, Claimed) for reply in replies)
        for start in range(0, shrunk_from, _PART):
            server.reply_to("SREM", _INDEX, *(f"k/gone-{n}" for n in range(start, min(start + _PART, shrunk_from))))
        await storage.retire(0, DEAD, "n")
        assert await storage.expired_members(0, 0.0) == [DEAD]
        server.reply_to("CONFIG", "SET", "slowlog-log-slower-than", "0")
        server.reply_to("CONFIG", "RESETSTAT")
        swept, largest_batch, used_ms = 0, 0, list[float]()
        while True:
            server.reply_to("SLOWLOG", "RESET")
            before_ms = _processor_ms(server)
            reply = await storage.sweep(0, DEAD, 0.0)
            cpu_ms = _processor_ms(server) - before_ms
            log = server.reply_to("SLOWLOG", "GET", "128")  # its durations include the time spent waiting for a CPU
            used_ms.append(min(cpu_ms, max(duration_us for _, _, duration_us, *_ in log) / 1000))
            scanned = [int(words[-1]) for _, _, _, words, *_ in log if words[0] == "SSCAN"]
            largest_batch = max(largest_batch, reply.deleted, *scanned)
            assert reply.code is SweepCode.DONE
            swept += reply.deleted
            if reply.left == 0:
                break
    finally:
        await storage.stop()
    kept = {"dg:removal:cfg", "{dg:removal:0}:M"}
    commands = set(re.findall(r"cmdstat_(\w+)", server.reply_to("INFO", "commandstats")))
    left = sorted(set(server.reply_to("KEYS", "*")) - kept)
    return Removal(sorted(used_ms)[-1 - len(used_ms) // 1000], swept, left, largest_batch, commands)


def _processor_ms(server: RedisServer) -> float:
    """CPU time of the thread that runs the commands, including its work between commands."""
    return int(Path(f"/proc/{server.pid}/schedstat").read_text(encoding="ascii").split()[0]) / 1e6
