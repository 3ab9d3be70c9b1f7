"""Recognizes the values that certainly round-trip, so that a write needs no trial decode and no search for losses.

A value passes if each part has exactly its declared class, and its field's rules leave it unchanged. For models, the
check is generated from pydantic's schema, which shows everything that validation would do. Other types get a schema of
the same form. A false pass would store a value that does not load, so any part of a schema that is not listed here
fails the check. That rejects nothing: the caller then makes the trial, which alone produces errors and warnings.
"""

import dataclasses
import datetime
import decimal
import enum
import types
import typing
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final
from zoneinfo import ZoneInfo

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.losses import runs_own_code
from dbgrains.serialization.message_copy import is_row
from dbgrains.serialization.model_reader import PydanticRoot
from dbgrains.serialization.models import METADATA, Model, distinct_members
from dbgrains.serialization.nodes import Container, Entries, Items, Leaf, Node, Union, Untyped
from dbgrains.serialization.object_walk import are_json_objects, is_json
from dbgrains.serialization.records import Record
from dbgrains.serialization.times import with_zone
from dbgrains.serialization.writer_source import is_plain_name

type TypeCheck = Callable[[object], bool]

type _Schema = Mapping[str, Any]

_FAIL: Final = ["return False"]

_SCALARS: Final = {
    "none": "{0} is None",
    "bool": "type({0}) is bool",
    "int": "type({0}) is int",
    "float": "type({0}) is float",
    "str": "type({0}) is str",
    "bytes": "type({0}) is bytes",
    "uuid": "type({0}) is UUID",
    "date": "type({0}) is date",
    "decimal": "type({0}) is Decimal and {0}.is_finite()",
    "datetime": "type({0}) is datetime and ({0}.tzinfo is UTC or has_simple_zone({0}))",
}
"""The condition for each type of schema."""

_SCALAR_CLASSES: Final = (bool, int, float, str, bytes, uuid.UUID, datetime.date, decimal.Decimal, datetime.datetime)

_WITH_RULES: Final = ("int", "float", "str", "decimal")
"""The scalars whose constraints and `after` validators the check runs."""

_INERT: Final = frozenset({"type", "ref", "metadata", "microseconds_precision"})
"""The keys of any schema that do not affect a value of the exact class."""

_FLAGS: Final = frozenset({"custom_init", "root_model", "strict", "validate_default"})
"""The keys that have no effect if they are False."""

_OPTIONS: Final = {
    "definitions": {"schema", "definitions"},
    "definition-ref": {"schema_ref"},
    "default": {"schema", "default", "default_factory", "default_factory_takes_data", "copy_default"},
    "nullable": {"schema"},
    "missing-sentinel": {"schema"},
    "union": {"choices"},
    "tagged-union": {"choices", "discriminator", "from_attributes"},
    "list": {"items_schema", "min_length", "max_length"},
    "dict": {"keys_schema", "values_schema", "min_length", "max_length"},
    "literal": {"expected"},
    "enum": {"cls", "members", "sub_type"},
    "model": {"cls", "schema", "config", "generic_origin", "frozen"},
    "model-fields": {"fields", "model_name", "computed_fields"},
    "record": {"node"},
    "items": {"items_schema"},
    "untyped": set(),
    "untyped-dict": set(),
    "json-object": set(),
    "model-field": {"schema", "validation_alias", "serialization_alias", "serialization_exclude", "frozen"},
}
"""The further keys that the check understands, by the type of a schema. `items` is a `tuple[T, ...]`."""

_SETTINGS: Final = frozenset({
    "title", "from_attributes", "populate_by_name", "validate_by_name", "validate_by_alias", "serialize_by_alias",
    "extra_fields_behavior", "hide_input_in_errors",
})  # fmt: skip

_OUTSIDE_MODELS: Final = (list, dict, str, int, bool, types.NoneType)


def type_check(node: Node) -> TypeCheck | None:
    """The check for the values of `node`. None if it has no model, or if no value can pass."""
    with suppress(Exception):  # an unresolved name, or a schema of an unknown form
        nodes = list(node.walk())
        if any(isinstance(node, Model) for node in nodes) and all(map(is_written_as_it_is, nodes)):
            source = _Source(has_distinct_unions=all(_is_distinct(node) for node in nodes if isinstance(node, Union)))
            return source.check(api.adapter(node.annotation).core_schema)
    return None


def check_without_models(node: Node) -> TypeCheck | None:
    """The check for records, collections and untyped data. None for a scalar, or if no value can pass.

    Encode the value before it, which rejects a cycle.
    """
    is_scalar = not node.contains(Record | Container | Untyped)
    return None if is_scalar else _Source(has_distinct_unions=False).check(_schema_of(node))


