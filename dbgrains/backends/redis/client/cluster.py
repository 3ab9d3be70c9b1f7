"""Runs scripts on a Redis Cluster.

All keys of a shard are in one slot, so a script runs on one node. Each node has its own client, connections and circuit
breaker, so a failing node affects only its own shards.

A background task refreshes the slot map every few seconds and after each redirection or failure. Redirections are
followed. Failed commands are not retried, because only the caller knows whether that is safe.

A node's view may be stale, so the owner with the higher configuration epoch wins (`SlotMap`). docs/design/redis.md
covers clusters whose epochs are reset.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any, Final

from redis import exceptions as redis_errors
from redis.crc import key_slot

from dbgrains.backends.redis.client.client import START_ATTEMPTS, Check, RedisClient, as_text
from dbgrains.backends.redis.client.command_queue import Command, own_reply
from dbgrains.backends.redis.client.refresher import AGREED_FOR_S, Refresher
from dbgrains.backends.redis.client.script import Script, ignoring_last_key, with_marker
from dbgrains.backends.redis.client.url import ClusterNodes
from dbgrains.errors import StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.logs.logger import get_logger

SLOTS: Final = 16384

REDIRECTIONS_MAX: Final = 4

_REFRESH_EVERY_S: Final = 5.0

_QUERY_GROUP_SIZE: Final = 8

_ACL_RETRY_S: Final = 60.0
"""Delay before retrying a command that the ACL denied. Each attempt adds a line to the server's ACL log."""

_KNOWN_RESPONSES_MAX: Final = 64

type Address = tuple[str, int]

NO_ENDPOINTS: Final[Mapping[str, Address]] = frozendict()

NAMELESS: Final = "?"
"""The host reported for a node that should be reached by hostname but has none."""

log = get_logger(__name__)


