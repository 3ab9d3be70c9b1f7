"""AnnotationCodec: values of one annotation to bytes and back, as what they were. For arguments, results and states.

msgspec does most of it. `dump` and `load` are for the classes that it leaves to us: pydantic models, references to
grains, paths and addresses, subclasses of plain types (`class Sku(str)`), deques and counters. `exact_values` has the
values that msgpack would change, `constraints` what only pydantic checks.

A reference to a grain is sent as kind and identity. The code that decodes it says in whose name it calls: see
`in_name_of`.
"""

from __future__ import annotations

import copy
import dataclasses
import datetime
import json
import math
import re
import typing
from base64 import urlsafe_b64encode
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import ContextVar
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.actor.failure_text import summary_of
from dbgrains.grains.annotations import (
    COLLECTIONS,
    SCALARS,
    TEXTS,
    StandIn,
    is_grain_class,
    is_model,
    knows_pydantic,
    refers_to_grains,
    unsupported,
)
from dbgrains.grains.checked_models import MaskedSecretError, Write, best_way, checked_plain, is_checked
from dbgrains.grains.constraints import UncheckedConstraintError, constraint_check
from dbgrains.grains.described_types import holds_moments
from dbgrains.grains.exact_values import as_shown, exact, has_extensions, hidden, read_extension, read_small_extension
from dbgrains.grains.model_reader import ModelReader, text_of_invalid, without_notes
from dbgrains.grains.open_places import OpenPlaces, Writers
from dbgrains.grains.pydantic_models import (
    DEFAULTS,
    Base,
    has_keys_of,
    has_reading_code,
    hidden_extras,
    is_other_form,
    is_written_alike,
    models_in,
    plain_model,
    serialized_fields,
    shows_alike,
    wide_models,
    with_parameters,
)
from dbgrains.grains.schema_walk import SchemaWriter
from dbgrains.grains.stand_ins import for_msgspec
from dbgrains.remote.large_values import decode_in_parts, has_parts
from dbgrains.remote.private_fields import has_private_fields, with_dicts_in_order, with_private_fields
from dbgrains.remote.read_back import Check, may_change, watching
from dbgrains.remote.type_parts import arguments_of, holds_ordered_dicts
from dbgrains.sansio.identity import ClusterIdentity, check_name

_WHAT_TRAVELS: Final = (
    "Use plain types, dataclasses, msgspec Structs, enums, datetimes, Decimal, UUID, pydantic models, and lists, "
    "dicts, tuples, sets and unions of them"
)

_OF_UNIONS: Final = (
    "Nothing would tell them apart: make them msgspec Structs with `tag=True`, or pydantic models with a "
    "`Field(discriminator=...)`, or take one argument for each"
)

_PLACE: Final = re.compile(r"(.*) - at (?:`key` in )?`\$(.*)`", re.DOTALL)
"""The end of msgspec's error texts."""

_PLANS_MAX: Final = 1024
"""Classes of models that one `Dump` remembers."""

_TIMES: Final = (datetime.date, datetime.time, datetime.timedelta)

_BYTES: Final = (bytes, bytearray, memoryview)

_BYTES_AS_TEXT: Final[Mapping[str, Callable[[bytes], str]]] = {
    "utf8": bytes.decode,
    "hex": bytes.hex,
    "base64": lambda data: urlsafe_b64encode(data).decode(),
}
"""Functions that write bytes as a model reads them, by its setting `val_json_bytes`."""

_CALLER: ContextVar[Any] = ContextVar("dbgrains_caller")
"""The cluster, or the activation, in whose name the references call that are decoded now."""


@dataclasses.dataclass(frozen=True)
class _CheckedReference:
    """Takes the place of a reference in a value that is only checked. It can't be called."""

    grain_class: type
    cluster_identity: ClusterIdentity

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.grain_class  # msgspec asks `isinstance` of each value that `load` returns


class _NoCaller:
    """Makes no references that can be called."""

    def grain(self, cls: Any, identity: str) -> _CheckedReference:
        """Return what takes the place of a reference."""
        return _CheckedReference(cls, ClusterIdentity(cls.contract().kind, check_name("identity", identity)))


