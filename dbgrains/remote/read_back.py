"""Reading back: the sender decodes what it has encoded, and compares it with the value that it was given.

The bytes name no classes, so the receiver makes each value anew, by its annotation. That can give another value: a
`__post_init__` draws an id again, or a union takes a text for a number. No list of such classes can be complete, so all
annotations are watched that have more than plain types.

`changes` compares, and `Check` warns of what it finds. Reading back takes much longer than encoding, so `watching`
checks only samples. `dbgrains.grains.checked_models` reads each value back where something can be done about a change.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import types
import typing
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from pathlib import PurePath
from typing import Any, Final, Literal, NamedTuple
from weakref import WeakSet

from dbgrains.actor.message_copy import FIXED
from dbgrains.logger import get_logger
from dbgrains.remote.private_fields import field_names
from dbgrains.remote.type_parts import classes_in, field_types, fields_of, is_typed_dict, named_by

FIRST_VALUES: Final = 20
"""Values of one annotation that are all tried."""

SAMPLE_INTERVAL: Final = 1_000
"""One in so many of the later values is tried."""

PARTS_MAX: Final = 50
"""Objects and containers of one value that are looked at."""

SIZE_MAX: Final = 1_000
"""Objects with more values in them are not tried; their parts are. 100 characters count as one value."""

_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes, list, tuple, set, frozenset, dict})

_OPEN: Final = (Any, object, dict, list, tuple, set, frozenset, deque, Mapping, Sequence)

_ROWS: Final = (list, tuple, deque)

_SETS: Final = (set, frozenset)

log = get_logger(__name__)

_warned: Final[WeakSet[type]] = WeakSet()


class Change(NamedTuple):
    """A part of a value that is read as something else."""

    sent: Any
    read: Any
    owner: type
    """The class of the nearest object around the part."""
    field: str
    """The field of that object."""
    outer_field: str
    """The field of the outermost object."""
    is_expected: bool = False
    """True for a change that gets no warning, such as another class that the annotation asks for or leaves open."""


def may_change(annotation: Any) -> bool:
    """True if `annotation` has more than plain types and single values, such as dates."""
    return not (_PLAIN | FIXED | {Any, types.UnionType}).issuperset(classes_in(annotation))


def watching(encode: Callable[[Any], bytes], check: Callable[[Any], None]) -> Callable[[Any], bytes]:
    """`encode`, which also gives samples of its values to `check`."""
    count = 0

    def watched(value: Any) -> bytes:
        nonlocal count
        count += 1
        if count <= FIRST_VALUES or not count % SAMPLE_INTERVAL:
            check(value)
        return encode(value)

    return watched


class Check:
    """Warns of values of one annotation that would arrive changed.

    `read_back` returns what a receiver gets for such a value, and `read_part` for an object within a large one.
    """

    def __init__(self, annotation: Any, read_back: Callable[[Any], Any], read_part: Callable[[Any], Any]) -> None:
        self._annotation = annotation
        self._read_back = read_back
        self._read_part = read_part

    def __call__(self, value: Any) -> None:
        with suppress(Exception):  # to refuse a value is left to the encoder, and to the receiver
            if _is_small(value):
                warn_of(changes(self._owner(value), self._owner(self._read_back(value)), by_names=True))
            else:
                self._check_parts(value)

    @cached_property
    def _owner(self) -> Any:
        """A class with the whole value as its field, because `changes` finds annotations in the classes of objects."""
        cls = dataclasses.make_dataclass("Owner", [("value", self._annotation)])
        cls.__module__, cls.__qualname__ = "", str(self._annotation)
        return cls

    def _check_parts(self, value: Any) -> None:
        """Try one object of each class, since each takes time. A generic one doesn't know its arguments."""
        rest, tried = deque([value]), set[type]()
        for _ in range(PARTS_MAX):
            if not rest:
                return
            part = rest.popleft()
            if (cls := type(part)) in tried:
                continue
            if cls not in _PLAIN and not getattr(cls, "__parameters__", ()) and _is_small(part):
                tried.add(cls)
                with suppress(Exception):
                    warn_of(changes(part, self._read_part(part), by_names=True))
                    continue
            rest.extend(one for one in islice(_within(part), PARTS_MAX) if one.__class__ not in FIXED)