class ClusterClient:
    """The ScriptClient of a Redis Cluster."""

    def __init__(self, nodes: ClusterNodes, *, timeout_s: float, needed: str, connections: int = 2) -> None:
        self._deployment = nodes
        self._timeout_s = timeout_s
        self._needed = needed
        self._connections = connections
        self._seeds = [(seed.host, seed.port) for seed in nodes.seeds]
        self._slots = SlotMap()
        self._outdated_since: float | None = None
        """Time since which no node has confirmed the slot map."""
        self._endpoints_again_at = 0.0
        self._clients: dict[Address, RedisClient] = {}
        self._check: Check | None = None
        self._checked: set[Address] = set()
        self._refresher = Refresher(self._refresh, every_s=_REFRESH_EVERY_S, where=str(nodes))

    def start(self) -> None:
        self._refresher.start()

    async def stop(self) -> None:
        await self._refresher.stop()
        clients, self._clients = self._clients, {}
        await asyncio.gather(*(client.stop() for client in clients.values()))

    async def connect(self, check: Check) -> None:
        """Read the map of slots and check all primaries. Primaries that are found later are checked then."""
        for attempt in range(1, START_ATTEMPTS + 1):
            error = await self._read_map()
            if not self._slots.unserved:
                break
            if attempt == START_ATTEMPTS or isinstance(error, StorageConfigError):
                raise error or StorageUnavailableError(
                    f"redis: no node serves {self._slots.unserved} slots of {self._deployment} "
                    f"(attempt {attempt}/{START_ATTEMPTS})"
                )
            await asyncio.sleep(self._timeout_s / 2)
        owners = self._slots.owners()
        await asyncio.gather(*(self._client(address).connect(check) for address in owners))
        self._checked |= owners
        self._check = check

    async def run(
        self,
        script: Script,
        keys: Sequence[str | bytes],
        arguments: Sequence[str | bytes | int] = (),
        *,
        weight: int = 1,
        lease: bool = False,
        background: bool = False,
    ) -> Any:
        """The script's reply, from the node that serves its keys."""
        script, keys = _guard_against_migration(script, keys)

        def command(client: RedisClient, asking: bool) -> Command:
            return client.script_command(script, keys, arguments, weight=weight, asking=asking)

        client, reply = await self._ask(_slot(keys[0]), command, lease=lease, background=background)
        if isinstance(reply, Exception):
            raise client.translated(reply) from reply
        return reply

    async def run_confirmed(
        self, script: Script, keys: Sequence[str | bytes], arguments: Sequence[str | bytes | int] = (), weight: int = 1
    ) -> Any:
        """The script's reply, once a replica of its node has confirmed it."""
        # The marker key does not exist when the script starts, so `_guard_against_migration` is not needed.
        script, keys = with_marker(script, keys)

        def command(client: RedisClient, asking: bool) -> Command:
            return client.script_command(script, keys, arguments, weight=weight, asking=asking)

        client, reply = await self._ask(_slot(keys[0]), command, confirmed=True)
        return client.confirmation(reply)

    async def command(self, *words: str | bytes | int, lease: bool = False, background: bool = False) -> Any:
        """The reply to a plain command whose second word is its key."""

        def command(client: RedisClient, asking: bool) -> Command:
            return Command(words, asking=asking)

        client, reply = await self._ask(_slot(words[1]), command, lease=lease, background=background)
        if isinstance(reply, Exception):
            raise client.translated(reply) from reply
        return reply

    def primaries(self) -> Sequence[RedisClient]:
        return [self._client(address) for address in self._slots.owners()]

    async def _ask(
        self,
        slot: int,
        command: Callable[[RedisClient, bool], Command],
        *,
        lease: bool = False,
        confirmed: bool = False,
        background: bool = False,
    ) -> tuple[RedisClient, Any]:
        """Run a command on the node of the slot; returns that node's client and the reply.

        Redirections are followed; any other error reply is returned.
        """
        owner = self._slots.owner(slot)
        if owner is None:
            self._refresher.refresh_soon()
            raise StorageUnavailableError(f"redis: no node is known to serve slot {slot} of {self._deployment}")
        client, asking = self._client(owner), False
        for _ in range(REDIRECTIONS_MAX):
            try:
                reply = await client.exchange(
                    command(client, asking), lease=lease, confirmed=confirmed, background=background
                )
            except StorageUnavailableError:
                self._refresher.refresh_soon()
                raise
            verdict = own_reply(reply)
            if not isinstance(verdict, Exception):
                return client, reply
            if not isinstance(verdict, redis_errors.AskError):
                if isinstance(verdict, redis_errors.ClusterDownError | redis_errors.ReadOnlyError):
                    self._refresher.refresh_soon()
                return client, reply
            if verdict.host == NAMELESS:
                self._refresher.refresh_soon()
                raise StorageUnavailableError(f"redis: slot {slot} has moved to a node without a name: {verdict}")
            address = (verdict.host or client.target.host, verdict.port)
            # In redis-py, MovedError is a subclass of AskError. MOVED is permanent, and ASK applies to one command.
            asking = not isinstance(verdict, redis_errors.MovedError)
            if not asking:
                self._slots.redirected(slot, address)
                self._refresher.refresh_soon()
            client = self._client(address)
        raise StorageUnavailableError(
            f"redis: slot {slot} of {self._deployment} was redirected {REDIRECTIONS_MAX} times"
        )

    def _client(self, address: Address) -> RedisClient:
        client = self._clients.get(address)
        if client is None:
            client = self._clients[address] = RedisClient(
                self._deployment.at(*address),
                timeout_s=self._timeout_s,
                needed=self._needed,
                connections=self._connections,
                in_cluster=True,
            )
            client.start()
        return client

    # --- slot map ---

    async def _refresh(self) -> str:
        error = await self._read_map()
        await self._update_clients()
        return "" if error is None else f"the map of the Redis Cluster is not refreshed: {error}"

    async def _read_map(self) -> StorageError | None:
        """Refresh the slot map. Return the last error if no node responds.

        Query nodes until one is neither partitioned nor behind the known map. If there is none, the cluster may have
        been recreated, and the other replies are adopted after a delay. Partitioned nodes are used only while some
        slots have no known owner.
        """
        last_error: StorageError | None = None
        outdated: list[list[Primary]] = []
        partitioned: list[list[Primary]] = []
        for group in self._query_order():
            for response in await asyncio.gather(*map(self._ask_node, group)):
                if isinstance(response, StorageError):
                    last_error = response
                    continue
                if not reaches_majority(response):
                    partitioned.append(response)
                elif self._slots.learn(response):  # merged into the map, and not behind it
                    self._outdated_since = None
                    return None
                else:
                    outdated.append(response)
        if outdated:
            self._replace_map(outdated)
        elif self._slots.unserved:
            for response in partitioned:
                self._slots.learn(response)
        return None if outdated or partitioned else last_error

    def _replace_map(self, responses: list[list[Primary]]) -> None:
        """Replace the map once no node has confirmed it for a while."""
        now = asyncio.get_running_loop().time()
        if self._outdated_since is None:
            self._outdated_since = now
        if now < self._outdated_since + AGREED_FOR_S:
            return
        self._outdated_since = None
        self._slots = SlotMap()
        for response in responses:
            self._slots.learn(response)
        log.warning("the redis cluster was recreated: its epochs were reset", servers=str(self._deployment))

    async def _ask_node(self, address: Address) -> list[Primary] | StorageError:
        client = self._client(address)
        try:
            nodes, endpoints = await asyncio.gather(
                client.command("CLUSTER", "NODES", lease=True), self._endpoints(client, address)
            )
            return primaries_of(as_text(nodes), address, endpoints)
        except StorageConfigError as error:
            return _not_a_cluster(client) if "cluster support disabled" in str(error) else error
        except StorageError as error:
            return error

    async def _endpoints(self, client: RedisClient, address: Address) -> Mapping[str, Address]:
        """Return the preferred endpoint of each node. Empty if CLUSTER SLOTS is denied, as in older ACL rules."""
        now = asyncio.get_running_loop().time()
        if now < self._endpoints_again_at:
            return NO_ENDPOINTS
        try:
            return endpoints_of(await client.command("CLUSTER", "SLOTS", lease=True), address)
        except StorageUnavailableError:  # a refused login is also a StorageConfigError
            raise
        except StorageConfigError as error:
            if self._endpoints_again_at == 0.0:
                log.info("redis nodes are reached by their addresses, not by their names", error=str(error))
            self._endpoints_again_at = now + _ACL_RETRY_S
            return NO_ENDPOINTS

    def _query_order(self) -> Iterator[Sequence[Address]]:
        """Yield the nodes to query: first a single node, which usually suffices, then groups.

        Unresponsive nodes come last. The seed nodes are always included, in case all others are gone.
        """
        known = dict.fromkeys([*self._clients, *self._seeds])
        order = sorted(known, key=lambda address: address in self._clients and self._clients[address].is_unavailable)
        yield order[:1]
        for begin in range(1, len(order), _QUERY_GROUP_SIZE):
            yield order[begin : begin + _QUERY_GROUP_SIZE]

    async def _update_clients(self) -> None:
        """Check new nodes, and close the clients of nodes without slots."""
        owners = self._slots.owners()
        for address in owners - self._checked:
            self._checked.add(address)
            self._refresher.spawn(self._inspect(address), name="redis check of a new node")
        for address in self._clients.keys() - owners - set(self._seeds):
            self._checked.discard(address)
            await self._clients.pop(address).stop()

    async def _inspect(self, address: Address) -> None:
        """Check a newly found node, and log the result. If that is not possible yet, mark it as unchecked again."""
        check, client = self._check, self._client(address)
        if check is None:
            self._checked.discard(address)
            return
        try:
            await check(client)
        except StorageUnavailableError:
            self._checked.discard(address)
        except StorageError as error:
            log.error("a redis node is not usable for leases", server=str(client.target), error=str(error))
        else:
            log.info("another redis node serves slots now", server=str(client.target))


