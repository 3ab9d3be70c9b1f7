"""The attribute `timers` of a grain. Applications used that name first, and their use takes precedence."""

from __future__ import annotations

import inspect
from dataclasses import MISSING
from functools import lru_cache
from types import FunctionType
from typing import Self, overload

from dbgrains.core.activation.grain_timers import GrainTimers
from dbgrains.core.grains.context import GrainBase
from dbgrains.util.introspection import annotations_of, assigns_to_self


class TimersAttribute:
    """Like a read-only property, but absent from a class that declares or assigns its own `timers`."""

    @overload
    def __get__(self, grain: None, owner: type) -> Self: ...

    @overload
    def __get__(self, grain: GrainBase, owner: type) -> GrainTimers: ...

    def __get__(self, grain: GrainBase | None, owner: type) -> object:
        if grain is None:
            return MISSING if "timers" in annotations_of(owner) else self  # a dataclass must not see a default
        if _assigns_timers(owner):  # perhaps after `if not hasattr(self, "timers")`
            raise AttributeError(
                f"{owner.__name__!r} object has no attribute 'timers' yet. Its class assigns that name, which hides "
                "the timers of dbgrains",
                name="timers",
                obj=grain,
            )
        return GrainTimers(grain)


def restore_timers_of_mixin(cls: type) -> None:
    """Copy a mixin's `timers` into `cls`, if `Grain` precedes the mixin and would hide it."""
    first, *later = (vars(owner)["timers"] for owner in cls.__mro__ if "timers" in vars(owner))
    if later and type(first) is TimersAttribute:
        cls.timers = later[0]  # type: ignore[attr-defined]


@lru_cache(maxsize=1024)
def _assigns_timers(cls: type) -> bool:
    """True if a method assigns `self.timers`."""
    methods = (inspect.unwrap(one) for base in cls.__mro__ for one in vars(base).values() if type(one) is FunctionType)
    return any(inspect.isfunction(method) and assigns_to_self(method, "timers") for method in methods)
