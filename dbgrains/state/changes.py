"""Changes: what one write changes of a grain's states, collected from one save or from a whole block.

`write` makes bytes of them. `saved` lets the states show them, as soon as it is known that the write has taken effect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import msgspec

from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, Write
from dbgrains.pubsub.rules import Position
from dbgrains.reminders.rules import Plan
from dbgrains.state.value_in_memory import ValueSave


class AppendableList(Protocol):
    """A list whose items get their keys when they are written: after those that are stored by then."""

    def written(self, change: ListChange) -> MapWrite:
        """The write for `change`."""

    def saved(self, change: ListChange) -> None:
        """Show `change`, which has taken effect."""


@dataclass(slots=True)
class ListChange:
    of: AppendableList
    items: list[Any] = field(default_factory=list)
    payloads: list[bytes] = field(default_factory=list)
    clears: bool = False
    """All earlier items are removed."""


class Changes:
    """Changes that take effect together. Of two for the same value or entry the later one counts."""

    __slots__ = (
        "_saved",
        "done_calls",
        "elsewhere",
        "forgets",
        "handled",
        "index",
        "lists",
        "maps",
        "reminders",
        "saves",
        "size",
        "values",
    )

    def __init__(
        self,
        *,
        values: Mapping[str, bytes | None] | None = None,
        maps: Mapping[str, MapWrite] | None = None,
        lists: Mapping[str, ListChange] | None = None,
        reminders: Mapping[str, ReminderWrite] | None = None,
        index: Mapping[str, bytes | None] | None = None,
        saves: Iterable[ValueSave[Any]] = (),
        forgets: bool = False,
        saved: Callable[[], None] | None = None,
    ) -> None:
        """`saved` is called when the changes have taken effect. `forgets`: all that is stored for the grain goes."""
        self.forgets = forgets
        self.values = dict(values or {})
        self.maps = {name: MapChange(write) for name, write in (maps or {}).items()}
        self.lists = dict(lists or {})
        self.reminders = dict(reminders or {})
        self.index = dict(index or {})
        self.saves = list(saves)
        self.elsewhere: list[Callable[[], Awaitable[None]]] = []
        """Changes in other places, which an atomic step makes just before its write. They can't be taken back."""
        self.handled: list[tuple[str, Position, int]] = []
        """The calls of `on_receive` that these changes note: name of the note, message, and number of the call."""
        self.done_calls: Sequence[tuple[str, str]] = ()
        """See `Write.done_calls`."""
        self._saved = [] if saved is None else [saved]
        self.size = (
            len(self.values)
            + len(self.reminders)
            + sum(len(change.entries) + change.clears for change in self.maps.values())
            + sum(len(change.payloads) + change.clears for change in self.lists.values())
            + forgets
        )

    def add(self, later: Changes) -> None:
        """Make changes on top of these. Costs what `later` has, however many there are already."""
        if later.forgets:
            self._forget()
            self.done_calls = later.done_calls
        self.values.update(later.values)
        self.index.update(later.index)
        for name, of_map in later.maps.items():
            if (known := self.maps.get(name)) is None:
                self.maps[name] = of_map
            else:
                known.add(of_map)
        for name, of_list in later.lists.items():
            earlier = self.lists.get(name)
            if earlier is None or of_list.clears:
                self.lists[name] = of_list
            else:
                earlier.items += of_list.items
                earlier.payloads += of_list.payloads
        for name, reminder in later.reminders.items():
            before = self.reminders.get(name)
            self.reminders[name] = (
                reminder if before is None or before.before is None else replace(reminder, before=before.before)
            )
        self.saves += later.saves
        self.handled += later.handled
        self.elsewhere += later.elsewhere
        self._saved += later._saved
        self.size += later.size

    async def change_elsewhere(self) -> None:
        for change in self.elsewhere:
            await change()

    def _forget(self) -> None:
        """Leave out what was to be stored for the grain.

        Calls of its outbox stay: a grain may tell others in the same step that it is gone. So do the ends of reminders
        and calls, which the step may depend on.
        """
        self.forgets = True
        self.values, self.maps, self.lists, self.saves, self.index = {}, {}, {}, [], {}
        self.reminders = {name: one for name, one in self.reminders.items() if one.at_us is None or is_call(one.plan)}

    def write(self, index: IndexWrite | None) -> Write:
        """The write of these changes, on top of what the states know to be stored. `index` is what the indexes lack."""
        self._drop_overtaken()
        maps = {name: MapWrite(change.entries, clears=change.clears) for name, change in self.maps.items()}
        maps |= {name: change.of.written(change) for name, change in self.lists.items()}
        if self.forgets:
            index = None
        elif index is not None and self.index:
            index = IndexWrite(index.versions, {**index.values, **self.index})
        return Write(self.values, maps, self.reminders, forgets=self.forgets, index=index, done_calls=self.done_calls)

    def _drop_overtaken(self) -> None:
        """Leave out a value that was changed in place if a later save has its change too.

        A save fixes its bytes at once, but blocks that run beside each other end in any order.
        """
        newest: dict[str, ValueSave[Any]] = {}
        saves, self.saves = self.saves, []
        for save in saves:
            if not save.is_part_of(newest.get(save.place, save).number):
                newest[save.place] = save
                self.saves.append(save)
        for place, save in newest.items():
            if save.is_overtaken:
                del self.values[place]
                self.saves = [one for one in self.saves if one.place != place]
                self.index = {name: key for name, key in self.index.items() if name not in save.index}
            else:
                self.values[place] = save.payload
                self.index.update(save.index)

    def additions(self) -> set[object]:
        """The parts that would count twice if they were written again: the items for each list, and stored calls."""
        items = [(name, *one.payloads) for name, one in self.lists.items() if one.payloads and not one.clears]
        calls = [one.asked for one in self.reminders.values() if one.at_us is not None and is_call(one.plan)]
        return {*items, *calls}

    def saved(self) -> None:
        """Let the states show the changes: they have taken effect."""
        for save in self.saves:
            save.saved()
        for change in self.lists.values():
            change.of.saved(change)
        for saved in self._saved:
            saved()