class SlotMap:
    """The owner of each slot, merged from the replies of several nodes.

    An owner with a higher configuration epoch replaces one with a lower epoch, never the reverse. Only a redirection is
    accepted without an epoch, because a node is authoritative about the slots that it has given up.

    A cluster that is recreated under the same names restarts its epochs, so no node confirms this map. `ClusterClient`
    then starts a new one.
    """

    def __init__(self) -> None:
        self._owners: list[Address | None] = [None] * SLOTS
        self._epochs = [-1] * SLOTS
        self._known_responses: dict[frozenset[Primary], bool] = {}
        """Cached results of `learn` since the last change. A merge takes milliseconds, and outages trigger many."""
        self._all_owners: frozenset[Address] | None = None

    def owner(self, slot: int) -> Address | None:
        return self._owners[slot]

    def learn(self, primaries: Sequence[Primary]) -> bool:
        """Merge the entries that are not older than the map. Return True if none was older."""
        response = frozenset(primaries)
        if response not in self._known_responses:
            is_current = self._take_over(response)
            if len(self._known_responses) >= _KNOWN_RESPONSES_MAX:
                self._known_responses.clear()
            self._known_responses[response] = is_current
        return self._known_responses[response]

    def redirected(self, slot: int, address: Address) -> None:
        """Apply a MOVED redirection."""
        self._owners[slot] = address
        self._epochs[slot] = -1
        self._changed()

    def owners(self) -> Set[Address]:
        if self._all_owners is None:
            self._all_owners = frozenset(owner for owner in self._owners if owner is not None)
        return self._all_owners

    @property
    def unserved(self) -> int:
        return self._owners.count(None)

    def _take_over(self, primaries: Iterable[Primary]) -> bool:
        """Assign each slot to its reported primary, unless the map has a newer epoch. True if it never had."""
        is_current = True
        changes = 0
        for primary in primaries:
            for first, last in primary.ranges:
                for slot in range(first, last + 1):
                    if primary.epoch < self._epochs[slot]:
                        is_current = False
                    elif self._epochs[slot] != primary.epoch or self._owners[slot] != primary.address:
                        self._owners[slot] = primary.address
                        self._epochs[slot] = primary.epoch
                        changes += 1
        if changes:
            self._changed()
        return is_current

    def _changed(self) -> None:
        self._known_responses.clear()
        self._all_owners = None


