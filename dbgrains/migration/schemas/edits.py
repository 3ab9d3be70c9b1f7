"""Finds the *edits* by which an application's code may misread the data of recorded schemas. Safe edits are omitted."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

import msgspec

from dbgrains.migration.schemas.record import Recorded, SchemaRecord
from dbgrains.migration.schemas.schema import Schema, Subject
from dbgrains.migration.schemas.type_changes import UPGRADE, Change, changes_between, may_replace


class Edit(NamedTuple):
    subject: Subject
    change: Change
    since: Schema
    """The recorded schema whose data is affected."""
    id: str
    is_rollback: bool
    """True if this code, or a deployment before it, has returned from `since` to an earlier schema."""
    is_accepted: bool

    @property
    def name(self) -> str:
        return f"{self.subject}{self.change.path}"

    @property
    def remedy(self) -> str:
        return remedy_for(self.subject, self.change)


def remedy_for(subject: Subject, change: Change) -> str:
    remedy, name = change.remedy, shlex.quote(f"{subject}{change.path}")
    if subject.role != "state":  # only state can be migrated
        wait = "keep the old definition until the stored work has ended"
        remedy = wait if "dbgrains migrate" in remedy else remedy.replace(UPGRADE, wait)
    is_migrated = change.cause == "generated" and subject.role == "state"
    if is_migrated or change.cause in ("unreadable", "unwritten", "moved"):
        return remedy
    return f"{remedy}. If this is intended, deploy it and run `dbgrains migrate --accept {name}`"


def is_named(name: str, names: Collection[str]) -> bool:
    """True if `names` has this name, or that of a position around it."""
    return any(name == one or name.startswith((f"{one}.", f"{one}[")) for one in names)


def edits_of(schemas: Mapping[Subject, Schema], record: SchemaRecord) -> list[Edit]:
    found = []
    for new in schemas.values():
        own = record.find(new)
        for subject, old, change in _changes_of(new, record):
            # Accepting one default must not accept the next.
            default = new.defaults().get(f"{subject}{change.path}") if change.cause == "default" else None
            facts = msgspec.json.encode([subject, *change[:3], default], order="deterministic")
            edit_id = sha256(facts).hexdigest()[:16]
            is_rollback = (own is not None and old.number > own.number) or any(
                one.number < old.number and one.last_number > old.last_number for one in record.of(old.schema.subject)
            )
            found.append(Edit(subject, change, old.schema, edit_id, is_rollback, edit_id in old.accepted))
    return found


def are_unrelated(history: Sequence[Recorded], path: str, removed: str, added: str) -> bool:
    """True if the field `removed` cannot have been renamed to `added`: a deployment has had both, or neither."""
    deployed = (one.schema.type.keys_at(path) for one in history)
    return any((removed in keys) == (added in keys) for keys in deployed)


def successor_of(kind: str, schemas: Collection[Schema], record: SchemaRecord) -> str | None:
    """A kind that was never deployed, and has all the states that `kind` has had last."""
    if not (states := record.states_of(kind)):
        return None
    similar = (one.subject.kind for one in schemas if set(states[-1].schema.siblings) <= set(one.siblings))
    return next((one for one in similar if not record.states_of(one)), None)


def _changes_of(new: Schema, record: SchemaRecord) -> Iterator[tuple[Subject, Recorded, Change]]:
    history = record.of(new.subject)
    states = record.states_of(new.subject.kind)
    was_added = any(new.subject.name not in one.schema.siblings for one in states)
    for old in history:
        if old.schema != new:
            for change in (*_of_schema(old, new, history), *_of_default(old.schema, new, was_added=was_added)):
                yield new.subject, old, change
    if new.subject.role == "state":
        yield from _of_added_state(new, states)


def _of_added_state(new: Schema, states: Sequence[Recorded]) -> Iterator[tuple[Subject, Recorded, Change]]:
    """Compare a state with the other `states` of its kind, from the deployments that did not have it."""
    name = new.subject.name
    for old in states:
        was = old.schema.subject.name
        if name in old.schema.siblings:
            continue
        if new.default is not None and new.default.is_generated:
            yield new.subject, old, _GENERATED_STATE
        is_similar = old.schema.form == new.form and may_replace(old.schema.type, new.reader_of(old.schema.version))
        later = (one.schema.siblings for one in states if one.last_number > old.last_number)
        if is_similar and not any((was in names) == (name in names) for names in (*later, new.siblings)):
            yield old.schema.subject, old, renamed_state(was, name)


def renamed_state(old: str, new: str) -> Change:
    consequence = f"it seems to have been renamed to {new!r}, which starts empty"
    return Change("", "renamed", consequence, f"declare {new} with name={old!r}")


_GENERATED_STATE = Change(
    "",
    "generated",
    "a grain without this value may get another one at each activation, until its next write",
    "run `dbgrains migrate` before you rely on it",
)


def _of_schema(recorded: Recorded, new: Schema, history: Sequence[Recorded]) -> Iterator[Change]:
    old = recorded.schema
    if old.form and old.form != new.form:
        remedy = f"keep the {old.form}, give the {new.form} another name, and copy the data"
        yield Change("", "form", f"a stored {old.form} does not load as a {new.form}", remedy)
        return
    if old.version > new.version:
        yield Change("", "unreadable", f"values of version {old.version} do not load", f"write version={old.version}")
        return
    yield from _of_options(old, new, oldest_version=min(one.oldest_version for one in history))
    reader = new.reader_of(old.version)
    if new.form and reader.name != "any" and (old.type.name == "bytes") != (reader.name == "bytes"):
        yield Change("", "reinterpreted", "the type `bytes` has another encoding than all other types", UPGRADE)
    later = [one for one in history if one.last_number > recorded.last_number]
    for change in changes_between(old.type, reader):
        parent, _, key = change.path.rpartition(".")
        if change.cause == "renamed" and are_unrelated(later, parent, key, change.detail):
            continue
        if change.cause == "default" and _is_always_stored(history, parent, change.detail):
            continue
        if change.cause == "moved" and (later or old.version < new.version):
            continue  # that code has been replaced, or declines to load the new values
        yield change


def _is_always_stored(history: Sequence[Recorded], path: str, key: str) -> bool:
    """An object is stored with all the fields that its class had. Only a call can omit arguments."""
    is_parameter = not path and history[0].schema.subject.role in ("method", "workflow")
    deployed = (one.schema.type.keys_at(path) for one in history)
    return not is_parameter and all(key in keys for keys in deployed if keys)


def _of_options(old: Schema, new: Schema, *, oldest_version: int) -> Iterator[Change]:
    if old.key_type != new.key_type:
        remedy = f"keep the {old.key_type} keys, add a map with another name, and copy the entries"
        yield Change("", "keys", f"entries with {old.key_type} keys are not found by {new.key_type} keys", remedy)
    if new.maxlen < old.maxlen:
        yield Change("", "truncated", f"all but the last {new.maxlen:,} items are lost", f"write maxlen={old.maxlen}")
    for step in sorted(old.upgrades.keys() - new.upgrades.keys()):
        if oldest_version <= step:
            remedy = f"restore upgrade={{{step}: ...}} until `dbgrains migrate` says that it can go"
            yield Change("", "upgrade", f"values of version {step} load without their upgrade", remedy, str(step))
    if any(step < oldest_version for step in new.upgrades.keys() - old.upgrades.keys()):
        consequence = f"the new upgrade function never runs, because the stored values have version {old.version}"
        yield Change("", "reinterpreted", consequence, f"write upgrade={{{old.version}: ...}}")


def _of_default(old: Schema, new: Schema, *, was_added: bool) -> Iterator[Change]:
    """Each write stores a factory's default. So only a grain from before the state `was_added` can lack that."""
    if old.default is None or new.default is None or old.default.is_generated or (old.stores_default and not was_added):
        return
    if new.default.is_generated or new.default.differs_from(old.default):
        consequence = "stored grains that have never saved this value get its new default"
        remedy = "restore the default, and run `dbgrains migrate --store-defaults` first"
        yield Change("", "default", consequence, remedy)
