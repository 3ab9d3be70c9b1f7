"""StateJson: converts the stored bytes of one declared state to JSON, and JSON to the bytes that replace them."""

from __future__ import annotations

import datetime
import re
import uuid
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.json_state.from_json import (
    ABSENT,
    InvalidJsonError,
    Mistakes,
    check_not_rounded,
    from_json,
    stored_positions,
    with_unknown_fields,
)
from dbgrains.migration.json_state.positions import Position, position_of
from dbgrains.migration.json_state.to_json import Json, comparable, to_json
from dbgrains.migration.load_errors import innermost, reason_of
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.serialization.nodes import MismatchError
from dbgrains.serialization.written_keys import with_written_keys
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredState, DeclaredValue, declared_states
from dbgrains.state.encoding.keys import KeyCodec
from dbgrains.state.encoding.versioned import split_version

_RAW_KEY: Final = "$bytes:"
"""Precedes the base64 of a map's key that does not have the declared type."""

_VERSION, _VALUE = "$version", "$value"

_PYDANTIC_MISTAKE: Final = re.compile(r"(?:\n(\S.*))?\n  (.*)")
"""A field and its message, in the format of `error_text`."""

_KEY_TYPES: Final = (datetime.datetime, datetime.date, uuid.UUID, str, int, bytes)


class Stored(NamedTuple):
    """A stored value, entry or item."""

    payload: bytes | None
    plain: Any
    """`ABSENT` if nothing is stored, and there is no constant default."""
    error: str = ""
    """The reason why it does not load."""
    old_version: int = 0
    """The version of `plain`, if its upgrade has failed. The JSON names it, because a put must run that upgrade."""


NOTHING: Final = Stored(None, ABSENT)