def warn_of(found: Iterable[Change]) -> None:
    """Log a warning for each class with an unexpected change, once. It shows no values, which may be secret."""
    found = [change for change in found if not change.is_expected or _is_misread_union(change)]
    for cls in dict.fromkeys(change.owner for change in found):
        if cls not in _warned:
            _warned.add(cls)
            log.warning(
                "a value is changed when it arrives or is loaded, most often because __post_init__ or a validator runs "
                "again: make new values with default_factory, and change fields before the object is made. Or the "
                "annotation does not tell the class of the value: name that class alone. Only fields are sent",
                type=f"{cls.__module__}.{cls.__qualname__}".removeprefix("."),
                fields=sorted({change.field for change in found if change.owner is cls}),
            )


def _is_misread_union(change: Change) -> bool:
    """True if a union with text has chosen another type. It is not refused, because released versions take it."""
    sent, read = change.sent, change.read
    is_single = type(read) in FIXED or type(sent) in FIXED
    return is_single and _open_by(change.owner, change.field) == "union" and (sent != read) is True


def _is_small(value: Any) -> bool:
    rest, size = [value], 0
    while rest and size <= SIZE_MAX:
        part = rest.pop()
        within = list(islice(_within(part), SIZE_MAX + 1))
        size += len(part) // 100 if isinstance(part, str | bytes) else len(within)
        rest += within
    return size <= SIZE_MAX


def _within(value: Any) -> Iterator[Any]:
    if isinstance(value, (*_ROWS, *_SETS, dict)):
        return iter(value.values() if isinstance(value, dict) else value)
    return (_field(value, name) for name in _names_of(value))


def _field(value: Any, name: str) -> Any:
    """Not by `getattr` where that is possible: a deprecated field of a model would warn."""
    own = getattr(value, "__dict__", {})
    return own[name] if name in own else getattr(value, name, None)


def _names_of(value: Any) -> Collection[str]:
    cls = value.__class__
    if cls in FIXED:
        return ()
    return _model_fields(cls) if hasattr(cls, "model_fields") else field_names(value)


@lru_cache(maxsize=4096)
def _model_fields(cls: Any) -> Collection[str]:
    """The fields of a pydantic model, and what else belongs to its value."""
    extra = cls.model_config.get("extra") or "ignore"
    is_root = getattr(cls, "__pydantic_root_model__", False)
    more = ["model_extra"] if extra == "allow" else ["model_fields_set"] if extra == "ignore" and not is_root else []
    return (*cls.model_fields, *more)


# --- comparing ------------------------------------------------------------------------------------------------


def changes(sent: Any, read: Any, *, by_names: bool = False) -> Iterator[Change]:
    """The parts of `sent` that are different in `read`. Not by `==`, which fails for NaN and for `eq=False`.

    `by_names`: an object may arrive as another class, and then the fields that both have are compared.
    """
    rest: list[tuple[Any, Any, type, str, str]] = [(sent, read, type(sent), "", "")]
    seen: dict[tuple[int, int], Any] = {}
    while rest:
        sent, read, owner, field, outer = pair = rest.pop()
        cls = type(sent)
        if sent is read or (cls is type(read) and cls in FIXED and cls is not datetime.datetime and sent == read):
            continue
        if seen.setdefault((id(sent), id(read)), pair) is not pair and cls not in FIXED:
            continue  # an object that contains itself
        if hasattr(cls, "cluster_identity") and hasattr(read, "cluster_identity") and not _names_of(sent):
            continue  # a reference to a grain
        if by_names and cls is not type(read) and (shared := _shared_fields(sent, read)):
            rest += [(_field(sent, n), _field(read, n), cls, n, outer or n) for n in _own_fields(sent, shared)]
            if _loses_arguments(sent, read):
                yield Change(*pair)
            rest += [(_field(sent, n), _field(read, n), type(read), n, outer or n) for n in shared]
            continue
        if cls is not type(read):
            is_expected = _is_expected(sent, read, owner, field) and not (by_names and _loses_keys(sent, read))
            yield Change(*pair, is_expected)
            is_alike = isinstance(sent, type(read)) or isinstance(read, cls) or {cls, type(read)} <= set(_ROWS)
            if not (is_expected and is_alike):
                continue
        if names := _names_of(read):
            for name in () if "model_fields_set" in names else _newly_set(sent, read):
                yield Change(set(), {name}, cls, "model_fields_set", outer, is_expected=True)
            names = (*names, *_other_attributes(sent, names)) if by_names else names
            rest += [(_field(sent, n), _field(read, n), cls, n, outer or n) for n in names]
        elif (parts := _parts(sent, read, owner, field)) is None:
            yield Change(*pair)
        else:
            rest += [(one, other, owner, field, outer) for one, other in parts]


