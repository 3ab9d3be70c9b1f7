"""Encoding of the arguments and results of grain methods, driven by their annotations.

Start with `TypedArguments` and `TypedValue`; `dbgrains.serialization` encodes the values themselves. On the wire, a
call is a msgpack array of its arguments, and a reply is the bare value. Omitted trailing arguments are not sent, so the
grain's defaults apply. An older caller can therefore call a method that has gained parameters, and a newer caller can
call an older method as long as it omits them.

A local call skips encoding for values that are immutable and certainly match their annotation: scalars, enums, and
frozen dataclasses and Structs of such values. Everything else is encoded even locally, so a call behaves the same
wherever the grain runs. `sharing_test` returns that check as Python source, because compiling it into the calling
function is several times faster than calling a predicate.
"""

import dataclasses
import datetime
import decimal
import enum
import inspect
import json
import re
import typing
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from typing import Any, Final, Self

import msgspec

from dbgrains.core.grains.method import BytesCall, InvalidValue
from dbgrains.errors import SerializationError
from dbgrains.errors.failure_text import summary_of
from dbgrains.model.contract import Shape
from dbgrains.model.headers import OUTBOX_HEADER
from dbgrains.serialization.after_decode import BrokenConstraintError, is_lax_if_stored
from dbgrains.serialization.annotations import field_types, name_of
from dbgrains.serialization.classes import SCALARS
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import WAS_STORED, as_stored
from dbgrains.serialization.pydantic_api import is_model
from dbgrains.serialization.records import renamed_records
from dbgrains.serialization.references import NO_CALLER, in_name_of
from dbgrains.serialization.stable_digest import NORMALIZED_BYTES_MAX, stable_digest
from dbgrains.serialization.times import without_zones
from dbgrains.serialization.tree import dump, node_of
from dbgrains.util.introspection import positional_count

BARE: Final = frozenset(
    {int, str, bytes, bool, float, decimal.Decimal, uuid.UUID, datetime.date, datetime.timedelta}
)  # fmt: skip
"""Types that are sent as a reply without a wrapping message."""

_PLAIN: Final = BARE | {type(None)}

_ZONED: Final = (datetime.datetime, datetime.time)
"""Shared only if naive or in UTC: another time zone may be refused, or arrive as another object."""

_SHARED_ZONES: Final = (None, datetime.UTC)

_PROSE: Final = frozenset({"title", "description", "default", "examples"})
"""JSON schema keywords that do not affect the encoding."""

_SHORT_ARRAY: Final = 0x90
"""A msgpack array of n < 16 elements starts with this byte + n."""

_WITHIN: Final = re.compile(r" - at `\$(.+)`$")
"""The path within an argument, at the end of msgspec's error messages."""


class _MethodCodec:
    _method: str
    """The method's full name, for errors."""

    def for_method(self, method: str) -> Self:
        """Return a copy for another method, such as an inherited one, without compiling the annotations again."""
        renamed = copy(self)
        renamed._method = method
        return renamed


