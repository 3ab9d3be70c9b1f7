"""The journal record of an exception, from which a replay raises an equivalent one.

A record has class names, plain data, and the records of the exceptions that it refers to, such as its cause. Unlike
with pickle, reading it imports nothing and calls no constructor of the application. Other attributes and the traceback
are not restored.

The record alone determines its copy, because a journal may have steps with the copy's text as an argument. So a record
without `_Details`, as 0.5.0 writes it, gives the same copy as in that release, even if its text is wrong.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec.msgpack import Ext
from msgspec.structs import replace

from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.jobs.validation_errors import is_pydantic_error, new_pydantic_error, other_attributes
from dbgrains.remote.failure import cut_text
from dbgrains.serialization.stored import decode_stored
from dbgrains.util.failure_text import text_of
from dbgrains.util.visible_text import escape_surrogates

E = TypeVar("E", bound=BaseException)

VALUE_BYTES_MAX: Final = 16_000
"""Larger plain arguments and attributes are omitted."""

DETAIL_BYTES_MAX: Final = 200_000
"""The limit for a value that holds other errors, such as the members of a group."""

DEPTH_MAX: Final = 5
NESTED_MAX: Final = 500
"""The limits for the exceptions inside a record."""

_NESTED: Final = 1
"""The MessagePack extension type of an exception in `_Details`. Its data is a record."""
_ITSELF: Final = 2
"""The extension type of an exception in one of its own attributes, as in the `error_list` of Django's errors."""


class _Details(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of an exception that 0.5.0 ignores. They may contain exceptions."""

    args: list[Any] | None = None
    attributes: dict[str, Any] = {}
    slots: dict[str, Any] = {}
    """The attributes outside `__dict__`, such as the `filename` of an OSError."""
    cause: Any = None


class _Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    classes: list[str]
    """The class and its bases. A replay uses the first one that its process can instantiate."""
    text: str
    args: list[Any] | None
    attributes: dict[str, Any]
    outcome: Outcome | None
    details: _Details | None = None


def encode_failure(error: Exception) -> bytes:
    return msgspec.msgpack.encode(_Recorder().record(error))


def decode_failure(record: bytes) -> Exception:
    return _Copier().decode(record, Exception)


def without_details(record: bytes) -> bytes:
    """The record from which every release makes the same copy. That has no cause, and may have another text."""
    return msgspec.msgpack.encode(replace(msgspec.msgpack.decode(record, type=_Failure), details=None))


def has_recorded_class(error: Exception, record: bytes) -> bool:
    """False if `decode_failure` had to use a base class for `error`."""
    return _name_of(type(error)) == msgspec.msgpack.decode(record, type=_Failure).classes[0]


def subclasses_of(cls: type[E]) -> Iterator[type[E]]:
    yield cls
    for subclass in type.__subclasses__(cls):
        yield from subclasses_of(subclass)


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


# --- recording --------------------------------------------------------------------------------------------------


def _plain_record(error: BaseException) -> _Failure:
    base = Exception if isinstance(error, Exception) else BaseException
    args = _args_of(error)
    return _Failure(
        classes=[_name_of(cls) for cls in type(error).__mro__ if issubclass(cls, base)],
        text=cut_text(text_of(error)),
        args=args if _is_plain(args) else None,
        attributes={name: value for name, value in vars(error).items() if _is_plain(name) and _is_plain(value)},
        outcome=error.outcome if isinstance(error, DbgrainsError) else None,
    )


class _Recorder:
    """Records one exception with its details."""

    def __init__(self) -> None:
        self._path: list[BaseException] = []
        """The exceptions that are being recorded, outermost first."""
        self._nested_count = 0

    def record(self, error: BaseException) -> _Failure:
        failure = _plain_record(error)
        self._path.append(error)
        # The cause comes first, so that it is within `NESTED_MAX`.
        cause = self._recordable({"cause": error.__cause__}).get("cause")
        args = self._recordable({"args": _args_of(error)}).get("args") if failure.args is None else None
        attributes = other_attributes(error, failure.attributes)
        details = _Details(args, self._recordable(attributes, error), self._recordable(_slots_of(error)), cause)
        self._path.pop()
        return replace(failure, details=details)

    def _recordable(self, values: Mapping[str, object], owner: BaseException | None = None) -> dict[str, Any]:
        """Convert the values, and omit those that cannot be recorded. Only these may contain their `owner`.

        Large data is omitted too, such as the document of a JSONDecodeError, or caught errors would fill a journal.
        """
        found = {}
        for name, value in values.items():
            with suppress(TypeError, OverflowError, RecursionError):
                nested_before = self._nested_count
                converted = self._convert(value, owner)
                has_errors = self._nested_count > nested_before or is_pydantic_error(type(owner))
                bytes_max = DETAIL_BYTES_MAX if has_errors else VALUE_BYTES_MAX
                if _is_plain(name) and len(msgspec.msgpack.encode(converted)) <= bytes_max:
                    found[name] = converted
        return found

    def _convert(self, value: Any, owner: BaseException | None) -> Any:
        """Replace exceptions with extension types, and escape strings. Raises TypeError for anything else not plain."""
        cls = type(value)
        if issubclass(cls, BaseException):
            return Ext(_ITSELF, b"") if value is owner else self._nested(value)
        if cls is str:
            return escape_surrogates(value)
        if cls is list or cls is tuple:
            return [self._convert(item, owner) for item in value]
        if cls is dict and all(type(key) in (str, int) for key in value):
            return {self._convert(key, owner): self._convert(item, owner) for key, item in value.items()}
        if cls is not float and (cls is Ext or not _is_plain(value)):  # NaN differs from itself
            raise TypeError(f"a {cls.__name__} is not plain data")
        return value

    def _nested(self, error: BaseException) -> Ext:
        self._nested_count += 1
        is_cycle = any(error is outer for outer in self._path)
        if is_cycle or len(self._path) > DEPTH_MAX or self._nested_count > NESTED_MAX:
            raise TypeError("the exception contains itself, or too many others")
        return Ext(_NESTED, msgspec.msgpack.encode(self.record(error)))


def _args_of(error: BaseException) -> list[Any]:
    """A subclass may have replaced `args` with an attribute of its own."""
    return list(vars(BaseException)["args"].__get__(error))


def _slots_of(error: BaseException) -> dict[str, object]:
    values = {}
    for name, slot in _slots_in(type(error)).items():
        with suppress(AttributeError):  # it has no value
            if (value := slot.__get__(error)) is not None:
                values[name] = value
    return values


def _slots_in(cls: type) -> dict[str, MemberDescriptorType]:
    """The slots that a copy does not get from its arguments."""
    return {
        name: slot
        for base in reversed(cls.__mro__)
        if base not in (BaseException, BaseExceptionGroup)
        for name, slot in vars(base).items()
        if type(slot) is MemberDescriptorType
    }


def _is_plain(value: object) -> bool:
    with suppress(Exception):  # `==` of the application's objects may raise anything
        payload = msgspec.msgpack.encode(value)
        return len(payload) <= VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(payload) == value)
    return False


# --- copying ----------------------------------------------------------------------------------------------------


class _Printable:
    """A mixin for an exception whose `__str__` or `__repr__` needs an attribute that was not restored."""

    _recorded_text = ""

    def __init_subclass__(cls) -> None:
        """Skip the hook of the application's class, which may register subclasses or require arguments."""

    def __str__(self) -> str:
        with suppress(Exception):
            return super().__str__()
        return self._recorded_text

    def __repr__(self) -> str:
        with suppress(Exception):
            return super().__repr__()
        return f"{type(self).__name__}({self._recorded_text!r})"


class _Verbatim(_Printable):
    """A mixin for an exception whose copy would have another text."""

    def __str__(self) -> str:
        return self._recorded_text

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._recorded_text!r})"