NO_CALLER: Final = _NoCaller()
"""For `in_name_of`, where values are only checked."""


class Packing:
    """Encodes values of one annotation. `dump` gives the plain form of objects that msgspec doesn't know."""

    __slots__ = ("_dump", "_encode", "_is_ordered", "_moments", "_open_places", "_private_fields", "pack")

    def __init__(self, dump: Callable[[Any], Any], annotation: Any, wide: Writers, *, hides: bool = False) -> None:
        """`wide`: see `Dump.writers`. `hides`: the values may go to web clients, which must not see all of them."""
        self._moments = holds_moments(annotation)
        """The values may hold moments, whose offsets are kept."""
        self._private_fields = has_private_fields(annotation)
        self._is_ordered = holds_ordered_dicts(annotation)
        places = OpenPlaces(annotation, dump, wide, hides=hides)
        self._open_places = places if places.is_any and not places.is_all else None
        """The places that are filled before the rest is encoded; None when that needs no difference."""
        self._dump = places.dump if places.is_all else dump
        self._encode = msgspec.msgpack.Encoder(enc_hook=self._dump).encode
        is_quick = not (self._moments or self._private_fields or self._is_ordered) and self._open_places is None
        self.pack: Final[Callable[[Any], bytes]] = self._encode if is_quick else self.pack_exactly
        """The quick way. It may fail for values that `pack_exactly` encodes."""

    def pack_exactly(self, value: Any) -> bytes:
        """Encode any value that can be encoded."""
        if self._is_ordered:
            value = with_dicts_in_order(value)
        if self._open_places is not None:
            value = self._open_places.filled(value)
        return self._encode(exact(self.with_all_fields(value), self._dump, moments=self._moments))

    def with_all_fields(self, value: Any) -> Any:
        """Return `value` in a form of which msgspec writes the private fields as well."""
        return with_private_fields(value) if self._private_fields else value

    def refusal(self, value: Any) -> tuple[str, Exception]:
        """The place in `value` that can't be encoded, such as `.lines[2]`, and the reason."""
        error: Exception
        try:
            self.pack_exactly(value)
        except Exception as found:  # noqa: BLE001  whatever the code of a user's class raises
            error = found
        else:
            return "", TypeError("it was changed meanwhile")
        if isinstance(error, MaskedSecretError):  # the parts beside the secret have no form without their model
            return "", error
        for place, part in _parts_of(value):
            try:
                self.pack_exactly(part)
            except RecursionError:
                break
            except Exception:  # noqa: BLE001  as above
                within, error = self.refusal(part)
                return f"{place}{within}", error
        return "", error


