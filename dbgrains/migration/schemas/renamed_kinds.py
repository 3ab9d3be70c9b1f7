"""Recognizes a grain class that was renamed without `kind=`, so that its grains start empty."""

from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Schema, Subject


def resembles(old: Schema, new: Schema) -> bool:
    """True if the `new` kind has all the states of the `old` one, with at least half of their fields.

    Another service may host the old kind, and many kinds have one state with a name such as `data`.
    """
    if not old.states or not old.states.keys() <= new.states.keys():
        return False
    old_fields, new_fields = _field_paths(old), _field_paths(new)
    return 2 * len(old_fields & new_fields) >= len(old_fields)


def _field_paths(schema: Schema) -> set[str]:
    """Without the kind at their start."""
    fields = (placed for layout in schema.states.values() for placed in schema.graph_of(layout.subject).fields())
    return {placed.path.removeprefix(schema.kind) for placed in fields}


def renamed_kind(old: str, *candidates: str) -> Risk:
    consequence = (
        f"its class seems to have been renamed to {' or '.join(map(repr, candidates))}, whose grains start empty"
    )
    advice = f"declare the class with kind={old!r}, unless the two kinds are unrelated"
    return Risk(Subject(Role.STATE, old, ""), old, Cause.RENAMED, consequence, advice)
