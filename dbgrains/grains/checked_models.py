"""Pydantic models of which each value is read back before it is sent or stored. Start with `checked_plain`.

For two kinds of models only the value tells whether it would arrive right:

- Pydantic writes some of their fields (`doubtful_fields`). A serializer may be the counterpart of a validator, or only
  for display: then it rounds a number, or masks a secret. A field that would arrive changed is written plainly instead.
  But a serializer may also encrypt, so each is kept whose values come back equal, or no worse than without it.
- They have a union. The plain form names no classes, so pydantic chooses again, and of `Deposit | Withdrawal` with the
  same fields always the first. A value that would arrive as another class is refused.

And a model that is not of the class that its annotation names may have several forms: `best_way` tries them.

Other changes get the warning of `dbgrains.remote.read_back`.
"""

from __future__ import annotations

import copy
import enum
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from dbgrains.grains.annotations import is_model
from dbgrains.grains.pydantic_models import WHOLE, doubtful_fields, serialized_fields
from dbgrains.logger import get_logger
from dbgrains.remote.read_back import Change, changes, warn_of
from dbgrains.remote.type_parts import fields_schema, schemas_in

W = TypeVar("W")

Write: TypeAlias = Callable[[Any, Collection[str]], Any]
"""Returns the plain form of a model, without the serializers of the given fields."""

Read: TypeAlias = Callable[[Any, Any], Any]
"""Returns the model that a receiver makes, of a class and a plain form."""

_WITH_FIELDS: Final = frozenset({"model", "dataclass", "dict", "typed-dict", "definition-ref"})
"""Types of pydantic's schemas whose values may look alike: each is written as a dict."""

_WITHOUT_NAMES: Final = frozenset({"enum", "call", "named-tuple"})
"""Types of the schemas of enums and NamedTuples, which are written as plain values."""

_STARS: Final = frozenset({"**********", b"**********"})
"""The text that pydantic writes for a secret."""

_ITEMS_MAX: Final = 8
"""Items that are read back of a list or dict about which there is no doubt."""

log = get_logger(__name__)

_CHOSEN: ContextVar[dict[Any, tuple[Any, Any]] | None] = ContextVar("dbgrains_chosen_forms", default=None)
"""While a model is read back: the models within it and their plain forms, so that each is tried once."""

_WAYS: ContextVar[dict[int, tuple[Any, Any]] | None] = ContextVar("dbgrains_chosen_ways", default=None)
"""While `best_way` tries a model: the models within it and their ways, by id."""

_BEGUN: Final = object()
"""Stands there for the form of a model that is being tried."""


class _Trial(NamedTuple):
    """One form of a model, and how it is read."""

    plainly: frozenset[str]
    plain: Any
    found: list[Change]
    wrong: list[str]
    """For each value that comes back unequal, the field of the model that has it."""

    @property
    def harm(self) -> tuple[int, int]:
        """Less is better. One changed value is worse than any number of fields that only arrive as set."""
        return sum(map(_is_unequal, self.found)), len(self.wrong)


class _Faults(NamedTuple):
    """Faults of a model that was read back, the worst first."""

    lost_count: int = 0
    is_other_class: bool = False
    change_count: int = 0
    lost: tuple[str, ...] = ()
    """Fields that were set, and arrive with a default."""


class MaskedSecretError(TypeError):
    """A secret would be sent or stored as stars."""


class _CycleError(RecursionError):
    """Raised for a model that contains itself, so that it isn't tried again at each level."""


@lru_cache(maxsize=1024)
def is_checked(cls: Any) -> bool:
    """True if the models of this class need `checked_plain`."""
    return bool(doubtful_fields(cls)) or _classes_at_risk(cls) is not None


