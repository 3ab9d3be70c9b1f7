"""Validates one line of a file against the stored grain, and turns it into a request for the grain's owner."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from dbgrains.cli.backup.scan import Page
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.json_state.from_json import ABSENT, InvalidJsonError, Mistakes, unknown_name
from dbgrains.migration.json_state.states import NOTHING, StateJson, Stored
from dbgrains.migration.json_state.to_json import Json, comparable
from dbgrains.migration.put import encode_states
from dbgrains.model.identity import ClusterIdentity, grain_name, read_grain_name
from dbgrains.state.access.declared import DeclaredList, DeclaredMap
from dbgrains.state.commit.block import CHANGES_MAX

SHOWN_CHARACTERS_MAX: Final = 200

_KEYS: Final = ("grain", "version", "state", "errors")

_EXAMPLE: Final = '{"grain": "ticket/17", "state": {...}}'

_USE_EXPORT: Final = "Change it in several steps, or copy it with `dbgrains export` and `dbgrains import`"


class GivenLine(NamedTuple):
    grain: ClusterIdentity
    version: int
    """0 if the line has none."""
    state: dict[str, Json]

    @property
    def name(self) -> str:
        return grain_name(self.grain.kind, self.grain.identity)


def parse_line(line: Json) -> GivenLine:
    """Raises InvalidJsonError."""
    if type(line) is not dict:
        raise InvalidJsonError([("", f"expected an object such as {_EXAMPLE}")])
    mistakes = [(key, unknown_name(key, _KEYS, "a key of a line")) for key in line if key not in _KEYS]
    version, state = line.get("version"), line.get("state")
    if version is not None and (type(version) is not int or version < 0):
        mistakes.append(("version", "expected the number from `state get`, or no version for a new grain"))
    if type(state) is not dict:
        mistakes.append(("state", "expected an object with the grain's states by name"))
    try:
        grain = ClusterIdentity(*read_grain_name(line["grain"] if type(line.get("grain")) is str else ""))
    except DbgrainsError as error:
        raise InvalidJsonError([*mistakes, ("grain", str(error))]) from None
    if mistakes:
        raise InvalidJsonError(mistakes)
    return GivenLine(grain, version or 0, line["state"])


class _Change(NamedTuple):
    state: StateJson
    path: str
    before: list[Stored] | Stored
    after: list[Stored] | Stored


class LineCheck:
    """Compares a line's states with the stored ones. Raises InvalidJsonError with all mistakes.

    `entries` has the stored entries of the maps and lists that the line names.
    """

    def __init__(
        self,
        states: Mapping[str, StateJson],
        given: Mapping[str, Json],
        stored: StoredValues,
        entries: Mapping[str, Page],
    ) -> None:
        self._changes: list[_Change] = []
        self._changed: dict[str, Json] = {}
        self._unchanged_values: dict[str, Json] = {}
        """The owner compares these again, because it may have a pending save."""
        self.removed: dict[str, list[bytes]] = {}
        mistakes = Mistakes()
        for name, value in given.items():
            with mistakes:
                if (state := states.get(name)) is None:
                    raise InvalidJsonError([(name, unknown_name(name, states, "a state of this kind"))])
                if isinstance(state.declared, DeclaredMap):
                    self._compare_map(state, _expect(dict, name, value), dict(entries.get(state.declared.name, ())))
                elif isinstance(state.declared, DeclaredList):
                    self._compare_list(state, _expect(list, name, value), entries.get(state.declared.name, ()))
                else:
                    self._compare_value(state, value, stored)
        mistakes.raise_all()

    @property
    def is_changed(self) -> bool:
        return bool(self._changes)

    def encoded_states(self, bytes_max: int) -> bytes:
        """The `states` of the request. Raises InvalidJsonError if one write cannot make the change."""
        written = [one.after for one in self._changes if one.path != one.state.attribute or type(one.after) is list]
        if (count := sum(len(one) if type(one) is list else 1 for one in written)) > CHANGES_MAX:
            reason = f"this changes {count:,} entries and items, and one write takes {CHANGES_MAX:,}. {_USE_EXPORT}"
            raise InvalidJsonError([("state", reason)])
        size = sum(len(key) + 8 for keys in self.removed.values() for key in keys)
        try:
            states = encode_states(self._unchanged_values | self._changed)
            states = states if len(states) + size <= bytes_max else encode_states(self._changed)
        except UnicodeEncodeError:
            raise InvalidJsonError([("state", "it has half of a surrogate pair, which is not valid text")]) from None
        if len(states) + size > bytes_max:
            reason = f"this changes {len(states) + size:,} bytes, and one write takes {bytes_max:,}. {_USE_EXPORT}"
            raise InvalidJsonError([("state", reason)])
        return states

    def differences(self, *, masks: bool) -> list[str]:
        """A line such as `data.status: "open" -> "closed"` for each change."""
        return [
            text
            for state, path, before, after in self._changes
            for text in _differences(path, _Side.of(state, before, masks=masks), _Side.of(state, after, masks=masks))
        ]

    def _compare_value(self, state: StateJson, given: Json, stored: StoredValues) -> None:
        before = state.value_in(stored)
        if (after := state.replace_value(given, before, is_new=not stored.version)) is None:
            self._unchanged_values[state.attribute] = given
        else:
            self._changed[state.attribute] = given
            self._changes.append(_Change(state, state.attribute, before if stored.version else NOTHING, after))

    def _compare_list(self, state: StateJson, given: list[Json], stored: Page) -> None:
        before = [state.read(payload) for _, payload in stored]
        if (after := state.replace_items(given, before)) is not None:
            self._changed[state.attribute] = given
            self._changes.append(_Change(state, state.attribute, before, after))

    def _compare_map(self, state: StateJson, given: dict[str, Json], stored: Mapping[bytes, bytes]) -> None:
        changed = state.replace_entries(given, stored)
        names = {state.key_named(name): name for name in given}
        removed = [key for key in stored if key not in names]
        if changed or removed:
            self._changed[state.attribute] = {names[key]: given[names[key]] for key in changed}
            self.removed[state.attribute] = removed
        for key, after in (*changed.items(), *((key, NOTHING) for key in removed)):
            before = state.read(stored[key]) if key in stored else NOTHING
            self._changes.append(_Change(state, state.path_of(state.name_of_key(key)), before, after))


def _expect(cls: type, name: str, value: Json) -> Any:
    if type(value) is not cls:
        expected = "an object with all entries of the map" if cls is dict else "an array with all items of the list"
        raise InvalidJsonError([(name, f"expected {expected}")])
    return value


class _Side(NamedTuple):
    """A part of a value, before or after the change."""

    exact: Json
    shown: Json
    """`exact` with masks."""

    @classmethod
    def of(cls, state: StateJson, stored: list[Stored] | Stored, *, masks: bool) -> _Side:
        if isinstance(stored, list):
            return cls(*([state.json_of(one, masks=hides) for one in stored] for hides in (False, masks)))
        if stored.plain is ABSENT:
            return _MISSING
        return cls(state.json_of(stored, masks=False), state.json_of(stored, masks=masks))

    def parts(self) -> dict[str, _Side]:
        if type(self.shown) is dict:
            return {f".{key}": _Side(self.exact[key], shown) for key, shown in self.shown.items()}
        return {f"[{n}]": _Side(*pair) for n, pair in enumerate(zip(self.exact, self.shown, strict=True))}

    def __str__(self) -> str:
        text = "(none)" if self is _MISSING else encode_states(self.shown).decode()
        return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."


_MISSING: Final = _Side(ABSENT, ABSENT)


def _differences(path: str, before: _Side, after: _Side) -> Iterator[str]:
    if type(before.shown) is type(after.shown) and type(before.shown) in (dict, list):
        old, new = before.parts(), after.parts()
        for step in old | new:
            yield from _differences(path + step, old.get(step, _MISSING), new.get(step, _MISSING))
    elif comparable(before.exact) != comparable(after.exact):
        yield f"{path}: {before} -> {after}"