def _loses_arguments(sent: Any, read: Any) -> bool:
    """True if a model `Page[Item]` is read as `Page`, and that changes its content."""
    if not getattr(read, "__pydantic_generic_metadata__", {}).get("parameters"):
        return False
    return any(one.field != "model_fields_set" or not one.is_expected for one in changes(vars(sent), vars(read)))


def _newly_set(sent: Any, read: Any) -> Collection[str]:
    """Fields that only `read` has as set. A model that refuses or keeps unknown names can't always avoid that."""
    before, after = (getattr(one, "__pydantic_fields_set__", None) for one in (sent, read))
    return () if before is None or after is None else after - before


def _shared_fields(sent: Any, read: Any) -> Collection[str]:
    return _declared_fields(sent) & _declared_fields(read)


def _own_fields(sent: Any, shared: Collection[str]) -> Collection[str]:
    """The fields and attributes with a value that are no fields of the class as which `sent` is read."""
    own = {*_declared_fields(sent), *_other_attributes(sent, _names_of(sent)), *_extras(sent)}
    return [name for name in own if name not in shared and _field(sent, name) is not None]


def _extras(value: Any) -> Collection[str]:
    return getattr(value, "__pydantic_extra__", None) or ()


def _loses_keys(sent: Any, read: Any) -> bool:
    """True if `sent` is a dict, or has one within it, with values for which the class that is read has no field."""
    if isinstance(sent, _ROWS) and isinstance(read, _ROWS):
        return any(map(_loses_keys, sent, read))
    if isinstance(sent, dict) and isinstance(read, dict):
        return any(map(_loses_keys, sent.values(), read.values()))
    if not isinstance(sent, dict) or not _names_of(read):
        return False
    if any(_loses_keys(sent.get(name), _field(read, name)) for name in _declared_fields(read)):
        return True
    cls: Any = type(read)
    known = {*_declared_fields(read), *_extras(read), *getattr(cls, "__struct_encode_fields__", ())}
    known.update(getattr(cls, "model_computed_fields", ()))
    fields = getattr(cls, "model_fields", None) or getattr(cls, "__pydantic_fields__", {})
    if "root" in fields or any(one.validation_alias for one in fields.values()):
        return False  # the keys are not the names of its fields
    tag = getattr(getattr(cls, "__struct_config__", None), "tag_field", None)
    return any(key not in known and key != tag and value is not None for key, value in sent.items())


def _declared_fields(value: Any) -> set[str]:
    return set(_names_of(value) or getattr(value, "_fields", ())) - {"model_fields_set", "model_extra"}


def _other_attributes(value: Any, fields: Collection[str]) -> list[str]:
    """Public attributes with data that are no fields, such as those that `__post_init__` sets. They are not sent."""
    cls = type(value)
    # Names that the class computes are left out: a cached property, or a relationship of a row.
    names = [name for name in getattr(value, "__dict__", ()) if not hasattr(type(getattr(cls, name, None)), "__get__")]
    names += [name for base in cls.__mro__ for name in vars(base).get("__slots__", ())]
    return [name for name in names if name not in fields and not name.startswith("_") and _is_data(_field(value, name))]


def _is_data(value: Any) -> bool:
    if isinstance(value, types.SimpleNamespace):
        return all(map(_is_data, vars(value).values()))
    is_known = type(value) in FIXED or isinstance(value, (*_ROWS, *_SETS, dict, enum.Enum, PurePath))
    return is_known or bool(_names_of(value))