class AnnotationCodec:
    """Encodes values of one annotation, and decodes them as what they were.

    The bytes are those that an argument of the same annotation has. Use it within `in_name_of` if values may hold
    references to grains. `is_stored`: the bytes may be read by later versions of the classes. `hides`: the values may
    go to web clients. TypeError when the annotation has no bytes.
    """

    def __init__(self, annotation: Any, *, is_stored: bool = False, hides: bool = False) -> None:
        samples = Check(annotation, self.read_back, read_back_part)
        self._annotation = annotation = for_msgspec(annotation)
        refused = unsupported(annotation)
        if refused:
            advice = _OF_UNIONS if "type union" in refused.lower() else _WHAT_TRAVELS
            raise TypeError(f"{refused} cannot be encoded. {advice}")
        self.refers: Final = refers_to_grains(annotation)
        """True if values may hold references to grains: then decode them within `in_name_of`."""
        own = Dump(annotation, is_stored=is_stored, hides=hides)
        self._packing = Packing(own, annotation, own.writers(wide_models(annotation)), hides=hides)
        pack = self._packing.pack
        self.pack_quickly: Final = watching(pack, samples) if may_change(annotation) else pack
        """May fail for values that `pack` encodes."""
        self.pack_exactly: Final = self._packing.pack_exactly
        """The slow way, which takes no samples."""
        decode = msgspec.msgpack.Decoder(annotation, dec_hook=load, ext_hook=read_extension).decode
        self.unchecked = ""
        """Reason for not checking constraints of the annotation; empty when they are checked."""
        try:
            check = constraint_check(annotation)
        except UncheckedConstraintError as error:
            check, self.unchecked = None, str(error)
        self._check = check
        self.has_parts: Final = check is None and not self.refers and has_parts(annotation)
        """True if `decode_in_parts` decodes large values in several steps."""
        self.unpack_quickly: Final[Callable[[bytes | memoryview], Any]] = (
            decode if check is None else lambda payload: check(decode(payload))
        )
        """The quick way. It may refuse bytes that `decode` decodes."""

    async def decode_in_parts(self, payload: bytes | msgspec.Raw) -> Any:
        """Decode a large value, with a round of the event loop after each part. May fail where `decode` doesn't."""
        return await decode_in_parts(self._annotation, memoryview(payload), _decoder_of)

    def read_back(self, value: Any) -> Any:
        """The value as a receiver gets it."""
        return in_name_of(NO_CALLER, self.decode, self.pack_exactly(value))

    def encode(self, value: Any) -> bytes:
        """The bytes of `value`. ValueError, with the place within it, when it could not be decoded again."""
        payload = self.pack(value)
        self.decode(payload)
        return payload

    def pack(self, value: Any) -> bytes:
        """The bytes of `value`, whether it fits the annotation or not. ValueError when it has none."""
        try:
            return self.pack_quickly(value)
        except Exception:  # noqa: BLE001  packed again, for values that need more, and to say what is wrong
            try:
                return self._packing.pack_exactly(value)
            except Exception:  # noqa: BLE001  whatever the code of a user's class raises
                place, error = self._packing.refusal(value)
                at = f" - at `${place}`" if place else ""
                raise ValueError(f"cannot be encoded: {summary_of(error)}{at}") from error

    def decode(self, payload: bytes) -> Any:
        """The value, whatever its form. ValueError when the bytes are none of the annotation."""
        try:
            return self.unpack_quickly(payload)
        except RecursionError:
            raise ValueError("it is nested too deeply") from None
        except msgspec.ValidationError as error:
            if not has_extensions(payload):
                text, place = text_and_place(error)
                raise msgspec.ValidationError(f"{text} - at `${place}`" if place else text) from error.__cause__
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        plain = msgspec.msgpack.decode(payload, ext_hook=read_extension)
        value = msgspec.convert(plain, self._annotation, dec_hook=load)
        return value if self._check is None else self._check(value)


def text_and_place(error: msgspec.ValidationError) -> tuple[str, str]:
    """The text of an error, and the place of the wrong value, such as `.lines[0].count`.

    An object that `load` has made has a place of its own, within that of the object.
    """
    text, place = str(error), ""
    while (found := _PLACE.fullmatch(text)) is not None:
        text, place = found[1], place + found[2]
    return text, place


def in_name_of(caller: Any, decode: Callable[..., Any], *arguments: Any) -> Any:
    """Return `decode(*arguments)`. References to grains in it call in the name of `caller`, which has `grain`."""
    token = _CALLER.set(caller)
    try:
        return decode(*arguments)
    finally:
        _CALLER.reset(token)


def model_as_json(model: Any) -> bytes:
    """The JSON of a pydantic model that is a message. Its class reads it, also in members of 0.1.0."""
    return _as_json(_json_form(model.__class__, model))


def read_back_part(part: Any) -> Any:
    """A part of an argument, a result or a state, as a receiver gets it."""
    return _codec_of(part.__class__).read_back(part)


@lru_cache(maxsize=1024)
def _codec_of(cls: Any) -> AnnotationCodec:
    return AnnotationCodec(cls)


def _as_json(plain: Any) -> bytes:
    try:
        return msgspec.json.encode(plain, enc_hook=lambda number: msgspec.Raw(json.dumps(number)))
    except OverflowError:  # an int beyond 64 bits
        return json.dumps(plain).encode()


class _NotFinite(float):
    """An infinite number or NaN. Pydantic reads them in JSON, but msgspec would write null for a plain float."""


