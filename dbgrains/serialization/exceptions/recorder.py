"""The journal record of an exception, from which a replay raises an equivalent one (`failure_copy`).

A record has class names, plain data, and the records of the exceptions that it refers to, such as its cause. Other
attributes and the traceback are omitted. If the exception prints another object, as `KeyError(uuid)` does, the record
also has that object's text. Only a GrainError with `keep_class=True` also has typed attributes (`kept_attributes`).
"""

from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext
from msgspec.structs import replace

from dbgrains.errors import DbgrainsError, GrainError
from dbgrains.errors.failure_text import cut_text, text_of
from dbgrains.serialization.exceptions.failure_copy import text_of_copy
from dbgrains.serialization.exceptions.failure_record import (
    ENUM,
    ITSELF,
    NESTED,
    PLACEHOLDER,
    TUPLE,
    Details,
    Failure,
    Kept,
    name_of,
    script_name,
    slots_of,
)
from dbgrains.serialization.exceptions.kept_attributes import encode_attributes
from dbgrains.serialization.exceptions.validation_errors import is_pydantic_error, other_attributes
from dbgrains.util.visible_text import escape_surrogates

VALUE_BYTES_MAX: Final = 16_000
"""Larger plain arguments and attributes are omitted."""

DETAIL_BYTES_MAX: Final = 200_000
"""The limit for a value that holds other errors, such as the members of a group."""

DEPTH_MAX: Final = 5
NESTED_MAX: Final = 500
"""The limits for the exceptions inside a record."""


def encode_failure(error: Exception) -> bytes:
    return msgspec.msgpack.encode(replace(_Recorder().record(error), uses_printed=True))


def flat_record(error: BaseException) -> Failure:
    """The record of `error` without the exceptions that it refers to."""
    base = Exception if isinstance(error, Exception) else BaseException
    args = _args_of(error)
    return Failure(
        classes=[name_of(cls) for cls in type(error).__mro__ if issubclass(cls, base)],
        text=cut_text(text_of(error)),
        args=args if _is_plain(args) else None,
        attributes={name: value for name, value in vars(error).items() if _is_plain(name) and _is_plain(value)},
        outcome=error.outcome if isinstance(error, DbgrainsError) else None,
        kept=_kept_of(error) if isinstance(error, GrainError) else None,
    )


def _kept_of(error: GrainError) -> Kept | None:
    return Kept(script_name(), encode_attributes(error)) if error._keeps_class else None


