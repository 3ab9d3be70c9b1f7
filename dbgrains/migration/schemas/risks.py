"""Risk: a way in which code may damage stored values. `risk_of` says which edits have one, and what to do about it."""

import json
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Final

from dbgrains.migration.schemas import edits
from dbgrains.migration.schemas.schema import Role, Subject, digest_of
from dbgrains.model import type_edits
from dbgrains.model.type_edits import Edit, sort_of
from dbgrains.model.types import GENERATED_DEFAULT, Default, Scalar, Type


class Cause(StrEnum):
    """The values are those of `migrate --json`."""

    UNREADABLE = "unreadable"
    CHANGED = "changed"
    """The value loads as another one."""
    REINTERPRETED = "reinterpreted"
    """The value keeps its bytes, and gets another meaning. Only its schema can reveal that."""
    RENAMED = "renamed"
    """The value stays behind, under a name that the code seems to have renamed or moved."""
    REMOVED = "removed"
    """The value stays behind, and the code has gained something else. This is a question, and no finding."""
    GENERATED = "generated"
    DEFAULT = "default"
    KEYS = "keys"
    FORM = "form"
    UPGRADE = "upgrade"
    TRUNCATED = "truncated"
    NEW_KEY = "moved"
    """The value loads, but is then written under a key that the old code does not read."""
    UNWRITTEN = "unwritten"
    """A migration has failed to rewrite it."""


_NO_LOSS: Final = (Cause.UNREADABLE, Cause.REMOVED, Cause.GENERATED, Cause.UNWRITTEN)
"""A value that does not load fails its grain's activation, and stays stored. The others ignore no value silently."""

_WORDS: Final = {"None": "optional", "choice": "an enum or Literal", "other": "a special class"}

_KEEP_DEFINITION: Final = "keep the old definition until the stored work has ended"

_MIGRATE_FIRST: Final = "run `dbgrains migrate` before you rely on it"

_RUN_THE_CHECK: Final = "run `dbgrains migrate --check`, and if it passes, `dbgrains migrate`"


@dataclass(frozen=True)
class Risk:
    subject: Subject
    path: str
    cause: Cause
    consequence: str
    advice: str
    last_version: int | None = None
    """Values of later versions are not affected."""
    default: Default | None = field(default=None, hash=False)
    """The new default, for a risk that is about one."""
    consequence_in_id: str = ""
    """For a consequence that names several candidates: its wording with only the first."""
    may_convert: bool = False
    """True for a new type, which may also turn an old value into another instead of rejecting it."""

    @property
    def is_loss(self) -> bool:
        """True if stored values would be ignored or changed without an error. A member does not start with it."""
        return self.may_convert or self.cause not in _NO_LOSS

    @property
    def remedy(self) -> str:
        """The advice, and how to accept the risk."""
        is_lasting = self.cause is Cause.GENERATED and self.subject.role is not Role.STATE
        if not (self.is_loss or self.is_question or is_lasting):
            return self.advice
        name = shlex.quote(self.path)
        remedy = f"{self.advice}. If this is intended, run `dbgrains migrate --accept {name}`"
        if self.cause is Cause.DEFAULT:
            return f"{remedy}, or `--accept-setting {name}` if the value should always follow the code"
        return remedy

    @property
    def id(self) -> str:
        """What the record stores when the risk is accepted. Accepting one default does not accept the next.

        The layout record has the same ids. A reworded consequence would reopen the risks that users have accepted.
        """
        default = None
        if self.default is not None:
            digests = {path: text for path, text in {"": self.default.value, **self.default.parts}.items() if text}
            default = {"is_generated": True} if self.default.is_generated else {"digests": digests}
        path_in_subject = self.path.removeprefix(self.subject.path)
        return digest_of(
            [self.subject, path_in_subject, self.cause, self.consequence_in_id or self.consequence, default]
        )

    @property
    def is_question(self) -> bool:
        """True if only a person can tell whether it is harmful."""
        return self.cause is Cause.REMOVED

    def affects(self, version: int) -> bool:
        return self.last_version is None or version <= self.last_version


