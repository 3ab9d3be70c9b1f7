"""Two passes over a decoded value, outside models: one checks pydantic's constraints, and one fills in defaults.

They run after decoding so that msgspec can still decode the whole value natively.
"""

import dataclasses
import inspect
import operator
import typing
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from dbgrains.errors.failure_text import summary_of
from dbgrains.serialization import annotations as hints
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotated import AnnotatedNode
from dbgrains.serialization.nodes import Entries, Items, MismatchError, Node, Union, Wrapper
from dbgrains.serialization.plain import WAS_STORED
from dbgrains.serialization.records import Record
from dbgrains.serialization.writer_source import ABSENT

type Step = Callable[[Any], Any]
"""Takes a value, and returns it or a replacement."""


class BrokenConstraintError(MismatchError):
    """A value outside a model violates a pydantic constraint."""


class UncheckedConstraintError(TypeError):
    """A constraint cannot be checked, because pydantic is missing or rejects it."""


class _Pass:
    """Compiles a function that visits only the parts of a value to which the pass applies."""

    def __init__(self) -> None:
        self._compiled: dict[Node, Step | None] = {}

    def applies_to(self, node: Node) -> bool:
        raise NotImplementedError

    def step_for(self, node: object) -> Step:
        """The step for a node to which the pass applies. It runs after the steps for the node's parts."""
        raise NotImplementedError

    def compile(self, node: Node) -> Step | None:
        """The cached step for `node` and its descendants. None if the pass applies to none of them."""
        if node in self._compiled:
            return self._compiled[node]
        if node.in_model or not any(
            not part.in_model and self.applies_to(part) for part in node.walk(into_models=False)
        ):
            return None
        # A class that contains itself reaches this node again before its step exists. It gets this placeholder, which
        # looks up `step` only when it is called.
        self._compiled[node] = lambda value: step(value) if step else value
        step = self._compiled[node] = self._build_step(node)
        return step

    def _build_step(self, node: Node) -> Step | None:
        return _chain(self._visit_parts(node), self.step_for(node) if self.applies_to(node) else None)

    def _visit_parts(self, node: Node) -> Step | None:
        """Combine the steps of the node's children into a step for its value. None if no child has a step.

        A *step* takes a value, and returns it or a replacement. That of `list[Order]` applies `Order`'s to each item.
        """
        steps = [self.compile(child) for child in node.children]
        if not any(steps):
            return None
        if isinstance(node, Wrapper):  # such as an alias, whose only child describes the same value
            return steps[0]
        if isinstance(node, Union):
            by_member: dict[Node | None, Step | None] = dict(zip(node.members, steps, strict=True))

            def visit_member(value: object) -> Any:
                step = by_member.get(node.member_of(value))
                return step(value) if step else value

            return visit_member
        if isinstance(node, Record):
            fields = [(name, step) for name, step in zip(node.names, steps, strict=False) if step]
            return _visit_fields(node, fields, steps[-1] if node.extra_items else None)
        if isinstance(node, Entries):
            return lambda value: _visit_entries(value, *steps)
        assert isinstance(node, Items)
        # A `tuple[int, str]` has one step per position. A `list[int]` has a single step, which is repeated per item.
        return lambda value: _visit_items(value, steps if node.is_fixed else steps * len(value))


def _chain(first: Step | None, second: Step | None) -> Step | None:
    if first and second:
        return lambda value: second(first(value))
    return first or second


def _visit_items(value: Any, steps: list[Step | None], path: str = "[{}]", create: Any = None) -> Any:
    """Apply each step to its item. The collection is rebuilt only if a step has replaced an item."""
    items: list[Any] = []
    try:
        for step, item in zip(steps, value, strict=True):
            items.append(step(item) if step else item)
    except BrokenConstraintError as error:
        raise BrokenConstraintError(error, path.format(len(items))) from None
    if all(map(operator.is_, items, value)):
        return value
    rebuild = create or type(value)
    return rebuild(items)


