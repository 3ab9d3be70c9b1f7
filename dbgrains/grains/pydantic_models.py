"""The plain form of pydantic models, of which `model_reader` makes the same model again.

`model_dump` makes what a web service shows: without excluded fields, with their outside names, with secrets as stars.
`plain_model` makes what the model's constructor takes: every field, under the name that is read again. The values stay
objects; `annotation_codec` asks for the plain form of each, nested models included.

A field that was not set is left out when its default gives the same value again. So `model_dump(exclude_unset=True)` is
the same on both sides. The default stands under `DEFAULTS`, because the receiver's class may be of another version of
the program, with another default. Defaults that were changed in place, or are made anew each time, are sent, and named
under `NOT_SET`. A model that refuses or keeps unknown names gets no such entries: there these few fields arrive as set,
and the receiver's defaults count.

Members of 0.1.0 read all of this, because it is what `model_validate` takes. Nothing here imports pydantic before a
model is there.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from dbgrains.actor.message_copy import FIXED, is_row
from dbgrains.grains.annotations import can_be_encoded, is_model, knows_pydantic
from dbgrains.grains.described_types import (
    described,
    has_open_places,
    holds_moments,
    places_within,
)
from dbgrains.grains.exact_values import exact
from dbgrains.grains.schema_walk import SchemaWriter, put
from dbgrains.grains.stand_ins import is_read_here
from dbgrains.remote.late_names import completed, is_complete
from dbgrains.remote.private_fields import with_dicts_in_order
from dbgrains.remote.type_parts import (
    classes_in,
    fields_of,
    fields_schema,
    has_fields,
    has_unknown_parts,
    holds_ordered_dicts,
    schemas_in,
    types_in,
)

NOT_SET: Final = "__pydantic_fields_not_set__"
"""Key of the fields that are sent although they were not set."""

DEFAULTS: Final = "__pydantic_defaults__"
"""Key of the fields that are left out, with the values that they have at the sender."""

WHOLE: Final = "*"
"""Stands among the names of fields for the serializer of the whole model."""

_NO_DEFAULT: Final = object()

_NO_FORM: Final = object()

_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer")

_READERS: Final = ("BeforeValidator", "PlainValidator", "WrapValidator")

_FUNCTIONS: Final = (*_SERIALIZERS, *_READERS, "AfterValidator")
"""Names of the classes with which an annotation gives pydantic functions."""

_MADE_ALIKE: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)
"""Default factories that give an equal value each time."""


class ModelWriter(Protocol):
    """The code around `plain_model`, which knows all other types."""

    @property
    def wide(self) -> frozenset[Any]:
        """The `wide_models` of the whole value."""

    def __call__(self, value: Any) -> Any:
        """The plain form of an object that msgspec doesn't know."""

    def in_open_places(self, cls: Any, name: str, value: Any) -> Any:
        """The value of a field of `cls`, with plain values where its annotation names no type."""

    def schema_writer(self, cls: Any) -> SchemaWriter:
        """The writer of the parts that the model `cls` would not read in their plain form."""
        ...


class Base(NamedTuple):
    """The class that an annotation names in the place of a model's own."""

    cls: Any
    reads: bool = True
    """False if it lets the model's own class read, as a validator can."""


