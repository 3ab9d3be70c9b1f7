"""ValueEncoding: turns the objects of one state value into the bytes and index keys of a write, and back.

It knows the stored bytes, because fields that only newer versions of the value's class have must stay stored.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple, Protocol

import msgspec

from dbgrains.core.activation.view import ActivationView
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.search.fields import FieldIndex
from dbgrains.state.search.index_codec import SavedIndex

NO_METADATA: Final[Mapping[str, bytes]] = frozendict()

_NO_KEYS: Final[Mapping[str, bytes | None]] = frozendict()


class Encoded(NamedTuple):
    """A value that was checked and encoded for a write."""

    payload: bytes | None
    """None removes the stored value."""
    index_keys: Mapping[str, bytes | None]
    """The value's key by index name."""
    copy: Any = None
    """The value as it would be loaded, if the check has decoded it."""


class ValueSpec(msgspec.Struct, frozen=True):
    """What a state value has in common with the same attribute of the other grains of its class."""

    codec: VersionedCodec
    make_default: Callable[[], Any]
    has_factory: bool = False
    """True if a `default_factory` makes the default."""
    index: SavedIndex | None = None
    field_indexes: tuple[FieldIndex, ...] = ()
    may_be_mutable: bool = True
    """False for a type such as `tuple[int, ...]`, whose readers need no check."""
    is_generated: bool = False
    """True if the factory returns another value each time, as `uuid4` does."""

    def keys_of(self, value: object) -> dict[str, bytes | None]:
        """The key of a loaded value in each index."""
        keys = {index.name: index.codec.encode(value) for index in self.field_indexes}
        if self.index is not None:
            keys[self.index.name] = self.index.codec.encode(value)
        return keys


class ValueOwner(Protocol):
    """What a value may know about its `StateSession`. It starts no write itself."""

    is_transactional: ClassVar[bool]
    context: ActivationView
    defaults: Mapping[str, bytes]

    @property
    def what(self) -> str: ...

    @property
    def is_locked(self) -> bool: ...

    @property
    def has_ended(self) -> bool: ...


class ValueEncoding[T, S: ValueOwner]:
    """The stored side of one value of an active grain. `TrackedValue` adds the object that the grain sees."""

    __slots__ = ("_has_unknown_fields", "_stored", "metadata", "session", "spec", "storage_key")

    session: Final[S]  # type: ignore[misc]  # pyright infers that `S` is covariant only from this form

    def __init__(self, session: S, spec: ValueSpec, storage_key: str, metadata: Mapping[str, bytes]) -> None:
        """`metadata` is stored with the value's next save."""
        self.session = session
        self.spec = spec
        self.storage_key = storage_key
        self.metadata = metadata
        self._stored: bytes | None = None
        self._has_unknown_fields: bool | None = None
        """True if the stored bytes have fields that this version of the class lacks. None if not checked yet."""

    @property
    def name(self) -> str:
        """Class and attribute of the state, such as "Cart.items", for messages."""
        return self.spec.codec.state

    @property
    def stored_size(self) -> int:
        return len(self._stored or b"")

    @property
    def has_generated_default(self) -> bool:
        """True while the value is a default that is not stored, and that the next activation would generate anew."""
        return self.spec.is_generated and self.storage_key in self.session.defaults

    def is_stored(self, payload: bytes | None) -> bool:
        """True if the store has `payload`. A default that waits for the next write is in `_stored` ahead of time."""
        return payload == self._stored and self.storage_key not in self.session.defaults

    def record_rewrite(self, payload: bytes) -> None:
        """Record that a migration has stored the value in another form. The grain keeps its object."""
        self._stored, self._has_unknown_fields = payload, None

    # --- objects from bytes -------------------------------------------------------------------------------

    def decode(self, payload: bytes | None) -> T:
        """A new object, which shares nothing. None stands for the default."""
        if payload is None:
            return self.make_default()
        value: T = self.spec.codec.decode(payload, self.session.context)
        return value

    def make_default(self) -> T:
        default: T = self.spec.make_default()
        return default

    def copy_of_snapshot(self, snapshot: bytes | None) -> T:
        """If the value was invalid, its snapshot is None or cannot be decoded. The stored value is then used."""
        try:
            return self.decode(self._stored if snapshot is None else snapshot)
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return self.decode(self._stored)

    # --- bytes from objects -------------------------------------------------------------------------------

    def snapshot(self, value: object) -> bytes | None:
        """Bytes that change when `value` is mutated. None if it is not serializable."""
        return self.spec.codec.snapshot(value)

    def deduplicated(self, snapshot: bytes | None) -> bytes | None:
        """A snapshot to keep in memory. It usually equals the stored bytes, and then takes no more space."""
        if snapshot is None or snapshot != self._stored:
            return snapshot
        self._has_unknown_fields = False
        return self._stored

    def encode(self, value: T, snapshot: bytes | None = None, *, keeps_unknown_fields: bool = True) -> Encoded:
        """Check and encode `value`. Raises as `save` does. Its `snapshot` usually saves encoding it again."""
        spec = self.spec
        if value is None and self.make_default() is None:
            return Encoded(None, spec.keys_of(None))  # a missing value loads as the default
        keys = _NO_KEYS if spec.index is None else {spec.index.name: spec.index.codec.encode(value)}
        # A stored value that already exceeds the size limit can still be saved, as long as it does not grow.
        bytes_max = len(self._stored or b"")
        packed = snapshot if snapshot is not None and spec.codec.stores_snapshots else None
        payload, loaded = spec.codec.encode_and_load(value, self.session.context, bytes_max=bytes_max, packed=packed)
        for index in spec.field_indexes:  # from the loaded value, because a model's validators may convert a field
            keys = {**keys, index.name: index.codec.encode(loaded)}
        if keeps_unknown_fields and self._has_unknown_fields is not False:
            payload = self._with_unknown_fields(payload)
        return Encoded(payload, keys, None if loaded is value else loaded)

    def _with_unknown_fields(self, payload: bytes) -> bytes:
        """Add the stored fields that this version of the class lacks to `payload`."""
        if self._stored is None:
            return payload
        complete = self.spec.codec.with_unknown_fields(payload, self._stored, self.session.context)
        self._has_unknown_fields = complete is not None
        return payload if complete is None else complete

    def encode_default(self, default: T) -> Encoded:
        return Encoded(self._payload_of_default(default), self.spec.keys_of(default))

    def store_default_with_next_write(self, default: T) -> None:
        self.store_with_next_write(self._payload_of_default(default))

    def store_with_next_write(self, payload: bytes | None) -> None:
        """Persist a value that a factory has made or completed, as with an id, with the grain's next write."""
        if payload is not None:
            self._stored = payload
            self.session.defaults = {**self.session.defaults, self.storage_key: payload, **self.metadata}

    def _payload_of_default(self, default: T) -> bytes | None:
        """A default is stored only if a factory made it, which may return something else next time."""
        payload = None
        is_empty = default is None or (isinstance(default, list | dict | set) and not default)
        if self.spec.has_factory and not is_empty:
            with suppress(TypeError, ValueError):  # a placeholder, which the grain replaces before it saves
                payload = self.spec.codec.encode(default, self.session.context)
        return payload

    def record_metadata_saved(self) -> None:
        self.metadata = NO_METADATA
