"""Values in open places: those whose annotation names no type, as `Any`, `dict` and `list` do.

A pydantic model arrives there as a dict with all its fields, also those that were not set. What web clients must not
see (secrets, and fields with `exclude=True`) stays readable for grains: a result has both forms, for grains and for
clients, as an extension of type `HIDDEN`. The code that decodes it says which one it wants: see `as_shown`.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, TypeAlias

from msgspec import UNSET, inspect

from dbgrains.grains.annotations import is_model, knows_pydantic
from dbgrains.grains.described_types import content_of, described, has_open_part, is_wide, places_within
from dbgrains.grains.exact_values import exact, hidden
from dbgrains.grains.pydantic_models import is_other_form, open_model, shown_model
from dbgrains.remote.private_fields import field_names, set_field
from dbgrains.remote.type_parts import is_open

Writers: TypeAlias = Mapping[Any, Callable[[Any], Any]]


class OpenPlaces:
    """The open places of one annotation, and the plain form of the values in them.

    `dump` gives the plain form of objects that msgspec doesn't know, apart from models. `hides`: the values may go to
    web clients. `wide` are classes of models that count as open places, each with the writer for its places.
    """

    def __init__(self, annotation: Any, dump: Callable[[Any], Any], wide: Writers, *, hides: bool) -> None:
        self._info = described(annotation)
        self._dump = dump
        self._wide = wide
        self._hides = hides
        self._within: dict[int, bool] = {}
        self._contents: dict[int, inspect.Type | None] = {}
        parts = list(places_within(self._info))
        self.is_any: Final = has_open_part(self._info, wide)
        """True if there is an open place."""
        self.is_all: Final = self.is_any and not any(map(_is_of_pydantic, parts))
        """True if models and secrets can be in open places only. Then `dump` is right for all of them."""

    def dump(self, value: Any) -> Any:
        if is_model(type(value)):
            plain = open_model(value)
            shown = shown_model(value) if self._hides else None
            return plain if shown is None else hidden(plain, shown, self.dump)
        if self._hides and hasattr(value, "get_secret_value"):
            return hidden(value.get_secret_value(), str(value), self.dump)
        return self._dump(value)

    def filled(self, value: Any) -> Any:
        """`value` with plain values in its open places; the rest stays as it is."""
        return self._filled(self._info, value)

    def _filled(self, info: inspect.Type, value: Any) -> Any:
        if is_open(info):
            return value if value is UNSET else exact(value, self.dump, moments=False)
        if not self._has_open_place(info):
            return value
        match info:
            case inspect.CollectionType() if isinstance(value, deque) and value.maxlen is not None:
                pass  # it is refused later
            case inspect.CustomType() if is_wide(info, self._wide):
                cls = type(value)
                if cls is not info.cls and (issubclass(cls, info.cls) or is_other_form(info.cls, cls)):
                    return self._wide[info.cls](value)
            case inspect.CustomType():
                if id(info.cls) not in self._contents:
                    self._contents[id(info.cls)] = content_of(info.cls)
                content = self._contents[id(info.cls)]
                return value if content is None else self._filled(content, value)
            case inspect.DictType() if isinstance(value, dict):
                key_type, item_type = info.key_type, info.value_type
                return {self._filled(key_type, key): self._filled(item_type, item) for key, item in value.items()}
            case inspect.TupleType() if isinstance(value, tuple) and len(value) <= len(info.item_types):
                return tuple(map(self._filled, info.item_types, value))
            case inspect.CollectionType() if isinstance(value, list | tuple | set | frozenset | deque):
                items = [self._filled(info.item_type, item) for item in value]
                return tuple(items) if isinstance(value, tuple | frozenset) else items  # it may be a key
            case inspect.TypedDictType() if isinstance(value, dict):
                return value | self._filled_fields(info.fields, value.__getitem__, value)
            case inspect.NamedTupleType() if isinstance(value, info.cls):
                made: Any = value
                return made._replace(**self._filled_fields(info.fields, lambda name: getattr(made, name)))
            case inspect.StructType() | inspect.DataclassType() if isinstance(value, _class_of(info)):
                made, names = copy.copy(value), [name for name in field_names(value) if hasattr(value, name)]
                for name, item in self._filled_fields(info.fields, lambda name: getattr(value, name), names).items():
                    set_field(made, name, item)
                return made
            case inspect.UnionType():
                own = [one for cls in type(value).__mro__ for one in info.types if getattr(one, "cls", None) is cls]
                found = (self._filled(member, value) for member in own[:1] or info.types)
                return next((new for new in found if new is not value), value)
        return value

    def _filled_fields(
        self, fields: Iterable[inspect.Field], get: Callable[[str], Any], names: Collection[str] | None = None
    ) -> dict[str, Any]:
        """The fields with open places. `names` are those that are there; None: all."""
        return {
            field.name: self._filled(field.type, get(field.name))
            for field in fields
            if self._has_open_place(field.type) and (names is None or field.name in names)
        }

    def _has_open_place(self, info: inspect.Type) -> bool:
        found = self._within.get(id(info))
        if found is None:
            found = self._within[id(info)] = has_open_part(info, self._wide)
        return found


def _is_of_pydantic(part: Any) -> bool:
    return isinstance(part, inspect.CustomType) and (is_model(part.cls) or knows_pydantic(part.cls))


def _class_of(info: inspect.StructType | inspect.DataclassType) -> Any:
    return getattr(info.cls, "__origin__", info.cls)