def _schema_of(node: Node) -> _Schema:
    """What pydantic's schema would be for a node that msgspec reads."""
    if type(node) is Untyped:
        return {"type": "untyped"}
    if isinstance(node, Record):
        return {"type": "record", "node": node}
    if isinstance(node, Union) and len(node.members) == 1:
        return {"type": "nullable", "schema": _schema_of(node.members[0])}
    if isinstance(node, Items) and node.cls in (list, tuple) and not node.is_fixed:
        return {"type": "list" if node.cls is list else "items", "items_schema": _schema_of(node.items[0])}
    if isinstance(node, Entries) and node.cls is dict:
        if type(node.item) is Untyped and node.key.annotation in (str, Any):
            return {"type": "json-object" if node.key.annotation is str else "untyped-dict"}
        return {"type": "dict", "keys_schema": _schema_of(node.key), "values_schema": _schema_of(node.item)}
    if node.cls is typing.Literal:
        return {"type": "literal", "expected": typing.get_args(node.annotation)}
    if isinstance(node.cls, enum.EnumType):
        return {"type": "enum", "members": list(node.cls)}
    return {"type": node.cls.__name__.lower() if node.cls in _SCALAR_CLASSES else "unknown"}


def is_written_as_it_is(node: Node) -> bool:
    """False where the type tree converts a value, which pydantic's schema does not show."""
    if isinstance(node, PydanticRoot):
        return api.is_model(node.cls)
    if not node.in_model:
        return isinstance(node, Union) or node.cls in _OUTSIDE_MODELS
    is_time = isinstance(node, Leaf) and node.write is with_zone
    return not node.needs_read and (isinstance(node, Model) or is_time or not node.needs_write)


def _is_distinct(union: Union) -> bool:
    """True if pydantic reads each value as the member of its class, and runs no validator while it tries the others."""
    if len(union.alternatives) == 1:
        return True
    is_decided = union.in_model and len(distinct_members(union)) == len(union.alternatives)
    return is_decided and not any(map(runs_own_code, union.walk()))


