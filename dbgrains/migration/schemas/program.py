"""Describes everything that an application may store, as one schema for each kind and one for its messages."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.internal_kinds import internal_kind_names
from dbgrains.errors.failure_text import summary_of
from dbgrains.migration.schemas.schema import MESSAGES, Form, Layout, Role, Schema, Subject, UpgradeFunction
from dbgrains.model.types import UNKNOWN_DEFAULT, Default, Field, Object, Scalar
from dbgrains.serialization.defaults import DIGESTED, Defaults
from dbgrains.serialization.description import Describer, scalar_of
from dbgrains.serialization.nodes import Node
from dbgrains.state.access.declared import DeclaredList, DeclaredMap, DeclaredState, DeclaredValue, declared_states
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.kind import ClusterKind


class Description(NamedTuple):
    schemas: dict[str, Schema]
    """By kind."""
    failures: dict[Subject, str]
    """The reason for each subject that could not be described."""
    nodes: Mapping[str, Node]
    """The serializer's node for each class of the schemas."""


def describe(program: CoreCluster, defaults: Defaults = DIGESTED) -> Description:
    """The schemas of a program's code. A state or method that cannot be described gets an unknown type."""
    describer = Describer(defaults)  # collects the classes that the layouts refer to
    failures: dict[Subject, str] = {}
    layouts = defaultdict[str, list[Layout]](list, {kind: [] for kind in application_kinds(program)})
    for subject, describe_subject in _subjects_of(program):
        try:
            layout = describe_subject(describer, subject)
        except Exception as error:  # noqa: BLE001 - such as a name in an annotation that is not defined yet
            layout, failures[subject] = Layout(subject, Scalar.UNKNOWN), summary_of(error)
        layouts[subject.kind].append(layout)
    schemas = {kind: Schema(kind, its_layouts, describer.classes) for kind, its_layouts in layouts.items()}
    return Description(schemas, failures, describer.nodes)


def with_settings(schema: Schema, settings: Collection[str]) -> Schema:
    """Make the defaults at the paths in `settings` unknown, so that no change of them is an edit."""
    if not settings:
        return schema
    classes = dict(schema.classes)
    for subject in schema.layouts:
        for path, class_name, field in schema.graph_of(subject).fields():
            if path in settings and field.default is not None:
                classes[class_name] = _with_unknown_default(classes[class_name], field.name)
    layouts = [
        replace(layout, default=UNKNOWN_DEFAULT) if layout.default and subject.path in settings else layout
        for subject, layout in schema.layouts.items()
    ]
    return Schema(schema.kind, layouts, classes)


def application_kinds(program: CoreCluster) -> dict[str, ClusterKind]:
    internal = internal_kind_names(program.kinds.values())
    return {name: kind for name, kind in program.kinds.items() if name not in internal}


def _with_unknown_default(described: Object, name: str) -> Object:
    fields = (replace(field, default=UNKNOWN_DEFAULT) if field.name == name else field for field in described.fields)
    return replace(described, fields=tuple(fields))


def _subjects_of(program: CoreCluster) -> Iterator[tuple[Subject, Callable[[Describer, Subject], Layout]]]:
    """Each subject with the function that describes it. The order is fixed, because it numbers namesake classes."""
    for name, kind in sorted(application_kinds(program).items()):
        cls: type | None = kind.class_with_states
        if cls is not None:
            for state in declared_states(cls).values():
                yield Subject(Role.STATE, name, state.name), partial(_of_state, state)
        if kind.contract is None:
            continue
        for role, methods in ((Role.METHOD, kind.contract.methods), (Role.WORKFLOW, kind.contract.workflows)):
            for attribute, method in methods.items():
                if isinstance(method.arguments, TypedArguments) and not (method.oneway or method.is_stream):
                    yield Subject(role, name, attribute), partial(_of_parameters, method.arguments)
    for name, message in sorted(internals(program).serializers._application_classes().items()):
        yield Subject(Role.MESSAGE, MESSAGES, name), partial(_of_message, message)


def _of_state(state: DeclaredState, describer: Describer, subject: Subject) -> Layout:
    """Describe the declaration of a `State`, `StateMap` or `StateList`."""
    upgrades = {
        step: UpgradeFunction(_name_of(function), describer.type_of(state.codec.parameter_type(function)))
        for step, function in state.upgrades.items()
    }
    layout = Layout(subject, describer.type_of(state.annotation), version=state.version, upgrades=upgrades)
    if isinstance(state, DeclaredMap):
        return replace(layout, form=Form.MAP, key_type=scalar_of(state.key_codec.cls))
    if isinstance(state, DeclaredList):
        return replace(layout, form=Form.LIST, maxlen=state.maxlen)
    default = _default_of(state, describer.defaults)
    # A grain's next write stores what a `default_factory` has made, such as an id, unless that is an empty list.
    is_empty_collection = default == describer.defaults.of_value(())
    return replace(
        layout,
        form=Form.VALUE,
        default=describer.unless_secret(state.annotation, default),
        stores_default=state.default_factory is not None and not is_empty_collection,
    )


def _default_of(state: DeclaredValue, defaults: Defaults) -> Default:
    factory = state.default_factory
    return defaults.of_value(state.constant_default) if factory is None else defaults.of_factory(factory)


def _name_of(function: Callable[..., object]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


def _of_parameters(arguments: TypedArguments, describer: Describer, subject: Subject) -> Layout:
    """A job stores its arguments as an array, so parameters are described as the fields of a positional object."""
    fields = []
    for parameter in arguments.parameters:
        default = None if parameter.required else describer.defaults.of_value(parameter.default)
        default = default and describer.unless_secret(parameter.annotation, default)
        fields.append(Field(parameter.name, describer.type_of(parameter.annotation), default))
    return Layout(subject, describer.add_class(f"{subject.path}()", Object(tuple(fields), is_positional=True)))


def _of_message(cls: type, describer: Describer, subject: Subject) -> Layout:
    return Layout(subject, describer.type_of(cls))
