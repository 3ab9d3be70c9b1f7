"""StepFunction: what the callable of a `workflow.step` returns, and where it must run."""

import asyncio
import concurrent.futures
import inspect
import os
import typing
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple, TypeVar
from uuid import UUID
from weakref import WeakKeyDictionary

from dbgrains.concurrency.daemon_threads import DaemonThreads
from dbgrains.core.grains.reference import GrainReference
from dbgrains.errors import ConfigError
from dbgrains.extensions.django.hooks import run_and_close
from dbgrains.util.introspection import annotations_of, resolve, signature

RESULT_BYTES_MAX: Final = 1_000_000
"""Largest result of a step. All results are loaded when the grain is activated."""

SCALARS: Final = {cls.__name__.encode(): cls for cls in (UUID, Decimal, date, datetime, time, timedelta)}
"""Results that need no annotation, because their type is recorded."""

VIRTUAL_TIME_WAIT_S: Final = 5.0
"""The real time for which a simulation stops for a synchronous step. A slower one may be waiting for the simulation."""

THREADS_MAX: Final = 64
"""Synchronous steps that run concurrently in one process. Further ones wait."""


class _Traits(NamedTuple):
    name: str
    """Without module and class: moving a function does not make it another one."""
    result_type: Any
    needs_thread: bool
    parameters: inspect.Signature | None = None
    """None unless the function's own `def` determines which arguments it takes."""
    checked_counts: set[int] | None = None
    """The numbers of positional arguments that `parameters` has accepted without any keywords."""


_TRAITS: Final = WeakKeyDictionary[FunctionType, _Traits]()
"""The keys are weak, because a closure holds the data of the call that made it."""


class StepFunction:
    def __init__(self, call: partial[object], what: str) -> None:
        """`call` has the function with its arguments. `what` names the step in errors."""
        self._call = call
        function: Any = call
        while isinstance(function, partial):
            function = function.func
        self._function = function
        self._owner = getattr(function, "__self__", None)
        plain = function.__func__ if type(function) is MethodType else function
        if isinstance(self._owner, GrainReference):
            traits = _traits_of(function, what)._replace(needs_thread=False)
        elif type(plain) is FunctionType:
            traits = _TRAITS.get(plain) or _TRAITS.setdefault(
                plain, _traits_of(function, what)._replace(parameters=_parameters_of(plain), checked_counts=set())
            )
        else:
            traits = _traits_of(function, what)
        self.name, self.result_type, self.needs_thread, self._parameters, self._checked_counts = traits

    def check_arguments(self, what: str) -> None:
        """Raise ConfigError if the function cannot take them. In an attempt, that would look like a transient error."""
        call = self._call
        if self._parameters is not None and call.func is self._function:
            owner = (self._owner,) if type(self._function) is MethodType else ()
            count, checked = len(owner + call.args), None if call.keywords else self._checked_counts
            if checked is not None and count in checked:
                return
            try:
                self._parameters.bind(*owner, *call.args, **call.keywords)
            except TypeError as error:
                raise self.wrong_arguments(what, error) from None
            if checked is not None:
                checked.add(count)

    def is_refusal_of_arguments(self, error: Exception) -> bool:
        """True if Python has refused to call the function behind a decorator, which `check_arguments` cannot know."""
        name = getattr(inspect.unwrap(self._function), "__qualname__", None)
        is_decorated = hasattr(self._function, "__wrapped__")
        return is_decorated and type(error) is TypeError and str(error).startswith(f"{name}() ")

    def wrong_arguments(self, what: str, error: Exception) -> ConfigError:
        return ConfigError(f"{what} cannot call {self.name}: {error}. Fix its arguments")

    async def run(self) -> Any:
        result = await self.call()
        return await result if inspect.isawaitable(result) else result

    async def call(self) -> Any:
        """Call the function, but do not await what it returns."""
        if self.needs_thread:
            call = partial(copy_context().run, lambda: run_and_close(self._call))
            result = _thread_pool(os.getpid()).submit(call)
            if getattr(asyncio.get_running_loop(), "_has_virtual_time", False):
                # Otherwise virtual time would race with the thread, and a seed would not determine a simulation.
                concurrent.futures.wait([result], VIRTUAL_TIME_WAIT_S)
            return await asyncio.wrap_future(result)
        return self._call()


@cache
def _thread_pool(pid: int) -> DaemonThreads:
    """One pool per process, since threads do not survive a fork. Steps must not starve the loop's default executor.

    A step that outlasts the shutdown must end with the process, because another member is about to repeat it.
    """
    return DaemonThreads(THREADS_MAX, name="dbgrains step")


def _traits_of(function: Callable[..., object], what: str) -> _Traits:
    declared = _declaration_of(function)
    result_type = _return_annotation(declared, what)
    is_async = any(map(inspect.iscoroutinefunction, (function, declared, inspect.unwrap(declared))))
    origin = typing.get_origin(result_type) or result_type
    if not inspect.iscoroutinefunction(declared) and isinstance(origin, type) and issubclass(origin, Awaitable):
        # A plain function that returns `Awaitable[T]` or `Coroutine[..., T]`: the step's result is the `T`.
        type_arguments = typing.get_args(result_type)
        result_type = type_arguments[-1] if type_arguments else Any
        is_async = True
    name = getattr(declared, "__name__", None) or type(function).__name__
    return _Traits(name, Any if isinstance(result_type, TypeVar) else result_type, needs_thread=not is_async)


def _parameters_of(function: FunctionType) -> inspect.Signature | None:
    """A decorator may supply arguments itself, so the signature of the function that it wraps does not apply."""
    return None if hasattr(function, "__wrapped__") or hasattr(function, "__signature__") else signature(function)


def _declaration_of(function: Callable[..., object]) -> Callable[..., object]:
    """The function that has the annotations. For a method of a grain reference, that is the method of the class."""
    if isinstance(owner := getattr(function, "__self__", None), GrainReference):
        return getattr(owner.__class__, function.__name__, function)
    if hasattr(function, "__name__") or inspect.iscoroutinefunction(function):
        return function
    return getattr(type(function), "__call__", function)  # noqa: B004  the method itself is needed


def _return_annotation(function: Callable[..., object], what: str) -> object:
    if isinstance(function, type):
        return function
    try:
        return resolve(annotations_of(function).get("return", Any), inspect.unwrap(function))
    except TypeError, AttributeError:  # a mock, or a callable that is written in C
        return Any
    except NameError as error:
        raise ConfigError(
            f"{what}: cannot resolve the result type of {function.__qualname__}: {error}. Import that name at module "
            "level, outside `if TYPE_CHECKING:`"
        ) from error
