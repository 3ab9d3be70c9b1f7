"""The states of a grain class, as tools see them: `DeclaredValue`, `DeclaredMap` and `DeclaredList`."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import Any

from dbgrains.interfaces.state_store import KEYS, OWNER, UNNAMED, StoredValues
from dbgrains.state.declaration import Declaration, check_unnamed, declarations_of, storage_key_of
from dbgrains.state.encoding.keys import KeyCodec
from dbgrains.state.encoding.versioned import Upgrade, VersionedCodec
from dbgrains.state.list import StateList
from dbgrains.state.map import StateMap
from dbgrains.state.value import State


class _Declared[D: Declaration[Any]]:
    def __init__(self, declaration: D) -> None:
        self._declaration = declaration
        self.name = declaration.name
        """The name under which it is stored."""
        self.attribute = declaration._attribute
        self.version = declaration._history.version
        self.upgrades: Mapping[int, Upgrade] = declaration._history.steps
        """By the version that each function takes."""

    @property
    def annotation(self) -> object:
        """The type of the value, or of each entry or item. Raises NameError if it is not defined yet."""
        return self._declaration._types[-1]

    @property
    def codec(self) -> VersionedCodec:
        return self._declaration._codec

    def can_decode(self, payload: bytes, caller: object) -> bool:
        return self._declaration._can_decode(payload, caller)


class DeclaredValue(_Declared[State[Any]]):
    def __init__(self, declaration: State[Any], *, is_only_value: bool) -> None:
        super().__init__(declaration)
        self._is_only_value = is_only_value
        self.default_factory: Callable[[], Any] | None = declaration._default if declaration._has_factory else None
        self.constant_default: object = declaration._given
        self.has_index = declaration._has_index
        """True if it is declared with `index=True`."""
        self.field_indexes = {index._attribute: index._paths for index in declaration._field_indexes}
        """The fields of each `StateIndex` on it, such as `customer.country`, by the index's name."""

    def new_default(self) -> Any:
        return self._declaration._default()

    def key_in(self, stored: StoredValues) -> tuple[str, Mapping[str, bytes]]:
        """The state's key among a grain's stored values, and the metadata to write with it."""
        return storage_key_of(self.name, stored, has_single_state=self._is_only_value)

    def payload_in(self, stored: StoredValues) -> bytes | None:
        return self._declaration._payload_in(stored, has_single_state=self._is_only_value)

    def check_indexable(self, value: object) -> None:
        """Raise ValueError if `value` does not fit one of its indexes."""
        self._declaration._spec.keys_of(value)


class DeclaredMap(_Declared[StateMap[Any, Any]]):
    @property
    def key_codec(self) -> KeyCodec:
        return self._declaration._key_codec

    def is_valid_key(self, key: bytes) -> bool:
        """False for a stored key of another type."""
        with suppress(Exception):  # a subclass of `str` may raise anything
            return self.key_codec.encode(self.key_codec.decode(key)) == key
        return False


class DeclaredList(_Declared[StateList[Any]]):
    @property
    def maxlen(self) -> int:
        return self._declaration._maxlen


type DeclaredState = DeclaredValue | DeclaredMap | DeclaredList


@lru_cache(maxsize=1024)
def declared_states(cls: type) -> Mapping[str, DeclaredState]:
    """The states of a class, by their stored names."""
    declarations = declarations_of(cls)
    value_count = sum(isinstance(declaration, State) for declaration in declarations)

    def declared(declaration: Declaration[Any]) -> DeclaredState:
        if isinstance(declaration, State):
            return DeclaredValue(declaration, is_only_value=value_count == 1)
        if isinstance(declaration, StateMap):
            return DeclaredMap(declaration)
        assert isinstance(declaration, StateList)
        return DeclaredList(declaration)

    return {declaration.name: declared(declaration) for declaration in declarations}


def state_name_at(key: str, stored: StoredValues) -> str:
    """The name of the state whose value a grain has stored under `key`."""
    return stored.values.get(OWNER, b"").decode() if key == UNNAMED else key


def is_internal(name: str) -> bool:
    """True for the values and maps that dbgrains stores beside a grain's states."""
    return not name or name.startswith("@") or name == KEYS


def check_activation(cls: type, stored: StoredValues) -> None:
    """Raise the ConfigError that an activation would, if none of several States loads the value without a name."""
    declarations = declarations_of(cls)
    if UNNAMED in stored.values and sum(isinstance(declaration, State) for declaration in declarations) > 1:
        check_unnamed(cls, declarations, stored)


@lru_cache(maxsize=1024)
def fingerprint_of(cls: type) -> str:
    """A digest of the names, fields and versions of a class's states. Members of all releases compute the same."""

    def facts(state: Declaration[Any]) -> Iterator[object]:
        yield state.name, type(state).__name__, state._history.version, sorted(state._history.steps)
        for node in state._codec.reader_of(state._history.version).node.walk():
            yield [field.keys for field in getattr(node, "fields", ())]

    return sha256(repr([list(filter(None, facts(state))) for state in declarations_of(cls)]).encode()).hexdigest()[:16]
