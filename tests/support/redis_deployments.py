"""Real Redis deployments for tests: a primary with replicas and Sentinels, and a Redis Cluster.

    with SentinelServers() as servers:
        storage = RedisIdentityStorage(servers.url)
        primary = servers.primary()
        primary.kill()
        servers.wait_for_promotion(primary)

They are built from `redis_server.RedisServer`, so their methods block and they clean up after themselves. `binary` is
the executable of all servers, by default the embedded Valkey.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from dbgrains.testing.redis_server import (
    Options,
    RedisServer,
    RedisServerError,
    ServerContext,
    embedded_binary,
    free_port,
)

SLOTS: Final = 16384
_POLL_S: Final = 0.02


class _Servers(ServerContext):
    """A group of servers. Subclasses start them in `_start`, and `close` kills them."""

    def __init__(self, binary: str | Path | None) -> None:
        self._binary = binary if binary is not None else embedded_binary()
        self._started: list[RedisServer] = []

    def start(self) -> None:
        try:
            self._start()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Kill all servers, including paused ones."""
        for server in self._started:
            server.close()
        self._started.clear()

    def _start(self) -> None:
        raise NotImplementedError

    def _launch(self, server: RedisServer) -> RedisServer:
        self._started.append(server)
        server.start()
        return server


class SentinelServers(_Servers):
    """A primary with the service name `name`, its replicas, and Sentinels that fail over after `down_after_s`."""

    def __init__(
        self,
        *,
        name: str = "shop",
        replicas: int = 1,
        sentinels: int = 3,
        down_after_s: float = 0.5,
        options: Options | None = None,
        binary: str | Path | None = None,
    ) -> None:
        super().__init__(binary)
        self.name = name
        self.servers: list[RedisServer] = []
        """The initial primary, followed by its replicas."""
        self.sentinels: list[RedisServer] = []
        self._counts = (replicas, sentinels)
        self._down_after_ms = round(down_after_s * 1000)
        self._options = dict(options or {})

    @property
    def url(self) -> str:
        """The URL for `RedisIdentityStorage` and `RedisProvider`."""
        hosts = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in self.sentinels)
        return f"redis+sentinel://{hosts}/{self.name}"

    def primary(self) -> RedisServer:
        """Return the current primary, according to the Sentinel with the highest config epoch."""
        seen = [self._epoch_and_primary_port(sentinel) for sentinel in self.sentinels if sentinel.is_running]
        _, port = max(seen)
        return next(server for server in self.servers if server.port == port)

    def cut_replication(self) -> None:
        """Stop replication, so that the replicas miss all further writes to the current primary.

        Pausing a replica is not enough, because the writes would be buffered in its socket.
        """
        primary = self.primary()
        primary.reply_to("ACL", "SETUSER", "default", "-psync", "-sync")
        primary.reply_to("CLIENT", "KILL", "TYPE", "replica")

    def split(self) -> RedisServer:
        """Cause a split brain: promote a replica while the old primary still accepts writes. Return the old primary.

        This models a primary that some clients can reach, but its replicas and Sentinels cannot.
        """
        before = self.primary()
        self.cut_replication()
        before.reply_to("ACL", "SETUSER", "default", "-replicaof", "-slaveof")
        self.sentinels[0].reply_to("SENTINEL", "FAILOVER", self.name)
        self.wait_for_promotion(before)
        return before

    def wait_for_promotion(self, before: RedisServer, timeout_s: float = 20.0) -> RedisServer:
        """Wait until the Sentinels have promoted a server other than `before`, and return it."""

        def promoted() -> bool:
            found = self.primary()
            return found is not before and "role:master" in found.reply_to("INFO", "replication")

        _until(promoted, timeout_s, "no replica was promoted")
        return self.primary()

    def take_back(self, server: RedisServer, timeout_s: float = 30.0) -> None:
        """Restart a former primary as a replica, and wait until the Sentinels consider it eligible for promotion."""
        server.start()
        server.reply_to("REPLICAOF", "127.0.0.1", str(self.primary().port))
        _until(lambda: all(map(self._sees_replicas, self.sentinels)), timeout_s, "no replica again")

    def _sees_replicas(self, sentinel: RedisServer) -> bool:
        seen = [
            dict(zip(one[::2], one[1::2], strict=True)) for one in sentinel.reply_to("SENTINEL", "REPLICAS", self.name)
        ]
        return all(one["flags"] == "slave" and one["master-link-status"] == "ok" for one in seen)

    def _epoch_and_primary_port(self, sentinel: RedisServer) -> tuple[int, int]:
        # Until a failover ends, its leader's SENTINEL MASTER pairs the new epoch with the old primary's port.
        epoch = _fields(sentinel, "SENTINEL", "MASTER", self.name)["config-epoch"]
        _, port = sentinel.reply_to("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name)
        return int(epoch), int(port)

    def _start(self) -> None:
        replicas, sentinels = self._counts
        primary = self._launch(RedisServer(self._binary, options=self._options))
        self.servers.append(primary)
        for _ in range(replicas):
            options = {**self._options, "replicaof": f"127.0.0.1 {primary.port}"}
            self.servers.append(self._launch(RedisServer(self._binary, options=options)))
        for replica in self.servers[1:]:
            _until(partial(_is_linked, replica), 10, "no replication")
        for _ in range(sentinels):
            options = {
                "sentinel": [
                    f"monitor {self.name} 127.0.0.1 {primary.port} {sentinels // 2 + 1}",
                    f"down-after-milliseconds {self.name} {self._down_after_ms}",
                    f"failover-timeout {self.name} {max(4 * self._down_after_ms, 2000)}",
                    f"parallel-syncs {self.name} 1",
                ]
            }
            self.sentinels.append(self._launch(_Sentinel(self._binary, options=options)))
        for sentinel in self.sentinels:
            _until(partial(self._knows_all, sentinel), 15, "the sentinels do not know each other")

    def _knows_all(self, sentinel: RedisServer) -> bool:
        fields = _fields(sentinel, "SENTINEL", "MASTER", self.name)
        replicas, sentinels = self._counts
        return int(fields["num-slaves"]) == replicas and int(fields["num-other-sentinels"]) == sentinels - 1


class ClusterServers(_Servers):
    """A Redis Cluster with `primaries` shards of `replicas` replicas each. Nodes fail over after `node_timeout_s`."""

    def __init__(
        self,
        *,
        primaries: int = 3,
        replicas: int = 0,
        node_timeout_s: float = 1.0,
        options: Options | None = None,
        binary: str | Path | None = None,
    ) -> None:
        super().__init__(binary)
        self.servers: list[RedisServer] = []
        """The initial primaries, followed by their replicas."""
        self._counts = (primaries, replicas)
        self._options = {
            "cluster-enabled": "yes",
            "cluster-node-timeout": round(node_timeout_s * 1000),
            "cluster-require-full-coverage": "no",
            "repl-diskless-sync-delay": 0,
            **(options or {}),
        }

    @property
    def url(self) -> str:
        """The URL for `RedisIdentityStorage` and `RedisProvider`."""
        primaries, _ = self._counts
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in self.servers[:primaries])
        return f"redis+cluster://{hosts}"

    def server_of(self, slot: int) -> RedisServer:
        """Return the primary of a slot, according to the first running node."""
        for server in self.servers:
            if not server.is_running:
                continue
            for line in server.reply_to("CLUSTER", "NODES").splitlines():
                # Each line is: ID, host:port@bus-port, flags, five other fields, and the node's slot ranges.
                words = line.split()
                address, flags, slot_ranges = words[1], words[2], words[8:]
                is_live_primary = "master" in flags and "fail" not in flags
                if is_live_primary and any(slot in _slots(word) for word in slot_ranges):
                    port = int(address.partition("@")[0].rpartition(":")[2])
                    return next(one for one in self.servers if one.port == port)
        raise RedisServerError(f"no node serves slot {slot}")

    def wait_for_promotion(self, slot: int, before: RedisServer, timeout_s: float = 20.0) -> RedisServer:
        """Wait until a server other than `before` serves the slot, and return it."""

        def promoted() -> bool:
            try:
                return self.server_of(slot) is not before
            except RedisServerError:
                return False

        _until(promoted, timeout_s, "no replica was promoted")
        return self.server_of(slot)

    def move_slot(self, slot: int, target: RedisServer) -> None:
        """Migrate a slot and its keys to another primary online, as resharding does."""
        source = self.server_of(slot)
        source_id, target_id = _id(source), _id(target)
        target.reply_to("CLUSTER", "SETSLOT", str(slot), "IMPORTING", source_id)
        source.reply_to("CLUSTER", "SETSLOT", str(slot), "MIGRATING", target_id)
        while keys := source.reply_to("CLUSTER", "GETKEYSINSLOT", str(slot), "100"):
            reply = source.reply_to("MIGRATE", "127.0.0.1", str(target.port), "", "0", "5000", "KEYS", *keys)
            if reply != "OK":
                raise RedisServerError(f"keys of slot {slot} do not move: {reply}")
        for server in (target, source):
            server.reply_to("CLUSTER", "SETSLOT", str(slot), "NODE", target_id)

    def make_anew(self, primaries: Sequence[RedisServer]) -> None:
        """Flush and reset these servers, and form a new cluster from them. Its config epochs restart at 1."""
        for server in primaries:
            server.reply_to("FLUSHALL")
            server.reply_to("CLUSTER", "RESET", "HARD")
        _form_cluster(primaries, len(primaries))

    def _start(self) -> None:
        primaries, replicas = self._counts
        for _ in range(primaries * (1 + replicas)):
            self.servers.append(self._launch(RedisServer(self._binary, options={**self._options, **_bus_port()})))
        _form_cluster(self.servers, primaries)


