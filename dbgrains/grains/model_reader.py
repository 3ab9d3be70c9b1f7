"""ModelReader: makes a pydantic model of the plain form that `pydantic_models` has written.

Pydantic does most of it. Before that, `SchemaReader` makes the parts that pydantic can't. After it, `restore` puts back
what pydantic doesn't read: which fields were set, the defaults of the sender, and some fields of dataclasses and rows.
"""

from __future__ import annotations

import dataclasses
import json
import typing
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from dbgrains.actor.message_copy import is_row
from dbgrains.grains.pydantic_models import (
    DEFAULTS,
    NOT_SET,
    field_adapter,
    field_reader,
    has_own_form,
    has_plain_form,
    is_alike,
    keys_of,
    written_by_pydantic,
)
from dbgrains.grains.schema_walk import READERS, SchemaReader
from dbgrains.grains.stand_ins import for_msgspec
from dbgrains.remote.late_names import completed
from dbgrains.remote.type_parts import field_types, fields_schema, named_by, schemas_in, types_in, with_parts


class ModelReader:
    """`load` makes values of classes that msgspec doesn't know, and `dump` gives their plain form."""

    def __init__(self, load: Callable[[Any, Any], Any], dump: Callable[[Any], Any]) -> None:
        self._load = load
        self._bytes_of = msgspec.msgpack.Encoder(enc_hook=dump).encode

    def from_plain(self, cls: Any, plain: Any) -> Any:
        """The model that `plain_model` was given. ValueError when `plain` does not fit; it shows no values."""
        if (reader := _schema_reader(cls, self._load)).is_needed:
            plain = reader.prepared(plain)
        try:
            # Not strict, whatever the model says: dates arrive as text.
            model = cls.model_validate(without_notes(plain) if _sees_notes(cls) else plain, strict=False)
        except ValueError as error:
            raise ValueError(text_of_invalid(error)) from None
        self.restore(model, plain, _has_unread_fields(cls))
        return model

    def from_json(self, cls: Any, payload: bytes) -> Any:
        """The model that `model_as_json` was given."""
        if _schema_reader(cls, self._load).is_needed:
            return self.from_plain(cls, json.loads(payload))
        has_notes = NOT_SET.encode() in payload or DEFAULTS.encode() in payload
        plain = json.loads(payload) if has_notes or _has_unread_fields(cls) else None
        text = json.dumps(without_notes(plain)) if has_notes and _sees_notes(cls) else payload
        try:
            model = cls.model_validate_json(text)
        except ValueError:  # after a `before` validator, a strict model takes no text for a date
            return self.from_plain(cls, json.loads(payload))
        self.restore(model, plain, _has_unread_fields(cls))
        return model

    def restore(self, value: Any, plain: Any, in_dataclasses: bool) -> None:
        """Complete the models in `value`, which pydantic has made of `plain`. `in_dataclasses`: its dataclasses too."""
        if not isinstance(plain, dict | list):
            return
        if isinstance(value, dict) and isinstance(plain, dict):
            for inner, plain_inner in zip(value.values(), plain.values(), strict=False):
                self.restore(inner, plain_inner, in_dataclasses)
        elif isinstance(value, list | tuple | deque) and isinstance(plain, list):
            for inner, plain_inner in zip(value, plain, strict=False):
                self.restore(inner, plain_inner, in_dataclasses)
        elif getattr(value, "__pydantic_root_model__", False):
            self.restore(vars(value)["root"], plain, in_dataclasses)
        elif isinstance(plain, dict):
            if getattr(value, "__pydantic_fields_set__", None) is not None:
                self._restore_model(value, plain, in_dataclasses)
            elif in_dataclasses and dataclasses.is_dataclass(value):
                self._restore_dataclass(value, plain)

    def _restore_model(self, model: Any, plain: Mapping[Any, Any], in_dataclasses: bool) -> None:
        fields = keys_of(model.__class__)  # first, because it completes the class
        if is_row(model.__class__):
            _restore_row(model, plain)
        if NOT_SET in plain:
            model.__pydantic_fields_set__.difference_update(plain[NOT_SET])
        if DEFAULTS in plain:
            self._restore_defaults(model, plain[DEFAULTS])
        for name, keys in fields:
            inner = plain.get(keys[0])
            if inner.__class__ in (dict, list) and len(keys) == 1:
                self.restore(model.__dict__.get(name), inner, in_dataclasses)
        for name, extra in (model.__pydantic_extra__ or {}).items():
            self.restore(extra, plain.get(name), in_dataclasses)

    def _restore_dataclass(self, value: Any, plain: Mapping[str, Any]) -> None:
        cls = value.__class__
        for name in plain.keys() & _unread_fields(cls):
            with suppress(Exception):  # a type that neither library reads; `read_back` warns of it
                object.__setattr__(value, name, self._field_of(cls, name, plain[name]))
        for name in plain.keys() & cls.__dataclass_fields__.keys():
            self.restore(getattr(value, name, None), plain[name], in_dataclasses=True)

    def _field_of(self, cls: Any, name: str, plain: Any) -> Any:
        try:
            read = field_reader(cls, name)
        except (TypeError, RuntimeError):  # pydantic doesn't know the type
            hint = field_types(cls)[name]
            return msgspec.convert(plain, _written_out(for_msgspec(hint)), dec_hook=self._load, str_keys=True)
        return read(without_notes(plain))

    def _restore_defaults(self, model: Any, defaults: Mapping[str, Any]) -> None:
        """Take only those that differ: a default that is read again may lose its class."""
        values = model.__dict__
        for name, plain in defaults.items():
            if name not in values or name in model.__pydantic_fields_set__ or self._is_sent_as(values[name], plain):
                continue
            try:
                default = field_reader(model.__class__, name, "arbitrary_types_allowed")(without_notes(plain))
            except (ValueError, TypeError):  # defaults need not fit their annotation; then the receiver's own counts
                continue
            self.restore(default, plain, in_dataclasses=True)
            if not is_alike(default, values[name]):
                values[name] = default

    def _is_sent_as(self, value: Any, plain: Any) -> bool:
        if is_alike(plain, value):
            return True
        try:
            if isinstance(value, set | frozenset) and isinstance(plain, list):  # each process has another order
                return set(map(self._bytes_of, value)) == set(map(self._bytes_of, plain))
            return self._bytes_of(value) == self._bytes_of(plain)
        except Exception:  # noqa: BLE001  whatever the code of a user's class raises
            return False


