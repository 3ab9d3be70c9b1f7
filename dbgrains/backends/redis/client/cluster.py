"""ClusterClient: runs scripts on a Redis Cluster, where each slot belongs to one node.

All keys of a shard are in one slot, so a script runs on one node. Each node has a client of its own, with its own
connections and breaker: trouble with one node stops only the shards there.

A task reads the map of slots from any node that answers, every few seconds and after each redirection or failure.
Redirections are followed. A failed command is not repeated here, because only the caller knows whether that is safe.

Nodes may be behind, so their answers are compared: the larger configuration epoch of a slot's owner is the newer one
(`SlotMap`). docs/design/redis.md says what happens when epochs begin again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from redis import exceptions as redis_errors
from redis.crc import key_slot

from dbgrains.backends.redis.client.client import (
    START_ATTEMPTS,
    Check,
    Command,
    RedisClient,
    Script,
    as_text,
    ignoring_last_key,
    own_reply,
    with_marker,
)
from dbgrains.backends.redis.client.refresher import AGREED_FOR_S, Refresher
from dbgrains.backends.redis.client.url import ClusterNodes
from dbgrains.errors import StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.logger import get_logger

SLOTS: Final = 16384

REDIRECTIONS_MAX: Final = 4

_REFRESH_EVERY_S: Final = 5.0

_ASKED_TOGETHER: Final = 8

_REFUSED_FOR_S: Final = 60.0
"""Pause before a command is tried again that was not permitted: each attempt is a line in the server's ACL log."""

_KNOWN_ANSWERS_MAX: Final = 64

Address: TypeAlias = tuple[str, int]

NO_ENDPOINTS: Final[Mapping[str, Address]] = MappingProxyType({})

NAMELESS: Final = "?"
"""Host of a node that is to be reached by name and has none."""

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
        """Time since when no node confirms the map."""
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
        script, keys = _whole_or_refused(script, keys)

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
        script, keys = with_marker(script, keys)  # the marker never exists, so it also acts as in `_whole_or_refused`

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

    # --- the map ------------------------------------------------------------------------------------------

    async def _refresh(self) -> str:
        error = await self._read_map()
        await self._update_clients()
        return "" if error is None else f"the map of the Redis Cluster is not refreshed: {error}"

    async def _read_map(self) -> StorageError | None:
        """Read the map of slots; returns the last error when no node answers.

        Nodes are asked until one answers that is not cut off and is as new as the known map. When there is none, the
        cluster may have been made anew: after a while the other answers are taken over. Nodes that are cut off are
        believed only about slots without a known owner.
        """
        problem: StorageError | None = None
        others: list[list[Primary]] = []
        cut_off: list[list[Primary]] = []
        for group in self._asking_order():
            for answer in await asyncio.gather(*map(self._ask_node, group)):
                if isinstance(answer, StorageError):
                    problem = answer
                    continue
                if not reaches_most(answer):
                    cut_off.append(answer)
                elif self._slots.learn(answer):
                    self._outdated_since = None
                    return None
                else:
                    others.append(answer)
        if others:
            self._replace_map(others)
        elif self._slots.unserved:
            for answer in cut_off:
                self._slots.learn(answer)
        return None if others or cut_off else problem

    def _replace_map(self, answers: list[list[Primary]]) -> None:
        """Replace the map once no node has confirmed it for a while."""
        now = asyncio.get_running_loop().time()
        if self._outdated_since is None:
            self._outdated_since = now
        if now < self._outdated_since + AGREED_FOR_S:
            return
        self._outdated_since = None
        self._slots = SlotMap()
        for answer in answers:
            self._slots.learn(answer)
        log.warning("the redis cluster was made anew: its epochs began again", servers=str(self._deployment))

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
        """Return how nodes want to be reached.

        Empty where CLUSTER SLOTS is not permitted: the rules of older releases did not grant it.
        """
        now = asyncio.get_running_loop().time()
        if now < self._endpoints_again_at:
            return NO_ENDPOINTS
        try:
            return endpoints_of(await client.command("CLUSTER", "SLOTS", lease=True), address)
        except StorageConfigError as error:
            if self._endpoints_again_at == 0.0:
                log.info("redis nodes are reached by their addresses, not by their names", error=str(error))
            self._endpoints_again_at = now + _REFUSED_FOR_S
            return NO_ENDPOINTS

    def _asking_order(self) -> Iterator[Sequence[Address]]:
        """The nodes in the order in which they are asked: the first one alone, because it mostly answers, then groups.

        Nodes that are known not to answer come last. The nodes of the URL are always included, in case all others are
        gone.
        """
        known = dict.fromkeys([*self._clients, *self._seeds])
        order = sorted(known, key=lambda address: address in self._clients and self._clients[address].is_away)
        yield order[:1]
        for begin in range(1, len(order), _ASKED_TOGETHER):
            yield order[begin : begin + _ASKED_TOGETHER]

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
        check, client = self._check, self._client(address)
        if check is None:
            self._checked.discard(address)
            return
        try:
            await check(client)
        except StorageUnavailableError:
            self._checked.discard(address)
        except StorageError as error:
            log.error("a redis node is not fit for leases", server=str(client.target), error=str(error))
        else:
            log.info("another redis node serves slots now", server=str(client.target))

    def __repr__(self) -> str:
        return f"ClusterClient({self._deployment}, nodes={len(self._clients)})"