class _Recorder:
    """Converts an exception to a storable record, including the exceptions that it refers to, such as its cause."""

    def __init__(self) -> None:
        self._path: list[BaseException] = []
        """The exceptions that are being recorded, outermost first."""
        self._nested_count = 0

    def record(self, error: BaseException) -> Failure:
        failure = flat_record(error)
        self._path.append(error)
        # The cause comes first, so that it is within `NESTED_MAX`.
        cause = self._recordable({"cause": error.__cause__}).get("cause")
        args = self._recordable({"args": _args_of(error)}).get("args") if failure.args is None else None
        attributes = other_attributes(error, failure.attributes)
        details = Details(args, self._recordable(attributes, error), self._recordable(_filled_slots(error)), cause)
        failure = replace(failure, details=details)
        printed = self._printed_values(error, failure)
        self._path.pop()
        return replace(failure, printed=printed)

    def _printed_values(self, error: BaseException, failure: Failure) -> Details | None:
        """The fewest further values with which a copy has the right text. None if it needs none, or none suffice.

        Only the class knows what it prints, so this tries a copy with all values, and then without each of them.
        """

        def has_text(printed: Details) -> bool:
            return text_of_copy(type(error), replace(failure, printed=printed)) == failure.text

        text = text_of_copy(type(error), failure)
        if text == failure.text:
            return None
        # An attribute without which the class cannot print stays missing. A handler that compares it then fails,
        # whereas with a placeholder it would silently take a wrong branch.
        attributes = {} if text is None else vars(error)
        printed = Details(
            self._recordable({"args": _args_of(error)}, text=failure.text).get("args"),
            self._recordable(attributes, error, text=failure.text),
            self._recordable({} if text is None else _filled_slots(error), text=failure.text),
        )
        if not has_text(printed):
            return None
        for values in (printed.attributes, printed.slots):
            for name in list(values):
                value = values.pop(name)
                if not has_text(printed):
                    values[name] = value
        without_args = replace(printed, args=None)
        return without_args if has_text(without_args) else printed

    def _recordable(
        self, values: Mapping[str, object], owner: BaseException | None = None, *, text: str | None = None
    ) -> dict[str, Any]:
        """Convert an exception's named values to storable data, and omit those that are not plain data.

        `owner` is that exception, if the values may refer back to it, as the `error_list` of Django's errors does.
        Large data is omitted too, such as the document of a JSONDecodeError, or caught errors would fill a journal.
        A value that holds other errors, such as the members of a group, has a higher limit.
        """
        found = {}
        for name, value in values.items():
            with suppress(TypeError, OverflowError, RecursionError):
                nested_before = self._nested_count
                converted = self._convert(value, owner, text)  # increments `_nested_count` for each exception
                has_errors = self._nested_count > nested_before or is_pydantic_error(type(owner))
                bytes_max = DETAIL_BYTES_MAX if has_errors else VALUE_BYTES_MAX
                if _is_plain(name) and len(msgspec.msgpack.encode(converted)) <= bytes_max:
                    found[name] = converted
        return found

    def _convert(self, value: Any, owner: BaseException | None, text: str | None) -> object:
        """Replace exceptions with extension types, and escape strings. Raises TypeError for anything else not plain.

        With the exception's `text`, the result prints like `value`: tuples stay tuples, and objects get placeholders.
        """
        cls = type(value)
        if issubclass(cls, BaseException):
            return Ext(ITSELF, b"") if value is owner else self._nested(value)
        if cls is str:
            return escape_surrogates(value)
        if cls is list or cls is tuple:
            items = [self._convert(item, owner, text) for item in value]
            return items if cls is list or text is None else Ext(TUPLE, msgspec.msgpack.encode(items))
        if cls is dict and all(type(key) in (str, int) for key in value):
            return {self._convert(key, owner, text): self._convert(item, owner, text) for key, item in value.items()}
        if cls is not float and (cls is Ext or not _is_plain(value)):  # NaN differs from itself
            if text is None:
                raise TypeError(f"a {cls.__name__} is not plain data")
            return _placeholder(value, text)
        if text is not None and issubclass(cls, Enum):  # handlers compare it, so a placeholder would not do
            return Ext(ENUM, msgspec.msgpack.encode((name_of(cls), value)))
        return value

    def _nested(self, error: BaseException) -> Ext:
        self._nested_count += 1
        is_cycle = any(error is outer for outer in self._path)
        if is_cycle or len(self._path) > DEPTH_MAX or self._nested_count > NESTED_MAX:
            raise TypeError("the exception contains itself, or too many others")
        return Ext(NESTED, msgspec.msgpack.encode(self.record(error)))


def _placeholder(value: object, text: str) -> Ext | str:
    """Record only what the exception's `text` shows of `value`, because the rest may be secret."""
    with suppress(Exception):  # the application's code
        if (shown := repr(value)) in text:
            return Ext(PLACEHOLDER, shown.encode())
        if (shown := str(value)) in text:
            return shown
    return "..."


def _args_of(error: BaseException) -> list[Any]:
    """A subclass may have replaced `args` with an attribute of its own."""
    return list(vars(BaseException)["args"].__get__(error))


def _filled_slots(error: BaseException) -> dict[str, object]:
    return {name: value for name, value in slots_of(error).items() if value is not None}


def _is_plain(value: object) -> bool:
    with suppress(Exception):  # `==` of the application's objects may raise anything
        payload = msgspec.msgpack.encode(value)
        return len(payload) <= VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(payload) == value)
    return False
