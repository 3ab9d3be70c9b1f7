"""Collects the schemas of everything that an application may store."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.internal_kinds import internal_kind_names
from dbgrains.migration.schemas import defaults
from dbgrains.migration.schemas.schema import ITEM, Default, Field, Role, Schema, Subject, Type
from dbgrains.migration.schemas.types import default_of, scalar_name, type_of
from dbgrains.state.declaration import Declaration, declarations_of
from dbgrains.state.list import StateList
from dbgrains.state.map import StateMap
from dbgrains.state.value import State
from dbgrains.util.failure_text import summary_of

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster
    from dbgrains.core.grains.kind import ClusterKind


class ProgramSchemas(NamedTuple):
    schemas: dict[Subject, Schema]
    skipped: dict[Subject, str]
    """The reason for each subject that could not be described."""


def schemas_of(program: CoreCluster, settings: Collection[str]) -> ProgramSchemas:
    """`settings` names the defaults that may change, such as `account.credits`. They get no digest."""
    found = ProgramSchemas({}, {})
    for subject, describe in _subjects_of(program):
        try:
            found.schemas[subject] = _without_settings(describe(subject), settings)
        except Exception as error:  # noqa: BLE001 - such as a name in an annotation that is not defined yet
            found.skipped[subject] = summary_of(error)
    return found


def application_kinds(program: CoreCluster) -> dict[str, ClusterKind]:
    internal = internal_kind_names(program.kinds.values())
    return {name: kind for name, kind in program.kinds.items() if name not in internal}


def _subjects_of(program: CoreCluster) -> Iterator[tuple[Subject, Callable[[Subject], Schema]]]:
    for name, kind in application_kinds(program).items():
        cls: type | None = kind.class_with_states
        if cls is not None:
            for state in declarations_of(cls):
                yield Subject("state", name, state.name), partial(_of_state, cls, state)
        if kind.contract is not None:
            for attribute, method in {**kind.contract.methods, **kind.contract.workflows}.items():
                role: Role = "workflow" if attribute in kind.contract.workflows else "method"
                if isinstance(method.arguments, TypedArguments) and not (method.oneway or method.is_stream):
                    yield Subject(role, name, attribute), partial(_of_parameters, method.arguments)
    for name, message in internals(program).serializers._application_classes().items():
        yield Subject("message", "", name), partial(_of_message, message)


def _of_state(cls: type, state: Declaration[Any], subject: Subject) -> Schema:
    schema = Schema(
        subject,
        type_of(state._types[-1]),
        version=state._history.version,
        upgrades={number: type_of(state._codec.parameter_type(step)) for number, step in state._history.steps.items()},
        siblings=tuple(sorted(one.name for one in declarations_of(cls))),
    )
    if isinstance(state, StateMap):
        return replace(schema, form="StateMap", key_type=scalar_name(state._key_codec.cls))
    if isinstance(state, StateList):
        return replace(schema, form="StateList", maxlen=state._maxlen)
    assert isinstance(state, State)
    default = defaults.of_factory(state._default) if state._has_factory else defaults.of_value(state._given)
    stores_default = state._has_factory and default != defaults.of_value(())
    return replace(schema, form="State", default=default_of(state._types[0], default), stores_default=stores_default)


def _of_parameters(arguments: TypedArguments, subject: Subject) -> Schema:
    fields = []
    for one in arguments.parameters:
        default = None if one.required else default_of(one.annotation, defaults.of_value(one.default))
        fields.append(Field(one.name, (one.name,), type_of(one.annotation, f".{one.name}"), default))
    return Schema(subject, Type("object", fields=tuple(fields), is_positional=True))


def _of_message(cls: type, subject: Subject) -> Schema:
    return Schema(subject, type_of(cls))


def _without_settings(schema: Schema, settings: Collection[str]) -> Schema:
    def default_at(name: str, default: Default | None) -> Default | None:
        return defaults.UNKNOWN if default is not None and name in settings else default

    def type_at(name: str, one: Type) -> Type:
        parts = (type_at(name if one.name == "union" else name + ITEM, part) for part in one.parts)
        named = ((f"{name}.{field.name}", field) for field in one.fields)
        fields = (replace(f, type=type_at(at, f.type), default=default_at(at, f.default)) for at, f in named)
        return replace(one, parts=tuple(parts), fields=tuple(fields))

    name = str(schema.subject)
    return replace(schema, type=type_at(name, schema.type), default=default_at(name, schema.default))