class TypedArguments(_MethodCodec):
    """Encodes and decodes the arguments of one method."""

    def __init__(self, method: str, parameters: Sequence[Parameter]) -> None:
        self._method = method
        self.parameters: Final = tuple(parameters)
        """Parameters in the order in which they are sent: keyword-only ones last."""
        self.names: Final = tuple(parameter.name for parameter in parameters)
        self.required_count: Final = max((n for n, p in enumerate(parameters, start=1) if p.required), default=0)
        """Arguments that are always sent. A keyword-only one without a default may follow others with one."""
        self._codecs = tuple(AnnotationCodec(parameter.annotation) for parameter in parameters)
        self.has_references: Final = any(codec.has_references for codec in self._codecs)
        """True if an argument may hold references to grains."""
        # A call sends its arguments as one array, without omitted trailing ones. So `f(a: int, b: str = "")` has two
        # codecs: for `tuple[int]` and for `tuple[int, str]`.
        self._tuple_codecs = {
            count: AnnotationCodec(tuple[tuple(p.annotation for p in parameters[:count])])  # type: ignore[misc]
            for count in range(max(self.required_count, 1), len(parameters) + 1)
        }
        """Codecs of all arguments as one tuple, by the number of arguments that a call passes."""
        self._decoders = {_SHORT_ARRAY + n: codec.unpack_quickly for n, codec in self._tuple_codecs.items() if n < 16}
        """Their decoders by the first byte of the payload, which in msgpack has the length of a short array."""
        self._has_gaps = any(not parameter.required for parameter in parameters[:-1])
        self._is_lax_if_stored = any(is_lax_if_stored(codec.node) for codec in self._codecs)
        self._are_scalars = all(_is_scalar(parameter.annotation) for parameter in parameters)

    def shared_counts(self) -> Sequence[int]:
        """The argument counts with which a local call may skip encoding."""
        return [
            count
            for count in range(self.required_count, len(self.parameters) + 1)
            if all(parameter.may_be_shared for parameter in self.parameters[:count])
        ]

    def pack(self, args: tuple[object, ...]) -> bytes:
        if not args:
            return b""
        if self._has_gaps and Parameter in map(type, args):  # an omitted argument precedes a given one
            args = tuple(arg.default if type(arg) is Parameter else arg for arg in args)
        codec = self._tuple_codecs[len(args)]
        try:
            return codec.pack_quickly(args)
        except Exception:  # noqa: BLE001  the slow path handles more values, and has better errors
            try:
                return codec.pack_exactly(args)
            except Exception as error:
                # The path starts with the argument's index in the tuple, as in `[1].items`.
                index_text, _, path = codec.unencodable_path(codec.node, args).partition("]")
                name = self.parameters[int(index_text[1:] or 0)].name
                where = f" at `{path}`" if path else ""
                text = f"{self._method}: argument {name!r}{where} cannot be encoded: {summary_of(error)}"
                raise SerializationError(text) from error

    def check(self, payload: bytes) -> None:
        with suppress(Exception):  # decoded again, for a better error
            in_name_of(NO_CALLER, self._decoders[payload[0]], payload)
            return
        self._unpack_for(NO_CALLER, payload)

    def unpack_for(self, caller: object, payload: bytes) -> tuple[object, ...]:
        """Decode stored arguments outside a turn. `caller` creates their grain references."""
        return as_stored(self._unpack_for, caller, payload)

    def _unpack_for(self, caller: object, payload: bytes) -> tuple[object, ...]:
        try:
            arguments: tuple[object, ...] = in_name_of(caller, self._unpack, payload)
        except InvalidValue as invalid:
            raise invalid.error from None
        return arguments

    def normalized(self, payload: bytes, *, ignores_generated: bool = False) -> tuple[bytes, bytes]:
        payload = without_zones(payload)
        if len(payload) > NORMALIZED_BYTES_MAX:
            return payload, b""
        unpack = partial(as_stored, self._unpack) if self._is_lax_if_stored else self._unpack  # a replay needs it
        try:
            args = in_name_of(NO_CALLER, unpack, payload)
        except Exception:  # noqa: BLE001  the turn reports invalid arguments
            return payload, b""
        stable = b""
        if not self._are_scalars:  # first, because writing runs the application's serializers
            annotations = [parameter.annotation for parameter in self.parameters]
            stable = stable_digest(args, annotations, ignores_generated=ignores_generated)
        if self.has_references:
            return payload, stable
        try:
            return _ORDERED.encode(list(map(AnnotationCodec.comparable, self._codecs, args))), stable
        except Exception:  # noqa: BLE001  unsortable values are compared as sent
            return payload, stable

    def by_position(self, function: Callable[..., object]) -> Callable[..., object]:
        """Adapt `function` to take all its arguments by position, because that is how a call sends them.

        For `def f(self, a, *, b=1)`, this generates the like of `lambda grain, a, b=1: f(grain, a, b=b)`. A mutable
        default is copied for each call, or all grains in this process would share it.
        """
        if not any(parameter.keyword_only for parameter in self.parameters):
            return with_own_defaults(function)
        names: dict[str, object] = {"dbgrains_function": function}
        signature, call_arguments = "", ""
        for position, parameter in enumerate(self.parameters):
            name = parameter.name
            default = f"dbgrains_default_{name}"
            names[default] = parameter.default
            signature += f", {name}" if position < self.required_count else f", {name}={default}"
            value = name
            if _is_mutable(parameter.default):
                names["dbgrains_copy"] = deepcopy
                value = f"{name} if {name} is not {default} else dbgrains_copy({name})"
            call_arguments += f", {name}={value}" if parameter.keyword_only else f", {value}"
        positional: Callable[..., object] = eval(
            f"lambda dbgrains_grain{signature}: dbgrains_function(dbgrains_grain{call_arguments})", names
        )
        return positional

    def invoker(self, function: Callable[..., object]) -> Callable[[object, BytesCall], object]:
        """Return a function that decodes the arguments of a call, and calls the method `function` with them."""
        decoders, required_count = self._decoders, self.required_count

        def invoke(grain: object, call: BytesCall) -> object:
            payload = call.payload
            if not payload and not required_count:
                return function(grain)
            try:
                args = decoders[payload[0]](payload)  # in msgpack, the first byte has the number of arguments
            except Exception:  # noqa: BLE001  decoded again, for a better error
                args = self._unpack_in_turn(grain, payload)
            return function(grain, *args)

        return _with_references_bound_to_grain(invoke) if self.has_references else invoke

    def _unpack_in_turn(self, grain: Any, payload: bytes) -> tuple[object, ...]:
        """The slow path of a call's decoding, in which a job gets the tolerance of `WAS_STORED`."""
        if self._is_lax_if_stored and not WAS_STORED.get() and OUTBOX_HEADER in grain.context.headers:
            return as_stored(self._unpack, payload)
        return self._unpack(payload)

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[tuple[object, ...]]] | None:
        has_parts = any(codec.has_parts for codec in self._codecs) and not self.has_references
        return self._decode_in_parts if has_parts else None

    async def _decode_in_parts(self, payload: bytes) -> tuple[object, ...]:
        arguments = msgspec.msgpack.decode(payload, type=list[msgspec.Raw])
        if not self.required_count <= len(arguments) <= len(self.parameters):
            raise ValueError("wrong number of arguments")
        return tuple(
            [await codec.decode_in_parts(argument) for codec, argument in zip(self._codecs, arguments, strict=False)]
        )

    def _unpack(self, payload: bytes) -> tuple[object, ...]:
        """Decode the arguments one by one. Slow, but the error names the argument."""
        try:
            parts = msgspec.msgpack.decode(payload, type=list[msgspec.Raw]) if payload else []
        except msgspec.DecodeError as error:
            raise self._invalid(f"its arguments cannot be read: {error}") from error
        if not self.required_count <= len(parts) <= len(self.parameters):
            expected = ", ".join(p.name if p.required else f"{p.name}=" for p in self.parameters)
            raise self._invalid(f"a call came with {len(parts)} arguments; it takes ({expected}) here")
        values = []
        for parameter, codec, part in zip(self.parameters, self._codecs, parts, strict=False):
            try:
                values.append(codec.decode(part))
            except ValueError as error:
                text = str(error)
                where = ""
                if within := _WITHIN.search(text):  # move the path from the end of the text to the argument's name
                    where = f" at `{within[1]}`"
                    text = text[: within.start()]
                raise self._invalid(f"argument {parameter.name!r}{where}: {text}") from error
        return tuple(values)

    def _invalid(self, what: str) -> InvalidValue:
        return InvalidValue(SerializationError(f"{self._method}: {what}"))


