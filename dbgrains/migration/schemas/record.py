"""Record: the histories of all kinds, and what operators have declared, as the entries of a `SchemaStore`.

Each schema and each class is a separate entry under its digest, so members that start together need no lock.
docs/design/formats.md lists the entries.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, Self

import msgspec

from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.migration.schemas.history import History, Recorded
from dbgrains.migration.schemas.old_record import OLD_SCHEMA, OldRecord
from dbgrains.migration.schemas.renamed_kinds import resembles
from dbgrains.migration.schemas.schema import MESSAGES, Layout, Schema, Subject, digest_of
from dbgrains.model.types import Object
from dbgrains.serialization.stored import decode_stored
from dbgrains.util.daemon_threads import in_new_thread

_KIND: Final = "kind "
_CLASS: Final = "class "
_SETTING: Final = "setting "
_ABANDONED: Final = "abandoned "
_RENAMED: Final = "renamed "
_CONVERTED: Final = "converted"

_REMOVABLE: Final = (_KIND, _CLASS, _ABANDONED, _RENAMED, _CONVERTED, OLD_SCHEMA)
"""Any other entry may belong to a later release."""


class _StoredSchema(msgspec.Struct, omit_defaults=True):
    """A `Recorded`, with the digest of each class in place of the class."""

    kind: str
    position: int
    """Orders the schemas of a kind."""
    layouts: list[Layout]
    classes: dict[str, str]
    accepted: list[str] = []
    retired: list[Subject] = []
    oldest_versions: dict[str, int] = {}
    rolled_back_to: str = ""
    had_no_state: bool = False


_SCHEMA_DECODER: Final = msgspec.json.Decoder(_StoredSchema)
_CLASS_DECODER: Final = msgspec.json.Decoder(Object)


class Record:
    """A copy of the record. Changes apply only to the copy, until `save`."""

    def __init__(self, entries: Mapping[str, bytes]) -> None:
        self._saved = dict(entries)
        self.settings = set(_with_prefix(entries, _SETTING))
        """The paths of the defaults that may change without a warning."""
        self.abandoned = set(_with_prefix(entries, _ABANDONED))
        """The paths that only stored values have, and that are known to be neither renamed nor moved."""
        self.renamed_kinds = {old: new.decode() for old, new in _with_prefix(entries, _RENAMED).items()}
        """The kinds whose class seems to have been renamed, each with its new name."""
        self.histories = defaultdict[str, History](History)
        self._positions: dict[Recorded, int] = {}
        self._read_histories(entries)
        self.old_record = OldRecord(_with_prefix(entries, OLD_SCHEMA))
        """The entries that 0.8.0 has written. They stay, because its members may still use them."""
        if self.old_record.entries and self.old_record.digest.encode() != entries.get(_CONVERTED):
            self._add_older(self.old_record.histories())
            self.abandoned |= self.old_record.abandoned_paths()

    @classmethod
    async def read(cls, store: SchemaStore) -> Self:
        """A large record takes too long to decode on a member's event loop."""
        return await in_new_thread(partial(cls, await store.read()), "dbgrains record")

    async def save(self, store: SchemaStore) -> None:
        """Write only the entries that have changed, so that those of other members stay."""
        entries = await in_new_thread(self.entries, "dbgrains record")
        changes = {name: data for name, data in entries.items() if data != self._saved.get(name)}
        removals = dict.fromkeys(name for name in self._saved if name not in entries and name.startswith(_REMOVABLE))
        if changes or removals:
            await store.write({**changes, **removals})
        self._saved = entries

    def add(self, schemas: Mapping[str, Schema]) -> None:
        """Record that a program with these schemas, by kind, starts."""
        new_kinds = [schema for kind, schema in schemas.items() if not self.has_states(kind)]
        for kind in sorted(self.histories.keys() - schemas.keys() - self.abandoned):
            last = self.histories[kind].entries[-1:]
            successors = (new.kind for new in new_kinds for old in last if resembles(old.schema, new))
            if successor := next(successors, None):
                self.renamed_kinds[kind] = successor
        for kind, schema in schemas.items():
            is_new = self.histories[kind].find(schema) is None
            self.histories[kind].add(schema)
            if is_new:
                self.histories[kind].drop_redundant()

    def add_imported(self, other: Record, kind: str) -> None:
        """Add the record of an export of `kind`, or with '' of all kinds."""
        self._add_older({name: history for name, history in other.histories.items() if kind in ("", name)})
        self.settings |= other.settings
        self.abandoned |= other.abandoned
        self.renamed_kinds |= other.renamed_kinds

    def drop_old_record(self) -> None:
        """Remove the entries of 0.8.0. A member of 0.8.0 that starts later records its schemas again."""
        self.old_record = OldRecord({})

    def has_states(self, kind: str) -> bool:
        return kind != MESSAGES and any(entry.schema.states for entry in self.histories[kind].entries)

    def entries(self) -> dict[str, bytes]:
        entries = {_SETTING + path: b"" for path in self.settings} | {_ABANDONED + path: b"" for path in self.abandoned}
        entries |= {_RENAMED + old: new.encode() for old, new in self.renamed_kinds.items()}
        for history in self.histories.values():
            entries |= self._entries_of(history)
        if self.old_record.entries:
            entries |= {OLD_SCHEMA + digest: data for digest, data in self.old_record.entries.items()}
            entries[_CONVERTED] = self.old_record.digest.encode()
        return entries

    def _add_older(self, histories: Mapping[str, History]) -> None:
        for kind, older in histories.items():
            self.histories[kind].add_older(older)
            self.histories[kind].drop_redundant()

    def _read_histories(self, entries: Mapping[str, bytes]) -> None:
        classes = {
            digest: decode_stored(_CLASS_DECODER, data, f"the recorded class {digest}")
            for digest, data in _with_prefix(entries, _CLASS).items()
        }
        stored = [
            decode_stored(_SCHEMA_DECODER, data, f"the recorded schema {digest}")
            for digest, data in sorted(_with_prefix(entries, _KIND).items())
        ]
        for one in sorted(stored, key=lambda one: one.position):
            # A member may have removed an unused class just when another used it again. The next start repairs that.
            if classes.keys() >= set(one.classes.values()):
                schema = Schema(one.kind, one.layouts, {name: classes[digest] for name, digest in one.classes.items()})
                entry = Recorded(
                    schema,
                    set(one.accepted),
                    set(one.retired),
                    one.oldest_versions,
                    one.rolled_back_to,
                    one.had_no_state,
                )
                self.histories[one.kind].entries.append(entry)
                self._positions[entry] = one.position

    def _entries_of(self, history: History) -> Iterator[tuple[str, bytes]]:
        position = 0
        for entry in history.entries:
            # An entry keeps its stored position if the order allows it, so that it need not be written again.
            position = max(position + 1, self._positions.get(entry, 0))
            schema = entry.schema
            digests = {name: digest_of(described) for name, described in schema.classes.items()}
            yield from (
                (_CLASS + digests[name], msgspec.json.encode(described)) for name, described in schema.classes.items()
            )
            stored = _StoredSchema(
                schema.kind,
                position,
                list(schema.layouts.values()),
                digests,
                sorted(entry.accepted),
                sorted(entry.retired),
                entry.oldest_versions,
                entry.rolled_back_to,
                entry.had_no_state,
            )
            yield _KIND + schema.digest, msgspec.json.encode(stored)


def _with_prefix(entries: Mapping[str, bytes], prefix: str) -> dict[str, bytes]:
    return {name.removeprefix(prefix): data for name, data in entries.items() if name.startswith(prefix)}