def rename_risk(
    subject: Subject, path: str, wording: Callable[[str], str], candidates: Sequence[str], advice: str
) -> Risk:
    """The risk that the data at `path` belongs to one of the `candidates`. `wording` gives the consequence for them."""
    names = " or ".join(dict.fromkeys(candidates))
    return Risk(subject, path, Cause.RENAMED, wording(names), advice, consequence_in_id=wording(candidates[0]))


def conversion_advice(subject: Subject) -> str:
    is_state = subject.role is Role.STATE
    return "declare the state with upgrade=, a function that converts the old value" if is_state else _KEEP_DEFINITION


def risk_of(subject: Subject, edit: Edit, old_version: int) -> Risk | None:
    """None for a harmless edit. A removal is harmless by itself: see `losses`."""
    risk = _of_state_option(subject, edit) or _of_upgrade(subject, edit)
    risk = risk or _of_field(subject, edit) or _of_type(subject, edit)
    if risk is not None and risk.cause is Cause.REINTERPRETED:  # a later version was written with the new meaning
        return replace(risk, last_version=old_version)
    return risk


def _of_state_option(subject: Subject, edit: Edit) -> Risk | None:
    """The risk of an edit of a state's declaration, such as its default. None for any other edit."""
    risk = partial(Risk, subject, edit.path)
    match edit:
        case edits.StateAdded() if edit.field.default == GENERATED_DEFAULT:
            consequence = "a grain without this value may get another one at each activation, until its next write"
            return risk(Cause.GENERATED, consequence, _MIGRATE_FIRST)
        case edits.StateDefaultChanged():
            consequence = "stored grains that have never saved this value get its new default"
            advice = "to keep their value, run `dbgrains migrate --store-defaults` with the old code before you accept"
            return risk(Cause.DEFAULT, consequence, advice, default=edit.default)
        case edits.FormChanged():
            advice = f"keep the {edit.old}, give the {edit.new} another name, and copy the data"
            return risk(Cause.FORM, f"a stored {edit.old} does not load as a {edit.new}", advice)
        case edits.KeyTypeChanged():
            advice = f"keep the {edit.old} keys, add a map with another name, and copy the entries"
            return risk(Cause.KEYS, f"entries with {edit.old} keys are not found by {edit.new} keys", advice)
        case edits.MaxlenLowered():
            return risk(Cause.TRUNCATED, f"all but the last {edit.new:,} items are lost", f"write maxlen={edit.old}")
        case edits.BytesChanged():
            consequence = "the type `bytes` has another encoding than all other types"
            return risk(Cause.REINTERPRETED, consequence, conversion_advice(subject))
    return None


def _of_upgrade(subject: Subject, edit: Edit) -> Risk | None:
    """The risk of an edit of a state's version or upgrade functions. None for any other edit."""
    risk = partial(Risk, subject, edit.path)
    match edit:
        case edits.VersionLowered():
            return risk(Cause.UNREADABLE, f"values of version {edit.old} do not load", f"write version={edit.old}")
        case edits.UpgradeRemoved(step=step):
            advice = f"restore upgrade={{{step}: ...}} until `dbgrains migrate` says that it can go"
            return risk(Cause.UPGRADE, f"values of version {step} load without their upgrade", advice, step)
        case edits.UpgradeAdded(old_version=version):
            consequence = f"the new upgrade function never runs, because the stored values have version {version}"
            return risk(Cause.REINTERPRETED, consequence, f"write upgrade={{{version}: ...}}")
        case edits.UpgradeReplaced(step=step, old_name=old, new_name=new):
            consequence = f"{new} has replaced {old} for version {step}, so no value gets both upgrades"
            both = f"upgrade={{{step}: {old}, {edit.old_version}: {new}}}"
            return risk(Cause.REINTERPRETED, consequence, f"write {both}. A mere rename needs only --accept")
    return None