def plain_model(
    model: Any,
    dump: ModelWriter,
    *,
    with_defaults: bool = False,
    plainly: Collection[str] = (),
    base: Base | None = None,
) -> Any:
    """The fields of `model` as its constructor takes them.

    `with_defaults`: write fields that were not set as well, because the class may have other defaults when it is read.
    `plainly`: those of the `doubtful_fields` that pydantic shall not write.
    """
    form = _form_of(model.__class__, base, dump.wide) if base or dump.wide else _form_of(model.__class__)
    if form.is_row:
        _load_row(model)
    if form.writes_itself and WHOLE not in plainly:
        own = _written_by_itself(model)
        if not plainly:
            return own
        whole = plain_model(model, dump, with_defaults=True, plainly={WHOLE, *plainly}, base=base)
        return own | {keys[0]: whole[keys[0]] for name, keys, _ in form.fields if name in plainly}
    values, was_set = model.__dict__, model.__pydantic_fields_set__
    writer = dump.schema_writer(model.__class__)
    written = _written_fields(model, form, plainly, writer.aliased)
    plain: dict[str, Any] = {}
    not_set, defaults = [], {}
    for name, keys, default in form.fields:
        if name not in values:  # made by `model_construct`, without a field that has no default
            continue
        value = values[name]
        if name not in was_set and not form.is_root:
            if not with_defaults and is_alike(value, default):
                if not (form.takes_defaults and form.can_be_sent(name, default, dump)):
                    continue
                if name not in writer.fields or (own := writer.written(name, value)) is value:
                    defaults[name] = value  # `DEFAULTS` has only plain forms
                    continue
                if not _fits(model.__class__, name, own):  # defaults need not, and then the receiver's own counts
                    continue
            not_set.append(name)
        if name in written:
            value = written[name]
        elif name in form.alone and (own := _written_alone(model.__class__, name, value)) is not _NO_FORM:
            value = own
        elif name in form.prepared or name in writer.fields:
            if name in form.ordered:
                value = with_dicts_in_order(value)
            if name in form.open:
                value = dump.in_open_places(form.open[name], name, value)
            if name in writer.fields:
                value = writer.written(name, value)
            if name in form.moments:
                value = exact(value, dump)
        if form.is_root:
            return value
        put(plain, keys, value)
    if extra := model.__pydantic_extra__:
        is_open = form.has_open_extras and not FIXED.issuperset(map(type, extra.values()))
        plain.update(dump.in_open_places(model.__class__, "__pydantic_extra__", extra) if is_open else extra)
    if not_set and form.ignores_unknown_names:
        plain[NOT_SET] = not_set
    if defaults:
        plain[DEFAULTS] = defaults
    return plain


def _fits(cls: Any, name: str, plain: Any) -> bool:
    try:
        field_reader(cls, name, *cls.model_config)(plain)
    except Exception:  # noqa: BLE001  whatever the code of a user's class raises
        return False
    return True


def _load_row(model: Any) -> None:
    """A row of SQLModel forgets its values at a commit. It loads them when they are read, or raises."""
    for name in type(model).model_fields.keys() - model.__dict__.keys():
        getattr(model, name)


def written_by_pydantic(cls: Any) -> Collection[str]:
    return _form_of(cls).written


def doubtful_fields(cls: Any) -> frozenset[str]:
    """The fields that pydantic writes, and perhaps for display only; `WHOLE` if it writes the whole model."""
    return _form_of(cls).doubtful


def serialized_fields(cls: Any) -> frozenset[str]:
    """The `doubtful_fields` that a serializer of the application writes."""
    return _form_of(cls).serialized


def models_in(annotation: Any) -> set[Any]:
    """The classes of models that `annotation` names, at any depth; none if a name in it was not looked up."""
    found = list(types_in(annotation, in_models=True))
    models: set[Any] = {one for one in found if isinstance(one, type) and is_model(one) and one.__base__ is not object}
    if any(isinstance(one, str | typing.ForwardRef) for one in found):
        if not all(map(is_complete, models)):
            return set()
        # Only pydantic has looked up the text of an alias or a bound.
        schemas = schemas_in([one.__pydantic_core_schema__ for one in models], ends=("computed-field",))
        models |= {one["cls"] for one in schemas if one["type"] == "model" and one["cls"].__base__ is not object}
    return models


def wide_models(annotation: Any) -> frozenset[Any]:
    """The classes of models in `annotation` that leave something open, and have a relative in it.

    With `Page[Any]` beside `Page[Login]`, only its place tells which class will read a `Page[Login]`.
    """
    named = models_in(annotation)
    if not named:  # perhaps a class is defined later: then any of them may be wide
        classes = [getattr(part, "cls", None) for part in places_within(described(annotation))]
        models: list[Any] = [cls for cls in classes if isinstance(cls, type) and is_model(cls)]
        return frozenset(() if all(cls.__pydantic_complete__ for cls in models) else models)
    return frozenset(
        cls
        for cls in named
        if any(cls in one.__mro__ or one in cls.__mro__ or is_other_form(cls, one) for one in named - {cls})
        and any(map(_leaves_open, models_in(cls)))
    )


def _leaves_open(cls: Any) -> bool:
    is_open = any(has_open_places(field.annotation) for field in cls.model_fields.values())
    return is_open or cls.model_config.get("extra") == "allow"


def is_other_form(one: Any, cls: Any) -> bool:
    """True if `one` is the generic class of `cls`, or of one of its bases, with other parameters."""
    origin = one.__pydantic_generic_metadata__["origin"]
    return origin is not None and origin is not cls and issubclass(cls, origin)


