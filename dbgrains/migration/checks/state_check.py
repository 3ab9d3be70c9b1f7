"""StateCheck: checks the stored state of one kind, and chooses what a migration rewrites."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from dbgrains.core.grains.kind import GrainKind
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import OWNER, UNNAMED, StoredValues
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.value_check import Verdict, unreadable
from dbgrains.migration.schemas.edits import renamed_state
from dbgrains.migration.schemas.schema import Schema, Subject
from dbgrains.migration.schemas.type_changes import Cause, Change
from dbgrains.serialization.plain import unpacked
from dbgrains.state.declaration import Declaration, check_unnamed, declarations_of
from dbgrains.state.encoding.versioned import split_version
from dbgrains.state.map import StateMap
from dbgrains.state.receipts.stored_keys import KEYS
from dbgrains.state.value import State


class Goals(NamedTuple):
    """The work of a migration, besides storing outdated values in their current form."""

    stores_defaults: bool = False
    erases: bool = False


class StateCheck:
    """`goals` is None if nothing is going to be written. `cls` is None if the kind no longer declares state."""

    def __init__(self, check: ProgramCheck, kind: str, cls: type | None, goals: Goals | None) -> None:
        self._check, self._kind, self._cls, self._goals = check, kind, cls, goals
        declared: Sequence[Declaration[Any]] = () if cls is None else declarations_of(cls)
        self._has_single_state = sum(one._is_value for one in declared) == 1
        self._states = {one.name: one for one in declared if self._subject(one.name) in check.schemas}
        recorded = [one.schema for one in check.record.states_of(kind) if one.schema.subject not in check.skipped]
        self._deployed_names = {schema.siblings for schema in recorded}
        hosted = check.program.kinds[kind]
        self._has_factory = isinstance(hosted, GrainKind) and not hosted.classes  # the program has not started
        self._former = {schema.subject.name for schema in recorded}
        self.collections = sorted(
            {name for name, one in self._states.items() if not one._is_value}
            | {schema.subject.name for schema in recorded if schema.form != "State"}
        )
        """The names of the maps and lists that grains may have."""

    def may_have_declared(self, name: str) -> bool:
        """False for the library's own data, and for what may belong to a subclass that a factory creates."""
        is_own = not name or name.startswith("@") or name == KEYS or self._subject(name) in self._check.skipped
        return name in self._former or not (is_own or self._has_factory or self._cls is None)

    def values(self, grain: str, stored: StoredValues) -> list[str]:
        """Check a grain's values. Returns the names of those to rewrite, or to erase if the class lacks them."""
        chosen = []
        states = {name: one for name, one in self._states.items() if isinstance(one, State)}
        for name, state in states.items():
            payload = state._payload_in(stored, has_single_state=self._has_single_state)
            verdict = self._of_default(state) if payload is None else self._of_payload(state, payload)
            if self._count(name, verdict, grain):
                chosen.append(name)
        for key in stored.values:
            name = stored.values.get(OWNER, b"").decode() if key == UNNAMED else key
            is_removed = self.may_have_declared(name) and name not in states and key not in states
            if is_removed and self._count(name, self._of_undeclared_value(name, key, stored), grain):
                chosen.append(name)
        return chosen

    def entries(self, grain: str, name: str, page: Sequence[tuple[bytes, bytes]], offset: int) -> list[bytes]:
        """Check a page of a map or list, after `offset` earlier entries. Returns the keys to rewrite or erase."""
        state, chosen = self._states.get(name), []
        for position, (key, payload) in enumerate(page, offset):
            if state is None or state._is_value or self._changes(name, "form"):
                others = (one for one in self._states.values() if not one._is_value)
                verdict = self._of_undeclared(name, payload, others)
            else:
                verdict = self._of_payload(state, payload)
                if damage := self._of_key(state, key, position):
                    verdict = verdict._replace(damage=[*verdict.damage, *damage])
            if self._count(name, verdict, grain):
                chosen.append(key)
        return chosen

    def _count(self, name: str, verdict: Verdict, grain: str) -> bool:
        """Report a value as it will be after the migration, if there is one. Returns True if it must be written."""
        goals, is_chosen = self._goals, False
        if goals is not None and all(change.cause == "generated" for change in verdict.damage):
            is_chosen = verdict.is_outdated or (goals.erases and bool(verdict.removed))
            verdict = Verdict(removed=() if goals.erases else verdict.removed)
        self._check.count(self._subject(name), verdict, grain)
        return is_chosen

    def _of_payload(self, state: Declaration[Any], payload: bytes) -> Verdict:
        subject = self._subject(state.name)
        check, schema = self._check.of(subject), self._check.schemas[subject]
        version, stored = split_version(payload)
        codec = state._codec.reader_of(version)

        def reload() -> bytes:
            if version != schema.version:
                state._codec.decode(payload, self._check.program)  # runs the upgrade functions
            return codec.pack(codec.decode(stored, self._check.program))

        verdict = check.check(schema.reader_of(version), stored, reload, unpacked, version)
        if version == schema.version:
            return verdict
        is_upgraded = schema.first_upgrade(version) is not None  # then no unknown field remains
        damage = [*verdict.damage, *self._of_upgrades(schema, version, verdict.removed if is_upgraded else ())]
        return Verdict(damage, is_outdated=True, removed=() if is_upgraded else verdict.removed)

    def _of_upgrades(self, schema: Schema, version: int, dropped: Sequence[str]) -> Iterator[Change]:
        """Check the way from `version` to the current one. The first function does not get the `dropped` fields."""
        check = self._check.of(schema.subject)
        yield from (edit.change for edit in check.edits("upgrade") if version <= int(edit.change.detail))
        for step in range(version, min(check.first_version or schema.version, schema.version)):
            if step not in schema.upgrades and not check.has_recorded_upgrade(step):
                consequence = f"version {step} has no upgrade function, and no record shows that it needs none"
                yield from check.unless_accepted(Change("", "upgrade", consequence, "restore the function"))
        for path in dropped:
            parent, _, key = path.rpartition(".")
            if key in schema.type.keys_at(parent):
                remedy = "add it to the class that the function takes, and pass it on"
                yield from check.unless_accepted(Change(path, "changed", "the upgrade function drops it", remedy))

    def _of_default(self, state: State[Any]) -> Verdict:
        """Check a grain that has not stored this value."""
        if damage := self._changes(state.name, "default"):
            return Verdict(damage)
        subject = self._subject(state.name)
        schema = self._check.schemas[subject]
        is_wanted = self._goals is not None and self._goals.stores_defaults
        is_stored = (schema.stores_default or is_wanted) and str(subject) not in self._check.record.settings
        return Verdict(self._changes(state.name, "generated"), is_outdated=is_stored)

    def _of_undeclared_value(self, name: str, key: str, stored: StoredValues) -> Verdict:
        states = (one for one in self._states.values() if isinstance(one, State))
        empty = (one for one in states if one._payload_in(stored, has_single_state=self._has_single_state) is None)
        verdict = self._of_undeclared(name, stored.values[key], empty)
        is_erased = self._goals is not None and self._goals.erases
        if key == UNNAMED and self._cls is not None and not (self._has_single_state or is_erased or verdict.damage):
            try:
                check_unnamed(self._cls, self._states.values(), stored)
            except ConfigError as error:
                remedy = "declare the state again, or run `dbgrains migrate --erase-removed`"
                return Verdict([unreadable(error, b"", bytes)._replace(remedy=remedy)])
        return verdict

    def _of_undeclared(self, name: str, payload: bytes, successors: Iterable[Declaration[Any]]) -> Verdict:
        """If the state is older than the record, only its data can show that one of `successors` has replaced it."""
        damage = [*self._changes(name, "renamed"), *self._changes(name, "form")]
        for one in () if name in self._former else successors:
            if all(one.name in names for names in self._deployed_names) and one._can_decode(
                payload, self._check.program
            ):
                damage += self._check.of(self._subject(name)).unless_accepted(renamed_state(name, one.name))
        return Verdict(damage, removed=[""])

    def _of_key(self, state: Declaration[Any], key: bytes, position: int) -> list[Change]:
        if not isinstance(state, StateMap):
            maxlen = self._check.schemas[self._subject(state.name)].maxlen
            return self._changes(state.name, "truncated") if position >= maxlen else []
        if damage := self._changes(state.name, "keys"):
            return damage
        with suppress(Exception):  # a subclass of `str` may raise anything
            if state._key_codec.encode(state._key_codec.decode(key)) == key:
                return []
        change = Change("", "keys", "its key has another type, so it is not found", "restore the type of the keys")
        return self._check.of(self._subject(state.name)).unless_accepted(change)

    def _changes(self, name: str, cause: Cause) -> list[Change]:
        """The unaccepted edits of a state as a whole."""
        return [edit.change for edit in self._check.of(self._subject(name)).edits(cause) if not edit.change.path]

    def _subject(self, name: str) -> Subject:
        return Subject("state", self._kind, name)