class _Sentinel(RedisServer):
    def _arguments(self) -> list[str]:
        return ["--sentinel"]

    def _configuration(self) -> list[str]:
        ours = ("bind", "port", "dir", "daemonize", "sentinel")
        return [line for line in super()._configuration() if line.split(" ", 1)[0] in ours]


def _fields(server: RedisServer, *words: str) -> dict[str, str]:
    items = server.reply_to(*words)
    return dict(zip(items[::2], items[1::2], strict=True))


def _until(condition: Callable[[], bool], timeout_s: float, what: str) -> None:
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if condition():
                return
        except OSError, KeyError, ValueError:
            pass
        if time.monotonic() > deadline:
            raise RedisServerError(f"{what} within {timeout_s:g} s")
        time.sleep(_POLL_S)


def _form_cluster(servers: Sequence[RedisServer], primaries: int) -> None:
    """Divide the slots among the first `primaries` servers, and make the others their replicas."""
    first, *others = servers
    share = SLOTS // primaries
    for number, server in enumerate(servers):
        server.reply_to("CLUSTER", "SET-CONFIG-EPOCH", str(number + 1))
        if number < primaries:
            last = SLOTS - 1 if number == primaries - 1 else (number + 1) * share - 1
            server.reply_to("CLUSTER", "ADDSLOTSRANGE", str(number * share), str(last))
    for server in others:
        first.reply_to("CLUSTER", "MEET", "127.0.0.1", str(server.port), str(server.options["cluster-port"]))
    for server in servers:
        _until(partial(_knows_all_nodes, server, len(servers)), 20, "the nodes do not know each other")
    for number, replica in enumerate(servers[primaries:]):
        replica.reply_to("CLUSTER", "REPLICATE", _id(servers[number % primaries]))
    for server in servers:
        _until(partial(_is_healthy, server, len(servers) - primaries), 20, "the cluster does not get ready")


