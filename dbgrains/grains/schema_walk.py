"""Walks along the schema of a pydantic model, to the parts that it would not read in their plain form.

| part | `SchemaWriter` writes | `SchemaReader` gives pydantic |
|---|---|---|
| `Base64Bytes`, `Base64Str`, `Json` | the text that pydantic decodes | |
| a field of a dataclass or TypedDict with a serializer and a validator | what that writes, if it is read as equal | |
| such a field with an alias | the alias | the alias, where an older release wrote the name |
| a Struct, an enum of tuples, a subclass of `str`, ... | in JSON: bytes as base64 | the object, made by msgspec |

All other parts stay as they are, and pydantic reads them. So do values that don't fit: pydantic reports them.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from itertools import chain, repeat
from operator import is_
from typing import Any, Final, TypeAlias

import msgspec

from dbgrains.grains.stand_ins import for_msgspec, is_read_here
from dbgrains.remote.private_fields import field_names
from dbgrains.remote.type_parts import schemas_in

Schema: TypeAlias = Mapping[str, Any]

Keys: TypeAlias = tuple[str | int, ...]
"""The key of a field in a plain form; several for a value within another."""

_ANY: Final[Schema] = {"type": "any"}

_NO_FORM: Final = object()

_INNER: Final = ("schema", "lax_schema", "json_schema")
"""Keys under which a schema that only wraps another one has it."""

READERS: Final = ("function-before", "function-wrap", "function-plain")
"""Types of schemas whose function gets the plain form."""

_WITH_FIELDS: Final = ("model", "dataclass", "typed-dict")


class _Walk(ABC):
    """The way through unions and collections, which is alike for writing and reading."""

    def __init__(self, cls: Any) -> None:
        self._schema: Schema = cls.__pydantic_core_schema__
        self._named = {one["ref"]: one for one in schemas_in(self._schema) if "ref" in one}
        self._with_parts: dict[int, bool] = {}

    @abstractmethod
    def _finds_parts(self, schema: Schema) -> bool:
        """True if this walk may change a value of `schema`."""

    @abstractmethod
    def _changed_part(self, schema: Schema, value: Any) -> Any:
        """The new value for a `schema` at which `_end_of` stops, and that is no union or collection."""

    @abstractmethod
    def _changed_member(self, members: Sequence[Schema], value: Any) -> Any:
        """The new value for a union."""

    def _has_parts(self, schema: Schema) -> bool:
        if (found := self._with_parts.get(id(schema))) is None:
            found = self._with_parts[id(schema)] = self._finds_parts(schema)
        return found

    def _changed(self, schema: Schema, value: Any) -> Any:
        """`value` itself if nothing in it is changed. Otherwise a copy of what holds the changed parts."""
        if not self._has_parts(schema):
            return value
        schema = self._end_of(schema, value)
        if choices := schema.get("choices"):
            members = choices.values() if isinstance(choices, dict) else choices
            members = [self._end_of(one[0] if isinstance(one, tuple) else one, value) for one in members]
            return self._changed_member([*{id(one): one for one in members}.values()], value)
        if _is_dict(schema) and isinstance(value, Mapping):
            keys = [self._changed(schema.get("keys_schema", _ANY), key) for key in value]
            items = [self._changed(schema.get("values_schema", _ANY), item) for item in value.values()]
            is_same = all(map(is_, keys, value)) and all(map(is_, items, value.values()))
            return value if is_same else dict(zip(keys, items, strict=True))
        if (schemas := _item_schemas(schema)) is not None and isinstance(value, list | tuple | set | frozenset | deque):
            items = list(map(self._changed, chain(schemas, repeat(_ANY)), value))
            is_refused = getattr(value, "maxlen", None) is not None  # by the encoder, which must see it
            if is_refused or all(map(is_, items, value)):
                return value
            return tuple(items) if isinstance(value, tuple | frozenset) else items  # it may be a key
        return self._changed_part(schema, value)

    def _end_of(self, schema: Schema, value: Any) -> Schema:
        """The schema of `value` itself, without the validators, defaults and references around it."""
        while schema["type"] not in _WITH_FIELDS and not _is_encoded(schema) and _object_class(schema) is None:
            if schema["type"] == "nullable" and value is None:
                return _ANY
            inner = self._named.get(schema.get("schema_ref", "")) or _inner_of(schema)
            if inner is None:
                break
            schema = inner
        return schema

    def _may_be(self, schema: Schema, plain: Mapping[Any, Any]) -> bool:
        """False if a dict lacks a field that the class of `schema` needs, or has another value for a `Literal`."""
        for name, field in _fields_in(schema).items():
            found = [plain[keys[0]] for keys in (*_aliases_of(field), (name,)) if keys[0] in plain]
            if not found and field.get("required", field["schema"]["type"] != "default"):
                return False
            expected = self._end_of(field, found).get("expected") if found else None
            if expected and found[0] not in [*expected, *(getattr(one, "value", one) for one in expected), None]:
                return False
        return True


class SchemaWriter(_Walk):
    """Writes the fields of one class of models as that class reads them. Models within them stay as they are.

    `json_form` returns any value as JSON has it, `json_text` its JSON. `is_json`: the whole model travels so.
    """

    def __init__(
        self, cls: Any, json_form: Callable[[Any], Any], json_text: Callable[[Any], Any], *, is_json: bool
    ) -> None:
        super().__init__(cls)
        self._json_form = json_form
        self._json_text = json_text
        self._is_json = is_json
        self._own_fields: dict[int, Mapping[str, _OwnForm]] = {}
        own = next((one for one in schemas_in(self._schema) if one["type"] == "model" and one["cls"] is cls), _ANY)
        fields = {"root": own["schema"]} if own.get("root_model") else _fields_in(own)
        self.fields: Final = {name: field for name, field in fields.items() if self._has_parts(field)}
        """The fields that `written` may change."""
        self.aliased: Final = frozenset(
            name
            for name, field in self.fields.items()
            if any(map(_needs_aliases, schemas_in(field, self._named, in_models=False)))
        )
        """The fields with a dataclass or TypedDict that is read by its aliases."""

    def written(self, name: str, value: Any) -> Any:
        """The value of one of the `fields`, in the form that is sent."""
        return self._changed(self.fields[name], value)

    def _finds_parts(self, schema: Schema) -> bool:
        parts = schemas_in(schema, self._named, in_models=False)
        return any(
            _is_encoded(one)
            or _needs_aliases(one)
            or _own_forms(one, self._named)
            or (self._is_json and _object_class(one))
            for one in parts
        )

    def _changed_member(self, members: Sequence[Schema], value: Any) -> Any:
        for member in [one for one in members if one.get("cls") is type(value)][:1] or members:
            if member["type"] == "json" and isinstance(value, str | bytes):
                continue
            if member["type"] == "typed-dict" and isinstance(value, dict):
                if value.keys() <= _fields_in(member).keys() and self._may_be(member, value):
                    return self._changed(member, value)
            elif (new := self._changed(member, value)) is not value:
                return new
        return value

    def _changed_part(self, schema: Schema, value: Any) -> Any:
        if schema["type"] == "json":
            return self._json_text(self._changed(schema.get("schema", _ANY), value))
        if _is_encoded(schema):
            fits = isinstance(value, bytes if schema["schema"]["type"] == "bytes" else str)
            return schema["serialization"]["function"](value) if fits else value
        if (cls := _object_class(schema)) is not None:
            return self._json_form(value) if self._is_json and isinstance(value, cls) else value
        whole = value
        if schema["type"] == "dataclass" and isinstance(value, schema["cls"]):
            value = {name: getattr(value, name) for name in field_names(value) if hasattr(value, name)}
        elif schema["type"] != "typed-dict" or not isinstance(value, dict):
            return value
        fields, uses_aliases = _fields_in(schema), _needs_aliases(schema)
        plain = {name: item for name, item in value.items() if name not in fields}
        if (own := self._own_fields.get(id(schema))) is None:
            own = {
                name: _OwnForm(self._schema, schema, name, self._json_form) for name in _own_forms(schema, self._named)
            }
            self._own_fields[id(schema)] = own
        for name in filter(value.__contains__, fields):
            written = own[name].written(whole, value[name]) if name in own else _NO_FORM
            aliases = _aliases_of(fields[name]) if uses_aliases else []
            keys = min(aliases, key=len, default=(name,))
            put(plain, keys, self._changed(fields[name], value[name]) if written is _NO_FORM else written)
        return plain


class _OwnForm:
    """A field of a dataclass or TypedDict whose validator may expect what its serializer writes."""

    def __init__(self, model: Schema, owner: Schema, name: str, json_form: Callable[[Any], Any]) -> None:
        from pydantic_core import SchemaSerializer, SchemaValidator

        def alone(schema: Schema) -> Any:
            own = {key: part for key, part in schema.items() if key != "ref"}
            return {"type": "definitions", "schema": own, "definitions": model.get("definitions", [])}

        self._name = name
        self._json_form = json_form
        self._write = SchemaSerializer(alone(owner)).to_python
        self._read = SchemaValidator(alone(_fields_in(owner)[name]["schema"]), owner.get("config")).validate_python

    def written(self, owner: Any, value: Any) -> Any:
        """`_NO_FORM` if it would not be read as `value`: the serializer may round or mask, for display."""
        with suppress(Exception):  # whatever the code of a user's class raises
            options: Any = {"mode": "json", "by_alias": False, "round_trip": True, "warnings": False}
            plain = self._write(owner, include={self._name}, **options)[self._name]
            if (read := self._read(plain, strict=False)) == value and not self._is_better_without(value, read):
                return plain
        return _NO_FORM

    def _is_better_without(self, value: Any, read: Any) -> bool:
        """True if `read` is only equal, as a moment with another offset is, and the validator takes the plain form."""
        with suppress(Exception):  # as above
            plain = self._json_form(value)
            return repr(plain) != repr(self._json_form(read)) and bool(self._read(plain, strict=False) == value)
        return False


class SchemaReader(_Walk):
    """Makes the objects in the plain form of a model that pydantic can't make. `load` is msgspec's `dec_hook`."""

    def __init__(self, cls: Any, load: Callable[[Any, Any], Any]) -> None:
        super().__init__(cls)
        self._load = load
        self.is_needed: Final = self._has_parts(self._schema)
        """False if `prepared` changes nothing."""

    def prepared(self, plain: Any) -> Any:
        """`plain` as `model_validate` takes it."""
        return self._changed(self._schema, plain)

    def _finds_parts(self, schema: Schema) -> bool:
        return any(_object_class(one) or _was_sent_by_names(one) for one in schemas_in(schema, self._named))

    def _changed_member(self, members: Sequence[Schema], value: Any) -> Any:
        """Pydantic chooses, unless only one member can be meant."""
        found = []
        for member in members:
            if _object_class(member) is not None:
                if (new := self._changed_part(member, value)) is not value:
                    found.append(new)
            elif self._has_shape(member, value):
                found.append(self._changed(member, value))
        return found[0] if len(found) == 1 else value

    def _has_shape(self, schema: Schema, plain: Any) -> bool:
        if schema["type"] in ("any", "function-plain", "union", "tagged-union") or schema.get("root_model"):
            return True
        if schema["type"] in _WITH_FIELDS or _is_dict(schema):
            return isinstance(plain, dict) and self._may_be(schema, plain)
        return not isinstance(plain, dict) and isinstance(plain, list | tuple) == (_item_schemas(schema) is not None)

    def _changed_part(self, schema: Schema, value: Any) -> Any:
        if (cls := _object_class(schema)) is not None:
            with suppress(ValueError):  # a validator may read it
                return msgspec.convert(value, for_msgspec(cls), dec_hook=self._load, str_keys=True)
        if schema.get("root_model"):
            return self._changed(schema["schema"], value)
        if schema["type"] not in _WITH_FIELDS or not isinstance(value, dict):
            return value
        plain, fields = dict(value), _fields_in(schema)
        if _was_sent_by_names(schema) and value.keys() == fields.keys():
            renamed = {name: min(_aliases_of(field), key=len, default=(name,)) for name, field in fields.items()}
            if {keys[0] for keys in renamed.values()} != value.keys():
                plain = {}
                for name, keys in renamed.items():
                    put(plain, keys, value[name])
        for name, field in fields.items():
            keys = next((keys for keys in (*_aliases_of(field), (name,)) if keys[0] in plain), ())
            if len(keys) == 1:
                plain[keys[0]] = self._changed(field, plain[keys[0]])
        return plain


def put(plain: Any, keys: Keys, value: Any) -> None:
    """Set `plain[keys[0]][keys[1]]...`, in new dicts and lists: those on the way may belong to the sender."""
    *way, last = keys
    for key, following in zip(way, keys[1:], strict=True):
        inner: Any = {} if isinstance(following, str) else []
        if isinstance(key, str):
            inner = plain[key] = copy(plain.get(key, inner))
        else:
            plain.extend([None] * (key + 1 - len(plain)))
            inner = plain[key] = inner if plain[key] is None else copy(plain[key])
        plain = inner
    if isinstance(last, int):
        plain.extend([None] * (last + 1 - len(plain)))
    plain[last] = value


# --- schemas, in the forms of all versions of pydantic 2 --------------------------------------------------------


def _inner_of(schema: Schema) -> Schema | None:
    inner: Iterable[Schema] = chain((schema[key] for key in _INNER if key in schema), schema.get("steps", ()))
    return next(iter(inner), None)


def _fields_in(schema: Schema) -> Mapping[str, Schema]:
    """The fields of a model, dataclass or TypedDict; none for other schemas."""
    while schema["type"] not in ("model-fields", "dataclass-args", "typed-dict"):
        if (inner := _inner_of(schema)) is None:
            return {}
        schema = inner
    fields = schema["fields"]
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def _is_dict(schema: Schema) -> bool:
    return schema["type"] == "dict" or "keys_schema" in schema or "values_schema" in schema


def _item_schemas(schema: Schema) -> Iterable[Schema] | None:
    """A schema for each item of a list, set or tuple; None for other schemas."""
    if schema["type"] == "named-tuple":
        return list(schema["fields"])
    if schema["type"] == "call":  # a NamedTuple of an older pydantic
        return [one["schema"] for one in schema["arguments_schema"]["arguments_schema"]]
    if (items := schema.get("items_schema")) is None:
        return None
    if isinstance(items, dict):
        return repeat(items)
    return repeat(items[0]) if schema.get("variadic_item_index") == 0 else list(items)


def _aliases_of(field: Schema) -> list[Keys]:
    alias = field.get("validation_alias")
    if isinstance(alias, str):
        return [(alias,)]
    if not alias:
        return []
    return [tuple(path) for path in (alias if isinstance(alias[0], list) else [alias])]


def _needs_aliases(schema: Schema) -> bool:
    """True for a dataclass or TypedDict that doesn't read all fields by their names."""
    config = schema.get("config", {})
    if schema["type"] not in ("dataclass", "typed-dict") or config.get("validate_by_alias") is False:
        return False
    fields = _fields_in(schema)
    others = {keys[0] for name, field in fields.items() for keys in _aliases_of(field) if keys != (name,)}
    reads_names = config.get("populate_by_name") or config.get("validate_by_name")
    return bool(others & fields.keys() if reads_names else others)