def with_parameters(cls: Any, named: Collection[Any]) -> list[Any]:
    """The generic class `cls` with the parameters that it has among the `named`.

    Empty if one of these is open, or if pydantic writes the content for one of them and not for another.
    """
    forms = [one for one in named if one.__pydantic_generic_metadata__["origin"] is cls]
    if cls in named or any(has_open_places(arg) for one in forms for arg in one.__pydantic_generic_metadata__["args"]):
        return []
    is_clear = len(forms) == 1 or all(_form_of(one).written == _form_of(cls).written for one in forms)
    return sorted(forms, key=repr, reverse=True) if is_clear else []


def is_written_alike(cls: Any, base: Any) -> bool:
    """True if it needs no trial whether `base` reads the models of `cls`, or lets their own class read."""
    origin = cls.__pydantic_generic_metadata__["origin"]
    if origin is not None and origin in (base, base.__pydantic_generic_metadata__["origin"]):
        return True  # it is the same class with other parameters, and no subclass that could be chosen
    one, other = _form_of(cls, Base(base)), _form_of(cls, Base(base, reads=False))
    return _keys_in(one) == _keys_in(other) and one.open.keys() == other.open.keys()


def has_reading_code(cls: Any) -> bool:
    """True if code of a model's class sees its plain form, and so could let a subclass read it."""
    hooks = {"__new__", "__init__", "model_validate", "__get_pydantic_core_schema__"}
    own_classes = [one for one in cls.__mro__ if one.__module__.partition(".")[0] not in ("pydantic", "builtins")]
    return bool(cls.__pydantic_decorators__.model_validators) or any(hooks & vars(one).keys() for one in own_classes)


def _keys_in(form: _Form) -> list[tuple[str | int, ...]]:
    return [keys for _, keys, _ in form.fields]


def has_keys_of(cls: Any, base: Any) -> bool:
    """True if `cls` reads the fields of `base` under the same keys."""
    return set(keys_of(base)) <= set(keys_of(cls))


def hidden_extras(cls: Any, bases: Iterable[Any]) -> frozenset[object]:
    """Keys of the fields of `cls` that may hide something, and that one of its `bases` would show as an extra."""
    keeping = [base for base in bases if base.model_config.get("extra") == "allow"]
    return frozenset(
        keys[0]
        for name, keys in keys_of(cls)
        if any(name not in base.model_fields for base in keeping)
        and (cls.model_fields[name].exclude or _may_hide(cls.model_fields[name].annotation))
    )


def shows_alike(cls: Any, base: Any) -> bool:
    """True if the class `base` hides from web clients all that its subclass `cls` would."""

    def ways(one: Any) -> Any:
        decorators = one.__pydantic_decorators__
        serializers = [*decorators.field_serializers.values(), *decorators.model_serializers.values()]
        fields = [one.model_fields[name] for name in base.model_fields]
        return [found.func for found in serializers], [(f.annotation, f.metadata, f.exclude) for f in fields]

    own = serialized_fields(cls) - serialized_fields(base)
    if own and (base.model_config.get("extra") == "allow" or own & base.model_fields.keys()):
        return False
    return not base.model_fields or cls.__pydantic_generic_metadata__["origin"] is base or ways(cls) == ways(base)


def open_model(model: Any) -> Any:
    """All fields of `model`, for a receiver that doesn't know its class."""
    form = _form_of(model.__class__)
    if form.is_row:
        _load_row(model)
    if form.writes_itself:
        return _written_by_itself(model)
    values = model.__dict__ | _written_fields(model, form, form.serialized_within)
    if form.is_root:
        return values["root"]
    plain: dict[str, Any] = {}
    for name, keys in _usual_keys(model.__class__):
        if name in values:
            put(plain, keys, values[name])
    return plain | (model.__pydantic_extra__ or {})


def shown_model(model: Any) -> Any:
    """The plain form of `model` for web clients, if it hides something from them; otherwise None."""
    fields = type(model).model_fields
    values = model.__dict__
    if any(field.exclude or hasattr(values.get(name), "get_secret_value") for name, field in fields.items()):
        return model.model_dump(mode="json", by_alias=True)
    return None


def _written_by_itself(model: Any) -> Any:
    # Not `model_dump`, which classes change for their web service.
    return model.__pydantic_serializer__.to_python(model, mode="json", by_alias=True, round_trip=True)