@lru_cache(maxsize=1024)
def _dump_of(cls: Any) -> Dump:
    return Dump(cls)


def _json_form(message_class: Any, value: Any) -> Any:
    """The plain form of an object in a message that msgspec doesn't know, for JSON."""
    if isinstance(value, msgspec.msgpack.Ext):  # a large int in an open place
        return read_extension(value.code, memoryview(value.data))
    if not is_model(type(value)):
        return dump(value)
    if is_checked(value.__class__):
        return checked_plain(value, partial(_json_fields, message_class), _read_json)
    return _json_fields(message_class, value)


def _read_json(cls: Any, plain: Any) -> Any:
    return in_name_of(NO_CALLER, model_from_json, cls, _as_json(plain))


def _json_fields(message_class: Any, value: Any, plainly: Collection[str] = ()) -> Any:
    plain = plain_model(value, _json_dump, plainly=plainly, base=_dump_of(message_class).base_of(value))
    return _json_values(message_class, type(value), plain)


def _json_values(message_class: Any, owner: Any, value: Any) -> Any:
    """A part of the model `owner` as values that JSON has."""
    plain = msgspec.to_builtins(value, builtin_types=_BYTES, enc_hook=partial(_json_form, message_class))
    return _for_json(plain, _BYTES_AS_TEXT[owner.model_config.get("val_json_bytes", "utf8")])


@lru_cache(maxsize=2048)
def _schema_writer(cls: Any, is_json: bool, hides: bool) -> SchemaWriter:
    hook, hiding_dump = partial(_json_form, cls), Dump(cls, hides=True)

    def json_text(value: Any) -> str:
        return _as_json(_json_values(cls, cls, value)).decode()

    def hiding_text(value: Any) -> Any:
        """Two texts if the value has secrets that web clients could read in the first."""
        payload = msgspec.msgpack.encode(exact(value, hiding_dump))
        text = json_text(value)
        shown = json_text(as_shown(partial(msgspec.msgpack.decode, payload, ext_hook=read_extension)))
        return text if shown == text else hidden(text, shown, dump)

    json_form = partial(msgspec.to_builtins, enc_hook=hook)
    return SchemaWriter(cls, json_form, hiding_text if hides else json_text, is_json=is_json)


def _key_for_json(key: Any, as_text: Callable[[bytes], str]) -> Any:
    """The text of a key that msgspec refuses, or writes in another way than a model reads it."""
    if key is None or isinstance(key, tuple):
        raise TypeError("None and tuples cannot be keys of a dict in JSON")
    if isinstance(key, bool):
        return json.dumps(key)
    return as_text(key) if isinstance(key, bytes) else key


def _for_json(plain: Any, as_text: Callable[[bytes], str]) -> Any:
    """`plain` without what JSON has no form for. ValueError when `as_text` has no text for its bytes."""
    if isinstance(plain, dict):
        return {
            # Defaults are read without the settings of their model.
            _key_for_json(key, as_text): _for_json(value, bytes.decode if key == DEFAULTS else as_text)
            for key, value in plain.items()
        }
    if isinstance(plain, list | tuple):
        return [_for_json(value, as_text) for value in plain]
    if isinstance(plain, float) and not math.isfinite(plain):
        return _NotFinite(plain)
    return as_text(bytes(plain)) if isinstance(plain, _BYTES) else plain


# --- objects that msgspec doesn't know ------------------------------------------------------------------------


class _Plan(NamedTuple):
    """The way in which the models of one class are written."""

    write: Write | None
    """Writer for models that the sender decodes and compares; None for others."""
    base: Base | None
    left_out: frozenset[object]
    """Keys that are not sent, because the reading class would show their secrets to web clients."""
    written_as: Any
    """For a generic class without parameters, as in `Page(items=...)`: the one with those of the annotation."""
    reader: Any
    """The class that the annotation names in their place; None if it names their own, or several."""
    ways: tuple[_Plan, ...] = ()
    """Plans of which only the value tells the right one. Each model is read back by all of them."""


