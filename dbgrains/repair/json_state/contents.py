"""Content: what one state has in one grain. `after_put` gives what it has after a put."""

import datetime
import uuid
from abc import ABC, abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, Self

import msgspec

from dbgrains.model.types import ITEM
from dbgrains.repair.json_state.field_changes import differing_fields
from dbgrains.repair.json_state.item_matching import match_items
from dbgrains.repair.json_state.mistakes import USE_EXPORT, InvalidJsonError, Mistakes, check_not_rounded
from dbgrains.repair.json_state.to_json import ABSENT, Json
from dbgrains.repair.json_state.values import NO_VALUE, Value, ValueConverter, are_equal
from dbgrains.state.access.declared import DeclaredList, DeclaredMap
from dbgrains.state.commit.transaction import CHANGES_MAX
from dbgrains.state.encoding.keys import KeyCodec

_RAW_KEY: Final = "$bytes:"
"""Precedes the base64 of a map's key that does not have the declared type."""

_KEY_TYPES: Final = (datetime.datetime, datetime.date, uuid.UUID, str, int, bytes)


class Content(ABC):
    """`name` is that of the state in the JSON, and starts each path."""

    def __init__(self, name: str, converter: ValueConverter) -> None:
        self.name, self._converter = name, converter

    @abstractmethod
    def json(self, *, masks: bool) -> Json:
        """`ABSENT` for a `State` that has neither a stored value nor a constant default."""

    @abstractmethod
    def values(self) -> Iterator[tuple[str, Value]]:
        """The value, or each entry or item, with its path."""

    @abstractmethod
    def after_put(self, given: Json) -> Self:
        """The content that storing the JSON `given` would result in. This object is not modified.

        Returns `self` if `given` changes nothing. Raises InvalidJsonError with all mistakes.
        """

    @abstractmethod
    def fields_differing_from(self, given: Json) -> set[str]:
        """The paths of the fields that `given` has with other values. It need not be valid."""

    def path_of(self, key: str | int) -> str:
        return f"{self.name}[{key!r:.80}]"


class ValueContent(Content):
    """The content of a `State`."""

    def __init__(self, name: str, converter: ValueConverter, value: Value) -> None:
        super().__init__(name, converter)
        self.value = value

    def json(self, *, masks: bool) -> Json:
        return self.value.masked if masks else self.value.unmasked

    def values(self) -> Iterator[tuple[str, Value]]:
        yield self.name, self.value

    def after_put(self, given: Json) -> Self:
        """The value for the JSON `given`, or `self` if that changes nothing. Raises InvalidJsonError."""
        if given is None and self._converter.default.plain is None:
            # `State(Address)` is None until its first save, although its type rejects None. So null deletes the value.
            new = self.value if self.value.plain is None else self._converter.default
        else:
            check_not_rounded(given, [self.value.plain], self.name)
            new = self._converter.replace(self.value, given, self.name)
        return self if new is self.value else type(self)(self.name, self._converter, new)

    def fields_differing_from(self, given: Json) -> set[str]:
        return set(differing_fields(self._converter.position, self.value.unmasked, given, self.name))


class MapKeys:
    """Converts the keys of a `StateMap` between their bytes and their names in the JSON."""

    def __init__(self, state: DeclaredMap) -> None:
        self.state = state

    def name_of(self, key: bytes) -> str:
        """The JSON name of a stored key, such as "17". If that would not convert back, `$bytes:` and its base64."""
        with suppress(ValueError, OverflowError):
            value = self._base_codec.decode(key)
            name = str(msgspec.to_builtins(value))
            if self._base_codec.encode(value) == key and not name.startswith(_RAW_KEY):
                return name
        return _RAW_KEY + b64encode(key).decode()

    def loaded(self, key: bytes) -> object:
        """The key as the grain sees it, or its name if it does not have the declared type."""
        return self.state.key_codec.decode(key) if self.state.is_valid_key(key) else self.name_of(key)

    def key_of(self, name: str) -> bytes:
        """The stored bytes of a key, from its JSON name. The reverse of `name_of`. Raises InvalidJsonError."""
        try:
            if name.startswith(_RAW_KEY):
                return b64decode(name.removeprefix(_RAW_KEY), validate=True)
            return self._base_codec.encode(msgspec.convert(name, self._base_codec.cls, strict=False))
        except (ValueError, OverflowError) as error:
            path = f"{self.state.attribute}[{name!r:.80}]"
            raise InvalidJsonError.at(path, f"this is not a valid key: {error}") from None

    @cached_property
    def _base_codec(self) -> KeyCodec:
        """The codec of the keys' base class, which also reads those that an enum no longer has."""
        base = next(key_type for key_type in _KEY_TYPES if issubclass(self.state.key_codec.cls, key_type))
        return KeyCodec(self.state.codec.state, base)