@dataclass(frozen=True, slots=True)
class Primary:
    """A primary, as `CLUSTER NODES` of some node lists it."""

    address: Address
    epoch: int
    ranges: tuple[tuple[int, int], ...]
    is_failing: bool = False
    """True if the node that listed it can't reach it."""


def primaries_of(text: str, asked: Address, endpoints: Mapping[str, Address] = NO_ENDPOINTS) -> list[Primary]:
    """The primaries with slots, as listed by the node at `asked`. `endpoints` override their addresses."""
    found = []
    for line in text.splitlines():
        words = line.split()
        if len(words) < 8:
            continue
        node_id, location, flag_list, _primary, _ping, _pong, epoch, _link, *slots = words
        flags = flag_list.split(",")
        if "noaddr" in flags or "master" not in flags:
            continue
        host, port = _address(location)
        ranges = tuple(_range(word) for word in slots if not word.startswith("["))  # brackets describe a migration
        if ranges:
            address = endpoints.get(node_id, (host or asked[0], port))
            found.append(Primary(address, int(epoch), ranges, is_failing="fail" in flags or "fail?" in flags))
    return found


def reaches_majority(primaries: Sequence[Primary]) -> bool:
    """Return True if the reporting node reaches a majority of the primaries, so that its view is current."""
    return 2 * sum(primary.is_failing for primary in primaries) < len(primaries)


def endpoints_of(slots: Any, asked: Address) -> dict[str, Address]:
    """Return each node's endpoint by node ID, from the reply to `CLUSTER SLOTS`.

    The reply has an IP address or a hostname, as configured. An empty host means the queried node. Nodes that lack a
    required hostname are omitted.
    """
    found: dict[str, Address] = {}
    for _, _, *nodes in slots:
        for host, port, id, *_ in nodes:
            name = as_text(host) if host else asked[0]
            if name != NAMELESS:
                found[as_text(id)] = (name, int(port))
    return found


def _address(word: str) -> Address:
    """Host and port of `host:port@busport,hostname`. The host may be empty, or an IPv6 address with colons."""
    host, _, port = word.partition("@")[0].rpartition(":")
    return host, int(port)


def _range(word: str) -> tuple[int, int]:
    first, dash, last = word.partition("-")
    return int(first), int(last if dash else first)


def _slot(key: str | bytes | int) -> int:
    raw = key if isinstance(key, bytes) else str(key).encode()
    return int(key_slot(raw))


def _guard_against_migration(script: Script, keys: Sequence[str | bytes]) -> tuple[Script, Sequence[str | bytes]]:
    """Add a nonexistent key to a script that may delete a key, so that Redis rejects it during a slot migration.

    Otherwise Redis starts the script while all keys are present, mistakes the deleted key for a migrated one, and
    aborts the script halfway without a rollback.
    """
    if not 0 < script.empties_from <= len(keys):
        return script, keys
    tag = as_text(keys[0]).partition("}")[0]
    return ignoring_last_key(script), [*keys, f"{tag}}}:never"]


def _not_a_cluster(client: RedisClient) -> StorageConfigError:
    return StorageConfigError(f"redis: {client.target} is not a node of a Redis Cluster; use redis://host:port for it")
