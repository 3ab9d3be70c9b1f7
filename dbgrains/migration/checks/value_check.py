"""ValueCheck: decides whether the current code would damage one stored value.

The value is loaded and encoded again. Usually that gives the same bytes. Otherwise the differences show what loading
has done, and the recorded edits tell the harmless ones, such as a removed field, from the others, such as a rename.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from dbgrains.migration.checks.differences import Difference, differences
from dbgrains.migration.schemas.edits import Edit, are_unrelated, is_named
from dbgrains.migration.schemas.record import SchemaRecord
from dbgrains.migration.schemas.schema import ANY, Subject, Type
from dbgrains.migration.schemas.type_changes import UPGRADE, Cause, Change, rename_remedy
from dbgrains.serialization.models import NOT_SET
from dbgrains.util.failure_text import text_of

ERROR_LENGTH_MAX: Final = 300

_QUOTED_LENGTH_MIN: Final = 3


class Verdict(NamedTuple):
    damage: Sequence[Change] = ()
    is_outdated: bool = False
    """True if the value lacks fields, or is not stored in its current form for another reason."""
    removed: Sequence[str] = ()
    """The paths of the stored fields that the code lacks."""


class ValueCheck:
    """The check for the values of one subject. `accepted` names the positions whose changes are intended."""

    def __init__(
        self, subject: Subject, record: SchemaRecord, edits: Sequence[Edit], accepted: Collection[str]
    ) -> None:
        self._subject = subject
        self._history = record.of(subject)
        self._edits = [edit for edit in edits if edit.subject == subject and not edit.is_accepted]
        self._accepted = accepted
        self._damage_of = cache(self._find_damage)
        self.first_version = min((one.schema.version for one in self._history), default=None)
        """The oldest version that has a recorded schema."""

    def has_recorded_upgrade(self, step: int) -> bool:
        return any(step in one.schema.upgrades and one.oldest_version <= step for one in self._history)

    def edits(self, cause: Cause) -> list[Edit]:
        """An edit that was rolled back counts only where the data itself shows which code has stored it."""
        has_evidence = cause in ("renamed", "upgrade")
        return [edit for edit in self._edits if edit.change.cause == cause and (has_evidence or not edit.is_rollback)]

    def unless_accepted(self, change: Change) -> list[Change]:
        return [] if is_named(f"{self._subject}{change.path}", self._accepted) else [change]

    def check(
        self,
        current: Type,
        stored: bytes,
        reload: Callable[[], bytes],
        parse: Callable[[bytes], object],
        version: int = 1,
    ) -> Verdict:
        """`reload` loads the value as `current` and encodes it. `parse` turns either encoding into plain data."""
        try:
            loaded = reload()
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            return Verdict([unreadable(error, stored, parse, current)])
        found: set[Difference] = set()
        if loaded != stored:
            with suppress(TypeError):  # a dict whose keys are objects has no plain form
                found = differences(current, parse(stored), parse(loaded))
        if any(one.what == "changed" for one in found):
            found -= differences(current, parse(loaded), parse(reload()))  # such as a field that is encrypted
        damage = [edit.change for edit in self.edits("reinterpreted") if version <= edit.since.version]
        damage += [change for one in sorted(found) for change in self._damage_of(one)]
        removed = [one.path for one in found if one.what == "removed"]
        return Verdict(damage, is_outdated=len(found) > len(removed), removed=removed)

    def _find_damage(self, difference: Difference) -> list[Change]:
        what, path, successors = difference
        if what == "changed":
            remedy = f"restore its type or validator, or {UPGRADE}"
            return self.unless_accepted(Change(path, "changed", "it loads as another value than is stored", remedy))
        if what == "generated":
            consequence = "it is not stored, and gets another value at each load"
            return self.unless_accepted(Change(path, "generated", consequence, "deploy, and run `dbgrains migrate`"))
        if what == "moved":
            return []
        edits = self.edits("default" if what == "filled" else "renamed")
        return [edit.change for edit in edits if edit.change.path == path] or self._unrecorded_rename(path, successors)

    def _unrecorded_rename(self, path: str, successors: Sequence[str]) -> list[Change]:
        """Infer a rename from the data, if the removed field is older than the record."""
        parent, _, key = path.rpartition(".")
        if any(key in one.schema.type.keys_at(parent) for one in self._history):
            return []
        for new in successors:
            if not are_unrelated(self._history, parent, key, new):
                consequence = f"{key!r} seems to have been renamed to {new!r}, which does not get its stored value"
                return self.unless_accepted(Change(path, "renamed", consequence, rename_remedy(key, new)))
        return []


def unreadable(error: BaseException, stored: bytes, parse: Callable[[bytes], object], current: Type = ANY) -> Change:
    remedy = f"repair these values with `dbgrains state put`, or let the type accept them, or {UPGRADE}"
    return Change("", "unreadable", f"it does not load: {reason_of(error, stored, parse, current)}", remedy)


def reason_of(
    error: BaseException, stored: bytes, parse: Callable[[bytes], object], current: Type | None = None
) -> str:
    """The message of a decoding error, without the stored values that a validator or upgrade function has quoted.

    With the `current` type, it also has no stored key other than those of fields.
    """
    error = innermost(error)
    text = text_of(error) or type(error).__name__
    try:
        plain = parse(stored)
    except (ValueError, TypeError):
        plain = stored
    fields = None if current is None else {key for _, one in current.objects() for f in one.fields for key in f.keys}
    lowered = text.lower()  # a validator may have changed the case
    quoted = {one for one in _texts_in(plain, fields) if len(one) >= _QUOTED_LENGTH_MIN and one.lower() in lowered}
    for one in sorted(quoted, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(one)}(?![^\W_])", "***", text, flags=re.IGNORECASE)
    return " ".join(text.split())[:ERROR_LENGTH_MAX]


def innermost(error: BaseException) -> BaseException:
    """The cause whose message the others only wrap."""
    while error.__cause__ is not None and text_of(error.__cause__) in text_of(error):
        error = error.__cause__
    return error


def _texts_in(plain: object, fields: Collection[str] | None) -> Iterator[str]:
    if isinstance(plain, dict):
        keys = () if fields is None else plain.keys() - fields
        yield from _texts_in([*keys, *(value for key, value in plain.items() if key != NOT_SET)], fields)
    elif isinstance(plain, list):
        for item in plain:
            yield from _texts_in(item, fields)
    elif plain is not None:
        yield from (repr(plain), plain.decode(errors="replace") if isinstance(plain, bytes) else str(plain))