class StateJson:
    """`caller` is the cluster or activation on whose behalf the grain references in the values would call."""

    def __init__(self, declared: DeclaredState, caller: object) -> None:
        self.declared, self._caller = declared, caller
        self.attribute = declared.attribute
        """The name of the state in the JSON."""

    @cached_property
    def _position(self) -> Position:
        return position_of(self.declared.codec.node)

    # --- reading ------------------------------------------------------------------------------------------

    def value_in(self, stored: StoredValues) -> Stored:
        """The value of a `State`."""
        payload = self.payload_in(stored)
        return self._default if payload is None else self.read(payload)

    def payload_in(self, stored: StoredValues) -> bytes | None:
        assert isinstance(self.declared, DeclaredValue)
        return self.declared.payload_in(stored)

    @cached_property
    def _default(self) -> Stored:
        state = self.declared
        assert isinstance(state, DeclaredValue)
        if state.default_factory is not None and DIGESTED.of_factory(state.default_factory).is_generated:
            return NOTHING
        if (default := state.new_default()) is None:
            return Stored(None, None)
        packed = state.codec.pack(default)
        return NOTHING if packed is None else Stored(None, self._plain_of(packed))

    def read(self, payload: bytes) -> Stored:
        """A value as it loads, with its unknown fields. As it is stored if it does not load, or differs each time."""
        codec = self.declared.codec
        try:
            loaded = codec.pack(codec.decode(payload, self._caller)) or payload
            is_upgraded = split_version(loaded)[0] != split_version(payload)[0]
            if is_upgraded:
                return Stored(payload, self._plain_of(loaded))
            if loaded != payload and codec.pack(codec.decode(payload, self._caller)) == loaded:
                return Stored(payload, with_unknown_fields(self._position, *map(self._plain_of, (loaded, payload))))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            version, reason = split_version(payload)[0], reason_of(error, payload, self._plain_of)
            if not any(step >= version for step in self.declared.upgrades):
                return Stored(payload, self._plain_of(payload), reason)
            reason = (
                f"its upgrade from version {version} fails with {type(error.__cause__ or error).__name__}: {reason}"
            )
            return Stored(payload, self._plain_of(payload), reason, version)
        return Stored(payload, self._plain_of(payload))

    def _plain_of(self, payload: bytes) -> Any:
        codec = self.declared.codec
        try:
            return with_written_keys(codec.node, codec.unpack_plain(payload))
        except (ValueError, TypeError, RecursionError):  # it is damaged, or has objects as keys
            return msgspec.Raw(split_version(payload)[1])

    def json_of(self, stored: Stored, *, masks: bool) -> Json:
        found = to_json(self._position, stored.plain, masks=masks)
        return {_VERSION: stored.old_version, _VALUE: found} if stored.old_version else found

    def json_of_value(self, value: object) -> Json:
        """The JSON of a loaded value, with masks."""
        packed = None if value is None else self.declared.codec.pack(value)
        return None if packed is None else to_json(self._position, self._plain_of(packed), masks=True)

    def name_of_key(self, key: bytes) -> str:
        """The JSON key of a map's entry."""
        with suppress(ValueError, OverflowError):
            value = self._keys.decode(key)
            if self._keys.encode(value) == key and not (name := str(msgspec.to_builtins(value))).startswith(_RAW_KEY):
                return name
        return _RAW_KEY + b64encode(key).decode()

    def loaded_key(self, key: bytes) -> object:
        """The key of a map's entry, or its JSON if it does not have the declared type."""
        assert isinstance(self.declared, DeclaredMap)
        return self.declared.key_codec.decode(key) if self.declared.is_valid_key(key) else self.name_of_key(key)

    @cached_property
    def _keys(self) -> KeyCodec:
        """The codec of the keys' base class, which also reads those that an enum no longer has."""
        assert isinstance(self.declared, DeclaredMap)
        declared = self.declared.key_codec.cls
        return KeyCodec(self.declared.codec.state, next(one for one in _KEY_TYPES if issubclass(declared, one)))

    # --- writing ------------------------------------------------------------------------------------------

    def key_named(self, name: str) -> bytes:
        """The inverse of `name_of_key`. Raises InvalidJsonError."""
        try:
            if name.startswith(_RAW_KEY):
                return b64decode(name.removeprefix(_RAW_KEY), validate=True)
            return self._keys.encode(msgspec.convert(name, self._keys.cls, strict=False))
        except ValueError as error:
            raise InvalidJsonError([(self.path_of(name), f"this is not a valid key: {error}")]) from None

    def path_of(self, key: str | int) -> str:
        return f"{self.attribute}[{key!r:.80}]"

    def replace_value(self, given: Json, stored: Stored, *, is_new: bool) -> Stored | None:
        """The value of a `State` after a put, or None if it stays. A grain that `is_new` also stores its defaults."""
        state = self.declared
        assert isinstance(state, DeclaredValue)
        if given is None and self._default.plain is None:  # a missing value loads as the default
            return self._default if is_new or stored.plain is not None else None
        check_not_rounded(given, lambda: [stored.plain], self.attribute)
        found = self._replace(given, NOTHING if is_new else stored, self.attribute)
        if found is not None and found.payload is not None and (state.has_index or state.field_indexes):
            try:
                state.check_indexable(state.codec.decode(found.payload, self._caller))
            except ValueError as error:
                raise InvalidJsonError([(self.attribute, str(error))]) from None
        return found

    def replace_entries(self, given: Mapping[str, Json], stored: Mapping[bytes, bytes]) -> dict[bytes, Stored]:
        """The entries of a map that `given` adds or changes."""
        assert isinstance(self.declared, DeclaredMap)
        check_not_rounded(given, lambda: map(self._plain_of, stored.values()), self.attribute)
        changed: dict[bytes, Stored] = {}
        seen, mistakes = set[bytes](), Mistakes()
        for name, value in given.items():
            with mistakes:
                key, path = self.key_named(name), self.path_of(name)
                if key in seen:
                    raise InvalidJsonError([(path, "this key occurs twice")])
                seen.add(key)
                if key not in stored and not self.declared.is_valid_key(key):
                    raise InvalidJsonError([(path, f"this key is not a valid {self.declared.key_codec.cls.__name__}")])
                if found := self._replace(value, self.read(stored[key]) if key in stored else NOTHING, path):
                    changed[key] = found
        mistakes.raise_all()
        return changed

    def replace_items(self, given: Sequence[Json], stored: Sequence[Stored]) -> list[Stored] | None:
        """All items of a list after a put, or None if it stays."""
        assert isinstance(self.declared, DeclaredList)
        check_not_rounded(given, lambda: (one.plain for one in stored), self.attribute)
        items, mistakes = list[Stored](), Mistakes()
        for number, position in enumerate(
            stored_positions(self._position, given, [self._forms_of(one) for one in stored])
        ):
            with mistakes:
                old = NOTHING if position is None else stored[position]
                items.append(self._replace(given[number], old, self.path_of(number)) or old)
        mistakes.raise_all()
        if [self._exact(one) for one in items] == [self._exact(one) for one in stored]:
            return None
        if len(items) > self.declared.maxlen:
            raise InvalidJsonError(
                [(self.attribute, f"{len(items):,} items; expected at most {self.declared.maxlen:,}")]
            )
        return items

    def _replace(self, given: Json, stored: Stored, path: str) -> Stored | None:
        """Validate and encode `given`. None if it equals `stored`, which then need not be valid."""
        if comparable(given) in self._forms_of(stored):
            return None
        codec, caller = self.declared.codec, self._caller
        try:
            codec.check_known(split_version(stored.payload or b"")[0])
        except StorageUnavailableError as error:
            raise InvalidJsonError([(path, str(error))]) from None
        version = self.declared.version
        if type(given) is dict and given.keys() == {_VERSION, _VALUE} and given[_VERSION] in range(1, version):
            version, given = int(given[_VERSION]), given[_VALUE]
        plain = from_json(self._position, given, stored.plain, path)
        try:
            value = codec.decode(codec.pack_plain(plain, version), caller)
            payload = codec.encode(value, caller, bytes_max=len(stored.payload or b""))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            raise InvalidJsonError(_mistakes_in(error, plain, path)) from None
        if stored.payload is not None and version == self.declared.version:
            payload = codec.with_unknown_fields(payload, stored.payload) or payload  # as a save would
            known = self._plain_of(payload)
            if not stored.old_version and (complete := with_unknown_fields(self._position, known, plain)) != known:
                payload = codec.pack_plain(complete, version)
        found = Stored(payload, self._plain_of(payload))
        return None if stored.plain is not ABSENT and self._exact(found) == self._exact(stored) else found

    def _forms_of(self, stored: Stored) -> set[Any]:
        if stored.plain is ABSENT:
            return set()
        return {comparable(self.json_of(stored, masks=masks)) for masks in (True, False)}

    def _exact(self, stored: Stored) -> object:
        return comparable(self.json_of(stored, masks=False))


