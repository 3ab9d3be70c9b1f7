"""State: a value that a grain keeps, declared on its class. Start reading here.

    class Cart(Grain):
        items = State(list[Item], default_factory=list)

        async def add(self, item: Item) -> int:
            self.items.value.append(item)
            await self.items.save()
            return len(self.items.value)

`State` is the declaration. On a grain's object the name leads to a `SavedValue`, which has the value.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import cached_property
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar, Unpack, overload

from dbgrains.config import check_flag
from dbgrains.errors import ConfigError, StateError
from dbgrains.grains.context import StateSeen
from dbgrains.grains.interleaving import TurnMode
from dbgrains.grains.state_store import StoredValues
from dbgrains.grains.turns import CURRENT_TURN, Turn, method_turn
from dbgrains.state.changes import Changes
from dbgrains.state.codec import TypeHistory, Upgrade, ValueOptions, VersionedCodec
from dbgrains.state.declaration import Declaration, place_of
from dbgrains.state.index import Condition, IndexCodec, compared
from dbgrains.state.reader import StateReader
from dbgrains.state.session import StateSession
from dbgrains.storage.value_in_memory import UNCHANGED, ValueInMemory, ValueSave

T = TypeVar("T")
V = TypeVar("V")
_MISSING: Final[Any] = object()


class SavedValue(ValueInMemory[T]):
    """The value of a declared state. Read and change `value`, then `save` it."""

    _bytes_max = 0
    """Size that is accepted although it is above the limit of the codec."""

    def __init__(
        self,
        session: StateSession,
        place: str,
        codec: VersionedCodec,
        default: Callable[[], T],
        notes: Mapping[str, bytes],
        index: SavedIndex | None = None,
    ) -> None:
        """`place` is the name under which the value is stored. `notes` are stored with it, and its place in `index`."""
        super().__init__()
        self._session = session
        self._place = place
        self._codec = codec
        self._default = default
        self._notes = notes
        self._index = index

    @property
    def value(self) -> T:
        """The value that was loaded or saved last. It may be changed in place, and then saved."""
        self._note_use()
        return self._value

    @value.setter
    def value(self, value: T) -> None:
        self._note_use()
        self._value = value

    @value.deleter
    def value(self) -> None:
        """Needed by `unittest.mock.patch.object`."""
        del self._value

    def _note_use(self) -> None:
        turn = CURRENT_TURN.get()
        if type(turn) is Turn and turn.mode is TurnMode.FREE:
            if turn.used_values is None:
                turn.used_values = {}
            turn.used_values[self] = self._rollbacks, self._begun

    def _check_not_gone_back(self) -> None:
        """Refuse a `@reentrant` method if the object that it has changed is not the value any more."""
        turn = method_turn(self._session.context)
        if turn is None or turn.used_values is None or self not in turn.used_values:
            return
        rollbacks, saves = turn.used_values.pop(self)  # only the first save is refused: a loop may save again
        if rollbacks != self._rollbacks and saves >= self._gone_back_to:  # a later save would have kept the change
            raise StateError(
                f"states of {self._session.what}: after a failure a value has gone back to what it was before, since "
                f"{turn.method} used it. Its changes in place may be lost, or stored by a write that had no answer. "
                "This save has written nothing. Read `value` again, and await nothing between a change and its save"
            )

    async def save(self, value: T = UNCHANGED) -> None:
        """Save `value`, or `self.value` with the changes that were made in place.

        Raises TypeError for a value that would come back as something else, ValueError for one that is too large,
        StateConflictError and StateFencedError when nothing was written, and the grain begins again with what is
        stored, or ends. StorageUnavailableError: it is unknown whether it was written. To save again is safe.

        After an error `self.value` stays as it is until the method ends, and is what is stored from the next call on.
        """
        if value is UNCHANGED:
            self._check_not_gone_back()
        written: Any = self.value if value is UNCHANGED else value
        is_assignment = value is self._value is self._known_object and not _may_change(value)
        save = ValueSave(self, UNCHANGED if written is self._value else written)
        save.is_assignment = is_assignment
        if written is None and self._default() is None:
            await self._write(save, None)
            return
        try:
            indexed = None if self._index is None else self._index.codec.encode(written)
            # At once: the value may change while earlier writes are under way.
            payload, copy = self._codec.encode_and_copy(
                written, bytes_max=max(self._bytes_max, len(self._stored or b""))
            )
            save.payload = self._complete(payload, self._codec)
        except BaseException as error:
            self._session.restore_after(error, [save])
            raise
        if self._is_shown_elsewhere(written):
            if written is self._value:
                self._value = copy
            else:
                save.show_instead(copy)
        await self._write(save, indexed)

    async def clear(self) -> None:
        """Remove what is stored. `value` is the default then."""
        await self._write(ValueSave(self, self._default()), None if self._index is None else self._index.default)

    async def _write(self, save: ValueSave[T], indexed: bytes | None) -> None:
        def saved() -> None:
            self._notes = {}

        index = {} if self._index is None else {self._index.name: indexed}
        save.place, save.index = self._place, index
        changes = Changes(values={self._place: save.payload, **self._notes}, index=index, saves=[save], saved=saved)
        await self._session.save(changes)

    def _is_shown_elsewhere(self, value: object) -> bool:
        """True if another state of the grain has this object, or an item of it: a change there must not show here."""
        others = {id(other._value) for other in self._session.values if other is not self and _may_change(other._value)}
        if not others:
            return False
        items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
        return id(value) in others or not others.isdisjoint(map(id, items))

    def _decoded(self, payload: bytes | None) -> T:
        return self._default() if payload is None else self._codec.decode(payload)

    def __repr__(self) -> str:
        return f"SavedValue({self._value!r:.80})"


class SavedIndex(NamedTuple):
    """The index of a state."""

    name: str
    codec: IndexCodec
    default: bytes | None


def _may_change(value: object) -> bool:
    """False for numbers, texts and other values that have a hash, because they stay what they are."""
    return type(value).__hash__ is None


class State(Declaration[SavedValue[T]], Generic[T]):
    """Declares a value of `type` that each grain of a class keeps: anything that a method may take as an argument.

        count = State(int, default=0)
        items = State(list[Item], default_factory=list)
        limit: State[int | str] = State(default="none")

    The type may stand in the annotation instead, which type checkers need for unions. It is loaded before `on_started`,
    and saved when the grain says so.

    * `default` is the value before anything was saved, copied for each grain; or `default_factory` makes it. None
      without both.
    * `upgrade` is for values that an older version of the class has saved: a function that takes the old value and
      returns the new one, or several, by the version that each one takes. The first parameter's annotation says what it
      gets; without one it gets plain dicts and lists. Values saved before any `upgrade` are of version 1.
    * `version` is the present version of the type: 1 without `upgrade`, else the one after the last function. Members
      that know only older ones refuse the value, so raise it also for a field that they must not drop.
    * `index=True` lets `cluster.find(Cart, Cart.count > 5)` find grains by this value: one that has an order, such as a
      number, a text, a date or an enum.
    * `name` is the name under which it is stored: that of the attribute unless given. The value of `RedisGrainState`
      has the name `""`. The only State of a class opens that by itself.
    """

    is_value = True

    @overload
    def __init__(self, type: type[T], *, default: T, **options: Unpack[ValueOptions]) -> None: ...

    @overload
    def __init__(self, type: type[T], *, default_factory: Callable[[], T], **options: Unpack[ValueOptions]) -> None: ...

    @overload
    def __init__(
        self: State[V | None], type: type[V], *, default: None = None, **options: Unpack[ValueOptions]
    ) -> None: ...

    @overload
    def __init__(self, **options: Unpack[ValueOptions]) -> None: ...

    @overload
    def __init__(self, *, default: T, **options: Unpack[ValueOptions]) -> None: ...

    @overload
    def __init__(self, *, default_factory: Callable[[], T], **options: Unpack[ValueOptions]) -> None: ...

    def __init__(
        self,
        type: Any = _MISSING,
        *,
        default: Any = _MISSING,
        default_factory: Any = _MISSING,
        name: str | None = None,
        version: int | None = None,
        upgrade: Upgrade | Mapping[int, Upgrade] | None = None,
        index: bool = False,
    ) -> None:
        super().__init__(() if type is _MISSING else (type,), name)
        if default is not _MISSING and default_factory is not _MISSING:
            raise ConfigError("State: got both default and default_factory; expected one of them")
        if default_factory is not _MISSING and not callable(default_factory):
            raise ConfigError(
                f"State: default_factory is {default_factory!r:.80}; expected a function that makes the value, such as "
                "`list`"
            )
        self._given = None if default is _MISSING else default
        self._needs_none = type is _MISSING and self._given is None and default_factory is _MISSING
        """True if the value may be None, and the annotation has to say so."""
        self._default: Callable[[], Any] = (
            (lambda: deepcopy(self._given)) if default_factory is _MISSING else default_factory
        )
        self.history = TypeHistory(version, upgrade)
        check_flag("State: index", index)
        self._has_index = index
        if index and default_factory is not _MISSING:
            raise ConfigError(
                "State: got both index=True and default_factory; expected default=..., because grains that have not "
                "saved the value are found by that"
            )

    @cached_property
    def index(self) -> SavedIndex | None:
        """The index of this state; None without index=True."""
        if not self._has_index:
            return None
        codec = IndexCodec(self.what, self.types[0])
        return SavedIndex(self.name, codec, codec.encode(self._given))

    def check(self) -> None:
        (annotation,) = self.types
        codec = VersionedCodec(self.what, annotation, self.history)
        if self._given is not None or self._needs_none:
            codec.encode(self._given)
        assert self.index is None or self.index.name == self.name  # it can be made

    async def bind(self, session: StateSession, stored: StoredValues, *, is_only: bool) -> SavedValue[T]:
        (annotation,) = self.types
        place, notes = place_of(self.name, stored, is_only=is_only)
        codec = VersionedCodec(self.what, annotation, self.history, session.context, grain=session.what)
        value: SavedValue[T] = SavedValue(session, place, codec, self._default, notes, self.index)
        value.show(stored.values.get(place))
        session.values.append(value)
        return value

    async def look(self, reader: StateReader, stored: StoredValues | None) -> StateSeen:
        if stored is None:
            return StateSeen(self._attribute, self.__get__(reader.grain, type(reader.grain)).value)
        payload = self.payload_in(stored, is_only=reader.is_only)
        if payload is None:
            return StateSeen(self._attribute, self._default(), "Nothing is stored: this is the default.")
        return StateSeen(self._attribute, reader.decode(self._codec(reader.system.cluster), payload))

    def payload_in(self, stored: StoredValues, *, is_only: bool) -> bytes | None:
        """The bytes of this state among those of a grain."""
        place, _ = place_of(self.name, stored, is_only=is_only)
        return stored.values.get(place)

    def stored_value(self, stored: StoredValues, cluster: Any, *, is_only: bool) -> T:
        """The value that a grain has which is not active."""
        payload = self.payload_in(stored, is_only=is_only)
        value: T = self._default() if payload is None else self._codec(cluster).decode(payload)
        return value

    def _codec(self, cluster: Any) -> VersionedCodec:
        """The codec for a reader that is no grain."""
        return VersionedCodec(self.what, self.types[0], self.history, cluster)

    # --- conditions for cluster.find ----------------------------------------------------------------------

    def __eq__(self, value: object) -> Condition:  # type: ignore[override]
        return compared(self, "==", value)

    def __ne__(self, value: object) -> NoReturn:
        if value is None:
            raise TypeError(
                f"{self.what} != None: None is in no index, so a bound that all values meet finds the grains that "
                'have one, such as >= "" for texts, or >= date.min'
            )
        raise TypeError(
            f"{self.what} != {value!r:.80}: an index finds ==, <, <=, >, >= and startswith. Look at the values in the "
            "loop, or search below and above this one"
        )

    def __lt__(self, value: T) -> Condition:
        return compared(self, "<", value)

    def __le__(self, value: T) -> Condition:
        return compared(self, "<=", value)

    def __gt__(self, value: T) -> Condition:
        return compared(self, ">", value)

    def __ge__(self, value: T) -> Condition:
        return compared(self, ">=", value)

    def startswith(self, beginning: str) -> Condition:
        """The condition that a text begins so."""
        return compared(self, "startswith", beginning)

    __hash__ = object.__hash__
