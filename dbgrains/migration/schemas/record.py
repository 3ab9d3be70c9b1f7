"""Record: the histories of all kinds, and what operators have declared, as the entries of a `SchemaStore`.

Each schema and each class is a separate entry under its digest, so members that start together need no lock.
docs/design/formats.md lists the entries.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, Self

import msgspec

from dbgrains.concurrency.daemon_threads import in_new_thread
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.migration.schemas.history import History, Recorded
from dbgrains.migration.schemas.old_record import OLD_SCHEMA, OldRecord
from dbgrains.migration.schemas.renamed_kinds import renamed_kind, resembles
from dbgrains.migration.schemas.schema import MESSAGES, Layout, Schema, Subject, digest_of
from dbgrains.model.types import Object
from dbgrains.serialization.stored import decode_stored

_KIND: Final = "kind "
_CLASS: Final = "class "
_SETTING: Final = "setting "
_ABANDONED: Final = "abandoned "
RENAMED: Final = "renamed "
_LINEAGE: Final = "lineage "
_CONVERTED: Final = "converted"
RUNNING: Final = "running "
MEMBER: Final = "member "
"""The entries that belong to `running_schemas`. A Record neither reads nor writes them."""

_REMOVABLE: Final = (_KIND, _CLASS, _ABANDONED, RENAMED, _CONVERTED, RUNNING, OLD_SCHEMA)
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
    is_canary: bool = False

    @classmethod
    def of(cls, entry: Recorded, position: int) -> Self:
        return cls(
            kind=entry.schema.kind,
            position=position,
            layouts=list(entry.schema.layouts.values()),
            classes={name: digest_of(described) for name, described in entry.schema.classes.items()},
            accepted=sorted(entry.accepted),
            retired=sorted(entry.retired),
            oldest_versions=entry.oldest_versions,
            rolled_back_to=entry.rolled_back_to,
            had_no_state=entry.had_no_state,
            is_canary=entry.is_canary,
        )

    def to_recorded(self, classes_by_digest: Mapping[str, Object]) -> Recorded:
        classes = {name: classes_by_digest[digest] for name, digest in self.classes.items()}
        return Recorded(
            schema=Schema(self.kind, self.layouts, classes),
            accepted=set(self.accepted),
            retired=set(self.retired),
            oldest_versions=self.oldest_versions,
            rolled_back_to=self.rolled_back_to,
            had_no_state=self.had_no_state,
            is_canary=self.is_canary,
        )


_SCHEMA_DECODER: Final = msgspec.json.Decoder(_StoredSchema)
_CLASS_DECODER: Final = msgspec.json.Decoder(Object)


class Record:
    """A copy of the record. Changes apply only to the copy, until `save`."""

    def __init__(self, entries: Mapping[str, bytes]) -> None:
        self._saved = dict(entries)
        self.settings = set(with_prefix(entries, _SETTING))
        """The paths of the defaults that may change without acceptance."""
        self.abandoned = set(with_prefix(entries, _ABANDONED))
        """The paths that only stored values have, and that are known to be neither renamed nor moved."""
        self.renamed_kinds = {old: new.decode() for old, new in with_prefix(entries, RENAMED).items()}
        """The kinds whose class seems to have been renamed, each with its new name."""
        self.histories = defaultdict[str, History](History)
        self._positions: dict[Recorded, int] = {}
        self._read_histories(entries)
        for kind, digests in with_prefix(entries, _LINEAGE).items():
            self.histories[kind].lineage = digests.decode().split()
        for kind, digests in with_prefix(entries, RUNNING).items():
            self.histories[kind].running = set(digests.decode().split())
        old_record = OldRecord(with_prefix(entries, OLD_SCHEMA))
        if old_record.entries and old_record.digest.encode() != entries.get(_CONVERTED):
            self._convert(old_record)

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
        self._note_renamed_kinds(schemas)
        for kind, schema in schemas.items():
            history = self.histories[kind]
            is_new = history.find(schema) is None
            history.add(schema)
            if is_new:
                history.drop_redundant()

    def _note_renamed_kinds(self, schemas: Mapping[str, Schema]) -> None:
        """A recorded kind that the program lacks seems renamed if the program has a new kind with its states."""
        new_kinds = [schema for kind, schema in schemas.items() if not self.has_states(kind)]
        missing_kinds = self.histories.keys() - schemas.keys() - self.abandoned
        for kind in sorted(missing_kinds):
            entries = self.histories[kind].entries
            accepted = {risk_id for entry in entries for risk_id in entry.accepted}
            similar = (new.kind for new in new_kinds if entries and resembles(entries[-1].schema, new))
            if successor := next(
                (candidate for candidate in similar if renamed_kind(kind, candidate).id not in accepted), None
            ):
                self.renamed_kinds[kind] = successor

    def add_imported(self, other: Record, kind: str) -> None:
        """Add the record of an export of `kind`, or with '' of all kinds."""
        for name, history in other.histories.items():
            if kind in ("", name):
                self.histories[name].add_older(history)
                self.histories[name].drop_redundant()
        self.settings |= other.settings
        self.abandoned |= other.abandoned
        self.renamed_kinds |= other.renamed_kinds

    def has_states(self, kind: str) -> bool:
        return kind != MESSAGES and any(entry.schema.states for entry in self.histories[kind].entries)

    def entries(self) -> dict[str, bytes]:
        """The whole record as the store holds it. The prefix of each name says what the entry is."""
        entries = {_SETTING + path: b"" for path in self.settings} | {_ABANDONED + path: b"" for path in self.abandoned}
        entries |= {RENAMED + old: new.encode() for old, new in self.renamed_kinds.items()}
        for kind, history in self.histories.items():
            entries |= self._entries_of(history)
            if history.lineage:
                entries[_LINEAGE + kind] = " ".join(history.lineage).encode()
            if history.running is not None:
                entries[RUNNING + kind] = " ".join(sorted(history.running)).encode()
        return entries

    def _convert(self, old_record: OldRecord) -> None:
        """Add the deployments of the layout record to the histories. `save` then removes its entries."""
        for kind, history in old_record.histories().items():
            self.histories[kind].add_newer(history)
            self.histories[kind].drop_redundant()
        self.abandoned |= old_record.abandoned_paths()

    def _read_histories(self, entries: Mapping[str, bytes]) -> None:
        """Decode the stored schemas, and append each to the history of its kind."""
        classes_by_digest = {
            digest: decode_stored(_CLASS_DECODER, data, f"the recorded class {digest}")
            for digest, data in with_prefix(entries, _CLASS).items()
        }
        stored_schemas = [
            decode_stored(_SCHEMA_DECODER, data, f"the recorded schema {digest}")
            for digest, data in sorted(with_prefix(entries, _KIND).items())
        ]
        for stored in sorted(stored_schemas, key=lambda stored: stored.position):
            # A class is missing if one member has deleted it as unused just when another has used it again.
            # The next start of that code records the schema again.
            if all(digest in classes_by_digest for digest in stored.classes.values()):
                entry = stored.to_recorded(classes_by_digest)
                self.histories[stored.kind].entries.append(entry)
                self._positions[entry] = stored.position

    def _entries_of(self, history: History) -> Iterator[tuple[str, bytes]]:
        """The names and contents of the store's entries for a history: one for each schema and each of its classes."""
        position = 0
        for entry in history.entries:
            # An entry keeps its stored position if the order allows it, so that it need not be written again.
            position = max(position + 1, self._positions.get(entry, 0))
            stored = _StoredSchema.of(entry, position)
            for name, digest in stored.classes.items():
                yield _CLASS + digest, msgspec.json.encode(entry.schema.classes[name])
            yield _KIND + entry.schema.digest, msgspec.json.encode(stored)


def without_members(entries: Mapping[str, bytes]) -> dict[str, bytes]:
    return {name: data for name, data in entries.items() if not name.startswith(MEMBER)}


def with_prefix(entries: Mapping[str, bytes], prefix: str) -> dict[str, bytes]:
    return {name.removeprefix(prefix): data for name, data in entries.items() if name.startswith(prefix)}
