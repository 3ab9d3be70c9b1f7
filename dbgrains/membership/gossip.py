"""Gossip for applications: publish own keys, read those of all members, wait until all publish the same.

    await cluster.gossip.set_state("shop:version", Version(text="1.4"))
    versions = await cluster.gossip.get_state(Version, "shop:version")        # {member_id: Version}

Start reading with `Gossip`. Published values belong to the process, not to one incarnation: when it joins again, it
publishes them again. Values are encoded like messages, so their types are registered the same way. Reading sends
nothing: it returns what the last round of gossip has brought.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dbgrains.config import check_function, check_positive
from dbgrains.errors import ConfigError, MessageTooLargeError
from dbgrains.logger import get_logger
from dbgrains.membership.codec import Value
from dbgrains.membership.gossip_state import Agreement, State, StateEntry, Update, agreement
from dbgrains.membership.heartbeat import GossipKeys
from dbgrains.model.identity import check_name
from dbgrains.remote.serializer import Serializers
from dbgrains.util.failure_text import failure_fields

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import ClusterConfig
    from dbgrains.membership.gossiper import Gossiper


KEYS_MAX: Final = 1_000
T = TypeVar("T")

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class GossipEntry:
    """Value that one member published under one key."""

    value: Any
    """None when its type is not known here."""

    sequence: int
    """Number that grows with each value that the member publishes."""

    age_s: float
    """Time since it was received here. It was published a few rounds of gossip earlier."""


@dataclass(frozen=True, slots=True)
class GossipUpdate:
    """Event on the event stream: a member has published a new value, or this process has."""

    member_id: str
    key: str
    value: Any
    sequence: int


class Gossip:
    """Entries that the members publish, as they are known here: `cluster.gossip`."""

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

        Raises ConfigError for a key that can't be used, and a MessageError for a value that can't be encoded.
        """
        self._check_key(key)
        if self._gossiper is not None and self._gossiper.is_client:
            raise ConfigError(f"gossip key {key!r}: a client publishes nothing; ask a grain to do it")
        wire_type, payload = self._serializers.encode(value)
        limit = self._config.gossip.message_bytes_max // 4
        if len(payload) > limit:
            raise MessageTooLargeError(
                f"gossip key {key!r}: its value has {len(payload)} bytes, at most {limit} travel (a quarter of "
                "GossipConfig.message_bytes_max). Publish where it is instead."
            )
        self._own[key] = Value(wire_type, payload)
        if self._gossiper is not None:
            self._gossiper.publish(key, self._own[key])

    async def get_state(self, value_type: type[T], key: str) -> dict[str, T]:
        """Values of the members under `key`: member id → value.

        Values of other types are left out, and so are lost members; `snapshot` has what is still known of them.
        A member that has left in good order is among them for a minute or two more.
        """
        entries = await self.get_state_entry(key)
        return {id_: entry.value for id_, entry in entries.items() if isinstance(entry.value, value_type)}

    async def get_state_entry(self, key: str) -> dict[str, GossipEntry]:
        """Entries of the members under `key`, with sequence number and age."""
        gossiper = self._gossiper
        if gossiper is None:
            return {}
        return {
            owner: self._read(owned.entries[key])
            for owner, owned in gossiper.machine.state.items()
            if key in owned.entries and not gossiper.machine.has_vanished(owner)
        }

    def snapshot(self) -> dict[str, dict[str, GossipEntry]]:
        """All known entries: member id → key → entry."""
        gossiper = self._gossiper
        if gossiper is None:
            return {}
        return {
            owner: {key: self._read(entry) for key, entry in owned.entries.items()}
            for owner, owned in gossiper.machine.state.items()
        }

    def register_consensus_check(self, *keys: str, read: Callable[[Any], object] | None = None) -> ConsensusCheck:
        """Check whether all members publish the same under each of `keys`. End it with `close`.

        `read` takes from a value what has to be equal, for values that differ in other parts. While it raises for one
        of them, there is no agreement.
        """
        if not keys:
            raise ConfigError("consensus check: got no key; expected at least one")
        for key in keys:
            if not isinstance(key, str):
                raise ConfigError(f"consensus check: got {key!r:.80} as a key; expected text")
        if read is not None:
            check_function("consensus check: read", read, "a value", may_wait=False)
        check = ConsensusCheck(keys, read, self._value_of, self._checks)
        self._checks[check] = None
        self._look(check)
        return check

    # --- for the node -------------------------------------------------------------------------------------

    def attach(self, gossiper: Gossiper | None) -> None:
        """Use the gossiper of a new incarnation; values that were published before are published again."""
        self._gossiper = gossiper
        if gossiper is not None and not gossiper.is_client:
            for key, value in self._own.items():
                gossiper.publish(key, value)
        for check in list(self._checks):
            self._look(check)

    def learned(self, update: Update) -> None:
        """Report a new entry on the event stream and to the checks."""
        entry = update.entry
        self._system.event_stream.publish(
            GossipUpdate(update.owner, update.key, self._value_of(entry.value), entry.sequence)
        )  # fmt: skip
        for check in list(self._checks):
            if update.key in check.keys:
                self._look(check)

    def view_changed(self) -> None:
        for check in list(self._checks):
            self._look(check)

    # --- common -------------------------------------------------------------------------------------------

    def _look(self, check: ConsensusCheck) -> None:
        if self._gossiper is None:
            check.look({}, ())
        else:
            machine = self._gossiper.machine
            check.look(machine.state, [member.id for member in machine.view.members])

    def _read(self, entry: StateEntry) -> GossipEntry:
        age_s = max(0.0, self._system.clock.now() - entry.received_at)
        return GossipEntry(self._value_of(entry.value), entry.sequence, age_s)

    def _value_of(self, value: object) -> Any:
        if not isinstance(value, Value):
            return value if not isinstance(value, Mapping) else dict(value)
        try:
            return self._serializers.decoder(value.type)(value.payload)
        except Exception:  # noqa: BLE001  a decoder may raise anything, which must not end a round of gossip
            return None  # a type that this process does not know, or not in that form

    def _check_key(self, key: str) -> None:
        check_name("gossip key", key)
        if key.startswith(GossipKeys.PREFIX):
            raise ConfigError(f"gossip key {key!r}: names that begin with {GossipKeys.PREFIX!r} are the package's own")
        if key not in self._own and len(self._own) >= KEYS_MAX:
            raise ConfigError(f"gossip key {key!r}: this process publishes {KEYS_MAX} keys already, the most it may")

    def __repr__(self) -> str:
        return f"Gossip({len(self._own)} own keys, {self._gossiper!r})"