def _is_scalar(annotation: object) -> bool:
    if typing.get_origin(annotation) is typing.Union:
        return all(map(_is_scalar, typing.get_args(annotation)))
    return annotation in (*_PLAIN, *_ZONED)


def _with_references_bound_to_grain(invoke: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap `invoke`, so that grain references in the arguments call on behalf of the receiving grain."""
    return lambda grain, call: in_name_of(grain.context, invoke, grain, call)


class TypedValue(_MethodCodec):
    """Encodes and decodes the result of one method, or one item of its stream."""

    def __init__(self, method: str, annotation: object) -> None:
        """Raises TypeError if the annotation is not serializable."""
        self.annotation = annotation
        self._method = method
        self._codec = AnnotationCodec(annotation, adds_web_form=True)
        # A reader cannot tell whether a result was stored, so it is lax. The strict check is then the sender's.
        self._pack_slowly = self._codec.encode if (is_lax := is_lax_if_stored(self._codec.node)) else self._codec.pack
        self._pack = self._codec.encode if is_lax else self._codec.pack_quickly
        self._unpack = self._codec.unpack_quickly
        self.has_references: Final = self._codec.has_references
        """True if it may hold references to grains: then unpack it within `in_name_of`."""

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[object]] | None:
        return self._codec.decode_in_parts if self._codec.has_parts else None

    def pack(self, value: object) -> bytes:
        try:
            return self._pack(value)
        except Exception:  # noqa: BLE001  the slow path handles more values, and has better errors
            try:
                return self._pack_slowly(value)
            except ValueError as error:
                raise SerializationError(f"{self._method}: its result {error}") from error

    def unpack(self, payload: bytes) -> Any:
        try:
            return self._unpack(payload)
        except Exception:  # noqa: BLE001  the slow path handles more values, and has better errors
            try:
                return as_stored(self._codec.decode, payload)
            except ValueError as error:
                raise SerializationError(f"{self._method}: its result: {error}") from error


PASSES_ARGUMENTS_ON: Final = "__dbgrains_passes_arguments_on__"
"""Marks a decorator's wrapper that forwards its arguments unchanged. The value is the wrapper itself, because
`functools.wraps` copies the attribute to outer wrappers.
"""


def _passes_arguments_on(function: object) -> bool:
    """True for a wrapper that has the mark itself, and has not just inherited it through `functools.wraps`."""
    return getattr(function, PASSES_ARGUMENTS_ON, None) is function


def with_own_defaults(function: Callable[..., object]) -> Callable[..., object]:
    """Copy mutable defaults for each call. Otherwise all grains in this process would share one default list."""
    # Look for the defaults only below dbgrains' own decorators. An application's decorator may supply the omitted
    # arguments itself, so it must not receive the defaults.
    unwrapped = inspect.unwrap(function, stop=lambda wrapper: not _passes_arguments_on(wrapper))
    defaults: tuple[object, ...] = getattr(unwrapped, "__defaults__", None) or ()
    if not any(map(_is_mutable, defaults)):
        return function
    required_count = positional_count(unwrapped) - len(defaults)

    def call(*args: object) -> object:
        optional_given = max(0, len(args) - required_count)
        return function(*args, *map(deepcopy, defaults[optional_given:]))

    return call


def _is_mutable(value: object) -> bool:
    """True if a default is mutable and can be copied."""
    try:
        return deepcopy(value) is not value
    except Exception:  # noqa: BLE001  an uncopyable default, such as a lock, stays shared
        return False


class Parameter:
    """A parameter of a method. In a call, it also represents an omitted argument."""

    __slots__ = ("annotation", "default", "keyword_only", "name")

    def __init__(self, name: str, annotation: object, *, default: object, keyword_only: bool) -> None:
        self.name = name
        self.annotation = annotation
        self.default = default
        self.keyword_only = keyword_only

    @property
    def required(self) -> bool:
        return self.default is inspect.Parameter.empty

    @property
    def may_be_shared(self) -> bool:
        """True if a local call may pass some of its values without encoding."""
        return bool(sharing_test(self.annotation, self.name, {}))

    def check(self) -> None:
        """Raise TypeError if the annotation cannot be serialized or enforced, or the default does not match it."""
        codec = AnnotationCodec(self.annotation)
        if codec.unchecked:
            raise TypeError(codec.unchecked)
        if self.required:
            return
        try:
            codec.decode(codec.pack(self.default))
        except BrokenConstraintError as error:
            raise TypeError(
                f"its default {self.default!r} breaks its constraint ({error}); choose a valid default, or add "
                "`| None` to the annotation and make None the default"
            ) from None
        except ValueError as error:
            raise TypeError(f"its default {self.default!r} does not match its annotation ({error})") from None

    def __repr__(self) -> str:
        return "..."  # what `help` shows as the default of a caller's function


_ORDERED: Final = msgspec.msgpack.Encoder(enc_hook=dump, order="deterministic")


# --- shapes ---------------------------------------------------------------------------------------------------


def shape_of(annotation: object) -> Shape:
    """The JSON schema of `annotation`, with stored names, and without titles, descriptions and defaults."""
    try:
        schema = msgspec.json.schema(annotation, schema_hook=_schema_of_class)
        _apply_stored_names(schema, annotation)
    except TypeError, NameError, ValueError, RecursionError:  # serializable, but without a JSON schema
        return json.dumps({"type": name_of(annotation)})
    return json.dumps(_without_prose(schema), sort_keys=True, separators=(",", ":"))


def _apply_stored_names(schema: dict[str, Any], annotation: object) -> None:
    """Rename the properties of the dataclasses in the schema of `annotation`, for which msgspec uses the attributes."""
    records = renamed_records(node_of(annotation))
    if not records:
        return
    # The name of a class's definition depends on the other classes in the schema, so let msgspec choose it again.
    annotations = [annotation, *(record.annotation for record in records)]
    references, _ = msgspec.json.schema_components(annotations, schema_hook=_schema_of_class, ref_template="{name}")
    renames = {
        reference["$ref"]: record.stored_names for reference, record in zip(references[1:], records, strict=True)
    }
    for name, definition in schema.get("$defs", {}).items():
        if renamed := renames.get(name):
            definition["properties"] = {
                renamed.get(key, key): property_schema for key, property_schema in definition["properties"].items()
            }
            definition["required"] = [renamed.get(key, key) for key in definition["required"]]


def _without_prose(schema: object) -> object:
    if isinstance(schema, list):
        return [_without_prose(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    stripped: dict[str, object] = {}
    for key, content in schema.items():
        if key in ("properties", "$defs"):  # their keys are users' names, so a field called "title" must stay
            stripped[key] = {name: _without_prose(value) for name, value in content.items()}
        elif key not in _PROSE:
            stripped[key] = _without_prose(content)
    return stripped


def _schema_of_class(cls: Any) -> dict[str, object]:
    if is_model(cls):
        try:
            schema: dict[str, object] = cls.model_json_schema()
        except Exception:  # noqa: BLE001  pydantic has no schema for some models that it can read and write
            return {"type": "object"}
        return schema
    if isinstance(cls, type) and issubclass(cls, SCALARS):
        return msgspec.json.schema(next(base for base in SCALARS if issubclass(cls, base)))
    return {"type": name_of(cls)}


# --- values that caller and grain share -----------------------------------------------------------------------


def bare_classes(annotation: object) -> frozenset[type]:
    """The types in `annotation` that are sent as a reply without a wrapping message."""
    return frozenset(cls for cls in _members(annotation) if cls in BARE)


def may_be_shared(annotation: object) -> Callable[[object], bool]:
    """`sharing_test` as a function."""
    names: dict[str, object] = {}
    function: Callable[[object], bool] = eval(
        f"lambda value: {sharing_test(annotation, 'value', names) or False}", names
    )
    return function


def sharing_test(annotation: object, value: str, names: dict[str, object], within: tuple[type, ...] = ()) -> str:
    """Generate a Python condition that is true if `value` is immutable, so that a local call can skip encoding it.

    For the annotation `int` and the `value` "x", that is the like of `type(x) is int`. A union joins the tests of
    its members with `or`, and a frozen class those of its fields with `and`. Returns "" if no value can qualify.

    Objects that the condition refers to are added to `names`. `within` lists the enclosing classes, to stop recursion.
    """
    plain, tests = [], []
    for cls in _members(annotation):
        if cls in _PLAIN or (isinstance(cls, type) and issubclass(cls, enum.Enum)):
            plain.append(cls)
        elif cls in _ZONED:
            tests.append(f"({_is_one_of([cls], value, names)} and {value}.tzinfo in {_named(_SHARED_ZONES, names)})")
        elif isinstance(cls, type) and cls not in within and _is_frozen(cls):
            fields = _fields_test(cls, value, names, (*within, cls))
            if fields is not None:
                tests.append(f"({' and '.join([_is_one_of([cls], value, names), *fields])})")
    if plain:
        tests.insert(0, _is_one_of(plain, value, names))
    if not tests:
        return ""
    return tests[0] if len(tests) == 1 else f"({' or '.join(tests)})"


def length_source(annotation: object, value: str, names: dict[str, object], within: tuple[type, ...] = ()) -> str:
    """Generate a Python expression for the total length of the strings and bytes in a `value` that is shared.

    Returns "" if all values of the annotation are small, and "0" if the large ones are always encoded. `names` and
    `within` are as in `sharing_test`.
    """
    lengths = []
    for cls in _members(annotation):
        if cls is str or cls is bytes:
            lengths.append(f"(len({value}) if {_is_one_of([cls], value, names)} else 0)")
        elif not sharing_test(cls, value, {}, within):
            lengths.append("0")
        elif isinstance(cls, type) and _is_frozen(cls):
            hints = field_types(cls)
            fields = (length_source(hints[name], f"{value}.{name}", names, (*within, cls)) for name in _fields_of(cls))
            if total := " + ".join(filter(None, fields)):
                lengths.append(f"({total} if {_is_one_of([cls], value, names)} else 0)")
    return " + ".join(lengths)


def _members(annotation: object) -> tuple[object, ...]:
    if typing.get_origin(annotation) is typing.Union:
        return tuple(member for argument in typing.get_args(annotation) for member in _members(argument))
    if isinstance(annotation, typing.NewType):
        return _members(annotation.__supertype__)
    return (type(None) if annotation is None else annotation,)


def _is_one_of(classes: list[type], value: str, names: dict[str, object]) -> str:
    if len(classes) == 1:
        return f"{_named(type, names)}({value}) is {_named(classes[0], names)}"
    return f"{_named(type, names)}({value}) in {_named(frozenset(classes), names)}"


def _named(thing: object, names: dict[str, object]) -> str:
    """Add `thing` to `names`, under a name that no parameter can have."""
    name = f"dbgrains_{len(names)}"
    names[name] = thing
    return name


def _is_frozen(cls: type) -> bool:
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.frozen
    return dataclasses.is_dataclass(cls) and cls.__dataclass_params__.frozen  # type: ignore[attr-defined]


def _fields_of(cls: Any) -> tuple[str, ...]:
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    return tuple(field.name for field in dataclasses.fields(cls))


def _fields_test(cls: type, value: str, names: dict[str, object], within: tuple[type, ...]) -> list[str] | None:
    """For each field of the frozen class `cls`, source code that tests whether a local call may pass it unencoded.

    For `Point(x: int)` and the `value` "p", that is the like of `["type(p.x) is int"]`. Returns None if instances
    must always be encoded, because a field may be mutable or unset, or its annotation cannot be resolved.
    """
    if dataclasses.is_dataclass(cls) and not all(field.init for field in dataclasses.fields(cls)):
        return None  # a field with `init=False` may be unset
    try:
        hints = field_types(cls)
    except NameError, TypeError:
        return None
    tests = [sharing_test(hints[name], f"{value}.{name}", names, within) for name in _fields_of(cls)]
    return tests if all(tests) else None