class Dump:
    """Turns a value that msgspec does not know, within a value of `annotation`, into one that it can encode.

    `is_stored`: fields of models that were not set are written as well. `hides`: web clients may see the value.
    `is_json`: it will be encoded as JSON.
    """

    def __init__(
        self, annotation: Any = Any, *, is_stored: bool = False, hides: bool = False, is_json: bool = False
    ) -> None:
        self._is_json = is_json
        self._annotation = annotation
        self._is_stored = is_stored
        self._hides = hides
        self._wide: frozenset[Any] | None = None
        self._plans: dict[Any, _Plan] = {}
        """By the class of a model; in the place of a wide class, by both."""

    @property
    def wide(self) -> frozenset[Any]:
        """The `wide_models` of the annotation. Found at the first value, when all its classes are defined."""
        if self._wide is None:
            self._wide = wide_models(self._annotation)
        return self._wide

    def writers(self, wide: Collection[Any]) -> Writers:
        """For each of the `wide` classes, the writer of models in its place."""
        return {place: partial(self._in_place_of, place) for place in wide}

    def _in_place_of(self, place: Any, model: Any) -> Any:
        plan = self._plans.get((type(model), place)) or self._plan(type(model), place)
        return self._written(model, best_way(model, plan.ways, self._arrival) if plan.ways else plan)

    def __call__(self, value: Any) -> Any:
        if (plan := self._plans.get(cls := type(value))) is None:
            if not is_model(cls):
                return _plain(value)
            plan = self._plan(cls)
        return self._written(value, best_way(value, plan.ways, self._arrival) if plan.ways else plan)

    def base_of(self, model: Any) -> Base | None:
        """The class for whose keys, defaults and open places `model` is written, if not its own."""
        plan = self._plans.get(type(model)) or self._plan(type(model))
        return (best_way(model, plan.ways, self._arrival) if plan.ways else plan).base

    def _written(self, model: Any, plan: _Plan) -> Any:
        write, base, left_out, written_as, reader, _ = plan
        if written_as is not None:
            twin = copy.copy(model)
            object.__setattr__(twin, "__class__", written_as)
            object.__setattr__(twin, "__dict__", model.__dict__)  # by which `checked_plain` knows it again
            return self(twin)
        if write is None:
            plain = plain_model(model, self, with_defaults=self._is_stored, base=base)
        else:
            plain = checked_plain(model, write, self._read, reader=reader, is_stored=self._is_stored)
        return {key: item for key, item in plain.items() if key not in left_out} if left_out else plain

    def _arrival(self, model: Any, way: _Plan) -> Any:
        return self._read(way.reader, self._written(model, way))

    def _plan(self, cls: Any, place: Any = None) -> _Plan:
        named = models_in(self._annotation) if place is None else {place}
        bases = [one for one in cls.__mro__[1:] if is_model(one) and one.__base__ is not object]
        readers = [one for one in bases if one in named]
        if not readers and cls not in named:
            readers = [one for one in named if is_other_form(one, cls)]
        # The gateway shows what the reading class shows. If that doesn't mask, the serializers must do it here.
        masks = self._hides and not all(shows_alike(cls, one) for one in readers or (() if cls in named else bases))
        write = self._write_masked if masks and serialized_fields(cls) else self._write
        reader = readers[0] if len(readers) == 1 and cls not in named else None
        left_out = hidden_extras(cls, readers) if self._hides and cls not in named else frozenset()

        def way(base: Base | None) -> _Plan:
            return _Plan(partial(write, base) if is_checked(cls) else None, base, left_out, None, reader)

        plan = way(None if reader is None else Base(reader))
        if forms := tuple(plan._replace(written_as=one, reader=one) for one in with_parameters(cls, named)):
            plan = forms[0]._replace(ways=forms if len(forms) > 1 else ())
        elif reader is not None and not is_written_alike(cls, reader):
            own = way(Base(reader, reads=False))
            if is_checked(cls) and not has_keys_of(cls, reader):
                plan = own._replace(ways=(own,))  # `checked_plain` reads it back as its own class, by its own keys
            elif has_reading_code(reader):
                plan = own._replace(ways=(plan, own))
        if len(self._plans) < _PLANS_MAX:
            self._plans[cls if place is None else (cls, place)] = plan
        return plan

    def _write(self, base: Base | None, model: Any, plainly: Collection[str]) -> Any:
        return plain_model(model, self, with_defaults=self._is_stored, plainly=plainly, base=base)

    def _write_masked(self, base: Base | None, model: Any, _: Collection[str]) -> Any:
        return self._write(base, model, ())

    def _read(self, cls: Any, plain: Any) -> Any:
        payload = msgspec.msgpack.encode(exact(plain, self, moments=False))
        return in_name_of(NO_CALLER, _models.from_plain, cls, msgspec.msgpack.decode(payload, ext_hook=read_extension))

    def in_open_places(self, cls: Any, name: str, value: Any) -> Any:
        """The value of a field of the model `cls`, with plain values in its open places."""
        return _places_of(cls, name, self, self._hides).filled(value)

    def schema_writer(self, cls: Any) -> SchemaWriter:
        """The writer of the parts that the model `cls` would not read in their plain form."""
        return _schema_writer(cls, self._is_json, self._hides)