class ConsensusCheck:
    """Check whether all members publish the same. Made by `gossip.register_consensus_check`.

    An agreement can be lost and come back.
    """

    def __init__(
        self,
        keys: tuple[str, ...],
        read: Callable[[Any], object] | None,
        value_of: Callable[[object], Any],
        registered: dict[ConsensusCheck, None],
    ) -> None:
        self.keys = keys
        self.agreement: Agreement | None = None
        """Values that all members publish, one per key; None while they differ."""
        self._read = read
        self._value_of = value_of
        self._registered = registered
        self._waiting: set[asyncio.Future[None]] = set()
        self._has_failed = False

    @property
    def is_reached(self) -> bool:
        """True if all members publish the same now, as far as it is known here."""
        return self.agreement is not None

    @property
    def value(self) -> Any:
        """Agreed value of the first key; None while the members don't agree."""
        return None if self.agreement is None else self.agreement.values[0]

    async def wait_for_consensus(self, timeout: float) -> Any:
        """Wait until all members publish the same, and return the value of the first key. Raises TimeoutError."""
        await self._wait(lambda: self.is_reached, timeout)
        return self.value

    async def wait_for_loss(self, timeout: float) -> None:
        """Wait until the members no longer agree. Raises TimeoutError."""
        await self._wait(lambda: not self.is_reached, timeout)

    def close(self) -> None:
        self._registered.pop(self, None)

    def look(self, state: State, members: Collection[str]) -> None:
        """Check again; `Gossip` calls this when the state or the members have changed."""
        before = self.agreement
        try:
            self.agreement = self._agreement(state, members)
        except Exception as error:  # noqa: BLE001  the application's `read`, which must not end a round of gossip
            self.agreement = None
            if not self._has_failed:
                self._has_failed = True
                log.error("consensus check cannot read a value", keys=self.keys, **failure_fields(error))
        if self.agreement != before:
            waiting, self._waiting = self._waiting, set()
            for future in waiting:
                if not future.done():
                    future.set_result(None)

    def _agreement(self, state: State, members: Collection[str]) -> Agreement | None:
        read, value_of = self._read, self._value_of
        if read is not None:
            return agreement(state, members, self.keys, lambda value: read(value_of(value)))
        if (found := agreement(state, members, self.keys)) is not None:
            return Agreement(tuple(map(value_of, found.values)))
        # Equal values may have different bytes, as dicts in another order do. One that can't be decoded keeps its own.
        return agreement(state, members, self.keys, lambda said: said if (value := value_of(said)) is None else value)

    async def _wait(self, condition: Callable[[], bool], timeout: float) -> None:
        async with asyncio.timeout(check_positive("timeout", timeout)):
            while not condition():
                changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                self._waiting.add(changed)
                try:
                    await changed
                finally:
                    self._waiting.discard(changed)

    def __repr__(self) -> str:
        said = "no consensus" if self.agreement is None else repr(self.agreement.values)
        return f"ConsensusCheck({', '.join(self.keys)}: {said})"
