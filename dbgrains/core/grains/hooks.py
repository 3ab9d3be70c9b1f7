"""Validation of lifecycle hooks, when a grain class is defined.

A hook may be a plain `def`; it is wrapped here, so that the activation can await every hook. A method whose name
resembles a hook gets a warning, because it would never be called.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping
from difflib import get_close_matches
from typing import Final

from dbgrains.core.grains.class_errors import reject, warn
from dbgrains.util.can_wait import handling_of
from dbgrains.util.introspection import signature

HOOKS: Final = ("on_started", "on_stopping", "on_stopped", "on_receive")

_ELSEWHERE: Final[Mapping[str, str]] = {
    "on_activate": "on_started",
    "on_deactivate": "on_stopping",
    "on_shutdown": "on_stopping",
    "on_startup": "on_started",
    "on_stop": "on_stopping",
}
"""Hook names of other frameworks that the similarity check would miss."""

_SIMILAR: Final = 0.85
"""The difflib ratio above which a name is taken for a misspelled hook: `on_start` has 0.89, `on_stored` 0.84."""


def read_hooks(cls: type) -> None:
    """Validate the hooks that `cls` itself defines, and make plain ones awaitable. Raises ConfigError."""
    for name, defined in list(vars(cls).items()):
        if name in HOOKS:
            _check_hook(cls, name, defined)
            if inspect.isfunction(defined) and not inspect.iscoroutinefunction(inspect.unwrap(defined)):
                setattr(cls, name, awaitable(defined))
        elif name.startswith("on") and inspect.isfunction(defined) and not _is_declared(cls, name, defined):
            meant = _ELSEWHERE.get(name) or next(iter(get_close_matches(name, HOOKS, n=1, cutoff=_SIMILAR)), None)
            if meant is not None and _fits(meant, defined):
                warn(cls, name, defined, f"dbgrains never calls this method; did you mean `{meant}`?")


def awaitable(function: Callable[..., object]) -> Callable[..., Awaitable[object]]:
    """Wrap `function`, which returns a value or an awaitable, in an `async def`."""

    @functools.wraps(function)
    async def call(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    return call


def any_parameter_names[T](hook: Callable[..., T]) -> Callable[..., T]:
    """Hide the parameters of a hook from type checkers, so that an override may rename them.

    Positional-only parameters would allow that too, but break calls by keyword. `read_hooks` checks their number.
    """
    return hook


def _check_hook(cls: type, name: str, defined: object) -> None:
    if not inspect.isfunction(defined):
        if not callable(defined):
            reject(cls, name, defined, f"this is the name of a hook; expected `async def {name}(self, ...)`")
        return  # compiled functions and mocks have no readable signature
    try:
        handling_of(inspect.unwrap(defined))
    except TypeError as error:
        reject(cls, name, defined, str(error))
    if not _fits(name, defined):
        given, parameters = ("the message", "self, message") if name == "on_receive" else ("no arguments", "self")
        why = (
            f"dbgrains calls this hook with {given}, but it is defined as {signature(defined)}; "
            f"write `async def {name}({parameters})`, and take everything else from `self.context`"
        )
        reject(cls, name, defined, why)


def _fits(hook: str, function: Callable[..., object]) -> bool:
    """True if `function` accepts the arguments of that hook."""
    arguments = ("self", "message") if hook == "on_receive" else ("self",)
    try:
        signature(function).bind(*arguments)
    except TypeError:
        return False
    return True


def _is_declared(cls: type, name: str, defined: object) -> bool:
    """True if a .proto file or a base class declares the method, so that its name is intentional."""
    return getattr(defined, "__isabstractmethod__", False) or any(name in vars(base) for base in cls.__mro__[1:])
