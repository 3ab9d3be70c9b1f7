"""LinePlan: decides what one line of a file changes in its grain, or why it must be skipped.

A grain that has changed since its line was read is skipped: the edit may depend on any of its states. With digests,
three things are compared for each state: what was read, what the line says, and what is stored. So only the edited
states are written, and `--merge` can allow changes of the others. A grain is written whole or not at all.
"""

from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NamedTuple

from dbgrains.backup.scan import Page
from dbgrains.cli.state.lines import GivenLine, StateDigest, digest_of
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.repair.json_state.contents import Content, ValueContent
from dbgrains.repair.json_state.mistakes import InvalidJsonError, Mistakes, unknown_name
from dbgrains.repair.json_state.states import StateJson
from dbgrains.repair.json_state.to_json import ABSENT, mask_count
from dbgrains.repair.put import changed_since, conflict_in, reason_to_skip

_EDITED_SECRET: Final = (
    "conflict: you have replaced or removed a mask in {}, and the grain has changed since its line was read, so that "
    "secret may have too. With `get --secrets`, the digests cover it"
)

_RECREATED: Final = "conflict: it was deleted and recreated since its line was read, or this is another database"


class OnChange(Enum):
    """What to do with a grain that has changed since its line was read."""

    SKIP = auto()
    MERGE = auto()
    """Write the edited states, unless one of them has changed."""
    FORCE = auto()


class StoredGrain(NamedTuple):
    values: StoredValues
    entries: Mapping[str, Page]
    """The entries of the maps and lists that the line has, by their stored names."""


class Change(NamedTuple):
    before: Content
    after: Content

    def fields(self) -> set[str]:
        """The paths of the changed fields, or the name of the state as a whole."""
        return self.before.fields_differing_from(self.after.json(masks=False)) or {self.before.name}