def _written_fields(model: Any, form: _Form, plainly: Collection[str], aliased: Collection[str] = ()) -> dict[str, Any]:
    if not form.written or form.is_root:
        return {}
    names = form.written.difference(plainly)
    write = partial(model.__pydantic_serializer__.to_python, model, mode="json", round_trip=True, warnings=False)
    found: dict[str, Any] = write(include=names.difference(aliased), by_alias=False)
    for name in names.intersection(aliased):
        key = type(model).model_fields[name].serialization_alias or name
        if key in (own := write(include={name}, by_alias=True)):
            found[name] = own[key]
    return found


def _written_alone(cls: Any, name: str, value: Any) -> Any:
    """A field without its model, as pydantic writes its type. `_NO_FORM` if that would not be read as it."""
    if (adapter := field_adapter(cls, name)) is not None:
        with suppress(Exception):  # whatever the code of a user's class raises
            plain = adapter.dump_python(value, mode="json", round_trip=True, warnings=False)
            if is_alike(adapter.validate_python(plain, strict=False), value):
                return plain
    return _NO_FORM


@lru_cache(maxsize=4096)
def field_adapter(cls: Any, name: str) -> Any:
    """Writes and reads a field with all that its annotation says; None if that needs its model."""
    from pydantic import TypeAdapter

    field = cls.model_fields[name]
    annotation: Any = typing.Annotated[(field.annotation, *field.metadata, None)]
    try:
        return TypeAdapter(annotation, config=cls.model_config)
    except Exception:  # noqa: BLE001  a type that pydantic knows only within its model
        return None


@lru_cache(maxsize=4096)
def field_reader(cls: Any, name: str, *settings: str) -> Callable[[Any], Any]:
    """Reads a field with these `settings` of its model. Without constraints: defaults and rows need not keep them."""
    from pydantic import TypeAdapter

    annotation = cls.model_fields[name].annotation if is_model(cls) else fields_of(cls)[name]
    config: Any = {key: cls.model_config[key] for key in settings if key in cls.model_config}
    kind: Any = list  # pydantic takes no settings for a type that is a model
    adapter = TypeAdapter(kind[annotation], config=config)
    return lambda plain: adapter.validate_python([plain], strict=False)[0]


