"""Constraints in annotations that msgspec doesn't know: `Annotated[int, Field(ge=1)]`, `PositiveInt` and the like.

msgspec decodes the value and checks its type. `constraint_check` makes the function that then lets pydantic check the
rest of the annotation, in containers and in the fields of dataclasses too. As in a model, the value may change:
`StringConstraints(strip_whitespace=True)` strips it.
"""

from __future__ import annotations

import types
import typing
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias

import msgspec

from dbgrains.grains.annotations import knows_pydantic, meaning
from dbgrains.remote.type_parts import fields_of, is_typed_dict

Check: TypeAlias = Callable[[Any], Any]
"""Returns the checked value. ValueError when it breaks a constraint."""

_UNIONS: Final = (typing.Union, types.UnionType)


class BrokenConstraintError(ValueError):
    """Raised for a value that breaks a constraint. Its text ends with the place, as the texts of msgspec do."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.place = ""

    def __str__(self) -> str:
        return f"{self.args[0]} - at `${self.place}`" if self.place else str(self.args[0])


class UncheckedConstraintError(TypeError):
    """Raised for an annotation whose constraints can't be checked."""


def constraint_check(annotation: Any) -> Check | None:
    """A check of values that msgspec has decoded as `annotation`; None when it has no constraint of pydantic's."""
    return _check_of(annotation, {}) if _is_constrained(annotation, set()) else None


def _is_constrained(annotation: Any, seen: set[Any]) -> bool:
    """True if a constraint is anywhere in `annotation`, or in the fields of its classes."""
    annotation = meaning(annotation)
    if typing.get_origin(annotation) is typing.Annotated:
        inner, *metadata = typing.get_args(annotation)
        return any(map(_is_constraint, metadata)) or _is_constrained(inner, seen)
    if typing.get_origin(annotation) is typing.Literal:
        return False
    origin = typing.get_origin(annotation) or annotation
    if isinstance(origin, type) and origin not in seen:
        seen.add(origin)
        if any(_is_constrained(field, seen) for field in _checked_fields(origin).values()):
            return True
    return any(_is_constrained(argument, seen) for argument in typing.get_args(annotation))


def _is_constraint(metadata: Any) -> bool:
    if isinstance(metadata, msgspec.Meta | type):
        return False
    if hasattr(metadata, "metadata"):  # pydantic's Field(...)
        return bool(metadata.metadata)
    return knows_pydantic(type(metadata)) or any(
        cls.__module__ == "annotated_types" and cls.__name__ in ("BaseMetadata", "GroupedMetadata")
        for cls in type(metadata).__mro__
    )


def _checked_fields(cls: type) -> Mapping[str, Any]:
    """None of a TypedDict of `typing_extensions`: released versions have stored values that break its constraints."""
    return {} if is_typed_dict(cls) and not typing.is_typeddict(cls) else fields_of(cls)