def _visit_entries(value: Any, key_step: Step | None, item_step: Step | None) -> object:
    keys, items = value.keys(), value.values()
    new_keys = _visit_items(keys, [key_step] * len(value), path="[...]", create=list)
    new_items = _visit_items(items, [item_step] * len(value), path="[...]", create=list)
    if new_keys is keys and new_items is items:
        return value
    return type(value)(dict(zip(new_keys, new_items, strict=True)))


def _visit_fields(node: Record, steps: list[tuple[str, Step]], extra_step: Step | None) -> Step:
    get: Any = dict.get if node.is_dict else getattr

    def visit(value: object) -> Any:
        for name, step in steps + [(key, extra_step) for key in node.extras_of(value)] if extra_step else steps:
            try:
                old = get(value, name, ABSENT)
                if old is ABSENT or type(old) is sentinel:
                    continue
                new = step(old)
                if new is not old:
                    value = with_field(value, name, new)
            except BrokenConstraintError as error:
                raise BrokenConstraintError(error, f".{name}") from None
        return value

    return visit


def with_field(value: object, name: str, part: object) -> Any:
    """Set a field, even of a frozen object. Returns the object, or a copy of a NamedTuple."""
    if isinstance(value, tuple):
        return value._replace(**{name: part})  # type: ignore[attr-defined]
    if isinstance(value, dict):
        value[name] = part
    elif isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, name, part)
    else:
        object.__setattr__(value, name, part)
    return value


# --- constraints ----------------------------------------------------------------------------------------------


def constraint_check(node: Node) -> Step | None:
    """The check for constraints such as `PositiveInt`; None if there are none. Raises UncheckedConstraintError.

    As in a model, a constraint may replace the value: `StringConstraints(strip_whitespace=True)` strips it.
    """
    return _Enforce().compile(node)


class _Constraints(_Pass):
    def applies_to(self, node: Node) -> bool:
        return isinstance(node, AnnotatedNode) and any(map(_is_constraint, node.metadata))

    def step_for(self, node: Any) -> Step:
        validate = _validator(node.inner.annotation, [marker for marker in node.metadata if _is_constraint(marker)])

        def check(value: object) -> Any:
            try:
                return validate(value)
            except (ValueError, TypeError) as error:  # TypeError if the value cannot be compared with a limit
                errors: Any = getattr(error, "errors", None)
                found = errors(include_input=False) if errors else [{"msg": str(error)}]
                raise BrokenConstraintError("; ".join(part["msg"] for part in found)) from None

        return check


class _Enforce(_Constraints):
    """Rejects values that violate a constraint.

    With `WAS_STORED`, it tolerates them in two positions in which older data may have them: type arguments, as in
    `Box[PositiveInt]`, and a TypedDict from `typing_extensions`. A state loads such values leniently instead.
    """

    def _build_step(self, node: Node) -> Step | None:
        if not _was_exempt(node):
            return super()._build_step(node)
        of_class = None if _is_extensions_dict(node.cls) else self.compile(node.mode.node(node.cls))
        try:
            complete = _Constraints().compile(node)
        except UncheckedConstraintError:
            return of_class
        assert complete is not None  # `compile` has found a constraint

        def check(value: object) -> Any:
            try:
                return complete(value)
            except Exception:  # a validator may raise anything
                if not WAS_STORED.get():
                    raise
            return of_class(value) if of_class else value

        return check


def _was_exempt(node: Node) -> bool:
    has_type_arguments = (isinstance(node, Record) or hints.is_alias(node.cls)) and node.annotation is not node.cls
    return has_type_arguments or _is_extensions_dict(node.cls)


def _is_extensions_dict(cls: object) -> bool:
    return hints.is_typed_dict(cls) and not typing.is_typeddict(cls)