class MapContent(Content):
    def __init__(self, keys: MapKeys, converter: ValueConverter, entries: Mapping[bytes, Value]) -> None:
        super().__init__(keys.state.attribute, converter)
        self.keys, self.entries = keys, entries

    @cached_property
    def _by_name(self) -> dict[str, Value]:
        return {self.keys.name_of(key): value for key, value in self.entries.items()}

    def json(self, *, masks: bool) -> Json:
        return {name: value.masked if masks else value.unmasked for name, value in self._by_name.items()}

    def values(self) -> Iterator[tuple[str, Value]]:
        return ((self.path_of(name), value) for name, value in self._by_name.items())

    def after_put(self, given: Json) -> Self:
        """The map with exactly the `given` entries, or `self` if it has them already. Raises InvalidJsonError."""
        if type(given) is not dict:
            raise InvalidJsonError.at(self.name, "expected an object with all entries of the map")
        if (added := len(given) - len(self.entries)) > CHANGES_MAX:
            reason = f"this adds {added:,} entries, and one write takes {CHANGES_MAX:,}. {USE_EXPORT}"
            raise InvalidJsonError.at(self.name, reason)
        check_not_rounded(given, [value.plain for value in self.entries.values()], self.name)
        entries, mistakes = dict[bytes, Value](), Mistakes()
        for name, entry in given.items():
            with mistakes:  # collects the error, and continues with the next entry
                if (key := self._valid_key_of(name)) in entries:
                    raise InvalidJsonError.at(self.path_of(name), "this key occurs twice")
                entries[key] = self._converter.replace(self.entries.get(key, NO_VALUE), entry, self.path_of(name))
        mistakes.raise_all()
        return self if entries == self.entries else type(self)(self.keys, self._converter, entries)

    def writes_since(self, before: MapContent) -> dict[bytes, bytes | None]:
        """The new bytes of each added or changed entry, and None for each removed one."""
        changed = {key: value.payload for key, value in self.entries.items() if value is not before.entries.get(key)}
        return changed | dict.fromkeys(key for key in before.entries if key not in self.entries)

    def fields_differing_from(self, given: Json) -> set[str]:
        if type(given) is not dict:
            return {self.name}
        stored, position = self.json(masks=False), self._converter.position
        pairs = ((stored.get(name, ABSENT), given.get(name, ABSENT)) for name in stored | given)
        return {path for before, after in pairs for path in differing_fields(position, before, after, self.name + ITEM)}

    def _valid_key_of(self, name: str) -> bytes:
        """A stored key of another type may stay, but none may be added."""
        key, state = self.keys.key_of(name), self.keys.state
        if key not in self.entries and not state.is_valid_key(key):
            raise InvalidJsonError.at(self.path_of(name), f"this key is not a valid {state.key_codec.cls.__name__}")
        return key


class ListContent(Content):
    def __init__(self, state: DeclaredList, converter: ValueConverter, items: Sequence[Value]) -> None:
        super().__init__(state.attribute, converter)
        self.state, self.items = state, items

    def json(self, *, masks: bool) -> Json:
        return [item.masked if masks else item.unmasked for item in self.items]

    def values(self) -> Iterator[tuple[str, Value]]:
        return ((self.path_of(index), item) for index, item in enumerate(self.items))

    def after_put(self, given: Json) -> Self:
        """The list with exactly the `given` items, or `self` if it has them already. Raises InvalidJsonError."""
        if type(given) is not list:
            raise InvalidJsonError.at(self.name, "expected an array with all items of the list")
        if len(given) != len(self.items):  # an unedited list may exceed a lowered `maxlen`
            self._check_length(given)
        check_not_rounded(given, [item.plain for item in self.items], self.name)
        new = type(self)(self.state, self._converter, self._replace_items(given))
        if are_equal(new.json(masks=False), self.json(masks=False)):
            return self
        self._check_length(given)
        return new

    def _check_length(self, given: list[Json]) -> None:
        if len(given) > self.state.maxlen:
            raise InvalidJsonError.at(self.name, f"{len(given):,} items; expected at most {self.state.maxlen:,}")

    def fields_differing_from(self, given: Json) -> set[str]:
        if type(given) is not list or len(given) != len(self.items):
            return {self.name}
        position, pairs = self._converter.position, zip(self.json(masks=False), given, strict=True)
        return {path for before, after in pairs for path in differing_fields(position, before, after, self.name + ITEM)}

    def _replace_items(self, given: list[Json]) -> list[Value]:
        """Convert each given item together with the stored item that it stands for, which supplies its secrets."""
        has_secret = self._converter.position.has_secret
        stored_indexes = match_items(given, [item.comparison_keys for item in self.items], has_secret=has_secret)
        items, mistakes = list[Value](), Mistakes()
        for index, stored_index in enumerate(stored_indexes):
            with mistakes:
                stored = NO_VALUE if stored_index is None else self.items[stored_index]
                items.append(self._converter.replace(stored, given[index], self.path_of(index)))
        mistakes.raise_all()
        return items