class _Source:
    """Generates statements that return False unless a variable passes. Each class gets its own function.

    They only collect the untyped data, in the lists `untyped` and `objects`. One walk checks all of it at the end.
    """

    def __init__(self, *, has_distinct_unions: bool) -> None:
        self._has_distinct_unions = has_distinct_unions
        self._scope: dict[str, Any] = {
            "UUID": uuid.UUID, "date": datetime.date, "Decimal": decimal.Decimal, "datetime": datetime.datetime,
            "UTC": datetime.UTC, "has_simple_zone": _has_simple_zone, "METADATA": METADATA,
        }  # fmt: skip
        self._definitions: dict[str, _Schema] = {}
        self._checks: dict[int, str | None] = {}
        """The function of each class, by the id of its schema or node. None if no instance can pass."""

    def check(self, schema: _Schema) -> TypeCheck | None:
        if (lines := self.lines(schema, "value")) == _FAIL:
            return None
        check_typed_parts = self._function(lines)

        def passes(value: object) -> bool:
            untyped: list[object] = []
            objects: list[object] = []
            try:
                if not check_typed_parts(value, untyped, objects):
                    return False
            except Exception:  # noqa: BLE001 - a missing field or a broken rule, which the trial reports
                return False
            return (not untyped or is_json(untyped)) and (not objects or are_json_objects(objects))

        return passes

    def _function(self, lines: list[str]) -> Callable[[object, list[object], list[object]], bool]:
        source = "\n".join(["def check(value, untyped, objects):", *_indented([*lines, "return True"])])
        exec(compile(source, "<dbgrains type check>", "exec"), self._scope)
        return self._scope.pop("check")  # type: ignore[no-any-return]

    def _constant(self, value: object) -> str:
        self._scope[name := f"constant_{len(self._scope)}"] = value
        return name

    def lines(self, schema: _Schema, name: str) -> list[str]:
        if not is_understood(schema):
            return self._scalar_with_rules(schema, name)
        match schema["type"]:
            case "definitions":
                self._definitions |= {definition["ref"]: definition for definition in schema["definitions"]}
                return self.lines(schema["schema"], name)
            case "definition-ref":
                return self.lines(self._definitions[schema["schema_ref"]], name)
            case "default" if type(schema.get("default")) is sentinel:
                # The writer omits the field, and the reader restores it.
                omitted = self._constant(schema["default"])
                return [f"if {name} is not {omitted}:", *_indented(self.lines(schema["schema"], name))]
            case "missing-sentinel":
                return self.lines(schema["schema"], name) if "schema" in schema else _FAIL
            case "default":  # a state writes its defaults, so they are validated like other values
                return self.lines(schema["schema"], name)
            case "nullable":
                return [f"if {name} is not None:", *_indented(self.lines(schema["schema"], name))]
            case "union" | "tagged-union":
                return self._union(schema, name)
            case "untyped":
                return [f"untyped += ({name},)"]
            case "untyped-dict":
                return [*_require(f"type({name}) is dict"), f"untyped += ({name},)"]
            case "json-object":
                return [*_require(f"type({name}) is dict"), f"objects += ({name},)"]
            case "list" | "items" | "dict":
                return self._collection(schema, name)
            case "literal" | "enum":
                return self._choice(schema, name)
            case "model":
                return self._model(schema, name)
            case "record":
                return self._record(schema["node"], name)
            case scalar:
                return _require(_SCALARS[scalar].format(name)) if scalar in _SCALARS else _FAIL

    def _scalar_with_rules(self, schema: _Schema, name: str) -> list[str]:
        steps = [schema]
        while steps[-1]["type"] == "function-after" and steps[-1]["function"]["type"] == "no-info":
            steps.append(steps[-1]["schema"])
        if steps[-1]["type"] not in _WITH_RULES or any("serialization" in step for step in steps):
            return _FAIL
        validate = self._constant(api.validator_of(schema))
        is_same = f"(valid := {validate}({name})) is {name} or repr(valid) == repr({name})"
        return _require(_SCALARS[steps[-1]["type"]].format(name)) + _require(is_same)

    def _union(self, schema: _Schema, name: str) -> list[str]:
        if not (self._has_distinct_unions and isinstance(schema.get("discriminator", ""), str)):
            return _FAIL
        choices = schema["choices"].values() if schema["type"] == "tagged-union" else schema["choices"]
        members = [self.lines(choice, "value") for choice in choices]
        if _FAIL in members:
            return _FAIL
        return _require(
            " or ".join(f"{self._constant(self._function(lines))}({name}, untyped, objects)" for lines in members)
        )

    def _collection(self, schema: _Schema, name: str) -> list[str]:
        cls = "tuple" if schema["type"] == "items" else schema["type"]
        lines, item = _require(f"type({name}) is {cls}"), f"{name}_item"
        for limit, sign in (("min_length", ">="), ("max_length", "<=")):
            if schema.get(limit) is not None:
                lines += _require(f"len({name}) {sign} {self._constant(schema[limit])}")
        if cls != "dict" and schema["items_schema"]["type"] == "json-object":  # the usual form of much untyped data
            return [*lines, *_require(f"{{dict}}.issuperset(map(type, {name}))"), f"objects += {name}"]
        if cls != "dict":
            return [*lines, f"for {item} in {name}:", *_indented(self.lines(schema["items_schema"], item))]
        keys, body = schema["keys_schema"], _FAIL
        if keys["type"] in ("str", "int") and is_understood(keys):
            body = _require(f"type(key) is {keys['type']} and key not in METADATA")
            body += self.lines(schema["values_schema"], item)
        return [*lines, f"for key, {item} in {name}.items():", *_indented(body)]

    def _choice(self, schema: _Schema, name: str) -> list[str]:
        is_enum = schema["type"] == "enum"
        choices = schema["members" if is_enum else "expected"]
        values = [choice.value for choice in choices] if is_enum else choices
        has_large_int = any(type(number) is int and number.bit_length() > 63 for number in values)
        overrides_value = is_enum and any(
            choice.value is not choice._value_ for choice in choices
        )  # msgspec writes `_value_`
        if set(map(type, values)) not in ({str}, {int}) or has_large_int or overrides_value:
            return _FAIL
        cls, allowed = self._constant(type(choices[0])), self._constant(set(choices))
        return _require(f"type({name}) is {cls} and {name} in {allowed}")

    def _model(self, schema: _Schema, name: str) -> list[str]:
        if not is_plain_model(schema):
            return _FAIL
        return self._call(schema, name, lambda: self._fields(schema["cls"], schema["schema"]["fields"]))

    def _record(self, node: Record, name: str) -> list[str]:
        if node.is_dict and not node.stored_names and METADATA.isdisjoint(node.names):
            return self._call(node, name, lambda: self._items(node))
        return self._call(node, name, lambda: self._attributes(node)) if _is_plain_record(node) else _FAIL

    def _call(self, described: object, name: str, body: Callable[[], list[str] | None]) -> list[str]:
        """Call the function of a class, which is generated from `body` at its first use."""
        if id(described) not in self._checks:
            self._checks[id(described)] = None  # so a recursion fails, because decoders limit their depth
            if lines := body():
                self._checks[id(described)] = self._constant(self._function(lines))
        check = self._checks[id(described)]
        return _FAIL if check is None else _require(f"{check}({name}, untyped, objects)")

    def _attributes(self, node: Record) -> list[str] | None:
        lines = _require(f"type(value) is {self._constant(node.cls)}")
        has_dict = bool(node.cls.__dictoffset__)
        if has_dict:  # only the decoded copy loses an attribute that is no field
            lines += _require(f"len(values := value.__dict__) == {len(node.fields)}")
        for field in node.fields:
            if (check := self.lines(_schema_of(field.node), "part")) == _FAIL:
                return None
            key = self._constant(field.name)
            slot = f"value.{field.name}" if is_plain_name(field.name) else f"getattr(value, {key})"
            lines += [f"part = values[{key}]" if has_dict else f"part = {slot}", *check]
        return lines

    def _items(self, node: Record) -> list[str] | None:
        lines = _require(f"type(value) is dict and {self._constant(frozenset(node.names))}.issuperset(value)")
        for field in node.fields:
            if (check := self.lines(_schema_of(field.node), "part")) == _FAIL:
                return None
            key = self._constant(field.name)
            item = [f"part = value[{key}]", *check]
            lines += item if node.is_required(field.name) else [f"if {key} in value:", *_indented(item)]
        return lines

    def _fields(self, cls: type, fields: Mapping[str, _Schema]) -> list[str] | None:
        lines = _require(f"type(value) is {self._constant(cls)} and not value.{api.EXTRA}")
        lines.append("values = value.__dict__")
        for name, field in fields.items():
            if not is_understood(field) or (check := self.lines(field["schema"], "part")) == _FAIL:
                return None
            lines += [f"part = values[{self._constant(name)}]", *check]
        return lines


