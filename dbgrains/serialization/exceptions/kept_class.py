"""Gives the caller of a grain the application's own error class, if that has `keep_class=True`.

The plain GrainError is sent as for any other subclass, and decides the code, details, text and outcome. A *class
record* next to it adds the class names and attributes. Unlike a journal's record, it holds no cause or other exception.
"""

from contextlib import suppress
from functools import lru_cache

import msgspec

from dbgrains.errors import GrainError
from dbgrains.logs.logger import get_logger
from dbgrains.serialization.exceptions.failure_copy import copy_with_text, kept_class_named
from dbgrains.serialization.exceptions.failure_record import Failure, name_of
from dbgrains.serialization.exceptions.recorder import flat_record

log = get_logger(__name__)


def class_record_of(error: GrainError) -> bytes:
    """Empty if callers get a plain GrainError."""
    if error._class_record or not error._keeps_class:
        return error._class_record
    return msgspec.msgpack.encode(msgspec.structs.replace(flat_record(error), text="", attributes={}))


def with_kept_class(plain: GrainError, record: bytes) -> GrainError:
    """Copy `plain` as the nearest class of `record` that this process has loaded with `keep_class=True`.

    If that is not the original class, the copy holds the record, because the next caller may have that class.
    """
    if not record:
        return plain
    try:
        failure = msgspec.msgpack.decode(record, type=Failure)
    except ValueError, msgspec.DecodeError, RecursionError:
        return plain
    fields = vars(plain) | {"outcome": plain.outcome, "retry_after_s": plain.retry_after_s}
    for name in failure.classes:
        if (cls := kept_class_named(name, failure)) is not None:
            with suppress(Exception):  # the application's properties and metaclasses may raise anything
                error = copy_with_text(cls, Failure([], str(plain), failure.args, fields, None, kept=failure.kept))
                if all(getattr(error, field) == value for field, value in fields.items()):  # a property may hide one
                    error._class_record = b"" if name == failure.classes[0] else record
                    error.__cause__ = plain.__cause__
                    return error
    error = plain.again()
    error._class_record = record
    return error


def hint_at_keep_class(error: GrainError) -> None:
    """Log once that callers cannot catch this class, unless the application has chosen that."""
    cls: type = type(error)
    if error._keeps_class is None and not cls.__module__.startswith("dbgrains."):
        _log_hint(cls)


@lru_cache(maxsize=1024)
def _log_hint(cls: type) -> None:
    log.warning(
        "callers get a plain GrainError instead of this subclass",
        type=name_of(cls),
        help=f"for `except {cls.__name__}` to match, add `keep_class=True` to the bases of this class or of its base "
        "class. `keep_class=False` silences this hint",
    )
