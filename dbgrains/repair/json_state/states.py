"""StateJson: reads the `Content` of one declared state from what a grain has stored.

A `State` that was never saved shows its default, unless a factory generates that. States that the class no longer
declares are not shown.
"""

from collections.abc import Iterable

from dbgrains.interfaces.state_store import StoredValues
from dbgrains.repair.json_state.contents import Content, ListContent, MapContent, MapKeys, ValueContent
from dbgrains.repair.json_state.values import NO_VALUE, ValueConverter
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredState, declared_states


class StateJson:
    """`caller` is the cluster or activation on whose behalf the grain references in the values would call."""

    def __init__(self, declared: DeclaredState, caller: object) -> None:
        self.declared = declared
        self.name = declared.attribute
        """The name of the state in the JSON. It may be stored under another."""
        self.converter = ValueConverter(declared, caller)
        self.keys = MapKeys(declared) if isinstance(declared, DeclaredMap) else None

    @property
    def is_collection(self) -> bool:
        return isinstance(self.declared, DeclaredMap | DeclaredList)

    def content_of(self, stored: StoredValues, entries: Iterable[tuple[bytes, bytes]] = ()) -> Content:
        """`entries` are those of a map or list, in key order."""
        state, converter = self.declared, self.converter
        if isinstance(state, DeclaredList):
            return ListContent(state, converter, [converter.read(payload) for _, payload in entries])
        if isinstance(state, DeclaredMap):
            assert self.keys is not None
            return MapContent(self.keys, converter, {key: converter.read(payload) for key, payload in entries})
        if not stored.version:  # so that a put creates the grain, even with a value that equals the default
            return ValueContent(self.name, converter, NO_VALUE)
        payload = state.payload_in(stored)
        return ValueContent(self.name, converter, converter.default if payload is None else converter.read(payload))


def states_of(cls: type, caller: object) -> dict[str, StateJson]:
    """The states of a class, by their names in the JSON."""
    return {state.attribute: StateJson(state, caller) for state in declared_states(cls).values()}
