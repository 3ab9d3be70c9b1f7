"""Converts an encoded result with models to a web client's JSON, without creating the models.

That is possible if pydantic would only check the types of the fields, and show each of them as it is. Each such model
gets a *twin*: a msgspec Struct with the same fields. The twins come from pydantic's schema, and any part of it that
`type_check` does not understand rules them out. Data that a twin rejects takes the usual way through pydantic, which
alone produces errors.
"""

import datetime
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, Final, Literal

import msgspec

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.models import DEFAULTS, NOT_SET, Model
from dbgrains.serialization.nodes import Node
from dbgrains.serialization.times import has_suffix
from dbgrains.serialization.type_check import is_plain_model, is_understood, is_written_as_it_is

type Transcoder = Callable[[bytes], bytes | None]
"""Returns None if the payload needs pydantic."""

type _Schema = Mapping[str, Any]

_SCALARS: Final = {
    "none": None, "bool": bool, "int": int, "float": float, "str": str,
    "uuid": uuid.UUID, "date": datetime.date, "datetime": datetime.datetime,
}  # fmt: skip

_SCALAR_DEFAULTS: Final = {"bool": bool, "int": int, "float": float, "str": str, "literal": str}


def json_transcoder(node: Node) -> Transcoder | None:
    """The transcoder for the results of type `node`. None if it has no model, or one without a twin."""
    with suppress(Exception):  # an unresolved name, or a schema that has no twin
        nodes = list(node.walk())
        if any(isinstance(node, Model) for node in nodes) and all(map(is_written_as_it_is, nodes)):
            decode = msgspec.msgpack.Decoder(_Twins().type_of(api.adapter(node.annotation).core_schema)).decode
            has_times = any(node.cls is datetime.datetime for node in nodes)

            def transcode(payload: bytes) -> bytes | None:
                if has_times and has_suffix(payload):  # the zone's current rules decide the offset
                    return None
                try:
                    return msgspec.json.encode(decode(payload))
                except msgspec.DecodeError, RecursionError:
                    return None

            return transcode
    return None


class _Twins:
    """Translates a core schema into an annotation for msgspec. Raises LookupError if there is none."""

    def __init__(self) -> None:
        self._definitions: dict[str, _Schema] = {}
        self._twins: dict[type, type | None] = {}

    def type_of(self, schema: _Schema) -> Any:
        _require(is_understood(schema) and schema.keys().isdisjoint(("min_length", "max_length")))
        match schema["type"]:
            case "definitions":
                self._definitions |= {definition["ref"]: definition for definition in schema["definitions"]}
                return self.type_of(schema["schema"])
            case "definition-ref":
                return self.type_of(self._definitions[schema["schema_ref"]])
            case "nullable":
                return self.type_of(schema["schema"]) | None
            case "list":
                return list[self.type_of(schema["items_schema"])]  # type: ignore[misc]
            case "dict":
                _require(self.type_of(schema["keys_schema"]) is str)
                return dict[str, self.type_of(schema["values_schema"])]  # type: ignore[misc]
            case "literal" | "enum":
                values = schema.get("expected") or [member.value for member in schema["members"]]
                _require(set(map(type, values)) == {str})
                return Literal[tuple(values)]
            case "model":
                if (cls := schema["cls"]) not in self._twins:
                    self._twins[cls] = None  # so a recursive model has no twin
                    self._twins[cls] = self._twin(schema)
                _require(self._twins[cls] is not None)
                return self._twins[cls]
            case scalar:
                return _SCALARS[scalar]

    def _twin(self, schema: _Schema) -> type:
        cls, inner = schema["cls"], schema["schema"]
        _require(is_plain_model(schema) and not (api.has_own_dump(cls) or inner.get("computed_fields")))
        fields: list[Any] = []
        defaults: dict[str, object] = {}
        for name, field in inner["fields"].items():
            key = field.get("serialization_alias") or name
            is_shown = is_understood(field) and not field.get("serialization_exclude")
            _require(is_shown and api.keys_of(name, cls.model_fields[name], cls) == (key,))
            declared, options = field["schema"], {"name": key}
            if declared["type"] == "default":
                _require(is_understood(declared))
                with suppress(LookupError):  # then the data must have the field
                    options["default"] = defaults[name] = _default_of(declared)
                declared = declared["schema"]
            fields.append((name, self.type_of(declared), msgspec.field(**options)))
        namespace = {}
        if any(field["schema"]["type"] == "default" for field in inner["fields"].values()):
            fields.append((NOT_SET, list[str] | msgspec.UnsetType, msgspec.UNSET))
            fields.append((DEFAULTS, dict[str, Any] | msgspec.UnsetType, msgspec.UNSET))
            namespace["__post_init__"] = _metadata_remover(defaults)
        return msgspec.defstruct(cls.__name__, fields, kw_only=True, forbid_unknown_fields=True, namespace=namespace)


def _default_of(schema: _Schema) -> object:
    """The JSON of a default that has its field's type."""
    inner = schema["schema"]["schema"] if schema["schema"]["type"] == "nullable" else schema["schema"]
    factory = schema.get("default_factory")
    default = factory() if factory in (list, dict) else schema["default"]
    is_empty = type(default) in (list, dict) and type(default).__name__ == inner["type"] and not default
    if isinstance(default, Enum):
        _require(type(default) is inner.get("cls"))
        return default.value
    _require(default is None or is_empty or type(default) is _SCALAR_DEFAULTS.get(inner["type"]))
    return default


def _metadata_remover(defaults: dict[str, object]) -> Callable[[Any], None]:
    def remove_metadata(twin: Any) -> None:
        if (sent := twin.__pydantic_defaults__) is not msgspec.UNSET and not sent.items() <= defaults.items():
            raise ValueError("the sender's class has other defaults")
        twin.__pydantic_defaults__ = twin.__pydantic_fields_not_set__ = msgspec.UNSET

    return remove_metadata


def _require(condition: object) -> None:
    if not condition:
        raise LookupError("this schema has no twin")