def states_of(cls: type, caller: object) -> dict[str, StateJson]:
    """The states of a class, by their names in the JSON."""
    return {one.attribute: StateJson(one, caller) for one in declared_states(cls).values()}


class GrainJson(NamedTuple):
    state: dict[str, Json]
    errors: dict[str, str]
    """The reason for each value that does not load, by its path."""


def grain_json(
    states: Iterable[StateJson],
    stored: StoredValues,
    entries: Mapping[str, Sequence[tuple[bytes, bytes]]],
    *,
    masks: bool,
) -> GrainJson:
    """The JSON of these states of one grain. `entries` has those of its maps and lists, by their stored names."""
    found = GrainJson({}, {})

    def shown(state: StateJson, value: Stored, key: str | int | None = None) -> Json:
        if value.error:
            found.errors[state.attribute if key is None else state.path_of(key)] = value.error
        return state.json_of(value, masks=masks)

    for one in states:
        pairs = entries.get(one.declared.name, ())
        if isinstance(one.declared, DeclaredMap):
            named = ((one.name_of_key(key), payload) for key, payload in pairs)
            found.state[one.attribute] = {name: shown(one, one.read(payload), name) for name, payload in named}
        elif isinstance(one.declared, DeclaredList):
            found.state[one.attribute] = [shown(one, one.read(item), at) for at, (_, item) in enumerate(pairs)]
        elif (value := one.value_in(stored)).plain is not ABSENT:
            found.state[one.attribute] = shown(one, value)
    return found


def _mistakes_in(error: BaseException, plain: object, path: str) -> list[tuple[str, str]]:
    """Split a validation error by field. Pydantic lists all mistakes, and msgspec only the first."""
    found = MismatchError(innermost(error))
    pairs = [(f".{field}" if field else "", text) for field, text in _PYDANTIC_MISTAKE.findall(found.text)]
    return [
        (path + found.path + field, reason_of(ValueError(text), b"", lambda _: plain))
        for field, text in pairs or [("", found.text or type(error).__name__)]
    ]
