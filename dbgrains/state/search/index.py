"""Secondary indexes on declared state.

    class Order(Grain, listed=True, transactional=True):
        status = State(str, default="new", index=True)

    cluster.find(Order, Order.status == "open")

`index_codec` encodes values as bytes that sort in the same order. A comparison with a declared state returns a
`Condition`, which is a range of such bytes. `ClassIndexes` has all indexes of a class, including
those of `state_index`. `dbgrains/interfaces/state_index` defines how they are stored, and `finder` runs searches.
"""

import hashlib
import re
from base64 import urlsafe_b64encode
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple, NoReturn

from dbgrains.interfaces.state_index import BASE_MARK, END_OF_VALUE, LISTED, IndexWrite, joined, versions_in
from dbgrains.interfaces.state_store import KeyRange
from dbgrains.state.search.index_codec import AFTER_VALUE, after_all
lazy from dbgrains.state.search.fields import FieldIndex
lazy from dbgrains.state.search.index_codec import SavedIndex
lazy from dbgrains.state.search.state_index import StateIndex
lazy from dbgrains.state.value import State

UPGRADES_MARK: Final = "@"
"""Suffix of a second completion mark of an index, whose version includes the upgrade functions."""


_TYPED: Final = re.compile(r"([\w.]+)(<=|>=|==|=|<|>)(.*)", re.DOTALL)


class Condition:
    """A range of the values of one state, for `cluster.find`. A comparison such as `Order.due < today` creates it."""

    def __init__(self, state: State[Any] | StateIndex, entries: KeyRange, text: str) -> None:
        self.state = state
        self.entries = entries
        self.text = text

    def __and__(self, other: object) -> Condition:
        if not isinstance(other, Condition):
            return NotImplemented
        if other.state is not self.state:
            raise TypeError(
                f"{self.state._what}, {other.state._what}: these are conditions for two states or indexes, and a "
                "search reads one. Declare one StateIndex with all these fields of one State, and call its `where`"
            )
        ends = [end for end in (self.entries.until, other.entries.until) if end is not None]
        entries = KeyRange(max(self.entries.first, other.entries.first), min(ends, default=None))
        return Condition(self.state, entries, f"{self.text}, {other.text}")

    def __or__(self, other: object) -> NoReturn:
        raise TypeError(
            f"{self.state._what}: an index finds one range of values at a time; search once for each condition"
        )

    def __bool__(self) -> NoReturn:
        raise TypeError(
            f"{self.state._what}: a condition is for cluster.find(...), and is neither true nor false. Two bounds are "
            "written as two arguments: find(Order, Order.due >= first, Order.due < last)"
        )

    def __repr__(self) -> str:
        return f"<{self.text}>"


def compared(state: State[Any], operator: str, value: object) -> Condition:
    """The condition `state operator value`. Raises TypeError if no index supports it."""
    text = f"{state._what} {operator} {value!r:.80}"
    if state._index is None:
        raise TypeError(f"{state._what}: this state has no index. Declare it with State(..., index=True)")
    codec = state._index.codec
    if operator == "startswith":
        if not codec.is_text or not isinstance(value, str):
            raise TypeError(f"{state._what}: startswith needs a string state and a string prefix")
        first = codec.encode_part(value)
        return Condition(state, KeyRange(first, after_all(first)), text)
    data = codec.encode(value)
    if data is None:  # None or NaN
        raise TypeError(f"{state._what}: {value} is not indexed; find all grains, and filter the results")
    of_value, after = data + END_OF_VALUE, data + AFTER_VALUE
    ranges = {
        "==": KeyRange(of_value, after),
        "<": KeyRange(until=of_value),
        "<=": KeyRange(until=after),
        ">": KeyRange(after),
        ">=": KeyRange(of_value),
    }
    return Condition(state, ranges[operator], text)


class TypedCondition(NamedTuple):
    """A condition from the command line, whose value is not parsed yet."""

    name: str
    operator: str
    text: str