def _parts(sent: Any, read: Any, owner: type, field: str) -> list[tuple[Any, Any]] | None:
    """The parts of two values without fields that are still to be compared; None if the values differ."""
    if isinstance(sent, (*_ROWS, *_SETS, dict)):
        if len(sent) != len(read) or (field == "model_fields_set" and sent != read):
            return None
        if _is_reordered(sent, read):
            return None
        more = [(vars(sent), getattr(read, "__dict__", {}))] if getattr(sent, "__dict__", None) else []
        if isinstance(sent, _SETS):
            sent, read = sorted(sent - read, key=repr), sorted(read - sent, key=repr)
        elif isinstance(sent, dict) and sent.keys() == read.keys():
            equal_key = {key: key for key in read}
            more += [(key, equal_key[key]) for key in sent if type(key) is not type(equal_key[key])]
            sent, read = sent.values(), [read[key] for key in sent]
        elif isinstance(sent, dict) and _is_open(owner, field) and all(isinstance(key, str) for key in read):
            keys = [pair for pair in zip(sent, read, strict=True) if type(pair[0]) not in (bool, int, float)]
            return [*keys, *zip(sent.values(), read.values(), strict=True), *more]  # JSON makes text of the others
        elif isinstance(sent, dict):
            sent, read = [*sent, *sent.values()], [*read, *read.values()]
        return [*zip(sent, read, strict=False), *more]
    if hasattr(sent, "get_secret_value"):
        return [(sent.get_secret_value(), read.get_secret_value())]
    if isinstance(sent, datetime.datetime) and isinstance(read, datetime.datetime) and sent.tzinfo and read.tzinfo:
        keeps_offset = hasattr(owner, "model_fields") and not _is_open(owner, field)
        is_same = sent.astimezone(datetime.UTC) == read.astimezone(datetime.UTC)
        return [] if is_same and (not keeps_offset or sent.utcoffset() == read.utcoffset()) else None
    cls: Any = type(sent)
    if cls is types.MethodType:  # its object is another one
        return []
    if cls.__eq__ is object.__eq__ and not hasattr(cls, "__members__"):
        return [(sent.__getstate__(), read.__getstate__())]
    try:
        return [] if sent == read or (sent != sent and read != read) else None
    except Exception:  # noqa: BLE001  arrays have no single answer
        return [] if repr(sent) == repr(read) else None


def _is_reordered(sent: Any, read: Any) -> bool:
    return isinstance(sent, OrderedDict) and sent.keys() == read.keys() and list(sent) != list(read)


def _is_expected(sent: Any, read: Any, owner: type, field: str) -> bool:
    """True if the other class of `read` is no surprise."""
    cls, other = type(sent), type(read)
    if cls in _PLAIN and other in _PLAIN:
        if {cls, other} == {str, bytes}:  # in JSON
            return _is_open(owner, field)
        return bool(sent == read) or (isinstance(sent, _ROWS + _SETS) and isinstance(read, _ROWS + _SETS))
    if isinstance(sent, enum.Enum) and getattr(owner, "model_config", {}).get("use_enum_values") and sent.value == read:
        return True
    if (other is bytes and isinstance(sent, bytearray | memoryview)) or (cls is deque and other is list):
        return True
    if sent is None or read is None:
        return False
    if isinstance(sent, datetime.date) and isinstance(read, datetime.date):
        return isinstance(sent, datetime.datetime) == isinstance(read, datetime.datetime)
    if cls in _PLAIN or isinstance(sent, other) or isinstance(read, cls):
        return True  # it is read as what its annotation says
    return (other in _PLAIN or other in FIXED) and _is_open(owner, field)


def _is_open(cls: Any, field: str) -> bool:
    return cls is not dict and bool(_open_by(cls, field))  # a dict is the owner only in `_loses_arguments`


@lru_cache(maxsize=4096)
def _open_by(cls: Any, field: str) -> Literal["", "any", "union"]:
    """The way in which the annotation of the field leaves classes open: with text in a union, or only with `Any`.

    A name that can't be resolved may stand for such a union.
    """
    is_open = False
    if hasattr(cls, "model_fields"):
        rest = [getattr(cls.model_fields.get(field), "annotation", Any)]
    else:
        try:
            rest = [field_types(cls).get(field, Any)]
        except (NameError, TypeError):
            return "union"
    seen: dict[int, Any] = {}
    while rest:
        one = rest.pop()
        if id(one) in seen:  # an alias or a TypedDict that contains itself
            continue
        seen[id(one)] = one
        if (named := named_by(one)) is not None:
            rest.append(named)
            continue
        if is_typed_dict(one):
            rest += fields_of(one).values()
            continue
        origin, arguments = typing.get_origin(one), typing.get_args(one)
        if origin in (typing.Union, types.UnionType) and len(arguments) > 1 + (types.NoneType in arguments):
            if any(text in arguments for text in (str, bytes, float)):
                return "union"
        elif isinstance(one, str | typing.ForwardRef):
            return "union"
        elif one in _OPEN or not (arguments or isinstance(one, type) or one is ...):
            is_open = True
        if origin is not typing.Literal:
            rest += arguments[:1] if origin is typing.Annotated else arguments
    return "any" if is_open else ""