class _Copier:
    """Copies one exception, and those inside it."""

    def __init__(self) -> None:
        classes = subclasses_of(BaseException)
        self._classes = {_name_of(cls): cls for cls in classes if not issubclass(cls, _Printable)}

    def decode(self, record: bytes, base: type[E]) -> E:
        failure = decode_stored(msgspec.msgpack.Decoder(_Failure), record, "the record of an exception")
        for cls in map(self._classes.get, failure.classes):
            # A class in C may need other arguments, and a metaclass may reject the subclass.
            with suppress(TypeError if failure.details is None else Exception):
                if cls is not None and issubclass(cls, base):
                    return self._printable_copy(cls, failure)
        return self._copy(base, replace(failure, details=None))

    def _printable_copy(self, cls: type[E], failure: _Failure) -> E:
        error = self._copy(cls, failure)
        if not _is_printable(error, failure):
            mixin = _Printable if failure.details is None else _Verbatim
            error = self._copy(_subclass_with(mixin, cast("type", cls)), failure)
            vars(error)["_recorded_text"] = failure.text
        try:
            getattr(error, "__notes__", None)  # as `traceback` does
        except Exception:  # noqa: BLE001  `__getattr__` delegates to a lost attribute, as in urllib's HTTPError
            vars(error)["__notes__"] = []
        return error

    def _copy(self, cls: type[E], failure: _Failure) -> E:
        details = failure.details or _Details()
        args = failure.args if details.args is None else self._restore(details.args, None)
        if failure.details is not None and is_pydantic_error(cls):
            error = new_pydantic_error(cls, details.attributes)
        else:
            error = _new(cls, [failure.text] if args is None else args, needs_init=failure.details is None)
            vars(error).update(failure.attributes | self._restore(details.attributes, error))
        if failure.outcome is not None:
            vars(error)["outcome"] = failure.outcome
        for name, slot in _slots_in(cls).items():
            if name in details.slots:
                with suppress(AttributeError):  # it is read-only
                    slot.__set__(error, self._restore(details.slots[name], error))
        if details.cause is not None:  # an assignment would fail for a frozen dataclass
            vars(BaseException)["__cause__"].__set__(error, self._restore(details.cause, error))
        return error

    def _restore(self, value: Any, owner: BaseException | None) -> Any:
        """Undo `_Recorder._convert`."""
        if isinstance(value, Ext):
            return owner if value.code == _ITSELF else self.decode(bytes(value.data), BaseException)
        if isinstance(value, list):
            return [self._restore(item, owner) for item in value]
        if isinstance(value, dict):
            return {key: self._restore(item, owner) for key, item in value.items()}
        return value


def _is_printable(error: BaseException, failure: _Failure) -> bool:
    """With details, the text must also be the recorded one."""
    try:
        text, _ = str(error), repr(error)
    except Exception:  # noqa: BLE001  the application's code
        return False
    return failure.details is None or cut_text(text) == failure.text


def _new(cls: type[E], args: list[Any], *, needs_init: bool) -> E:
    """The class's own constructor may take other arguments than `args`, so that of its built-in base is used."""
    builtin: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: E = builtin.__new__(cls, *args)
    try:
        builtin.__init__(error, *args)
    except TypeError:  # an argument is lost, such as the large input of a UnicodeDecodeError
        if needs_init:
            raise
    return error


@lru_cache(maxsize=1024)
def _subclass_with(mixin: type, cls: type) -> Any:
    subclass = type(cls.__name__, (mixin, cls), {"__module__": __name__, "__qualname__": cls.__qualname__})
    subclass.__module__ = cls.__module__  # only now, because asyncpg rejects a second class of one name in its modules
    return subclass