def _bus_port() -> dict[str, int]:
    """Choose a cluster bus port. The default, the data port plus 10,000, may be out of range."""
    return {"cluster-port": free_port()}


def _id(server: RedisServer) -> str:
    return str(server.reply_to("CLUSTER", "MYID"))


def _knows_all_nodes(server: RedisServer, count: int) -> bool:
    lines = server.reply_to("CLUSTER", "NODES").splitlines()
    return len(lines) == count and all("handshake" not in line and "connected" in line for line in lines)


def _is_healthy(server: RedisServer, replicas: int) -> bool:
    lines = server.reply_to("CLUSTER", "NODES").splitlines()
    slaves = sum("slave" in line for line in lines)
    is_replica = any("myself,slave" in line for line in lines)
    is_linked = not is_replica or _is_linked(server)
    return "cluster_state:ok" in server.reply_to("CLUSTER", "INFO") and slaves == replicas and is_linked


def _is_linked(replica: RedisServer) -> bool:
    return "master_link_status:up" in replica.reply_to("INFO", "replication")


def _slots(word: str) -> range:
    """Parse a slot or slot range of CLUSTER NODES. An entry in brackets describes a migration, not ownership."""
    if word.startswith("["):
        return range(0)
    first, dash, last = word.partition("-")
    return range(int(first), int(last if dash else first) + 1)