def is_lax_if_stored(tree: Node) -> bool:
    """True if `WAS_STORED` makes a difference for the values of this type."""
    nodes = [node for node in tree.walk(into_models=False) if not node.in_model]
    is_constrained = (
        any(map(_Constraints().applies_to, node.walk(into_models=False))) for node in nodes if _was_exempt(node)
    )
    return any(is_constrained) or any(isinstance(node, Record) and node.extra_items for node in nodes)


def _is_constraint(metadata: Any) -> bool:
    if isinstance(metadata, msgspec.Meta | type):
        return False
    if api.is_field_info(metadata):
        return bool(metadata.metadata)
    return api.knows_pydantic(metadata) or any(
        cls.__module__ == "annotated_types" and cls.__name__.endswith("Metadata") for cls in type(metadata).__mro__
    )


def _validator(annotation: object, constraints: list[Any]) -> Any:
    try:
        from pydantic.errors import PydanticSchemaGenerationError
    except ImportError:
        raise UncheckedConstraintError(f"{constraints} needs pydantic; install it, or use msgspec.Meta") from None
    try:
        with suppress(PydanticSchemaGenerationError):  # a class that pydantic does not support, such as a Struct
            return api.adapter(Annotated[(_outermost(annotation), *constraints)]).validate_python
        return api.adapter(Annotated[(Any, *constraints)]).validate_python
    except Exception as error:
        text = f"{constraints} cannot be checked; remove it, or use a pydantic model: {summary_of(error)}"
        raise UncheckedConstraintError(text) from error


def _outermost(annotation: object) -> object:
    """`annotation` without its type arguments and inner constraints, which have their own steps."""
    annotation = hints.meaning(annotation)
    origin = typing.get_origin(annotation)
    if origin is Annotated:
        return _outermost(typing.get_args(annotation)[0])
    if origin is typing.Union:
        return hints.with_parts(annotation, _outermost)
    return annotation if origin in (None, typing.Literal) else origin


# --- defaults -------------------------------------------------------------------------------------------------


def default_filler(node: Node) -> Step | None:
    """The step that copies missing dataclass defaults into each instance; None if there are none.

    msgspec leaves such a default on the class, and encodes only the instance's attributes. A state would then never
    store the field, and its value would change with the default.
    """
    return _FillDefaults().compile(node)


class _FillDefaults(_Pass):
    """Copies the defaults that msgspec has left on a dataclass into the `__dict__` of each decoded instance."""

    def applies_to(self, node: Node) -> bool:
        return isinstance(node, Record) and bool(_class_defaults(node.cls))

    def _build_step(self, node: Node) -> Step | None:
        """Add a fast path for a collection of dataclasses: usually no default is missing, so no item needs a visit."""
        step = super()._build_step(node)
        if not (step and isinstance(node, Items) and not node.is_fixed):
            return step
        item = node.items[0]
        if not self.applies_to(item) or any(self.compile(field) for field in item.children):
            return step  # the items are not dataclasses with defaults, or their fields need a visit anyway
        names_with_default = frozenset(_class_defaults(item.cls))

        def fill_if_needed(items: Any) -> Any:
            with suppress(TypeError):  # a `__post_init__` may have replaced the items
                # Does each item's `__dict__` have all the names? `map` checks that without a Python call per item.
                if all(map(names_with_default.issubset, map(vars, items))):
                    return items
            return step(items)

        return fill_if_needed

    def step_for(self, node: Any) -> Step:
        defaults = _class_defaults(node.cls)

        def fill(value: Any) -> Any:
            if type(value) is not node.cls:
                return value
            attributes = vars(value)
            has_all_defaults = attributes.keys() >= defaults.keys()
            if not has_all_defaults:
                attributes.update(defaults | attributes)
            return value

        return fill


def _class_defaults(cls: type) -> dict[str, Any]:
    if not dataclasses.is_dataclass(cls) or not cls.__dictoffset__:
        return {}
    defaults = {field.name: field.default for field in dataclasses.fields(cls)}
    return {
        name: default
        for name, default in defaults.items()
        if inspect.getattr_static(cls, name, ABSENT) is default and not hasattr(default, "__set__")
    }