class ClassIndexes:
    """The indexes of one grain class. Each has a *version*: a hash of its definition, which shows whether stored
    entries and other members agree with this class. Its *base version* omits the state's upgrade functions, so that
    searches keep working while a deployment adds one.
    """

    def __init__(self, states: Iterable[State[Any]], *, is_listed: bool, has_single_state: bool) -> None:
        """`states` are those with an index. `has_single_state`: the class has exactly one State."""
        self.declared: dict[str, State[Any] | StateIndex] = {}
        """By index name, the object that creates its conditions."""
        self.states: dict[str, State[Any]] = {}
        """By index name, the state that it covers."""
        self.saved: dict[str, SavedIndex | FieldIndex] = {}
        self.on_fields: dict[str, StateIndex] = {}
        for state in states:
            self.on_fields |= {index._attribute: index for index in state._field_indexes}
            declared: tuple[State[Any] | StateIndex, ...] = (state, *state._field_indexes)
            for declaration in declared:
                if (index := declaration._index) is not None:
                    self.declared[index.name], self.states[index.name], self.saved[index.name] = (
                        declaration,
                        state,
                        index,
                    )
        self.has_single_state = has_single_state
        self.base_versions = {
            name: _version_of(name, saved.codec.form, saved.default) for name, saved in self.saved.items()
        }
        """By index name, a hash of its name, type and default. A search needs only this to match."""
        if is_listed:  # `listed=True` adds an index of all grains of the class
            self.base_versions[LISTED] = _version_of(LISTED)
        upgraded = {name: sorted(state._history.steps) for name, state in self.states.items() if state._history.steps}
        self.versions = self.base_versions | {
            name: _version_of(self.base_versions[name], steps) for name, steps in upgraded.items()
        }
        """By index name, its base version, hashed with any upgrade steps, because those change the indexed values."""
        self.all_versions = joined(self.versions.values())
        """`versions` as one string. It is stored with each record, so that a build can find the outdated records."""
        differing_bases = joined(self.base_versions[name] for name in upgraded)
        self.advertised = self.all_versions + (BASE_MARK + differing_bases if differing_bases else "")
        """Both sets of hashes as one string, by which other members check that this one maintains an index."""

    def versions_of(self, names: Iterable[str]) -> str:
        return joined(self.versions[name] for name in names)

    def completion_marks(self, names: Collection[str]) -> dict[str, str]:
        """The names and versions that a store records when these indexes are complete."""
        marks = {name: self.base_versions[name] for name in names}
        return marks | {name + UPGRADES_MARK: self.versions[name] for name in names if name != LISTED}

    def of(self, value_of: Callable[[State[Any]], Any], rejected: dict[str, str] | None = None) -> IndexWrite:
        """All index entries of a grain, computed from its state values.

        A value from before its index existed may not fit, such as a long string. It gets no entry. For a `StateIndex`,
        the grain then also lacks that index's version, so that a build finds it, and `rejected` gets the reason.
        """
        values: dict[str, bytes | None] = {LISTED: b""} if LISTED in self.versions else {}
        versions, loaded = self.all_versions, dict[str, object]()
        for name, state in self.states.items():
            if state.name not in loaded:
                loaded[state.name] = value_of(state)
            try:
                values[name] = self.saved[name].codec.encode(loaded[state.name])
            except (ValueError, TypeError) as error:
                if name not in self.on_fields and not isinstance(error, ValueError):
                    raise
                values[name] = None
                if name in self.on_fields:
                    versions = joined(versions_in(versions) - {self.versions[name]})
                    if rejected is not None:
                        rejected[name] = str(error)
        return IndexWrite(versions, values)

    def conditions(self, cls: type, texts: Sequence[str]) -> list[Condition]:
        """Parse conditions such as `status=open`. Raises TypeError if no index supports them."""
        states = {self.states[name]._attribute: self.states[name] for name in self.saved if name not in self.on_fields}
        known = f"States of {cls.__qualname__} with an index: {', '.join(states) or 'none'}"
        conditions = [_parse(text, known) for text in texts]
        if (unknown := next((condition for condition in conditions if condition.name not in states), None)) is None:
            return [_of_state(states[condition.name], condition) for condition in conditions]
        problems = []
        for index in self.on_fields.values():
            try:
                return [index._typed_condition(conditions)]
            except TypeError as error:
                problems.append(str(error))
        text = texts[conditions.index(unknown)]
        raise TypeError(
            ". ".join(
                [*(problems or [f"{text!r:.80} can't be searched for: {unknown.name!r:.80} has no index"]), known]
            )
        )


def _parse(text: str, advice: str) -> TypedCondition:
    if (parts := _TYPED.fullmatch(text)) is None:
        raise TypeError(
            f"{text!r:.80} is not a condition: expected STATE=VALUE, or with <, <=, >, >=, or =PREFIX* for strings. "
            f"{advice}"
        )
    name, operator, value = parts.groups()
    if operator == "=" and value.endswith("*"):
        return TypedCondition(name, "startswith", value[:-1])
    return TypedCondition(name, "==" if operator == "=" else operator, value)


def _of_state(state: State[Any], condition: TypedCondition) -> Condition:
    _, operator, text = condition
    assert state._index is not None
    return compared(state, operator, text if operator == "startswith" else state._index.codec.typed(text))


def _version_of(*parts: object) -> str:
    return urlsafe_b64encode(hashlib.blake2b(repr(parts).encode(), digest_size=3).digest()).decode()