def is_call(plan: str) -> bool:
    """True if a reminder with this plan is a call of the outbox."""
    return msgspec.json.decode(plan, type=Plan).call is not None


class MapChange:
    """The changes of one map."""

    __slots__ = ("clears", "entries")

    def __init__(self, write: MapWrite) -> None:
        self.entries = dict(write.entries)
        self.clears = write.clears

    def add(self, later: MapChange) -> None:
        if later.clears:
            self.entries, self.clears = later.entries, True
        else:
            self.entries.update(later.entries)


def is_repeated(earlier: Write, later: Write) -> bool:
    """True if `later` asks for the same changes as `earlier`.

    Reminders and calls that are stored again have a later time, and calls another number.
    """

    def asked(write: Write) -> tuple[object, ...]:
        reminders = [change.asked or (name, change) for name, change in write.reminders.items()]
        return write.forgets, write.values, write.maps, reminders

    return asked(earlier) == asked(later)


def leaves_a_half(earlier: Write, later: Write) -> bool:
    """True if `later` replaces a part of what `earlier` has written, and leaves the rest.

    Then it was worked out without knowledge of `earlier`. A note that a call or a message was handled counts as a part:
    it would stay, and what they have changed would be gone. Other notes, which come with each value, don't count.
    """
    if later.forgets:
        return False
    replaced = [name in later.values for name in earlier.values if " " in name or not name.startswith("@")]
    replaced += [name in later.reminders for name in earlier.reminders]
    for name, change in earlier.maps.items():
        by = later.maps.get(name) or MapWrite()
        replaced += [by.clears or key in by.entries for key in change.entries]
        if change.clears:
            replaced.append(by.clears)
    return any(replaced) and not all(replaced)