def _check_of(annotation: Any, known: dict[Any, _FieldsCheck]) -> Check | None:
    """The check of `annotation`. `known` has those of the classes around it, which may be within themselves."""
    annotation = meaning(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        inner = _check_of(arguments[0], known)
        own = [one for one in arguments[1:] if _is_constraint(one)]
        if not own:
            return inner
        outer = _pydantic_check(arguments[0], own)
        return outer if inner is None else lambda value: outer(inner(value))
    if origin in _UNIONS:
        return _union_check(arguments, known)
    if origin is typing.Literal:
        return None
    cls = origin or annotation
    if fields := _checked_fields(cls) if isinstance(cls, type) else {}:
        return _fields_check(cls, fields, known)
    if not arguments or not isinstance(cls, type):
        return None
    if issubclass(cls, tuple) and arguments[-1] is not ...:
        return _tuple_check([_check_of(argument, known) for argument in arguments])
    checks = [_check_of(argument, known) for argument in arguments if argument is not ...]
    if not any(checks):
        return None
    return _dict_check(*checks) if issubclass(cls, Counter) or len(checks) == 2 else _items_check(checks[0])


def _pydantic_check(annotation: Any, constraints: list[Any]) -> Check:
    try:
        from pydantic import TypeAdapter, ValidationError
        from pydantic.errors import PydanticSchemaGenerationError
    except ImportError:
        raise UncheckedConstraintError(f"{constraints} needs pydantic; install it, or use msgspec.Meta") from None
    adapter: TypeAdapter[Any]
    known: Any = typing.Annotated[(_outermost(annotation), *constraints)]
    unknown: Any = typing.Annotated[(Any, *constraints)]
    try:
        try:
            adapter = TypeAdapter(known)
        except PydanticSchemaGenerationError:  # it doesn't know the class, such as a Struct
            adapter = TypeAdapter(unknown)
    except Exception as error:
        raise UncheckedConstraintError(f"{constraints} cannot be checked: {str(error).splitlines()[0]}") from error

    def check(value: Any) -> Any:
        try:
            return adapter.validate_python(value)
        except (ValueError, TypeError) as error:  # a TypeError when values of this class can't be compared
            if isinstance(error, ValidationError):
                found = "; ".join(one["msg"] for one in error.errors(include_input=False))
            else:
                found = str(error)
            raise BrokenConstraintError(found) from None

    return check


def _outermost(annotation: Any) -> Any:
    """`annotation` without the types and constraints of what is inside, which are checked by themselves."""
    annotation = meaning(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _outermost(arguments[0])
    if origin in _UNIONS:
        return typing.Union[tuple(_outermost(argument) for argument in arguments)]  # noqa: UP007
    return annotation if origin in (None, typing.Literal) else origin


def _union_check(members: tuple[Any, ...], known: dict[Any, _FieldsCheck]) -> Check | None:
    checks = [(_outermost(member), check) for member in members if (check := _check_of(member, known)) is not None]
    if not checks:
        return None

    def check_union(value: Any) -> Any:
        for cls, check in checks:
            if cls is Any or isinstance(value, dict if typing.is_typeddict(cls) else cls):
                return check(value)
        return value

    return check_union


def _items_check(check: Any) -> Check:
    def check_items(value: Any) -> Any:
        return type(value)(_checked(check, item, f"[{number}]") for number, item in enumerate(value))

    return check_items


def _tuple_check(checks: list[Check | None]) -> Check | None:
    if not any(checks):
        return None

    def check_tuple(value: Any) -> Any:
        pairs = enumerate(zip(value, checks, strict=True))
        return tuple(item if check is None else _checked(check, item, f"[{number}]") for number, (item, check) in pairs)

    return check_tuple


def _dict_check(check_key: Check | None, check_value: Check | None = None) -> Check:
    def check_dict(value: Any) -> Any:
        keys = value if check_key is None else [_checked(check_key, key, "[...]") for key in value]
        items = [item if check_value is None else _checked(check_value, item, "[...]") for item in value.values()]
        return type(value)(dict(zip(keys, items, strict=True)))

    return check_dict


def _checked(check: Check, value: Any, place: str) -> Any:
    try:
        return check(value)
    except BrokenConstraintError as error:
        error.place = place + error.place
        raise


def _fields_check(cls: Any, fields: Mapping[str, Any], known: dict[Any, _FieldsCheck]) -> Check | None:
    if cls in known:
        return known[cls]
    if not _is_constrained(cls, set()):
        return None
    own = known[cls] = _FieldsCheck()
    own.checks = dict(_checks_of(fields, known))
    return own


def _checks_of(fields: Mapping[str, Any], known: dict[Any, _FieldsCheck]) -> Iterator[tuple[str, Check]]:
    for name, annotation in fields.items():
        check = _check_of(annotation, known)
        if check is not None:
            yield name, check


class _FieldsCheck:
    """Checks the fields of one class. Filled after it was made, because a class may be within itself."""

    __slots__ = ("checks",)
    checks: Mapping[str, Check]

    def __call__(self, value: Any) -> Any:
        is_dict = isinstance(value, dict)
        changed = {}
        for name, check in self.checks.items():
            if is_dict and name not in value:
                continue
            old = value[name] if is_dict else getattr(value, name)
            new = _checked(check, old, f".{name}")
            if new is not old:
                changed[name] = new
        if not changed:
            return value
        if is_dict:
            return value | changed
        if isinstance(value, tuple):
            return value._replace(**changed)  # type: ignore[attr-defined]
        for name, new in changed.items():
            if isinstance(value, msgspec.Struct):
                msgspec.structs.force_setattr(value, name, new)
            else:
                object.__setattr__(value, name, new)  # it may be frozen
        return value