class SlotMap:
    """The owner of each slot, put together from the answers of several nodes.

    An owner with a larger configuration epoch replaces one with a smaller epoch, never the other way round. Only a
    redirection is believed without an epoch: the node speaks of itself.

    When a cluster is made anew behind the old names, its epochs begin again, and no node confirms this map any more.
    `ClusterClient` then begins a new map.
    """

    def __init__(self) -> None:
        self._owners: list[Address | None] = [None] * SLOTS
        self._epochs = [-1] * SLOTS
        self._known_answers: dict[frozenset[Primary], bool] = {}
        """Answers since the last change, and whether they were current. Comparing an answer takes milliseconds, and
        while something is wrong many nodes are asked again and again."""
        self._all_owners: frozenset[Address] | None = None

    def owner(self, slot: int) -> Address | None:
        return self._owners[slot]

    def learn(self, primaries: Sequence[Primary]) -> bool:
        """Take over what is not older than the map. Returns whether all of the answer was as new as the map."""
        answer = frozenset(primaries)
        if answer not in self._known_answers:
            is_current = self._take_over(answer)
            if len(self._known_answers) >= _KNOWN_ANSWERS_MAX:
                self._known_answers.clear()
            self._known_answers[answer] = is_current
        return self._known_answers[answer]

    def redirected(self, slot: int, address: Address) -> None:
        """Take over a redirection: the node at `address` serves the slot."""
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
        is_current, changes = True, 0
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
        self._known_answers.clear()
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
    """The primaries with slots, as listed by the node at `asked`. `endpoints` say how clients reach them."""
    found = []
    for line in text.splitlines():
        words = line.split()
        flags = words[2].split(",") if len(words) >= 8 else []
        if "noaddr" in flags or "master" not in flags:
            continue
        host, port = _address(words[1])
        ranges = tuple(_range(word) for word in words[8:] if not word.startswith("["))
        if ranges:
            address = endpoints.get(words[0], (host or asked[0], port))
            found.append(Primary(address, int(words[6]), ranges, is_failing="fail" in flags or "fail?" in flags))
    return found


def reaches_most(primaries: Sequence[Primary]) -> bool:
    """True if the node that listed them can know what the cluster has decided. If it is cut off, it can't."""
    return 2 * sum(primary.is_failing for primary in primaries) < len(primaries)


def endpoints_of(slots: Any, asked: Address) -> dict[str, Address]:
    """Return how clients reach each node, by node id, from the reply to `CLUSTER SLOTS`.

    The reply has an address or a name, whichever the operator prefers. An empty host stands for the node that was
    asked. A node without the name that it should have is a question mark in the reply, and left out here.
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


def _whole_or_refused(script: Script, keys: Sequence[str | bytes]) -> tuple[Script, Sequence[str | bytes]]:
    """Add a key that never exists if the script may empty a key, so that it is refused while its slot moves.

    Otherwise Redis lets it begin when all keys are still there, takes the emptied key for one that has moved, and ends
    the script in the middle, without undoing anything.
    """
    if not 0 < script.empties_from <= len(keys):
        return script, keys
    tag = as_text(keys[0]).partition("}")[0]
    return ignoring_last_key(script), [*keys, f"{tag}}}:never"]


def _not_a_cluster(client: RedisClient) -> StorageConfigError:
    return StorageConfigError(f"redis: {client.target} is no node of a Redis Cluster; use redis://host:port for it")
