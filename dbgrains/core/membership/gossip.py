"""The gossip API: publish values, read those of other members, and wait for consensus.

    await cluster.gossip.set_state("shop:version", Version(text="1.4"))
    versions = await cluster.gossip.get_state(Version, "shop:version")        # {member_id: Version}

A process republishes its values when it rejoins under a new member id. Values are serialized like messages, so their
types must be registered in the same way. Reads are local and return what gossip has delivered so far.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from dbgrains.concurrency.tasks import settle
from dbgrains.config import check_function, check_positive
from dbgrains.config.durations import in_seconds
from dbgrains.core.membership.codec import Value
from dbgrains.core.membership.gossip_state import Agreement, State, StateEntry, Update, agreement
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.errors import ConfigError, MessageTooLargeError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import check_name, plain
from dbgrains.remote.serializer import Serializers
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ClusterConfig
lazy from dbgrains.core.membership.gossiper import Gossiper

KEYS_MAX: Final = 1_000

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class GossipEntry:
    """A value that one member published under one key."""

    value: Any
    """The value, or None if its type is not registered in this process."""

    sequence: int
    """A number that increases with each value that the member publishes."""

    age_s: float
    """Time since this process received the value. It was published a few gossip rounds earlier."""


@dataclass(frozen=True, slots=True)
class GossipUpdate:
    """Published on the event stream when any member, including this one, publishes a new value.

    An update has the `member_id`, the `key` and the `value`.
    """

    member_id: str
    key: str
    value: Any
    sequence: int


class Gossip:
    """Eventually consistent key-value state that each member publishes to all others: `cluster.gossip`."""

    def __init__(self, system: ActorSystem, config: ClusterConfig, serializers: Serializers) -> None:
        self._system = system
        self._config = config
        self._serializers = serializers
        self._own: dict[str, Value] = {}
        self._checks: dict[ConsensusCheck, None] = {}
        self._gossiper: Gossiper | None = None

    # --- for applications ---------------------------------------------------------------------------------

    async def set_state(self, key: str, value: object) -> None:
        """Publish `value` under `key`. A member that has received a newer value never sees an older one.

        Raises ConfigError on a client or for an invalid key, and a MessageError if the value cannot be serialized.
        """
        key = plain(key)
        self._check_key(key)
        if self._gossiper is not None and self._gossiper.is_client:
            raise ConfigError(f"gossip key {key!r}: a client cannot publish; call a grain that publishes the value")
        wire_type, payload = self._serializers.encode(value)
        limit = self._config.gossip.message_bytes_max // 4
        if len(payload) > limit:
            raise MessageTooLargeError(
                f"gossip key {key!r}: its value has {len(payload)} bytes, the limit is {limit} (a quarter of "
                "GossipConfig.message_bytes_max). Store the value elsewhere and publish a reference to it."
            )
        self._own[key] = Value(wire_type, payload)
        if self._gossiper is not None:
            self._gossiper.publish(key, self._own[key])

    async def get_state[T](self, value_type: type[T], key: str) -> dict[str, T]:
        """Return the values published under `key`, by member id.

        Values of other types are omitted, as are those of crashed members, which `snapshot` may still contain. A member
        that shut down gracefully remains in the result for a minute or two. To count only live members, compare the
        ids with `cluster.members`.
        """
        entries = await self.get_state_entry(key)
        return {id_: entry.value for id_, entry in entries.items() if isinstance(entry.value, value_type)}

    async def get_state_entry(self, key: str) -> dict[str, GossipEntry]:
        """Return the entries published under `key`, with sequence number and age, by member id."""
        gossiper = self._gossiper
        if gossiper is None:
            return {}
        return {
            owner: self._read(owned.entries[key])
            for owner, owned in gossiper.machine.state.items()
            if key in owned.entries and not gossiper.machine.has_vanished(owner)
        }

    def snapshot(self) -> dict[str, dict[str, GossipEntry]]:
        """Return all entries known to this process, by member id and key."""
        gossiper = self._gossiper
        if gossiper is None:
            return {}
        return {
            owner: {key: self._read(entry) for key, entry in owned.entries.items()}
            for owner, owned in gossiper.machine.state.items()
        }

    def register_consensus_check(self, *keys: str, read: Callable[[Any], object] | None = None) -> ConsensusCheck:
        """Start tracking whether all members publish equal values under each of `keys`. Call `close` on the result to
        stop.

        `read` extracts the part of a value to compare. There is no consensus while it raises for any member's value.
        """
        if not keys:
            raise ConfigError("consensus check: got no key; expected at least one")
        for key in keys:
            if not isinstance(key, str):
                raise ConfigError(f"consensus check: got {key!r:.80} as a key; expected a string")
        if read is not None:
            check_function("consensus check: read", read, "a value", may_wait=False)
        check = ConsensusCheck(keys, read, self._value_of, self._checks)
        self._checks[check] = None
        self._evaluate(check)
        return check

    # --- for the node -------------------------------------------------------------------------------------

    def attach(self, gossiper: Gossiper | None) -> None:
        """Switch to the gossiper of a new incarnation, and republish this process's values."""
        self._gossiper = gossiper
        if gossiper is not None and not gossiper.is_client:
            for key, value in self._own.items():
                gossiper.publish(key, value)
        for check in list(self._checks):
            self._evaluate(check)

    def learned(self, update: Update) -> None:
        """Publish an updated entry on the event stream, and reevaluate the consensus checks that use it."""
        entry = update.entry
        self._system.event_stream.publish(
            GossipUpdate(update.owner, update.key, self._value_of(entry.value), entry.sequence)
        )  # fmt: skip
        for check in list(self._checks):
            if update.key in check.keys:
                self._evaluate(check)

    def view_changed(self) -> None:
        for check in list(self._checks):
            self._evaluate(check)

    # --- helpers ------------------------------------------------------------------------------------------

    def _evaluate(self, check: ConsensusCheck) -> None:
        if self._gossiper is None:
            check.evaluate({}, ())
        else:
            machine = self._gossiper.machine
            check.evaluate(machine.state, [member.id for member in machine.view.members])

    def _read(self, entry: StateEntry) -> GossipEntry:
        age_s = max(0.0, self._system.clock.now() - entry.received_at)
        return GossipEntry(self._value_of(entry.value), entry.sequence, age_s)

    def _value_of(self, value: object) -> object:
        if not isinstance(value, Value):
            return value if not isinstance(value, Mapping) else dict(value)
        try:
            return self._serializers.decoder(value.type)(value.payload)
        except Exception:  # noqa: BLE001  a custom decoder must not abort the gossip round
            return None  # the type is not registered here, or is incompatible

    def _check_key(self, key: str) -> None:
        check_name("gossip key", key)
        if key.startswith(GossipKeys.PREFIX):
            raise ConfigError(f"gossip key {key!r}: the prefix {GossipKeys.PREFIX!r} is reserved for dbgrains")
        if key not in self._own and len(self._own) >= KEYS_MAX:
            raise ConfigError(f"gossip key {key!r}: this process has reached the limit of {KEYS_MAX} keys")

    def __repr__(self) -> str:
        return f"Gossip({len(self._own)} own keys)"


