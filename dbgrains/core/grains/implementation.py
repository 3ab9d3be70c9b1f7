"""Validation of the classes that implement a .proto service, before a member hosts them.

Without it, a missing method would only fail at the first activation, and wrong parameters at the first call.
"""

import inspect
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from functools import partial

from dbgrains.core.grains.class_errors import source_of
from dbgrains.errors import ConfigError
from dbgrains.util.can_wait import function_behind
from dbgrains.util.introspection import objects_named_by, signature
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import GrainMethod


def check_factory(contract: GrainContract, factory: object, base: type[GrainBase]) -> None:
    """Raise ConfigError if `factory` constructs grains that lack a method of `contract`, or have a wrong signature."""
    for cls in _classes_of(factory, base):
        _check_names(contract, cls)
        for method in contract.methods.values():
            later = later_form(method, cls)
            function = later or getattr(cls, method.attribute)
            if wrong := _wrong_form(method, function, responds_later=later is not None):
                where = f"{source_of(function)}: {cls.__qualname__}.{function.__name__}"
                raise ConfigError(f"kind {contract.kind!r}: {where} {wrong}")


def later_form(method: GrainMethod, cls: type[GrainBase]) -> Callable[..., object] | None:
    """The `NAME_reenter` variant of a method, which replies later, if `cls` overrides the generated one."""
    name = f"{method.attribute}_reenter"
    for owner in cls.__mro__:
        form: Callable[..., object] | None = vars(owner).get(name)
        if form is not None:
            offered = any(getattr(vars(base).get(name), "__dbgrains_default__", False) for base in cls.__mro__)
            return form if offered and not getattr(form, "__dbgrains_default__", False) else None
    return None


def _check_names(contract: GrainContract, cls: type[GrainBase]) -> None:
    missing = [name for name in contract.methods if getattr(getattr(cls, name), "__isabstractmethod__", False)]
    if not missing:
        return
    own = [name for name in dir(cls) if not name.startswith("_") and name not in dir(cls.__mro__[1])]
    hints = ""
    for name in missing:
        if similar := get_close_matches(name, own, n=1, cutoff=0.8):
            hints += f"; rename {similar[0]} to {name}"
    raise ConfigError(f"kind {contract.kind!r}: {cls.__qualname__} does not implement {', '.join(missing)}{hints}")


def _wrong_form(method: GrainMethod, function: Callable[..., object], *, responds_later: bool) -> str:
    """The reason why `function` cannot be called as `method`; empty if it can."""
    arguments = ["self", *["request"] * method.arguments.required_count]
    callbacks = ["respond", "on_error"] if responds_later else []
    try:
        declared = signature(function)
    except ValueError:  # compiled code
        return ""
    try:
        declared.bind(*arguments, **dict.fromkeys(callbacks))
    except TypeError:
        return f"takes {declared}, but its .proto passes ({', '.join(arguments + callbacks)})"
    plain = inspect.unwrap(function)
    if method.is_stream and inspect.iscoroutinefunction(plain):
        return "returns once, but its .proto declares a stream; write `yield` for each message"
    if not method.is_stream and (inspect.isasyncgenfunction(plain) or inspect.isgeneratorfunction(plain)):
        return "contains `yield`, but its .proto declares a single response; write `return`"
    return ""


def _classes_of(factory: object, base: type[GrainBase]) -> Iterator[type[GrainBase]]:
    """The class that `factory` is, or the implementations that a factory function refers to.

    Classes with subclasses are skipped: the function may refer to them without instantiating them.
    """
    while isinstance(factory, partial):
        factory = factory.func
    if isinstance(factory, type):
        found: list[type] = [factory]
    else:
        function = function_behind(factory) if callable(factory) else None
        objects = [] if function is None else [named for named in objects_named_by(function) if named is not base]
        found = [named for named in objects if isinstance(named, type) and not named.__subclasses__()]
    for cls in found:
        if issubclass(cls, base):
            yield cls
