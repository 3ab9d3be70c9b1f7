"""The journal record of an exception, from which a replay raises an equivalent one (`failure_copy`).

A record has class names, plain data, and the records of the exceptions that it refers to, such as its cause. Other
attributes and the traceback are omitted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import MemberDescriptorType
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from msgspec.msgpack import Ext
from msgspec.structs import replace

from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.jobs.validation_errors import is_pydantic_error, other_attributes
from dbgrains.remote.failure import cut_text
from dbgrains.renamed import moved_to_sibling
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

NESTED: Final = 1
"""The MessagePack extension type of an exception in `Details`. Its data is a record."""
ITSELF: Final = 2
"""The extension type of an exception in one of its own attributes, as in the `error_list` of Django's errors."""


class Details(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of an exception that records of 0.5.0 lack. They may contain exceptions."""

    args: list[Any] | None = None
    attributes: dict[str, Any] = {}
    slots: dict[str, Any] = {}
    """The attributes outside `__dict__`, such as the `filename` of an OSError."""
    cause: Any = None


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    classes: list[str]
    """The class and its bases. A replay uses the first one that its process can instantiate."""
    text: str
    args: list[Any] | None
    attributes: dict[str, Any]
    outcome: Outcome | None
    details: Details | None = None


def encode_failure(error: Exception) -> bytes:
    return msgspec.msgpack.encode(_Recorder().record(error))


def subclasses_of(cls: type[E]) -> Iterator[type[E]]:
    yield cls
    for subclass in type.__subclasses__(cls):
        yield from subclasses_of(subclass)


def name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _plain_record(error: BaseException) -> Failure:
    base = Exception if isinstance(error, Exception) else BaseException
    args = _args_of(error)
    return Failure(
        classes=[name_of(cls) for cls in type(error).__mro__ if issubclass(cls, base)],
        text=cut_text(text_of(error)),
        args=args if _is_plain(args) else None,
        attributes={name: value for name, value in vars(error).items() if _is_plain(name) and _is_plain(value)},
        outcome=error.outcome if isinstance(error, DbgrainsError) else None,
    )


class _Recorder:
    """Converts an exception to a storable record, including the exceptions that it refers to, such as its cause."""

    def __init__(self) -> None:
        self._path: list[BaseException] = []
        """The exceptions that are being recorded, outermost first."""
        self._nested_count = 0

    def record(self, error: BaseException) -> Failure:
        failure = _plain_record(error)
        self._path.append(error)
        # The cause comes first, so that it is within `NESTED_MAX`.
        cause = self._recordable({"cause": error.__cause__}).get("cause")
        args = self._recordable({"args": _args_of(error)}).get("args") if failure.args is None else None
        attributes = other_attributes(error, failure.attributes)
        details = Details(args, self._recordable(attributes, error), self._recordable(_slots_of(error)), cause)
        self._path.pop()
        return replace(failure, details=details)

    def _recordable(self, values: Mapping[str, object], owner: BaseException | None = None) -> dict[str, Any]:
        """Convert an exception's named values to storable data, and omit those that are not plain data.

        `owner` is that exception, if the values may refer back to it, as the `error_list` of Django's errors does.
        Large data is omitted too, such as the document of a JSONDecodeError, or caught errors would fill a journal.
        A value that holds other errors, such as the members of a group, has a higher limit.
        """
        found = {}
        for name, value in values.items():
            with suppress(TypeError, OverflowError, RecursionError):
                nested_before = self._nested_count
                converted = self._convert(value, owner)  # increments `_nested_count` for each exception in `value`
                has_errors = self._nested_count > nested_before or is_pydantic_error(type(owner))
                bytes_max = DETAIL_BYTES_MAX if has_errors else VALUE_BYTES_MAX
                if _is_plain(name) and len(msgspec.msgpack.encode(converted)) <= bytes_max:
                    found[name] = converted
        return found

    def _convert(self, value: Any, owner: BaseException | None) -> Any:
        """Replace exceptions with extension types, and escape strings. Raises TypeError for anything else not plain."""
        cls = type(value)
        if issubclass(cls, BaseException):
            return Ext(ITSELF, b"") if value is owner else self._nested(value)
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
        return Ext(NESTED, msgspec.msgpack.encode(self.record(error)))


def _args_of(error: BaseException) -> list[Any]:
    """A subclass may have replaced `args` with an attribute of its own."""
    return list(vars(BaseException)["args"].__get__(error))


def _slots_of(error: BaseException) -> dict[str, object]:
    values = {}
    for name, slot in slots_in(type(error)).items():
        with suppress(AttributeError):  # it has no value
            if (value := slot.__get__(error)) is not None:
                values[name] = value
    return values


def slots_in(cls: type) -> dict[str, MemberDescriptorType]:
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


if not TYPE_CHECKING:
    __getattr__ = moved_to_sibling(__name__, decode_failure="failure_copy", has_recorded_class="failure_copy")