def checked_plain(model: Any, write: Write, read: Read, *, reader: Any = None, is_stored: bool = False) -> Any:
    """The plain form of `model` that arrives best. TypeError if a part of it would be read as another class.

    `reader` is the class for which `write` writes, if not the model's own.
    """
    cls = model.__class__
    if (chosen := _CHOSEN.get()) is not None:  # the model around it is compared as a whole
        key = cls, reader, id(model.__dict__)
        if key not in chosen:
            chosen[key] = model, _BEGUN
            try:
                best = _best_form(model, write, read, is_stored) if doubtful_fields(cls) else None
                form = _plain_of(model, best, write, is_stored)
            finally:
                del chosen[key]
            chosen[key] = model, form
        elif chosen[key][1] is _BEGUN:
            raise _CycleError(f"this {cls.__name__} contains itself")
        return chosen[key][1]
    if (short := _shortened(model)) is not model:
        best = _outermost_form(short, write, read, is_stored)
        if best is not None and all(change.is_expected for change in best.found):
            return _plain_of(model, best._replace(plain=write(model, best.plainly)), write, is_stored)
    best = _outermost_form(model, write, read, is_stored)
    found = [] if best is None else best.found
    if (classes := _classes_at_risk(cls)) is not None:
        for change in found:
            if _is_other_member(change, classes):
                raise TypeError(
                    f"the {type(change.sent).__name__} in this {cls.__name__} would be read as a "
                    f"{type(change.read).__name__}, because the values don't tell the classes of its union apart. Give "
                    'each class a field with a value of its own, as in `kind: Literal["card"] = "card"`, and each enum '
                    'values of its own. Beside a dict, name the class first and use `Field(union_mode="left_to_right")`'
                )
    for change in found:
        is_masked = change.read.__class__ in (str, bytes) and change.read in _STARS
        if is_masked and change.outer_field not in serialized_fields(cls):
            raise MaskedSecretError(
                f"a secret in the field {change.outer_field!r} of this {cls.__name__} would arrive as stars, because "
                "only pydantic can write the values beside it. Give the secret a field of its own"
            )
    warn_of(found)
    return _plain_of(model, best, write, is_stored)


def best_way(model: Any, ways: Sequence[W], arrival: Callable[[Any, W], Any]) -> W:
    """The one of the `ways` to write `model` by which it arrives best. TypeError if it would lose a field.

    Of equal ways it is the last if the model keeps its class, and otherwise the first.
    `arrival` returns the model that a receiver gets.
    """
    if (chosen := _WAYS.get()) is None:
        token = _WAYS.set({})
        try:
            return best_way(model, ways, arrival)
        except RecursionError:  # too deep to be read back
            return ways[0]
        finally:
            _WAYS.reset(token)
    if id(model) not in chosen:
        tried = [(faults, way) for way in ways if (faults := _faults_of(model, way, arrival)) is not None]
        # If no way can be read, the writer or the reader reports why.
        faults, way = min(tried, key=lambda one: one[0], default=(_Faults(), ways[0]))
        if tried and not faults.is_other_class:
            way = [one for its_faults, one in tried if its_faults == faults][-1]
        if faults.lost:
            raise TypeError(
                f"this {type(model).__name__} would lose its {', '.join(faults.lost)}, because the class that reads it "
                "has other aliases. Give a model and its subclasses the same ones"
            )
        chosen[id(model)] = model, way
    found: W = chosen[id(model)][1]
    return found


def _faults_of(model: Any, way: W, arrival: Callable[[Any, W], Any]) -> _Faults | None:
    try:
        read = arrival(model, way)
        wrong = [change.outer_field for change in changes(model, read) if not change.is_expected]
        lost = (model.model_fields_set - read.model_fields_set).intersection(wrong)
    except RecursionError:
        raise
    except Exception:  # noqa: BLE001  whatever the code of a user's class raises
        return None
    return _Faults(len(lost), not isinstance(read, type(model)), len(wrong), tuple(sorted(lost)))


def _plain_of(model: Any, best: _Trial | None, write: Write, is_stored: bool) -> Any:
    if best is None:  # the writer or the reader reports what can't be written or read at all
        return write(model, ())
    if is_stored and (left_out := best.plainly & serialized_fields(model.__class__)):
        _tell_left_out(model.__class__, left_out)
    return best.plain


@lru_cache(maxsize=4096)  # once
def _tell_left_out(cls: Any, fields: frozenset[str]) -> None:
    log.warning(
        "fields are stored without their serializer, as they are, because what it writes is not read as the same value",
        type=f"{cls.__module__}.{cls.__qualname__}",
        fields=sorted(fields),
    )


def _shortened(model: Any) -> Any:
    """`model` with only the first items of long lists and dicts, where they have no part in the doubt."""
    short = model
    for name in _sure_fields(model.__class__):
        value = model.__dict__.get(name)
        if value.__class__ in (list, dict) and len(value) > _ITEMS_MAX:
            short = copy.copy(model) if short is model else short
            short.__dict__[name] = type(value)(islice(value.items() if isinstance(value, dict) else value, _ITEMS_MAX))
    return short


def _outermost_form(model: Any, write: Write, read: Read, is_stored: bool) -> _Trial | None:
    token = _CHOSEN.set({})
    try:
        return _best_form(model, write, read, is_stored)
    except _CycleError:
        raise
    except RecursionError:  # too deep to be read back
        return None
    finally:
        _CHOSEN.reset(token)