class LinePlan:
    """Raises InvalidJsonError with all mistakes of the line."""

    def __init__(
        self, line: GivenLine, states: Mapping[str, StateJson], stored: StoredGrain, on_change: OnChange
    ) -> None:
        self.line, self.states, self.stored = line, states, stored
        self._on_change, forces = on_change, on_change is OnChange.FORCE
        self._contents = {
            name: state.content_of(stored.values, stored.entries.get(state.declared.name, ()))
            for name, state in states.items()
            if name in line.state
        }
        self.uses_digests = line.digests is not None and bool(line.version and stored.values.version) and not forces
        self.required_version = None if forces else line.version
        """The version that the owner must find, unless it `compares_states`."""
        self.compares_states = False
        """True if the owner may allow changes of the states that are not written."""
        self.changes: dict[str, Change] = {}
        self.reason_to_skip = ""
        self._has_edits = False
        self.changed_elsewhere: list[str] = []
        """The states that were not edited, and have changed since they were read."""
        if self.uses_digests:
            self._plan_by_digests(line.digests or {})
        else:
            self._plan_by_version(self.required_version)

    def fields_that_force_overwrites(self) -> set[str]:
        """The stored fields that this plan keeps, and that `--force` would replace by the line's.

        Empty if there is no reason to force the line: its grain is gone, or its edits succeed.
        """
        if not self.stored.values.version or (self._has_edits and not self.reason_to_skip):
            return set()
        kept = self._contents if self.reason_to_skip else self.changed_elsewhere
        return {path for name in kept for path in self._contents[name].fields_differing_from(self.line.state[name])}

    def _plan_by_version(self, version: int | None) -> None:
        reason = reason_to_skip(version, self.stored.values.version)
        try:
            self._convert(list(self.line.state))
        except InvalidJsonError:
            if not (reason and self.line.version):
                raise
            # Its masks and invalid values belong to an earlier version, and must not keep the other lines from a put.
            self.reason_to_skip = reason
        else:
            self.reason_to_skip = reason if self.changes else ""

    def _plan_by_digests(self, digests: Mapping[str, StateDigest]) -> None:
        """Plan to write the edited states, unless one of them has also changed in the database."""
        as_read = {name for name in self._contents if name in digests and self._has_content(name, digests[name])}
        changed = {
            name for name in self._contents if name not in as_read and self._has_changed(name, digests.get(name))
        }
        is_recreated = self._is_recreated(changed)
        writable, conflicts = [], []
        for name, given in self.line.state.items():
            digest = digests.get(name)
            is_edited = digest is None or digest.content != digest_of(given)
            self._has_edits |= is_edited
            if not is_edited:
                if name in changed:
                    self.changed_elsewhere.append(name)
            elif name not in self._contents:
                writable.append(name)  # `_convert` reports the unknown name
            elif not (is_recreated or name in changed or self._is_upgraded(name, digest)):
                writable.append(name)
            elif not self._is_already_stored(name):
                conflicts.append(name)
        self._convert(writable)
        if conflicts:
            self.reason_to_skip = _RECREATED if is_recreated else conflict_in(conflicts)
        elif secrets := [name for name in self.changes if self._may_overwrite_newer_secret(name, digests.get(name))]:
            self.reason_to_skip = _EDITED_SECRET.format(" and ".join(secrets))
        if self._on_change is OnChange.MERGE:
            self.required_version, self.compares_states = self.stored.values.version, as_read.issuperset(self.changes)
        elif not self.reason_to_skip and self._is_outdated(changed, digests):
            self.reason_to_skip = _RECREATED if is_recreated else changed_since(self.line.version)
            if self.changes:
                self.reason_to_skip += ", but not in the states that you have edited. --merge would write those"

    def _is_outdated(self, changed: set[str], digests: Mapping[str, StateDigest]) -> bool:
        """True if the grain was written since the line was read, and now differs from the line."""
        is_written = self.stored.values.version != self.line.version
        is_written = is_written or any(not self._is_upgraded(name, digests.get(name)) for name in changed)
        return is_written and not all(map(self._is_already_stored, self._contents))

    def _convert(self, names: list[str]) -> None:
        """Add the changes that the line makes to these states."""
        mistakes = Mistakes()
        for name in names:
            with mistakes:
                if (before := self._contents.get(name)) is None:
                    raise InvalidJsonError.at(name, unknown_name(name, self.states, "a state of this kind"))
                if (after := before.after_put(self.line.state[name])) is not before:
                    self.changes[name] = Change(before, after)
        mistakes.raise_all()

    def _has_content(self, name: str, digest: StateDigest) -> bool:
        """True if the stored state has the JSON that was read, with or without `--secrets`."""
        forms = (self._contents[name].json(masks=masks) for masks in (True, False))
        return any(form is not ABSENT and digest_of(form) == digest.content for form in forms)

    def _has_changed(self, name: str, digest: StateDigest | None) -> bool:
        """For a state without a matching digest: True unless loading it can explain the difference.

        Bytes that older code has written may load with a new field, or with an id that their upgrade generates. Their
        JSON then differs from the one that was read, although the grain still has the same version.
        """
        if self.stored.values.version != self.line.version or self._is_upgraded(name, digest):
            return True
        return digest is not None and all(value.round_trips for _, value in self._contents[name].values())

    def _is_upgraded(self, name: str, digest: StateDigest | None) -> bool:
        """True if the state has gained an upgrade since it was read. A 5 in the file may be dollars, and now cents."""
        return digest is not None and digest.type_version != f"v{self.states[name].declared.version}"

    def _is_recreated(self, changed: set[str]) -> bool:
        """A recreated grain counts its versions from 1, so it has a lower version, or other values at the same one.

        At a higher version it looks like a grain that was saved. Maps and lists prove nothing, because they are read
        after the version.
        """
        if self.stored.values.version != self.line.version:
            return self.stored.values.version < self.line.version
        contents = (self._contents[name] for name in changed)
        return any(isinstance(content, ValueContent) and content.value.round_trips for content in contents)

    def _is_already_stored(self, name: str) -> bool:
        """True if the edit changes nothing, as when a put is repeated."""
        with suppress(InvalidJsonError):  # its masks belong to what was read
            return self._contents[name].after_put(self.line.state[name]) is self._contents[name]
        return False

    def _may_overwrite_newer_secret(self, name: str, digest: StateDigest | None) -> bool:
        """A digest of masked JSON stays the same if only a secret changes. That is harmless while its mask stays."""
        if digest is None or self.stored.values.version == self.line.version:
            return False
        masked = self._contents[name].json(masks=True)
        return mask_count(self.line.state[name]) < mask_count(masked) and digest.content == digest_of(masked)
