"""Rebuilds an exception from its record (`failure_record`).

The record alone determines its copy, because a journal may have steps with the copy's text as an argument. So a record
without `Details` gives the same copy as when it was written, even if its text is wrong. Likewise, the copy of a record
without `printed` may need a subclass for the right text.
"""

import sys
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache
from inspect import getattr_static
from typing import Any, Final, cast

import msgspec
from msgspec.msgpack import Ext
from msgspec.structs import replace

from dbgrains.errors import ClusterStateError, GrainError
from dbgrains.errors.failure_text import Placeholder, cut_text
from dbgrains.serialization.exceptions.failure_record import (
    ENUM,
    ITSELF,
    PLACEHOLDER,
    TUPLE,
    Details,
    Failure,
    name_of,
    script_name,
    slots_in,
)
from dbgrains.serialization.exceptions.kept_attributes import restore_attributes
from dbgrains.serialization.exceptions.validation_errors import is_pydantic_error, new_pydantic_error
from dbgrains.serialization.stored import decode_stored
from dbgrains.util.subclasses import subclasses_of

_FAILURE: Final = msgspec.msgpack.Decoder(Failure)

_MAIN_MODULES: Final = ("__main__", "__mp_main__")
"""The names of a script's module: in its own process, and in the children that `multiprocessing` spawns."""


class FeatureUnavailableError(ClusterStateError):
    """A former error, which journals may still have as a step's failure. A replay finds it by its name."""

    __module__ = ClusterStateError.__module__
    retryable = True


def decode_failure(record: bytes) -> Exception:
    failure = _decode(record)
    return _Copier(uses_printed=failure.uses_printed).rebuild(failure, Exception)


def text_of_copy(cls: type[BaseException], failure: Failure) -> str | None:
    """The text of a copy that has exactly this class. None if it cannot be created or printed."""
    with suppress(Exception):  # the application's code
        stored = _decode(msgspec.msgpack.encode(failure))  # which turns a StrEnum into a string, for example
        return cut_text(str(_Copier(uses_printed=True).copy(cls, stored)))
    return None


def copy_with_text[E: BaseException](cls: type[E], failure: Failure) -> E:
    """A copy that prints exactly `failure.text`. If necessary, that text replaces its arguments or its `__str__`."""
    copier = _Copier(uses_printed=False)
    for args in (failure.args, [failure.text]):
        error = copier.copy(cls, replace(failure, args=args))
        if _is_printable(error, failure) and str(error) == failure.text:
            return error
    error = copier.copy(_subclass_with(_Verbatim, cast("type", cls)), failure)
    vars(error)["_recorded_text"] = failure.text
    return error


def kept_class_named(name: str, failure: Failure) -> type[GrainError] | None:
    """The loaded class with `keep_class=True` for one of `failure.classes`. Of several, the newest."""
    if failure.kept is None:
        return None
    loaded = _kept_classes()
    found = [cls for cls in loaded if name_of(cls) == name]
    found = found or [cls for cls in loaded if _is_from_script(cls, name, failure)]
    return found[-1] if found else None


def _kept_classes() -> list[type[GrainError]]:
    return [cls for cls in subclasses_of(GrainError) if cls._keeps_class and _Printable not in cls.__mro__]


def _may_have_moved(cls: type, name: str, failure: Failure) -> bool:
    """True if `cls` has the name and the code of the recorded kept class `name`, in any module."""
    if failure.kept is None or not issubclass(cls, GrainError) or not name.endswith(f".{cls.__qualname__}"):
        return False
    return bool(cls.code == failure.attributes.get("code", cls.code))  # a custom `__init__` may record no code


def _is_from_script(cls: type, name: str, failure: Failure) -> bool:
    """True if `name` means `cls`, because one process runs as a script the file that the other has imported."""
    modules = name.removesuffix(f".{cls.__qualname__}"), cls.__module__
    if failure.kept is None or modules[0] == name or not any(module in _MAIN_MODULES for module in modules):
        return False
    return _file_name(modules[0], failure.kept.script) == _file_name(modules[1], script_name())