def _best_form(model: Any, write: Write, read: Read, is_stored: bool) -> _Trial | None:
    """The form with the fewest changes that leaves out the fewest serializers; None if no form can be read."""
    doubtful, plainly = doubtful_fields(model.__class__), frozenset[str]()
    best = trial = first = _tried(model, plainly, write, read)
    if is_stored and first is not None and all(change.is_expected for change in first.found):
        return first  # each stored form has the defaults, so no other one keeps more fields unset
    while trial is None or trial.wrong:
        more = doubtful - plainly if trial is None else doubtful.intersection(trial.wrong) - plainly
        if not (more := more or doubtful & {WHOLE} - plainly):
            break
        plainly |= more
        trial = _tried(model, plainly, write, read)
        if trial is not None and (best is None or len(trial.wrong) < len(best.wrong)):
            best = trial
    if best is not None:
        mended = set(first.wrong if first else ()).difference(best.wrong)
        for name in sorted(best.plainly - mended):  # each of these may have been left out for nothing
            fewer = best.plainly - {name}
            trial = _tried(model, fewer, write, read) if fewer else first
            if trial is not None and trial.harm <= best.harm:
                best = trial
    return best


def _tried(model: Any, plainly: frozenset[str], write: Write, read: Read) -> _Trial | None:
    try:
        plain = write(model, plainly)
        found = list(changes(model, read(model.__class__, plain)))
    except RecursionError:
        raise
    except Exception:  # noqa: BLE001  whatever the code of a user's class raises
        return None
    # A serializer of the application may encrypt, so it is not left out only to keep `model_fields_set`.
    others = doubtful_fields(model.__class__) - serialized_fields(model.__class__)
    wrong = [change.outer_field for change in found if _is_unequal(change)]
    wrong += [one.outer_field for one in found if one.field == "model_fields_set" and one.outer_field in others]
    return _Trial(plainly, plain, found, wrong)


def _is_unequal(change: Change) -> bool:
    if change.is_expected or change.field == "model_fields_set":
        return False
    try:
        return bool(change.sent != change.read)
    except Exception:  # noqa: BLE001  arrays have no single answer
        return True


def _is_other_member(change: Change, classes: frozenset[type]) -> bool:
    sent, read = change.sent, change.read
    if type(sent) is type(read):
        return False
    if isinstance(sent, enum.Enum) or (isinstance(sent, tuple) and hasattr(sent, "_fields")):
        return not change.is_expected
    is_related = isinstance(sent, type(read)) or isinstance(read, type(sent))
    if change.is_expected and not is_related and is_model(change.owner) and change.field in _sure_fields(change.owner):
        return False  # no union has chosen: it is under `Any`, say
    return type(sent) in classes or (type(read) in classes and not is_related)


@lru_cache(maxsize=1024)
def _classes_at_risk(cls: Any) -> frozenset[type] | None:
    """The models and dataclasses within `cls`, if it has a union of them that lacks a discriminator.

    Empty if it has only other unions in which pydantic may choose wrongly; None if it has none.
    """
    schemas = list(schemas_in(cls.__pydantic_core_schema__))
    unions = [one["choices"] for one in schemas if one["type"] == "union"]
    if any(map(_has_like_fields, unions)):
        return frozenset(one["cls"] for one in schemas if one["type"] in ("model", "dataclass"))
    named = fields_schema(cls)[1]
    return frozenset() if any(_loses_names(choices, named) for choices in unions) else None


@lru_cache(maxsize=1024)
def _sure_fields(cls: Any) -> Collection[str]:
    """The fields that pydantic doesn't write, and that have no union in which it may choose wrongly."""
    schema, named = fields_schema(cls)

    def is_at_risk(field: Any) -> bool:
        unions = (one["choices"] for one in schemas_in(field, named) if one["type"] == "union")
        return any(_has_like_fields(choices) or _loses_names(choices, named) for choices in unions)

    return {name for name, field in schema.get("fields", {}).items() if not is_at_risk(field)} - doubtful_fields(cls)


def _has_like_fields(choices: Any) -> bool:
    return sum(any(one["type"] in _WITH_FIELDS for one in schemas_in(choice)) for choice in choices) > 1


def _loses_names(choices: Any, named: dict[str, Any]) -> bool:
    """True if an enum or a NamedTuple of this union may be refused. One alone beside text or floats never is."""
    kinds = [named.get(one.get("schema_ref", ""), one)["type"] for one in schemas_in(choices)]
    is_open = any(isinstance(one, dict) and one["type"] in ("str", "bytes", "float") for one in choices)
    return sum(kind in _WITHOUT_NAMES for kind in kinds) > is_open
