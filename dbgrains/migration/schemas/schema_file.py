"""SchemaFile: the schemas of a program as a file for version control, so that a check needs no database.

It has no history and sees no data. So each risk counts as a finding, even if no stored value would confirm it.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal

import msgspec

from dbgrains.errors import ConfigError
from dbgrains.migration.schemas.edits import edits_of
from dbgrains.migration.schemas.program import Description, with_settings
from dbgrains.migration.schemas.renamed_kinds import renamed_kind, resembles
from dbgrains.migration.schemas.review import new_choice_notes, risks_of
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Layout, Schema
from dbgrains.model.types import Object

_INDENT: Final = "  "


class SchemaFile(msgspec.Struct, frozen=True):
    format: Literal[1] = 1
    settings: list[str] = []
    """The paths of the defaults that may change."""
    accepted: list[str] = []
    """The findings that were accepted when the file was written, for those who review it."""
    subjects: list[Layout] = []
    classes: dict[str, Object] = {}

    @classmethod
    def of(cls, description: Description, settings: Sequence[str]) -> SchemaFile:
        """`description` must have `READABLE` defaults."""
        schemas = description.schemas.values()
        layouts = [layout for schema in schemas for layout in schema.layouts.values()]
        classes = {name: described for schema in schemas for name, described in schema.classes.items()}
        whole = with_settings(Schema("", layouts, classes), settings)
        subjects = sorted(whole.layouts.values(), key=lambda layout: layout.subject.path)
        return cls(settings=sorted(set(settings)), subjects=subjects, classes=dict(sorted(whole.classes.items())))

    @classmethod
    def parse(cls, text: str) -> SchemaFile:
        """Decode the text of a schema file. Raises ConfigError if it is none, or is incomplete."""
        try:
            parsed = msgspec.json.decode(text, type=cls)
            parsed.schemas()  # raises KeyError if a type refers to a missing class
        except msgspec.DecodeError as error:
            raise ConfigError(str(error)) from None
        except KeyError as error:
            raise ConfigError(f"it lacks the class {error}") from None
        if not {"subjects", "classes"} <= json.loads(text).keys():  # any other JSON object would be overwritten
            raise ConfigError("it has no subjects and classes")
        return parsed

    def text(self) -> str:
        return _formatted(msgspec.to_builtins(self, str_keys=True), "") + "\n"

    def schemas(self) -> dict[str, Schema]:
        by_kind = defaultdict[str, list[Layout]](list)
        for layout in self.subjects:
            by_kind[layout.subject.kind].append(layout)
        return {kind: Schema(kind, layouts, self.classes) for kind, layouts in by_kind.items()}

    def without_varying_defaults(self, other_run: SchemaFile) -> SchemaFile:
        """Make the defaults unknown that another run of the same code has given other values, as `time.time()` does."""
        ours, theirs = (msgspec.to_builtins(run, str_keys=True) for run in (self, other_run))
        return msgspec.convert(_common_part(ours, theirs), SchemaFile, str_keys=True)


def changed_subjects(old: SchemaFile, new: SchemaFile) -> list[str]:
    """The paths of the subjects that were added, removed or edited in any way."""
    before, after = (
        {entry for schema in file.schemas().values() for entry in schema.subject_digests.items()} for file in (old, new)
    )
    return sorted({subject.path for subject, _ in before ^ after})


def risks_between(old: SchemaFile, new: SchemaFile) -> Iterator[Risk]:
    before, after = old.schemas(), new.schemas()
    new_kinds = [schema for kind, schema in after.items() if kind not in before]
    for kind, schema in before.items():
        if kind in after:
            yield from risks_of(edits_of(schema, after[kind]), schema, after[kind])
        elif successors := [added.kind for added in new_kinds if resembles(schema, added)]:
            yield renamed_kind(kind, *successors)


def notes_between(old: SchemaFile, new: SchemaFile) -> Iterator[str]:
    before, after = old.schemas(), new.schemas()
    for kind in sorted(before.keys() & after.keys()):
        yield from new_choice_notes(before[kind], after[kind])


def _common_part(ours: Any, theirs: Any, *, is_default: bool = False) -> Any:
    """Two JSON values of one shape, without the parts of defaults in which they differ."""
    if isinstance(ours, list | tuple) and isinstance(theirs, list | tuple) and len(ours) == len(theirs):
        return [_common_part(*pair) for pair in zip(ours, theirs, strict=True)]
    if not (isinstance(ours, dict) and isinstance(theirs, dict)):
        return ours
    return {
        key: _common_part(value, theirs.get(key), is_default=is_default or key == "default")
        for key, value in ours.items()
        if not is_default or isinstance(value, dict) or value == theirs.get(key)
    }


def _formatted(value: Any, indent: str) -> str:
    """JSON with one line for each subject and field, so that a diff shows one line for each edit."""
    is_subject_or_field = isinstance(value, dict) and "type" in value and ("subject" in value or "name" in value)
    if is_subject_or_field or not value or not isinstance(value, dict | list | tuple):
        return json.dumps(value, ensure_ascii=False)
    inner = indent + _INDENT
    if isinstance(value, dict):
        lines = [f"{inner}{_formatted(key, inner)}: {_formatted(item, inner)}" for key, item in value.items()]
        return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
    return "[\n" + ",\n".join(inner + _formatted(item, inner) for item in value) + f"\n{indent}]"