def is_understood(schema: _Schema) -> bool:
    """True if this module knows the type of the schema, and each of its options."""
    options = {key for key, value in schema.items() if value is not None and not (value is False and key in _FLAGS)}
    is_known = schema["type"] in _OPTIONS or schema["type"] in _SCALARS
    return is_known and options - _INERT <= _OPTIONS.get(schema["type"], set())


def is_plain_model(schema: _Schema) -> bool:
    """True if only the schemas of its fields decide how the model loads, and each field has a key of its own."""
    cls, inner = schema["cls"], schema["schema"]
    if inner["type"] != "model-fields" or not is_understood(inner) or not schema.get("config", {}).keys() <= _SETTINGS:
        return False
    if api.has_own_validate(cls) or is_row(cls) or api.config_of(cls).get("extra") == "allow":
        return False
    aliases = {name: field.get("validation_alias") or name for name, field in inner["fields"].items()}
    are_separate = all(type(key) is str and (key == name or key not in aliases) for name, key in aliases.items())
    config = schema.get("config", {})  # an older pydantic ignores the newer settings, which the writer follows
    reads_names = config.get("populate_by_name") or config.get("validate_by_name")
    are_read = reads_names or all(
        api.keys_of(name, cls.model_fields[name], cls) == (aliases[name],) for name in aliases
    )
    return are_separate and bool(are_read) and len(set(aliases.values()) - METADATA) == len(aliases)


def _is_plain_record(node: Record) -> bool:
    """True if loading only sets the fields, and runs none of the application's code."""
    cls = node.cls
    if node.struct is not None:
        return not (node.needs_read or cls.__dictoffset__ or hasattr(cls, "__post_init__"))
    if not hasattr(cls, "__dataclass_fields__") or node.needs_read or api.is_pydantic_dataclass(cls):
        return False
    has_descriptors = any(hasattr(getattr(cls, name, None), "__set__") for name in node.names) and cls.__dictoffset__
    has_hooks = hasattr(cls, "__post_init__") or cls.__new__ is not object.__new__
    return not (has_descriptors or has_hooks) and all(field.init for field in dataclasses.fields(cls))


def _has_simple_zone(value: datetime.datetime) -> bool:
    """True for a naive time, and for an offset of whole minutes that is fixed or comes from an installed zone."""
    zone = value.tzinfo
    if zone is None:
        return True
    is_fixed = type(zone) is datetime.timezone or api.is_parsed_zone(zone)
    is_installed = type(zone) is ZoneInfo and bool(zone.key) and zone is ZoneInfo(zone.key)
    offset = zone.utcoffset(value) if is_fixed or is_installed else None
    return offset is not None and not (offset.seconds % 60 or offset.microseconds)


def _require(condition: str) -> list[str]:
    return [f"if not ({condition}): return False"]


def _indented(lines: list[str]) -> list[str]:
    return [f"    {line}" for line in lines]