dump: Final = Dump()
"""Turns arguments that msgspec does not know into plain values; nothing of a model is hidden."""

_json_dump: Final = Dump(is_json=True)


def dump_shown(value: Any) -> Any:
    """The plain form of an object that msgspec doesn't know, as a web service shows it."""
    if is_model(type(value)):
        return value.model_dump(mode="json", by_alias=True)
    return str(value) if hasattr(value, "get_secret_value") else dump(value)


@lru_cache(maxsize=4096)
def _places_of(cls: Any, name: str, dump: Dump, hides: bool) -> OpenPlaces:
    annotation = getattr(cls.model_fields.get(name), "annotation", Any)
    return OpenPlaces(annotation, dump, dump.writers(dump.wide), hides=hides)


def _plain(value: Any) -> Any:
    """The plain form of an object that is no model."""
    cls: Any = type(value)
    if isinstance(value, TEXTS) or hasattr(value, "unicode_string"):  # the URLs of pydantic have it
        return str(value)
    if isinstance(value, SCALARS):
        return _plain_scalar(value)
    if issubclass(cls, _TIMES) and not knows_pydantic(cls):  # its own form may hold more, such as months
        return _plain_time(value)
    if isinstance(value, deque):
        if value.maxlen is not None:
            raise TypeError(f"a deque would lose its maxlen ({value.maxlen}); send a list")
        return list(value)
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    identity = getattr(value, "cluster_identity", None)
    if isinstance(identity, ClusterIdentity):  # a reference to a grain, or a grain that passes itself
        return identity.kind, identity.identity
    if knows_pydantic(cls):
        return _adapter(cls).dump_python(value, mode="json", round_trip=True)
    raise TypeError(f"{cls.__qualname__} cannot be encoded")


def load(cls: Any, plain: Any) -> Any:
    """Make a value of `cls`, which msgspec does not know, of what `dump` returned."""
    try:
        return _loaded(cls, plain)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error  # to which msgspec adds the place of the whole


_models: Final = ModelReader(load, dump)

model_from_json: Final = _models.from_json


def _loaded(cls: Any, plain: Any) -> Any:
    if isinstance(cls, StandIn) and cls.reader is not None:
        return cls.reader.read(plain, load)
    if is_model(cls):
        return _models.from_plain(cls, plain)
    if is_grain_class(cls):
        return _reference(cls, plain)
    if knows_pydantic(cls):
        try:
            value = _adapter(cls).validate_python(without_notes(plain), strict=False)
        except ValueError as error:
            raise ValueError(text_of_invalid(error)) from None
        _models.restore(value, plain, in_dataclasses=True)
        return value
    origin = typing.get_origin(cls) or cls
    if issubclass(origin, TEXTS):
        return origin(msgspec.convert(plain, str))
    if issubclass(origin, SCALARS):
        base: Any = next(base for base in SCALARS if issubclass(origin, base))
        return base.__new__(origin, msgspec.convert(plain, base))
    assert issubclass(origin, COLLECTIONS)
    return origin(msgspec.convert(plain, _plain_collection(cls), dec_hook=load))