class _Form:
    """Plan by which the models of one class are turned into plain values."""

    def __init__(self, cls: Any, base: Base | None, wide: frozenset[Any]) -> None:
        field_keys = keys_of(cls)  # first, because it completes the class
        decorators = cls.__pydantic_decorators__
        self.is_root = bool(getattr(cls, "__pydantic_root_model__", False))
        self.is_row = is_row(cls)
        self.writes_itself = bool(decorators.model_serializers) and any(
            one.info.mode != "after" for one in decorators.model_validators.values()
        )
        """The model has a serializer of its own, and a validator that reads what it writes."""
        self.ignores_unknown_names = cls.model_config.get("extra", "ignore") == "ignore"
        takes_any_name = any(one.kind is one.VAR_KEYWORD for one in inspect.signature(cls.__init__).parameters.values())
        self.takes_defaults = (
            self.ignores_unknown_names
            and takes_any_name
            and all(one.info.mode == "after" for one in decorators.model_validators.values())
        )
        """No code of the class would mind the entry with the defaults, which older releases pass on to it."""
        self._sent: dict[str, bool] = {}
        sends_all = _has_name_as_alias(cls)  # a field that is left out would take the value of another
        self.fields = [
            (name, keys, _NO_DEFAULT if sends_all else _default_of(cls.model_fields[name])) for name, keys in field_keys
        ]
        """Name, keys of the value in the plain form, and default of each field."""
        self.moments = {name for name in cls.model_fields if _field_holds_moments(cls, name)}
        reader = base.cls if base is not None and base.reads else cls
        self.open = {
            name: one
            for one in (cls, reader)
            for name, field in one.model_fields.items()
            if has_open_places(field.annotation, wide)
        }
        """Fields with open places, and the class that has these: the one that reads may leave more open."""
        self.ordered = {name for name, field in cls.model_fields.items() if holds_ordered_dicts(field.annotation)}
        self.prepared = {*self.moments, *self.open, *self.ordered}
        self.has_open_extras = fields_schema(cls)[0].get("extras_schema", {"type": "any"})["type"] == "any"
        decorated = _fields_of(decorators.field_serializers)
        serialized = {
            name
            for name, field in cls.model_fields.items()
            if {name, "*"} & decorated or _is_marked(_marks_in(field), _SERIALIZERS)
        }
        read = _fields_of(decorators.field_validators, besides="after")
        self.written = {
            name
            for name, field in cls.model_fields.items()
            if not has_plain_form(typing.Annotated[(field.annotation, *field.metadata, None)])
            or (name in serialized and ({name, "*"} & read or _is_marked(_marks_in(field), _READERS)))
        }
        """Fields that only pydantic can write: of a type that nothing else knows, or with a serializer of their own
        and a validator that reads what it writes."""
        hiding = {name for name in self.written if name in serialized or _may_hide(cls.model_fields[name].annotation)}
        has_own_json = any(key.startswith("ser_json_") for key in cls.model_config)  # it may not read what it writes
        inexact = self.written - self.open.keys() if has_own_json else set()
        self.doubtful = frozenset(() if self.is_root else hiding | inexact)
        self.alone = {
            name
            for name in self.written - hiding
            if self.is_root or cls.model_fields[name].exclude or getattr(cls.model_fields[name], "exclude_if", None)
            if not {name, "*"} & read  # such a validator may take only the object
        }
        """Fields that only pydantic can write, and not through their model: excluded ones, and a root."""
        self.serialized = self.doubtful & serialized
        self.serialized_within = {
            name
            for name in self.serialized
            if not ({name, "*"} & decorated or _is_marked(cls.model_fields[name].metadata, _SERIALIZERS))
            and has_plain_form(cls.model_fields[name].annotation)
        }
        """Fields of which only parts have a serializer. It is not used where the value can't be read back."""
        if self.writes_itself:
            self.doubtful = self.serialized = frozenset({WHOLE, *(() if self.is_root else cls.model_fields)})
        if base is not None:
            self._fit_to(base.cls, reader)

    def _fit_to(self, base: Any, reader: Any) -> None:
        """Send defaults that `base` would not learn, and write its fields under the keys that `reader` reads."""
        theirs = dict(keys_of(reader))
        for place, (name, _, default) in enumerate(self.fields):
            if name in base.model_fields:
                keys, field = theirs[name], base.model_fields[name]
                is_told = self.takes_defaults and name not in self.written and not field.is_required()
                is_lost = not (is_told or is_alike(default, _default_of(field)))
                kind: Any = type(default)
                self.fields[place] = name, keys, _NO_DEFAULT if is_lost and can_be_encoded(kind) else default

    def can_be_sent(self, name: str, default: Any, dump: Callable[[Any], Any]) -> bool:
        if name not in self._sent:
            try:
                msgspec.msgpack.encode(default, enc_hook=dump)
            except Exception:  # noqa: BLE001  a lock or a function, say, which the receiver has itself
                self._sent[name] = False
            else:
                self._sent[name] = name not in self.written
        return self._sent[name]


@lru_cache(maxsize=1024)
def _form_of(cls: Any, base: Base | None = None, wide: frozenset[Any] = frozenset()) -> _Form:
    return _Form(cls, base, wide)


@lru_cache(maxsize=1024)
def keys_of(cls: Any) -> list[tuple[str, tuple[str | int, ...]]]:
    """Name of each field, and the keys under which the class reads it: several when it reads a value within another."""
    _complete_with_inner_models(cls)
    return _keys(cls, by_name=False) if _has_name_as_alias(cls) else _usual_keys(cls)


def _complete_with_inner_models(cls: Any) -> None:
    """Complete a model, and the models in its fields.

    Example: `Order` has a field with `Line`, and the module of `Line` imports `Order` only under `TYPE_CHECKING`.
    Pydantic can't complete `Line` alone. So `Line` gets the classes that pydantic has found for `Order`.
    """
    if not getattr(completed(cls), "__pydantic_complete__", False):
        return
    for inner in {one for field in cls.model_fields.values() for one in classes_in(field.annotation)}:
        if hasattr(inner, "model_fields") and not is_complete(completed(inner)):
            classes = {
                one["cls"] for one in schemas_in(cls.__pydantic_core_schema__) if isinstance(one.get("cls"), type)
            }
            module, counts = sys.modules.get(inner.__module__), Counter(one.__name__ for one in classes)
            names = {one.__name__: one for one in classes if counts[one.__name__] == 1}
            completed(inner, {**names, **getattr(module, "__dict__", {})})


@lru_cache(maxsize=1024)
def _usual_keys(cls: Any) -> list[tuple[str, tuple[str | int, ...]]]:
    return _keys(cls, by_name=_reads_names(cls))


def _reads_names(cls: Any) -> bool:
    return bool(cls.model_config.get("populate_by_name") or cls.model_config.get("validate_by_name"))