def _of_field(subject: Subject, edit: Edit) -> Risk | None:
    """The risk of a new field, or of a field's new default or key. None for any other edit."""
    risk, is_state = partial(Risk, subject, edit.path), subject.role is Role.STATE
    restore = "restore the default, and run `dbgrains migrate` first" if is_state else _KEEP_DEFINITION
    match edit:
        case type_edits.FieldAdded() if edit.field.default is None:  # a required field
            return risk(Cause.UNREADABLE, "values without this new field do not load", "give it a default")
        case type_edits.FieldAdded() if edit.field.default == GENERATED_DEFAULT:
            consequence = "values without this new field get another one each time they load"
            return risk(Cause.GENERATED, consequence, _MIGRATE_FIRST if is_state else _KEEP_DEFINITION)
        case type_edits.DefaultRemoved():
            return risk(Cause.UNREADABLE, "it has lost its default, so values without it do not load", restore)
        case type_edits.DefaultChanged():
            consequence = "values that were stored without this field get its new default"
            if edit.is_omitted:  # the class stores no field that has its default, so stored values change meaning
                return risk(Cause.REINTERPRETED, consequence, restore)
            return risk(Cause.DEFAULT, consequence, restore, default=edit.default)
        case type_edits.KeyChanged(old=old, new=new):
            consequence = (
                f"it is now written as {new.key!r}, so the deployed code loses it in a rolling deployment or a rollback"
            )
            advice = (
                f"first deploy the old field {old.name} with "
                f'`validation_alias=AliasChoices("{old.key}", "{new.key}")`, '
                "or stop all members before you start this code"
            )
            return risk(Cause.NEW_KEY, consequence, advice)
    return None


def _of_type(subject: Subject, edit: Edit) -> Risk | None:
    """The risk of an edit of a type, such as `int` to `str`. None for any other edit.

    The advice is mostly to run the check, because only the stored values show whether any of them is affected.
    """
    risk = partial(Risk, subject, edit.path)
    match edit:
        case type_edits.TypeChanged():
            types = f"the type was {_word_for(edit.old)}, and is {_word_for(edit.new)}"
            only_narrows = edit.old is Scalar.NONE or sort_of(edit.new) == "choice"
            advice = _RUN_THE_CHECK if only_narrows else "run `dbgrains migrate --check` to try the stored values"
            return risk(
                Cause.UNREADABLE, f"values may change or not load: {types}", advice, may_convert=not only_narrows
            )
        case type_edits.LimitTightened():
            return risk(Cause.UNREADABLE, f"values that violate {edit.name}={edit.limit} do not load", _RUN_THE_CHECK)
        case type_edits.ChoiceRemoved():
            return risk(Cause.UNREADABLE, f"the stored value {json.dumps(edit.value)} does not load", _RUN_THE_CHECK)
        case type_edits.ChoiceRenumbered():
            advice = f"write `{edit.name} = {json.dumps(edit.value)}`"
            return risk(Cause.REINTERPRETED, f"a stored {edit.name} loads as another member", advice)
        case type_edits.EncodingChanged():
            consequence = "an object and an array do not load as each other"
            return risk(Cause.UNREADABLE, consequence, conversion_advice(subject))
        case type_edits.FieldsReordered():
            consequence = "the values are stored by position, and their order has changed"
            return risk(Cause.REINTERPRETED, consequence, _order_advice(edit.names))
        case type_edits.FieldsShortened():
            return risk(Cause.UNREADABLE, f"values with {edit.names[-1]!r} do not load", _order_advice(edit.names))
    return None


def _order_advice(names: tuple[str, ...]) -> str:
    return f"restore the order ({', '.join(names)}), and add only at the end"


def _word_for(type_: Type) -> str:
    return _WORDS.get(sort_of(type_), sort_of(type_))
