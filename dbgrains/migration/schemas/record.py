"""SchemaRecord: the schemas whose data may be in a database, and the edits that an operator has accepted.

Each schema is a separate entry under its digest, so members that start together need no lock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Self

import msgspec
from msgspec.structs import replace

from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.migration.schemas.schema import Schema, Subject
from dbgrains.serialization.stored import decode_stored

_SCHEMA: Final = "schema "
_SETTING: Final = "setting "


class Recorded(msgspec.Struct, frozen=True):
    schema: Schema
    number: int
    """The number of its first deployment. A rollback does not change it."""
    oldest_version: int
    """The oldest version of the values that this entry stands for. The first one also covers all earlier data."""
    accepted: tuple[str, ...] = ()
    """The ids of the edits since this schema that need no more warning."""
    resumed: int | None = None
    """The number of the last deployment that has returned to this schema."""

    @property
    def last_number(self) -> int:
        return self.number if self.resumed is None else self.resumed


_DECODER: Final = msgspec.json.Decoder(Recorded)


class SchemaRecord:
    """A copy of the record. Its methods change only the copy, until `save`."""

    def __init__(self, entries: Mapping[str, bytes]) -> None:
        self.settings = {name.removeprefix(_SETTING) for name in entries if name.startswith(_SETTING)}
        """The names of the defaults that may change without a warning."""
        self._by_subject = defaultdict[Subject, dict[str, Recorded]](dict)
        self._changes: dict[str, bytes | None] = {}
        for name, data in entries.items():
            if name.startswith(_SCHEMA):
                one = decode_stored(_DECODER, data, f"the recorded {name}")
                self._by_subject[one.schema.subject][one.schema.digest] = one

    @classmethod
    async def read(cls, store: SchemaStore) -> Self:
        return cls(await store.read())

    async def save(self, store: SchemaStore) -> None:
        if self._changes:
            await store.write(self._changes)
            self._changes = {}

    @property
    def subjects(self) -> list[Subject]:
        return sorted(subject for subject, recorded in self._by_subject.items() if recorded)

    def of(self, *subjects: Subject) -> list[Recorded]:
        """The schemas of these subjects, oldest first."""
        found = (one for subject in subjects for one in self._by_subject.get(subject, {}).values())
        return sorted(found, key=lambda one: one.number)

    def states_of(self, kind: str) -> list[Recorded]:
        return self.of(*(subject for subject in self._by_subject if subject[:2] == ("state", kind)))

    def find(self, schema: Schema) -> Recorded | None:
        return self._by_subject.get(schema.subject, {}).get(schema.digest)

    def add(self, schemas: Iterable[Schema]) -> None:
        number = 1 + max((one.last_number for one in self.of(*self.subjects)), default=0)
        for schema in schemas:
            history = self.of(schema.subject)
            if (known := self.find(schema)) is None:
                self._put(Recorded(schema, number, schema.version if history else 1))
            elif any(one.last_number > known.last_number for one in history):
                self._put(replace(known, resumed=number))

    def add_imported(self, other: SchemaRecord, kind: str) -> None:
        """Add the record of an export of `kind` ('' for all kinds). Its data is older than whatever runs here."""
        imported = other.of(*(subject for subject in other.subjects if kind in ("", subject.kind)))
        first = min((one.number for one in self.of(*self.subjects)), default=0)
        shift = first - 1 - max((one.last_number for one in imported), default=0)
        for one in imported:
            if (known := self.find(one.schema)) is None:
                self._put(replace(one, number=one.number + shift, resumed=one.last_number + shift))
            elif one.oldest_version < known.oldest_version:
                self._put(replace(known, oldest_version=one.oldest_version))
        self.add_settings(other.settings)

    def add_settings(self, names: Collection[str]) -> None:
        self.settings.update(names)
        self._changes |= {_SETTING + name: b"" for name in names}

    def accept(self, since: Schema, edit_id: str) -> None:
        if (known := self.find(since)) is not None and edit_id not in known.accepted:
            self._put(replace(known, accepted=(*known.accepted, edit_id)))

    def retire(self, subject: Subject, current: Schema | None) -> None:
        """Record that all data of `subject` has the `current` schema, or that it has no data."""
        for digest, one in list(self._by_subject[subject].items()):
            if one.schema == current:
                self._put(replace(one, oldest_version=one.schema.version))
            else:
                del self._by_subject[subject][digest]
                self._changes[_SCHEMA + digest] = None

    def _put(self, recorded: Recorded) -> None:
        digest = recorded.schema.digest
        self._by_subject[recorded.schema.subject][digest] = recorded
        self._changes[_SCHEMA + digest] = msgspec.json.encode(recorded)
