"""CodeDigest: tells an edited workflow from unchanged code, whose replay must give each step the same arguments.

The digest covers whatever an edit could change those arguments through: the method, and the application's functions,
classes and constants that it reaches by name, in any module. It omits comments, line numbers and the code of steps,
whose results come from the journal. Libraries count only with the names and constants that the application uses.
"""

import importlib
import inspect
import sys
import typing
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from hashlib import blake2b
from pathlib import PurePath
from string import Template
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    LazyImportType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, TypeAliasType
from uuid import UUID

from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.contract import WorkflowDeclaration
from dbgrains.serialization.annotations import field_names
from dbgrains.util.introspection import annotations_of, captured_values, module_of, type_hints
from dbgrains.workflows.replay.code_names import STEP, Import, Path, names_in, own_code_of

OBJECTS_MAX: Final = 100_000
"""Limits the time for huge constants. The objects that are furthest from the method are omitted."""

_SCALARS: Final = (str, bytes, int, float, complex, Decimal, UUID, date, time, timedelta, PurePath, range)
_READING_METHODS: Final = frozenset({"get", "items", "keys", "values", "copy", "index", "count"})
"""A workflow that calls another method of a list or dict, such as `pop`, does not use it as a constant."""

_UNKNOWN: Final = sentinel("_UNKNOWN")


class CodeDigest:
    """For one workflow on one member."""

    def __init__(self, cls: type, attribute: str) -> None:
        self._cls, self._attribute = cls, attribute

    @cached_property
    def value(self) -> bytes:
        """Computed for the first run, when all modules are complete."""
        return _Walk(self._cls, self._attribute).digest()

    def is_unchanged_since(self, recorded: bytes) -> bool:
        """True if the code has this digest even now. A test or a reloaded setting may have changed it in place."""
        if recorded == self.value:
            del self.value
        return recorded == self.value