def _plain_collection(annotation: Any) -> Any:
    """The type of list or dict as which the items of another collection are read."""
    origin, arguments = typing.get_origin(annotation) or annotation, arguments_of(annotation)
    if arguments != typing.get_args(annotation):  # those of a base
        arguments = tuple(map(for_msgspec, arguments))
    if arguments and issubclass(origin, Counter):
        arguments = (*arguments, int)
    base: Any = dict if issubclass(origin, dict) else list
    return base[arguments] if arguments else base


def _plain_scalar(value: Any) -> Any:
    """The plain value of an instance of a subclass, whatever its methods say."""
    if attributes := getattr(value, "__dict__", None):
        raise TypeError(f"{type(value).__qualname__} would lose its {', '.join(attributes)}; send a dataclass")
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    return Decimal(value) if isinstance(value, Decimal) else b"".join((value,))


def _plain_time(value: Any) -> Any:
    """Return the same time without its subclass: libraries for tests and for tables have their own."""
    if isinstance(value, datetime.datetime):
        return datetime.datetime.combine(_plain_time(value.date()), _plain_time(value.timetz()))
    if isinstance(value, datetime.date):
        return datetime.date(value.year, value.month, value.day)
    if isinstance(value, datetime.time):
        return datetime.time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold)
    plain, seconds = datetime.timedelta(value.days, value.seconds, value.microseconds), value.total_seconds()
    return plain if plain.total_seconds() == seconds else datetime.timedelta(seconds=seconds)  # pendulum's parts differ


def reference_in_model(cls: Any) -> Any:
    """The schema with which pydantic reads a field of a model that is annotated with the grain class `cls`."""
    from pydantic_core import core_schema

    def read(value: Any) -> Any:
        identity = getattr(value, "cluster_identity", None)  # the references of a `SyncCluster` are no instances
        is_reference = isinstance(identity, ClusterIdentity) and _class_of_kind(cls, identity.kind) is not None
        return value if is_reference or isinstance(value, cls) else _reference(cls, value)

    return core_schema.no_info_plain_validator_function(read)


def _reference(cls: Any, plain: Any) -> Any:
    try:
        kind, identity = msgspec.convert(plain, tuple[str, str])
    except msgspec.ValidationError as error:
        form = f'["{cls.contract().kind}", "IDENTITY"]'
        raise ValueError(f"{error}; a reference to a grain is `cluster.grain(...)`, in JSON {form}") from None
    of_kind = _class_of_kind(cls, kind)
    if of_kind is None:
        raise ValueError(f"Expected a reference to a grain of kind {cls.contract().kind!r}, got one of kind {kind!r}")
    caller = _CALLER.get(None)
    if caller is None:
        raise ValueError("a reference to a grain can only be read within a cluster")
    return caller.grain(of_kind, identity)


def _class_of_kind(cls: Any, kind: str) -> Any:
    """`cls`, or the subclass of it that has this kind."""
    if cls.contract().kind == kind:
        return cls
    return next(filter(None, (_class_of_kind(derived, kind) for derived in cls.__subclasses__())), None)


@lru_cache(maxsize=1024)
def _adapter(cls: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(cls)


@lru_cache(maxsize=1024)
def _decoder_of(annotation: Any) -> Callable[[bytes | memoryview], Any]:
    """The decoder for parts of a large value."""
    return msgspec.msgpack.Decoder(annotation, dec_hook=load, ext_hook=read_small_extension).decode


def _parts_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the parts of `value`, each with its place."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield "[...]", key
            yield f"[{key!r:.80}]", item
    elif isinstance(value, list | tuple | set | frozenset | deque):
        yield from ((f"[{number}]", item) for number, item in enumerate(value))
    elif is_model(type(value)):
        yield from ((f".{name}", item) for name, item in vars(value).items() if name in type(value).model_fields)
    elif dataclasses.is_dataclass(value) or isinstance(value, msgspec.Struct):
        names = getattr(value, "__struct_fields__", None) or getattr(value, "__dataclass_fields__", ())
        yield from ((f".{name}", getattr(value, name, None)) for name in names)
