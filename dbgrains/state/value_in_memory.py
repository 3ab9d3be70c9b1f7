"""ValueInMemory: a value that a grain reads and changes in place, and what becomes of it with each save.

`State` and `RedisGrainState` follow these rules; docs/state.md tells users of them:

* A save writes the value as it is when `save` is called. What is changed in place while the write is under way stays in
  memory, for the next save.
* `save(other)` shows `other` when the write has taken effect, and not before.
* After a save that failed, the method goes on with what it has changed. Before the next turn the value becomes what is
  stored again, unless a later save, which has the same change, is under way or has succeeded.
* Fields that only newer versions of the value's class have stay stored.
* A write without an answer may turn out later to have taken effect. From then on all is as after a save that succeeded.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Generic, Protocol, TypeVar

T = TypeVar("T")

UNCHANGED: Final[Any] = object()
"""Stands for the present value, with the changes that were made in place."""


class StoredCodec(Protocol):
    """The part of a codec that knows which stored fields its class lacks."""

    def with_unknown_fields(self, payload: bytes, stored: bytes) -> bytes | None: ...


class ValueInMemory(Generic[T]):
    """A value and the bytes that are stored of it. Subclasses say what the bytes mean."""

    _value: T
    name: str
    """Class and attribute of the state, for messages."""

    def __init__(self) -> None:
        self._stored: bytes | None = None
        self._begun = 0
        """Number of saves that were asked for."""
        self._last = 0
        """The last save, by its number, whose changes have not gone back."""
        self._known_object: T = UNCHANGED
        """The object that `value` was at the last save, or was replaced with here. Any other is the grain's change."""
        self._failed = 0
        """The last save that failed, by its number, if `value` may have changes that it should have stored; else 0."""
        self._saved = 0
        """The last save that has taken effect, by its number."""
        self.replacements = 0
        """Number of times that `value` was replaced here, and not by the grain."""
        self._rollbacks = 0
        """Number of times that `value` went back after a failure, and lost its unsaved changes."""
        self._gone_back_to = 0
        """The save, by its number, that `value` went back to the last time."""
        self._has_unknown_fields: bool | None = None
        """True if what is stored has fields that this version of its class doesn't know. None: not looked at yet."""

    def _decoded(self, payload: bytes | None) -> T:
        raise NotImplementedError

    @property
    def goes_back(self) -> bool:
        """True if the last save has failed, so that `restore` will roll the value back."""
        return self._failed > 0 and self._failed >= self._last

    def show(self, payload: bytes | None) -> None:
        """Make what is stored the value."""
        self._replace(self._decoded(payload))
        self._stored = payload
        self._has_unknown_fields = None
        self._failed = 0

    def restore(self, waiting: Iterable[ValueSave[Any]] = ()) -> None:
        """Show what is stored, if the last save has failed.

        After an earlier one a call beside it may be writing the value with all changes. The next calls must go on from
        that one, or they would undo it. So the changes of `waiting`, the saves of open steps, stay too.
        """
        if not self.goes_back:
            return
        own = [save for save in waiting if save.of is self and save.is_in_place]
        kept = [save for save in own if not save.is_replaced and save.number > self._saved]
        self.show(self._stored)
        self._rollbacks += 1
        self._gone_back_to = self._saved
        if kept:
            newest = max(kept, key=lambda save: save.number)
            self._value = self._known_object = self._decoded(newest.payload)
            self._last = self._gone_back_to = newest.number  # if it fails too, the value goes back again
            for save in kept:
                save._replacements_before = self.replacements

    def _complete(self, payload: bytes, codec: StoredCodec) -> bytes:
        """`payload`, which is to be written, with the fields that this version doesn't know."""
        if self._stored is None or self._has_unknown_fields is False:
            return payload
        complete = codec.with_unknown_fields(payload, self._stored)
        self._has_unknown_fields = complete is not None
        return payload if complete is None else complete

    def _replace(self, value: T) -> None:
        self._value = self._known_object = value
        self.replacements += 1


class ValueSave(Generic[T]):
    """One save of a value, from the moment at which it is asked for."""

    __slots__ = (
        "_given",
        "_replacements_before",
        "index",
        "is_assignment",
        "is_conflicting",
        "is_rolled_back",
        "number",
        "of",
        "payload",
        "place",
    )

    def __init__(self, of: ValueInMemory[T], given: T = UNCHANGED) -> None:
        """`given` is the value to show afterwards, unless it is the present one that is saved."""
        of._begun += 1
        of._last, of._known_object = of._begun, of._value
        self.of = of
        self._given = given
        self.number = of._begun
        self._replacements_before = of.replacements
        self.payload: bytes | None = None
        """The bytes that are written; None removes what is stored."""
        self.is_assignment = False
        """True for `save(0)` of a value that is 0 already: the same object, but not a change in place."""
        self.is_conflicting = False
        """True if a transaction changed the value while this save waited. Writing it would undo that change."""
        self.is_rolled_back = False
        """True if its transaction failed after the write was sent. The grain then sees the value from before it."""
        self.place = ""
        """Name under which they are stored."""
        self.index: dict[str, bytes | None] = {}
        """Name of the index and key of the value in it. Empty if the state has no index."""

    def is_part_of(self, number: int) -> bool:
        """True if the save with this number has begun later, and has the change of this one too."""
        return self.is_in_place and not self.is_assignment and self.number < number

    @property
    def is_overtaken(self) -> bool:
        """True if a later save, which has seen this change, was written while this one waited for its step."""
        return self.is_part_of(self.of._saved)

    @property
    def is_in_place(self) -> bool:
        """True if what is written is the present value, which others may see and save as well."""
        return self._given is UNCHANGED

    @property
    def is_replaced(self) -> bool:
        """True if the value in memory was replaced since: by another save, or by what was stored before."""
        return self.of.replacements != self._replacements_before

    @property
    def replacements(self) -> int:
        """Number of times so far that the value in memory was replaced."""
        return self.of.replacements

    def show_instead(self, value: T) -> None:
        self._given = value

    def saved(self) -> None:
        """Called when the write has taken effect."""
        of = self.of
        of._stored, of._saved = self.payload, self.number
        if self._given is not UNCHANGED and not self.is_rolled_back:  # else the method may have mutated it since
            of._replace(self._given)
        elif self.is_replaced or self.is_rolled_back:
            of._replace(of._decoded(self.payload))
        if self.number >= of._failed:
            of._failed = 0

    def failed(self) -> None:
        """Called when the write was refused, or has no answer."""
        self.of._failed = max(self.of._failed, self.number)
