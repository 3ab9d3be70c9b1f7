"""The journal record of an exception, from which a replay raises an equivalent one.

A record has class names and plain data. Unlike with pickle, reading it imports nothing and calls no constructor of the
application. Attributes that are not plain data, the traceback and the cause are not restored.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec

from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.remote.failure import cut_text
from dbgrains.serialization.stored import decode_stored
from dbgrains.util.failure_text import text_of

VALUE_BYTES_MAX: Final = 16_000
"""Larger arguments and attributes are omitted."""


class _Failure(msgspec.Struct, frozen=True):
    classes: list[str]
    """The class and its bases. A replay uses the first one that its process can instantiate."""
    text: str
    args: list[Any] | None
    attributes: dict[str, Any]
    outcome: Outcome | None


def encode_failure(error: Exception) -> bytes:
    args = list(error.args)
    failure = _Failure(
        classes=[_name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        text=cut_text(text_of(error)),
        args=args if _is_plain(args) else None,
        attributes={name: value for name, value in vars(error).items() if _is_plain(value)},
        outcome=error.outcome if isinstance(error, DbgrainsError) else None,
    )
    return msgspec.msgpack.encode(failure)


def decode_failure(record: bytes) -> Exception:
    failure = decode_stored(msgspec.msgpack.Decoder(_Failure), record, "the record of an exception")
    known = {_name_of(cls): cls for cls in subclasses_of(Exception)}
    args = [failure.text] if failure.args is None else failure.args
    error = Exception(failure.text)
    for cls in filter(None, map(known.get, failure.classes)):
        # The class's own constructor may take other arguments than `args`, so that of its built-in base is used.
        builtin: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
        with suppress(TypeError):  # a class in C that needs other arguments
            made: Exception = builtin.__new__(cls, *args)
            builtin.__init__(made, *args)
            error = made
            break
    vars(error).update(failure.attributes)
    if failure.outcome is not None:
        vars(error)["outcome"] = failure.outcome
    return error


def has_recorded_class(error: Exception, record: bytes) -> bool:
    """False if `decode_failure` had to use a base class for `error`."""
    return _name_of(type(error)) == msgspec.msgpack.decode(record, type=_Failure).classes[0]


def _is_plain(value: object) -> bool:
    with suppress(Exception):  # `==` of the application's objects may raise anything
        payload = msgspec.msgpack.encode(value)
        return len(payload) <= VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(payload) == value)
    return False


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def subclasses_of(cls: type[Exception]) -> Iterator[type[Exception]]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from subclasses_of(subclass)