@lru_cache(maxsize=1024)
def _schema_reader(cls: Any, load: Callable[[Any, Any], Any]) -> SchemaReader:
    return SchemaReader(completed(cls), load)


def _written_out(annotation: Any) -> Any:
    """`annotation` without aliases: msgspec doesn't know those of `typing_extensions`."""
    named = named_by(annotation)
    return with_parts(annotation, _written_out) if named is None else _written_out(named)


def without_notes(plain: Any) -> Any:
    """A copy of a plain form without its notes for the receiver: `NOT_SET` and `DEFAULTS`."""
    if plain.__class__ is dict:
        return {key: without_notes(item) for key, item in plain.items() if key not in (NOT_SET, DEFAULTS)}
    return list(map(without_notes, plain)) if plain.__class__ is list else plain


@lru_cache(maxsize=1024)
def _sees_notes(cls: Any) -> bool:
    """True if a part of the model would not ignore them: it has code that gets the plain form, or minds other keys."""
    return any(
        one["type"] in READERS
        or one.get("custom_init")
        or one.get("config", {}).get("extra_fields_behavior") in ("allow", "forbid")
        for one in schemas_in(cls.__pydantic_core_schema__)
    )


@lru_cache(maxsize=1024)
def _has_unread_fields(cls: Any) -> bool:
    """True if the model has rows of SQLModel, or dataclasses with `_unread_fields` or with models."""
    named = fields_schema(cls)[1]

    def is_unread(one: Any) -> bool:
        if one["type"] != "dataclass":
            return one["type"] == "model" and is_row(one["cls"])
        return bool(_unread_fields(one["cls"])) or any(part["type"] == "model" for part in schemas_in(one, named))

    return any(map(is_unread, schemas_in(cls.__pydantic_core_schema__)))


@lru_cache(maxsize=1024)
def _unread_fields(cls: Any) -> Collection[str]:
    """Fields of a dataclass that pydantic resets (`init=False`) or reads as `Any` (in `class Days(Box[date])`)."""
    if hasattr(cls, "__post_init__"):  # it may have set them
        return ()
    names = {field.name for field in dataclasses.fields(cls) if not field.init}
    if not getattr(cls, "__parameters__", ()):
        with suppress(NameError, TypeError):
            declared = typing.get_type_hints(cls, include_extras=True)
            names |= {
                name
                for name, hint in field_types(cls).items()
                if hint != declared[name] and (has_plain_form(hint) or not any(map(has_own_form, types_in(hint))))
            }
    return names


def text_of_invalid(error: Any) -> str:
    """Pydantic's text without the values, which may be secret."""
    if not hasattr(error, "errors"):
        return str(error)
    found = error.errors(include_url=False, include_context=False, include_input=False)
    lines = [f"{len(found)} validation error{'s' if len(found) > 1 else ''} for {error.title}"]
    for one in found:
        lines += [".".join(map(str, one["loc"])), f"  {one['msg']}"] if one["loc"] else [f"  {one['msg']}"]
    return "\n".join(lines)


def _restore_row(row: Any, plain: Mapping[Any, Any]) -> None:
    """Pydantic makes a row of SQLModel by its constructor, which validates nothing: a date would stay a text."""
    cls = row.__class__
    for name, keys in keys_of(cls):
        # The sender's row was not validated either, and may not fit its annotations.
        with suppress(Exception):
            if (
                name in written_by_pydantic(cls) and row.__dict__[name] == plain[keys[0]]
            ):  # as the text of a `Json[dict]`
                setattr(row, name, field_adapter(cls, name).validate_python(plain[keys[0]], strict=False))
        with suppress(Exception):
            if row.__dict__[name] == plain[keys[0]]:
                setattr(row, name, field_reader(cls, name, "use_enum_values", "val_json_bytes")(plain[keys[0]]))