def _own_forms(schema: Schema, named: dict[str, Any]) -> list[str]:
    """The fields of a dataclass or TypedDict with a serializer, and a validator that may expect what it writes."""

    def has_both(field: Schema) -> bool:
        parts = list(schemas_in(field, named, in_models=False, ends=("dataclass-args", "typed-dict")))
        if any(one["type"] == "function-plain" and "serialization" in one for one in parts):
            return True  # as for a `ZoneInfo`, which has no plain form
        readers = [one["function"] for one in parts if one["type"] in READERS and "function" in one]
        return any(_is_own(one["function"]) for one in readers if isinstance(one, dict)) and any(
            _is_own(one.get("serialization", {}).get("function")) for one in parts
        )

    fields = _fields_in(schema) if schema["type"] in ("dataclass", "typed-dict") else {}
    return [name for name, field in fields.items() if has_both(field)]


def _is_own(function: Any) -> bool:
    """True for a function of the application, and not of pydantic."""
    function = getattr(function, "func", function)  # of a `partial`
    return function is not None and (getattr(function, "__module__", None) or "").partition(".")[0] != "pydantic"


def _was_sent_by_names(schema: Schema) -> bool:
    """True for a dataclass of pydantic's whose fields an older release stored under names that it doesn't read."""
    return _needs_aliases(schema) and hasattr(schema.get("cls"), "__pydantic_validator__")


def _is_encoded(schema: Schema) -> bool:
    """True for a type that pydantic decodes whenever it validates it."""
    if schema["type"] != "function-after":
        return bool(schema["type"] == "json")
    owner = getattr(schema["function"]["function"], "__self__", None)
    return type(owner).__name__ in ("EncodedBytes", "EncodedStr") and "function" in schema.get("serialization", ())


def _object_class(schema: Schema) -> Any:
    """The class of `schema` if pydantic takes only its objects, and msgspec can make them; otherwise None."""
    if schema["type"] == "lax-or-strict":  # an enum of an older pydantic
        cls = schema["strict_schema"].get("python_schema", {}).get("cls")
        cls = cls if isinstance(cls, enum.EnumType) else None
    else:
        cls = schema["cls"] if schema["type"] in ("enum", "is-instance") else None
    if not isinstance(cls, type) or getattr(cls, "__parameters__", None):  # the schema lacks the arguments
        return None
    if issubclass(cls, enum.Enum):
        return None if all(isinstance(one.value, str | int | float | None) for one in cls) else cls
    return cls if is_read_here(cls) or hasattr(cls, "__attrs_attrs__") else None