def _file_name(module: str, script: str) -> str:
    return script if module in _MAIN_MODULES else module.rpartition(".")[2]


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
    """Rebuilds one exception from its stored record, including the exceptions inside it, such as its cause."""

    def __init__(self, *, uses_printed: bool) -> None:
        self._uses_printed = uses_printed

    def rebuild[E: BaseException](self, failure: Failure, base: type[E]) -> E:
        for name in failure.classes:
            cls = kept_class_named(name, failure) or self._class_named(name) or self._moved_class(name, failure)
            # A class in C may need other arguments, and a metaclass may reject the subclass.
            with suppress(TypeError if failure.details is None else Exception):
                if cls is not None and issubclass(cls, base):
                    return self._printable_copy(cls, failure)
        return self.copy(base, replace(failure, details=None, printed=None))

    def _class_named(self, name: str) -> type | None:
        """Most classes are attributes of their modules. Only the others need a search among all exception classes."""
        module, _, attribute = name.rpartition(".")
        cls = getattr_static(sys.modules.get(module), attribute, None)
        return cls if isinstance(cls, type) and name_of(cls) == name else self._all_classes.get(name)

    def _moved_class(self, name: str, failure: Failure) -> type | None:
        """The only class that can be the missing one. Handlers of the recorded bases must still catch it."""
        found = {name_of(cls): cls for cls in _kept_classes() if _may_have_moved(cls, name, failure)}
        if len(found) != 1:
            return None
        (moved,) = found.values()
        bases = filter(None, map(self._class_named, failure.classes))
        return moved if all(issubclass(moved, base) for base in bases) else None

    @cached_property
    def _all_classes(self) -> dict[str, type]:
        return {name_of(cls): cls for cls in subclasses_of(BaseException) if not issubclass(cls, _Printable)}

    def _printable_copy[E: BaseException](self, cls: type[E], failure: Failure) -> E:
        """Copy the exception, and make sure that `str`, `repr` and tracebacks work for the copy.

        Its `__str__` may need an attribute that was not recorded. The copy then gets a subclass that uses the recorded
        error message instead.
        """
        error = self.copy(cls, failure)
        if not _is_printable(error, failure):
            # `_Verbatim` always prints the recorded message. A record without details must print as when it was
            # written: `_Printable` uses the message only if the class's own method raises.
            mixin = _Printable if failure.details is None else _Verbatim
            error = self.copy(_subclass_with(mixin, cast("type", cls)), failure)
            vars(error)["_recorded_text"] = failure.text
        try:
            getattr(error, "__notes__", None)  # as `traceback` does
        except Exception:  # noqa: BLE001  `__getattr__` delegates to a lost attribute, as in urllib's HTTPError
            vars(error)["__notes__"] = []
        return error

    def copy[E: BaseException](self, cls: type[E], failure: Failure) -> E:
        """Create an instance of `cls` with the recorded data, and run no constructor or setter of the application.

        `failure` has the plain arguments and attributes. Its `details` add the slots, the cause, and the values that
        contain other exceptions. A record without details must give the same copy as when it was written.
        """
        details = failure.details or Details()
        if self._uses_printed and (printed := failure.printed) is not None:
            attributes, slots = details.attributes | printed.attributes, details.slots | printed.slots
            details = Details(printed.args or details.args, attributes, slots, details.cause)
        args = failure.args if details.args is None else self._restore(details.args, None)
        if failure.details is not None and is_pydantic_error(cls):  # its data cannot be assigned
            error = new_pydantic_error(cls, details.attributes)
        else:
            error = _new(cls, [failure.text] if args is None else args, needs_init=failure.details is None)
            vars(error).update(failure.attributes | self._restore(details.attributes, error))
        if failure.outcome is not None:
            vars(error)["outcome"] = failure.outcome
        for name, slot in slots_in(cls).items():  # attributes outside `__dict__`, such as `OSError.filename`
            if name in details.slots:
                with suppress(AttributeError):  # it is read-only
                    slot.__set__(error, self._restore(details.slots[name], error))
        if failure.kept is not None:
            restore_attributes(error, failure.kept.attributes)
        if details.cause is not None:  # `error.__cause__ = ...` would fail for a frozen dataclass
            vars(BaseException)["__cause__"].__set__(error, self._restore(details.cause, error))
        return error

    def _restore(self, value: object, owner: BaseException | None) -> Any:
        """Undo the conversion of a recorded value."""
        if isinstance(value, Ext):
            return self._restore_extension(value.code, bytes(value.data), owner)
        if isinstance(value, list):
            return [self._restore(item, owner) for item in value]
        if isinstance(value, dict):
            return {key: self._restore(item, owner) for key, item in value.items()}
        return value

    def _restore_extension(self, code: int, data: bytes, owner: BaseException | None) -> object:
        if code == TUPLE:
            return tuple(self._restore(msgspec.msgpack.decode(data), owner))
        if code == PLACEHOLDER:
            return Placeholder(data.decode())
        if code == ENUM:
            name, value = msgspec.msgpack.decode(data)
            cls = self._class_named(name)
            members = cls if cls is not None and issubclass(cls, Enum) else ()
            return next((member for member in members if member.value == value), value)
        return owner if code == ITSELF else self.rebuild(_decode(data), BaseException)


def _decode(record: bytes) -> Failure:
    return decode_stored(_FAILURE, record, "the record of an exception")


def _is_printable(error: BaseException, failure: Failure) -> bool:
    """With details, the text must also be the recorded one."""
    try:
        text, _ = str(error), repr(error)
    except Exception:  # noqa: BLE001  the application's code
        return False
    return failure.details is None or cut_text(text) == failure.text


def _new[E: BaseException](cls: type[E], args: list[Any], *, needs_init: bool) -> E:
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