def _has_name_as_alias(cls: Any) -> bool:
    """True if the class reads names and aliases, and the name of one field is the alias of another, which wins."""
    if not _reads_names(cls) or cls.model_config.get("validate_by_alias") is False:
        return False
    return any(keys[0] != name and keys[0] in cls.model_fields for name, keys in _keys(cls, by_name=False))


def _keys(cls: Any, *, by_name: bool) -> list[tuple[str, tuple[str | int, ...]]]:
    found: list[tuple[str, tuple[str | int, ...]]] = []
    for name, field in cls.model_fields.items():
        alias: Any = name if by_name or field.validation_alias is None else field.validation_alias
        choices = getattr(alias, "choices", None)
        if choices:
            alias = next((one for one in choices if isinstance(one, str)), choices[0])
        found.append((name, tuple(getattr(alias, "path", (alias,)))))
    return found


def _field_holds_moments(cls: Any, name: str) -> bool:
    """`holds_moments` for a field. Pydantic's schema tells it if a class in it has names that only pydantic finds."""
    annotation = cls.model_fields[name].annotation
    if holds_moments(annotation):
        return True
    if not any(map(has_unknown_parts, types_in(annotation))):
        return False
    schema, named = fields_schema(cls)
    parts = list(schemas_in(schema.get("fields", {}).get(name), named, in_models=False))
    unions = [{one["type"] for one in schemas_in(part.get("choices"), ends=("model", "dataclass"))} for part in parts]
    would_stay_text = any({"str", "datetime"} <= members for members in unions)
    return any(part["type"] == "datetime" for part in parts) and not would_stay_text


def _default_of(field: Any) -> Any:
    """The default that a receiver would give the field; `_NO_DEFAULT` when the value must be sent in any case."""
    if typing.get_origin(field.annotation) is typing.Literal and (
        field.default is not None or None in typing.get_args(field.annotation)
    ):
        return _NO_DEFAULT  # it may tell the members of a union apart
    factory = field.default_factory
    if factory is not None:
        return factory() if factory in _MADE_ALIKE else _NO_DEFAULT
    return _NO_DEFAULT if field.is_required() else field.default


def is_alike(value: Any, default: Any) -> bool:
    if value is default:
        return True
    try:
        return value.__class__ is default.__class__ and bool(value == default)
    except Exception:  # noqa: BLE001  some classes can't be compared; then the value is sent
        return False


def _fields_of(decorators: Mapping[str, Any], besides: str = "") -> set[str]:
    """Names of the fields that have one of `decorators`, without those of the mode `besides`."""
    return {name for one in decorators.values() if one.info.mode != besides for name in one.info.fields}


def _marks_in(field: Any) -> list[Any]:
    """All parts of the annotation of `field`, with the objects that `Annotated` adds within lists or beside None."""
    found = [field.annotation, *field.metadata]
    for one in found:
        found += typing.get_args(one)
        if hasattr(one, "__value__") and all(one.__value__ is not known for known in found):  # a type alias
            found.append(one.__value__)
    return found


def _is_marked(metadata: Iterable[Any], names: Collection[str]) -> bool:
    return any(type(one).__name__ in names for one in metadata)


def _may_hide(annotation: Any) -> bool:
    """True if `annotation` has secrets, or classes with fields, of which pydantic may not write all."""
    return any(map(has_fields, classes_in(annotation))) or any(
        hasattr(one, "get_secret_value") or hasattr(one, "__value__") or is_model(one) for one in types_in(annotation)
    )


def has_own_form(annotation: Any) -> bool:
    """True for an `Annotated` type that pydantic reads from another form than its values have, as `Base64Bytes`."""
    metadata = typing.get_args(annotation)[1:] if typing.get_origin(annotation) is typing.Annotated else ()
    return any(knows_pydantic(type(one)) and type(one).__name__ not in _FUNCTIONS for one in metadata)


def has_plain_form(annotation: Any) -> bool:
    """True if values of `annotation` can be sent as they are, and validated once more."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if isinstance(annotation, typing.TypeVar) or annotation is ... or origin is typing.Literal:
        return True
    if type(annotation).__name__ == "PydanticRecursiveRef":  # stands for a generic model within itself
        return True
    if origin is typing.Annotated:
        return not has_own_form(annotation) and has_plain_form(arguments[0])
    if origin in (Iterable, Generator):  # pydantic would use it up; the plain way refuses it
        return True
    if origin is Callable:
        return False
    return all(map(has_plain_form, arguments)) if arguments else can_be_encoded(annotation) or is_read_here(annotation)
