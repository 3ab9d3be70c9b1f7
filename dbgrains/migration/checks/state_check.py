"""StateCheck: checks the stored state of one kind, and chooses what a migration rewrites."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

from dbgrains.core.grains.kind import GrainKind
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import UNNAMED, StoredValues
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.upgrade_check import UpgradeCheck
from dbgrains.migration.checks.value_check import CheckedValue, RoundTrip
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


class MigrationFlags(NamedTuple):
    """The flags `--store-defaults` and `--erase-removed` of `dbgrains migrate`."""

    stores_defaults: bool = False
    erases: bool = False


class StateCheck:
    def __init__(self, check: ProgramCheck, kind: str, flags: MigrationFlags | None) -> None:
        """`flags` is None for `migrate --check`, which writes nothing."""
        self._check, self._kind = check, kind
        self._schema = check.review.schemas[kind]
        self._cls = cast("type | None", check.program.kinds[kind].class_with_states)
        self._is_migration = flags is not None and self._cls is not None
        """False too for a kind without a class, whose stored states would all look removed."""
        self._flags = flags or MigrationFlags()
        self._states = self._described_states()
        self._single_values = [state for state in self._states.values() if isinstance(state, DeclaredValue)]
        self._upgrade_checks = {
            name: UpgradeCheck(check, self._subject(name), state) for name, state in self._states.items()
        }
        recorded = check.review.record.histories[kind].state_layouts
        self._recorded_names = {layout.subject.name for layout in recorded}
        self.collection_names = sorted(
            {layout.subject.name for layout in recorded if layout.form in (Form.MAP, Form.LIST)}
        )
        """The maps and lists that grains may have, now or from an earlier schema."""

    def _described_states(self) -> dict[str, DeclaredState]:
        """The states of the grain class by name, except those whose annotation could not be resolved."""
        declared = {} if self._cls is None else declared_states(self._cls)
        return {name: state for name, state in declared.items() if self._check.review.layout_of(self._subject(name))}

    def is_state(self, name: str) -> bool:
        """False for stored data that is not known to be a state of this kind, or whose type is unknown."""
        if is_internal(name) or self._subject(name) in self._check.review.failures:
            return name in self._states
        return name in self._recorded_names or self._are_all_states_known()

    def _are_all_states_known(self) -> bool:
        """A kind's factory may create a subclass with further states, which only a running member can know."""
        kind = self._check.program.kinds[self._kind]
        has_factory = isinstance(kind, GrainKind) and not kind.classes
        return self._cls is not None and not has_factory

    def check_values(self, grain: str, stored: StoredValues) -> list[str]:
        """Check each `State` of a grain. Returns the names of those to rewrite, or to erase if the class lacks them."""
        by_name = {state.name: self._check_value(state, stored) for state in self._single_values}
        for key in stored.values:
            name = state_name_at(key, stored)
            is_checked = name in by_name or key in by_name
            if not is_checked and self.is_state(name):
                by_name[name] = self._check_removed_value(name, key, stored)
        return [name for name, checked in by_name.items() if self._report_and_decide(name, checked, grain)]

    def check_entries(self, grain: str, name: str, page: Sequence[tuple[bytes, bytes]], offset: int) -> list[bytes]:
        """Check a page of a map or list, after `offset` earlier entries. Returns the keys to rewrite or erase."""
        return [
            key
            for position, (key, payload) in enumerate(page, offset)
            if self._report_and_decide(name, self._check_entry(name, key, payload, position), grain)
        ]

    def _report_and_decide(self, name: str, checked: CheckedValue, grain: str) -> bool:
        """Add a stored value of the state `name` to the report. Returns True if the migration must write it."""
        subject, unaccepted = self._subject(name), self._check.without_accepted(checked)
        if not self._is_migration or not unaccepted.is_safe_to_write:  # the value stays as it is
            self._check.count(subject, unaccepted, grain)
            return False
        # The report shows the result of the migration, so it omits what this write repairs or erases.
        erases_fields = self._flags.erases and bool(checked.removed)
        if erases_fields:
            self._check.report.erased.update(checked.removed)
        after_write = CheckedValue() if erases_fields else CheckedValue(unaccepted.questions, removed=checked.removed)
        self._check.count(subject, after_write, grain)
        return erases_fields or checked.is_outdated

    # --- states that the class declares -------------------------------------------------------------------

    def _check_value(self, state: DeclaredValue, stored: StoredValues) -> CheckedValue:
        payload = state.payload_in(stored)
        return self._check_unsaved(state) if payload is None else self._check_payload(state, payload)

    def _check_unsaved(self, state: DeclaredValue) -> CheckedValue:
        """A grain that has never saved a state reads its default. So it is affected if that default changes."""
        if default_changes := self._recorded_risks(state.name, Cause.DEFAULT):
            return CheckedValue(default_changes)
        subject = self._subject(state.name)
        is_setting = subject.path in self._check.review.record.settings  # its default is meant to change
        should_store_default = self._schema.layouts[subject].stores_default or self._flags.stores_defaults
        risks = self._recorded_risks(state.name, Cause.GENERATED)
        return CheckedValue(risks, is_outdated=should_store_default and not is_setting)

    def _check_entry(self, name: str, key: bytes, payload: bytes, position: int) -> CheckedValue:
        """Check one entry of a map, or one item of a list."""
        state = self._states.get(name)
        if not isinstance(state, DeclaredMap | DeclaredList) or self._recorded_risks(name, Cause.FORM):
            # The code no longer has such a collection: it was removed, or a map has become a list, for example.
            possible_successors = (state for state in self._states.values() if not isinstance(state, DeclaredValue))
            return self._check_removed(name, payload, possible_successors)
        if isinstance(state, DeclaredMap):
            risks = self._risks_to_key(state, key)
        else:
            risks = self._recorded_risks(name, Cause.TRUNCATED) if position >= state.maxlen else []
        return self._check_payload(state, payload).with_risks(risks)

    def _risks_to_key(self, state: DeclaredMap, key: bytes) -> list[Risk]:
        """An entry is not found any more if the type of the map's keys has changed."""
        if (recorded := self._recorded_risks(state.name, Cause.KEYS)) or state.is_valid_key(key):
            return recorded
        subject, consequence = self._subject(state.name), "its key has another type, so it is not found"
        return [Risk(subject, subject.path, Cause.KEYS, consequence, "restore the type of the keys")]

    def _check_payload(self, state: DeclaredState, payload: bytes) -> CheckedValue:
        version, _ = split_version(payload)
        if version == state.version:
            return self._check_loading(state, payload)
        return self._check_other_version(state, payload, version)

    def _check_other_version(self, state: DeclaredState, payload: bytes, version: int) -> CheckedValue:
        """A value of an old version can lose data twice: when it is decoded, and then in an upgrade function."""
        upgrade_check = self._upgrade_checks[state.name]
        upgrade_runs = upgrade_check.run(payload)
        if not upgrade_runs and (failure := self._load_failure(state, payload)):
            decoded = CheckedValue([failure])
        else:
            decoded = self._check_loading(state, payload)
        risks = [*decoded.risks, *upgrade_check.risks_of(version, upgrade_runs, undecoded_paths=decoded.removed)]
        # Stored fields that the class lacks normally stay stored. An upgrade function's result replaces them too.
        has_upgrade_function = self._schema.layouts[self._subject(state.name)].first_upgrade(version) is not None
        return CheckedValue(risks, is_outdated=True, removed=() if has_upgrade_function else decoded.removed)

    def _load_failure(self, state: DeclaredState, payload: bytes) -> Risk | None:
        """The finding if a grain could not load this value, as when an upgrade function raises."""
        try:
            state.codec.decode(payload, self._check.program)
        except Exception as error:  # noqa: BLE001 - an upgrade function may raise anything
            value_check = self._check.value_check_of(self._subject(state.name))
            return value_check.risk_of_load_error(error, self._round_trip_of(state, payload))
        return None

    def _check_loading(self, state: DeclaredState, payload: bytes) -> CheckedValue:
        return self._check.value_check_of(self._subject(state.name)).check(self._round_trip_of(state, payload))

    def _round_trip_of(self, state: DeclaredState, payload: bytes) -> RoundTrip:
        """How to decode a stored value and encode it again, without upgrading it.

        An old version is decoded as the class that its upgrade function takes, and any other as the state's class.
        """
        version, stored = split_version(payload)
        codec = state.codec.reader_of(version)
        return RoundTrip(
            stored=stored,
            reload=lambda: codec.pack(codec.decode(stored, self._check.program)),
            graph=self._schema.reader_graph_of(self._subject(state.name), version),
            parse=unpacked,
            version=version,
        )

    # --- stored states that the class lacks ---------------------------------------------------------------

    def _check_removed_value(self, name: str, key: str, stored: StoredValues) -> CheckedValue:
        """Check a stored `State` that the class no longer declares."""
        unsaved_states = [state for state in self._single_values if state.payload_in(stored) is None]
        checked = self._check.without_accepted(self._check_removed(name, stored.values[key], unsaved_states))
        # Most removed states are ignored. But the only state of a class may be stored without a name, and a class
        # that cannot tell which of its states that was refuses to activate.
        may_block_activation = key == UNNAMED and not checked.has_finding and not self._flags.erases
        if may_block_activation and (failure := self._activation_failure(name, stored)):
            return CheckedValue([failure], removed=checked.removed)
        return checked

    def _activation_failure(self, name: str, stored: StoredValues) -> Risk | None:
        """The finding for the removed state `name`, if the grain class refuses to activate with this stored data."""
        try:
            if self._cls is not None:
                check_activation(self._cls, stored)
        except ConfigError as error:
            subject, advice = self._subject(name), "declare the state again, or run `dbgrains migrate --erase-removed`"
            return Risk(subject, subject.path, Cause.UNREADABLE, f"it does not load: {error}", advice)
        return None

    def _check_removed(self, name: str, payload: bytes, candidates: Iterable[DeclaredState]) -> CheckedValue:
        """Check a stored value whose state the class lacks. One of the `candidates` may have replaced that state."""
        subject = self._subject(name)
        if name not in self._recorded_names and self._check.value_check_of(subject).is_unrecorded(subject.path):
            risks = self._risks_from_data(subject, payload, candidates)
        else:
            risks = self._recorded_risks(name, Cause.RENAMED, Cause.REMOVED, Cause.FORM)
        return CheckedValue(risks, removed=[subject.path])

    def _risks_from_data(self, removed: Subject, payload: bytes, candidates: Iterable[DeclaredState]) -> list[Risk]:
        """For a state that was removed before any schema was recorded, so that only its data can show a rename.

        It seems renamed if another state can decode its value. A state that was added later cannot have replaced it.
        """
        added_later = self._check.review.by_kind[self._kind].added_paths
        old_enough = [state for state in candidates if self._subject(state.name).path not in added_later]
        if readers := [state.name for state in old_enough if state.can_decode(payload, self._check.program)]:
            return [renamed(removed, removed.path, removed.name, readers)]
        unsaved_paths = [self._subject(state.name).path for state in old_enough if isinstance(state, DeclaredValue)]
        return [question(removed, removed.path, unsaved_paths)] if unsaved_paths else []

    # --- details ------------------------------------------------------------------------------------------

    def _recorded_risks(self, name: str, *causes: Cause) -> list[Risk]:
        """The risks with these causes that recorded edits pose to the state `name`, unless they are accepted."""
        subject = self._subject(name)
        risks = self._check.value_check_of(subject).recorded_risks(subject.path, *causes)
        return [risk for risk in risks if not self._check.acceptance.covers(risk)]

    def _subject(self, name: str) -> Subject:
        return Subject(Role.STATE, self._kind, name)