class ConsensusCheck:
    """Tracks whether all members publish equal values. Created by `Gossip.register_consensus_check`.

    Consensus can be lost and reached again.
    """

    def __init__(
        self,
        keys: tuple[str, ...],
        read: Callable[[Any], object] | None,
        value_of: Callable[[object], object],
        registered: dict[ConsensusCheck, None],
    ) -> None:
        self.keys = keys
        self.agreement: Agreement | None = None
        """The agreed values, one per key, or None without consensus."""
        self._read = read
        self._value_of = value_of
        self._registered = registered
        self._waiting: set[asyncio.Future[None]] = set()
        self._has_failed = False

    @property
    def is_reached(self) -> bool:
        """True if all members publish equal values, according to the gossip received so far."""
        return self.agreement is not None

    @property
    def value(self) -> Any:
        """The agreed value of the first key, or None without consensus."""
        return None if self.agreement is None else self.agreement.values[0]

    async def wait_for_consensus(self, timeout: float | timedelta) -> Any:
        """Wait for consensus and return the value of the first key. Raises TimeoutError."""
        await self._wait(lambda: self.is_reached, timeout)
        return self.value

    async def wait_for_loss(self, timeout: float | timedelta) -> None:
        """Wait until the members no longer agree. Raises TimeoutError."""
        await self._wait(lambda: not self.is_reached, timeout)

    def close(self) -> None:
        """Stop tracking the keys."""
        self._registered.pop(self, None)

    def evaluate(self, state: State, members: Collection[str]) -> None:
        """Recompute `agreement`. Called by `Gossip` when the state or the membership changes."""
        before = self.agreement
        try:
            self.agreement = self._agreement(state, members)
        except Exception as error:  # noqa: BLE001  the application's `read` must not abort the gossip round
            self.agreement = None
            if not self._has_failed:
                self._has_failed = True
                log.error("consensus check cannot read a value", keys=self.keys, **failure_fields(error))
        if self.agreement != before:
            waiting, self._waiting = self._waiting, set()
            for future in waiting:
                settle(future)

    def _agreement(self, state: State, members: Collection[str]) -> Agreement | None:
        """Return the decoded values on which all `members` agree, or None if there is no consensus."""
        extract, decode = self._read, self._value_of
        if extract is not None:  # the application compares only a part of each value
            return agreement(state, members, self.keys, lambda value: extract(decode(value)))
        # Compare the encoded values first. If they are equal, only one member's values need to be decoded.
        if (found := agreement(state, members, self.keys)) is not None:
            return Agreement(tuple(map(decode, found.values)))

        def decoded_or_raw(raw: object) -> object:
            value = decode(raw)
            return raw if value is None else value

        # Equal values can differ in encoding (dict order), so compare decoded values where decoding succeeds.
        return agreement(state, members, self.keys, decoded_or_raw)

    async def _wait(self, condition: Callable[[], bool], timeout: float | timedelta) -> None:
        async with asyncio.timeout(check_positive("timeout", in_seconds(timeout))):
            while not condition():
                changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                self._waiting.add(changed)
                try:
                    await changed
                finally:
                    self._waiting.discard(changed)

    def __repr__(self) -> str:
        raw = "no consensus" if self.agreement is None else repr(self.agreement.values)
        return f"ConsensusCheck({', '.join(self.keys)}: {raw})"
