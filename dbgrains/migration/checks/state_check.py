"""StateCheck: checks the stored state of one kind, and chooses what a migration rewrites."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

from dbgrains.core.grains.kind import GrainKind
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import UNNAMED, StoredValues
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.upgrade_check import UpgradeCheck
from dbgrains.migration.checks.value_check import Trial, Verdict
from dbgrains.migration.schemas.losses import question, renamed
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Form, Role, Subject
from dbgrains.serialization.plain import unpacked
from dbgrains.state.access.declared import (
    DeclaredList,
    DeclaredMap,
    DeclaredState,
    DeclaredValue,
    check_activation,
    declared_states,
    is_internal,
    state_name_at,
)
from dbgrains.state.encoding.versioned import split_version


class Goals(NamedTuple):
    """The work of a migration, besides storing outdated values in their current form."""

    stores_defaults: bool = False
    erases: bool = False


class StateCheck:
    """`goals` is None if nothing is going to be written."""

    def __init__(self, check: ProgramCheck, kind: str, goals: Goals | None) -> None:
        self._check, self._kind, self._schema = check, kind, check.review.schemas[kind]
        hosted = check.program.kinds[kind]
        self._cls = cast("type | None", hosted.class_with_states)
        self._goals = None if self._cls is None else goals
        self._has_factory = isinstance(hosted, GrainKind) and not hosted.classes  # the program has not started
        declared = {} if self._cls is None else declared_states(self._cls)
        self._states = {name: one for name, one in declared.items() if check.review.layout_of(self._subject(name))}
        self._values = [state for state in self._states.values() if isinstance(state, DeclaredValue)]
        self._collections = [state for state in self._states.values() if not isinstance(state, DeclaredValue)]
        self._upgrades = {name: UpgradeCheck(check, self._subject(name), one) for name, one in self._states.items()}
        recorded = [
            one for entry in check.review.record.histories[kind].entries for one in entry.schema.states.values()
        ]
        self._recorded_names = {layout.subject.name for layout in recorded}
        self.collection_names = sorted({one.subject.name for one in recorded if one.form in (Form.MAP, Form.LIST)})
        """The maps and lists that grains may have, now or from an earlier schema."""

    def is_state(self, name: str) -> bool:
        """False for stored data that is not known to be a state of this kind, or whose type is unknown."""
        if is_internal(name) or self._subject(name) in self._check.review.failures:
            return name in self._states
        may_belong_to_subclass = self._has_factory or self._cls is None
        return name in self._recorded_names or not may_belong_to_subclass

    def check_values(self, grain: str, stored: StoredValues) -> list[str]:
        """Returns the names of the values to rewrite, or to erase if the class lacks them."""
        verdicts = {state.name: self._of_value(state, stored) for state in self._values}
        for key in stored.values:
            name = state_name_at(key, stored)
            if name not in verdicts and key not in verdicts and self.is_state(name):
                verdicts[name] = self._of_undeclared_value(name, key, stored)
        return [name for name, verdict in verdicts.items() if self._count(name, verdict, grain)]

    def check_entries(self, grain: str, name: str, page: Sequence[tuple[bytes, bytes]], offset: int) -> list[bytes]:
        """Check a page of a map or list, after `offset` earlier entries. Returns the keys to rewrite or erase."""
        return [
            key
            for position, (key, payload) in enumerate(page, offset)
            if self._count(name, self._of_entry(name, key, payload, position), grain)
        ]

    def _count(self, name: str, verdict: Verdict, grain: str) -> bool:
        """Report a value as it will be after the migration, if there is one. Returns True if it must be written."""
        verdict, goals, must_write = self._check.without_accepted(verdict), self._goals, False
        questions = [risk for risk in verdict.risks if risk.cause is Cause.REMOVED]
        # Writing a value ends the risk of a generated field. A question does not prevent it, because the data stays.
        if goals is not None and all(risk.cause in (Cause.GENERATED, Cause.REMOVED) for risk in verdict.risks):
            must_write = verdict.is_outdated or (goals.erases and bool(verdict.removed))
            if goals.erases:
                self._check.report.erased.update(verdict.removed)
            verdict = Verdict() if goals.erases else Verdict(questions, removed=verdict.removed)
        self._check.count(self._subject(name), verdict, grain)
        return must_write

    # --- states that the class declares -------------------------------------------------------------------

    def _of_value(self, state: DeclaredValue, stored: StoredValues) -> Verdict:
        if (payload := state.payload_in(stored)) is not None:
            return self._of_payload(state, payload)
        subject = self._subject(state.name)
        if risks := self._recorded_risks(state.name, Cause.DEFAULT):
            return Verdict(risks)
        is_wanted = self._schema.layouts[subject].stores_default or bool(self._goals and self._goals.stores_defaults)
        must_store_default = is_wanted and subject.path not in self._check.review.record.settings
        return Verdict(self._recorded_risks(state.name, Cause.GENERATED), is_outdated=must_store_default)

    def _of_entry(self, name: str, key: bytes, payload: bytes, position: int) -> Verdict:
        state = self._states.get(name)
        if not isinstance(state, DeclaredMap | DeclaredList) or self._recorded_risks(name, Cause.FORM):
            return self._of_undeclared(name, payload, self._collections)
        if isinstance(state, DeclaredMap):
            risks = self._of_key(state, key)
        else:
            risks = self._recorded_risks(name, Cause.TRUNCATED) if position >= state.maxlen else []
        verdict = self._of_payload(state, payload)
        return verdict._replace(risks=[*verdict.risks, *risks]) if risks else verdict

    def _of_key(self, state: DeclaredMap, key: bytes) -> list[Risk]:
        if (risks := self._recorded_risks(state.name, Cause.KEYS)) or state.is_valid_key(key):
            return risks
        subject, consequence = self._subject(state.name), "its key has another type, so it is not found"
        return [Risk(subject, subject.path, Cause.KEYS, consequence, "restore the type of the keys")]

    def _of_payload(self, state: DeclaredState, payload: bytes) -> Verdict:
        """Check a value as the type that reads it first, and then its upgrade, if it has an old version."""
        subject, program = self._subject(state.name), self._check.program
        version, stored = split_version(payload)
        reader, upgrades = state.codec.reader_of(version), self._upgrades[state.name]
        effects = upgrades.run(payload)

        def reload() -> bytes:
            if version != state.version and effects is None:
                state.codec.decode(payload, program)  # raises if the version is too new, or an upgrade function fails
            return reader.pack(reader.decode(stored, program))

        graph = self._schema.reader_graph_of(subject, version)
        verdict = self._check.values_of(subject).judge(Trial(stored, reload, graph, unpacked, version))
        if version == state.version:
            return verdict
        risks = [*verdict.risks, *upgrades.risks_of(version, effects or [], unread=verdict.removed)]
        keeps_unknown_fields = self._schema.layouts[subject].first_upgrade(version) is None
        return Verdict(risks, is_outdated=True, removed=verdict.removed if keeps_unknown_fields else ())

    # --- stored states that the class lacks ---------------------------------------------------------------

    def _of_undeclared_value(self, name: str, key: str, stored: StoredValues) -> Verdict:
        empty_values = [state for state in self._values if state.payload_in(stored) is None]
        verdict = self._check.without_accepted(self._of_undeclared(name, stored.values[key], empty_values))
        has_finding = any(risk.cause is not Cause.REMOVED for risk in verdict.risks)
        if key != UNNAMED or self._cls is None or has_finding or (self._goals and self._goals.erases):
            return verdict
        try:
            check_activation(self._cls, stored)
        except ConfigError as error:
            subject, advice = self._subject(name), "declare the state again, or run `dbgrains migrate --erase-removed`"
            failure = Risk(subject, subject.path, Cause.UNREADABLE, f"it does not load: {error}", advice)
            return Verdict([failure], removed=verdict.removed)
        return verdict

    def _of_undeclared(self, name: str, payload: bytes, candidates: Iterable[DeclaredState]) -> Verdict:
        """If the state is older than the record, only its data can show that one of `candidates` has replaced it."""
        subject = self._subject(name)
        if name in self._recorded_names or not self._check.values_of(subject).is_unrecorded(subject.path):
            return Verdict(self._recorded_risks(name, Cause.RENAMED, Cause.REMOVED, Cause.FORM), removed=[subject.path])
        added_later = self._check.review.by_kind[self._kind].added_paths
        added = [one for one in candidates if self._subject(one.name).path not in added_later]
        if successor := next((one for one in added if one.can_decode(payload, self._check.program)), None):
            return Verdict([renamed(subject, subject.path, name, successor.name)], removed=[subject.path])
        empty_paths = [self._subject(one.name).path for one in added if isinstance(one, DeclaredValue)]
        return Verdict([question(subject, subject.path, empty_paths)] if empty_paths else [], removed=[subject.path])

    # --- details ------------------------------------------------------------------------------------------

    def _recorded_risks(self, name: str, *causes: Cause) -> list[Risk]:
        """The unaccepted risks to a state as a whole."""
        subject = self._subject(name)
        risks = self._check.values_of(subject).recorded_risks(subject.path, *causes)
        return [risk for risk in risks if not self._check.acceptance.covers(risk)]

    def _subject(self, name: str) -> Subject:
        return Subject(Role.STATE, self._kind, name)