class _Walk:
    """Visits the objects that a workflow's method can reach, in an order that is the same in each process."""

    def __init__(self, cls: type, attribute: str) -> None:
        self._cls, self._attribute = cls, attribute
        self._packages = {_package_of(cls), _package_of(_function_of(inspect.getattr_static(cls, attribute)))}
        self._hash = blake2b(digest_size=8)
        self._pending = deque[object]()
        self._seen: dict[int, object] = {}
        """By `id`. It keeps the objects alive, so that no `id` is reused."""
        self._classes: list[type] = []
        self._attributes = {"__init__", "__post_init__", "__str__", "__repr__", "__format__", "__call__", "__getitem__"}
        """The names that the code reads from objects of unknown classes. Any of the `_classes` may define them."""
        self._members: set[tuple[type, str]] = set()

    def digest(self) -> bytes:
        self._add_class(self._cls)
        with suppress(Exception):  # the application's objects may raise anything
            self._add_method()
        for _ in range(OBJECTS_MAX):
            if not (self._pending or self._add_named_members()):
                break
            with suppress(Exception):
                self._visit(self._pending.popleft())
        return self._hash.digest()

    def _add_method(self) -> None:
        """With its decorators, and with its closure, which the lambdas of its steps may capture too."""
        method = _function_of(inspect.getattr_static(self._cls, self._attribute))
        while isinstance(method, FunctionType):
            self._add_function(method)
            self._pending += (
                captured for captured in captured_values(method).values() if issubclass(type(captured), _SCALARS)
            )
            method = getattr(method, "__wrapped__", None)

    def _add_named_members(self) -> bool:
        """False if there are no further ones."""
        named = [(cls, name) for cls in self._classes for name in sorted(self._attributes & vars(cls).keys())]
        self._pending += (_member_of(*member) for member in named if member not in self._members)
        self._members.update(named)
        return bool(self._pending)

    def _add(self, text: str) -> None:
        self._hash.update(text.encode(errors="backslashreplace") + b"\0")

    def _visit(self, value: Any) -> None:
        """An object that is neither code nor data, such as a client, adds nothing. Nor does the None in its place."""
        if issubclass(type(value), _SCALARS) and not isinstance(value, Enum):
            self._add(repr(value))
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            self._pending += self._parts_of(value)

    def _parts_of(self, value: Any) -> Iterable[object]:
        cls = type(value)
        if issubclass(cls, dict | MappingProxyType | frozendict):
            return [len(value), *(part for item in value.items() for part in item)]
        if issubclass(cls, list | tuple):
            return [cls, len(value), *value]
        if issubclass(cls, set | frozenset):
            return sorted(repr(item) for item in value if isinstance(item, (*_SCALARS, Enum)))
        if issubclass(cls, Enum):
            return cls, value.value
        if issubclass(cls, type):
            return self._parts_of_class(value)
        if issubclass(cls, FunctionType):
            self._add(value.__qualname__)
            if self._is_application(value):
                self._add_function(value)
            return [vars(value).get("__wrapped__")]
        return self._parts_of_object(value)

    def _parts_of_class(self, cls: Any) -> Iterator[object]:
        """The fields of a class decide how its values are encoded. Its methods count once the code names them."""
        self._add(cls.__qualname__)
        if not self._is_application(cls):
            return
        self._add_class(cls)
        if issubclass(cls, Enum):
            yield [(member.name, member.value) for member in cls]
        elif (names := field_names(cls)) is not None:
            yield names
            yield from (_annotations_of(base) for base in cls.__mro__ if self._is_application(base))
            yield getattr(cls, "__struct_defaults__", None), getattr(cls, "_field_defaults", None)
            yield [(field.default, field.default_factory) for field in getattr(cls, "__pydantic_fields__", {}).values()]

    def _add_class(self, cls: type) -> None:
        """With its bases, whose methods `super()` reaches."""
        self._classes += [base for base in cls.__mro__ if self._is_application(base) and base not in self._classes]

    def _parts_of_object(self, value: Any) -> Iterable[object]:
        cls = type(value)
        if issubclass(cls, MethodType):
            return value.__func__, value.__self__
        if issubclass(cls, BuiltinMethodType):
            is_read = value.__name__ in _READING_METHODS or isinstance(value.__self__, _SCALARS)
            return [value.__self__] if is_read else []
        if issubclass(cls, partial):
            return value.func, value.args, value.keywords
        if issubclass(cls, property | cached_property):
            return [value.fget if isinstance(value, property) else value.func]
        if issubclass(cls, TypeAliasType):
            return [value.__value__]
        if origin := typing.get_origin(value):
            return origin, *typing.get_args(value)
        if (names := field_names(cls)) is not None:
            return cls, *(getattr(value, name) for name in names)
        if issubclass(cls, SimpleNamespace | Template) or self._is_application(cls):
            # Its other attributes may well be its state, such as a counter or a cache.
            return cls, *(
                attribute for attribute in getattr(value, "__dict__", {}).values() if isinstance(attribute, str)
            )
        return [inspect.getattr_static(value, "__wrapped__", None) and value.__wrapped__]  # such as `functools.cache`

    def _add_function(self, function: FunctionType) -> None:
        variables = captured_values(function)
        code = own_code_of(function)
        if code.co_argcount and any(_defines(base, function) for base in self._cls.__mro__):
            variables[code.co_varnames[0]] = self._cls  # it stands for `self`
        self._pending += (function.__defaults__, function.__kwdefaults__, _annotations_of(function))
        self._add_code(code, function.__globals__, variables)

    def _add_code(self, code: CodeType, global_variables: dict[str, Any], variables: dict[str, object]) -> None:
        """In `step(name, function, ...)`, the step's function is the first one that the code does not call."""
        names, is_in_step = names_in(code), False
        self._add(names.text)
        for use in names.uses:
            if isinstance(use, Import):
                variables = variables | {use.variable: _imported(use, global_variables)}
            elif isinstance(use, CodeType):
                is_step_function = is_in_step and not use.co_flags & inspect.CO_GENERATOR
                if not is_step_function:
                    self._add_code(use, global_variables, variables)
                is_in_step &= not is_step_function
            elif use.is_called and (use.variable, *use.attributes)[-1] == STEP:
                is_in_step = True
            elif use.variable not in names.assigned:
                value = self._value_of(use, global_variables if use.is_global else variables)
                if is_in_step and not use.is_called and callable(value) and not isinstance(value, type):
                    value, is_in_step = _annotations_of(value), False
                self._pending.append(value)

    def _value_of(self, path: Path, variables: dict[str, object]) -> object:
        """Follow the attributes as far as they belong to a module, a class or a settings object."""
        value, rest = variables.get(path.variable, _UNKNOWN), deque(path.attributes)
        with suppress(Exception):  # a missing attribute, or a failed import
            value = _resolved(value)
            while rest and value is not _UNKNOWN and not isinstance(value, FunctionType):
                if _is_computed(value, rest[0]):
                    break
                value = _member_of(value, rest[0]) if isinstance(value, type) else _resolved(getattr(value, rest[0]))
                rest.popleft()
        self._attributes.update(rest)
        return value

    def _is_application(self, defined: object) -> bool:
        """False for the standard library and installed packages, unless the workflow is from the same package."""
        module = defined.__globals__.get("__name__", "") if isinstance(defined, FunctionType) else module_of(defined)
        package = module.partition(".")[0]
        if package == "dbgrains" or package in sys.stdlib_module_names:
            return False
        folders = PurePath(getattr(sys.modules.get(module), "__file__", None) or "").parts
        return package in self._packages or not ("site-packages" in folders or "dist-packages" in folders)


def _package_of(defined: object) -> str:
    return module_of(defined).partition(".")[0]


def _function_of(member: Any) -> object:
    return member._function if issubclass(type(member), WorkflowDeclaration) else member


def _defines(cls: type, method: FunctionType) -> bool:
    member = _function_of(vars(cls).get(method.__name__))
    return isinstance(member, FunctionType) and inspect.unwrap(member) is method


def _member_of(cls: type, name: str) -> object:
    """An attribute of a class. A call of a grain's public method is a step, so only the method's types count."""
    found = _function_of(inspect.getattr_static(cls, name))
    if isinstance(found, staticmethod | classmethod):
        return getattr(cls, name)
    is_step = issubclass(cls, GrainBase) and (name == "__init__" or not name.startswith("_"))
    return _annotations_of(found) if is_step and isinstance(found, FunctionType) else found


def _is_computed(owner: object, name: str) -> bool:
    """True for a property, which may return the time. Its code counts, instead of its result."""
    return isinstance(inspect.getattr_static(type(owner), name, None), property | cached_property)


def _annotations_of(owner: Callable[..., object]) -> list[object]:
    for read in (type_hints, annotations_of):  # the first resolves strings, and fails for any undefined name
        with suppress(Exception):
            return list(read(inspect.unwrap(owner)).values())
    return []


def _resolved(value: object) -> object:
    return value.resolve() if type(value) is LazyImportType else value


def _imported(statement: Import, global_variables: dict[str, Any]) -> object:
    """Import it now, because the digest must not depend on whether the method has got there yet."""
    with suppress(Exception):
        names = (statement.name,) if statement.name else ()
        module: ModuleType = importlib.__import__(statement.module, global_variables, None, names, statement.level)
        return getattr(module, statement.name) if statement.name else module
    return _UNKNOWN
