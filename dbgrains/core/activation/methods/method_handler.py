"""Inspects the methods of a grain class once, so that a call only has to look up the handler for its message.

A test may replace a method at any time, as with `patch.object`. Only a metaclass could observe that, and it would
conflict with those of applications. So each call first checks that the class still has the inspected function.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from dbgrains.actor.process import Headers
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.hooks import awaitable
from dbgrains.core.grains.implementation import later_form
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import ConfigError
from dbgrains.util.can_wait import Handling, handling_of
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod

type Invoke = Callable[[GrainBase, "CallMessage"], Any]
"""Calls a method. Returns a coroutine, a stream's generator, or a function that takes the callbacks for the reply."""

type Around = Callable[[Any, Headers], AbstractContextManager[object] | None]
"""`around(context, headers)` returns a context manager to run the method in, or None if it needs none. Filter the
headers with `passed_on` before giving them to other calls, which would otherwise inherit the idempotency key.

`context` is a `TypedCell`. Applications annotate it as `GrainContext`, which this layer cannot import.
"""


class MethodHandler:
    """Calls one method of one grain class. Everything that a call needs to know about the method is precomputed."""

    function: object
    """The method as it was inspected. `watch` sets this and the next two attributes."""
    look_up: Callable[[], object]
    """Returns the method that the class has now."""
    rebind: Callable[[], None]
    """Inspects the method again. Call it if `look_up` no longer returns `function`."""

    def __init__(
        self,
        method: GrainMethod,
        invoke: Invoke,
        *,
        responds_later: bool,
        waits: bool,
        is_cancellable: bool = False,
    ) -> None:
        self.method = method
        self.oneway = method.oneway
        self.bare_results = method.bare_results
        """The result types, such as `int`, that are sent without a wrapping message."""
        self.responds_later = responds_later
        """True if the method replies through `respond` and `on_error` callbacks instead of its return value."""
        self.waits = waits
        """False if the method is known never to suspend."""
        self.is_cancellable = is_cancellable
        replies_with_result = not (method.is_stream or method.oneway or responds_later)
        self.is_simple = method.mode is TurnMode.EXCLUSIVE and replies_with_result
        """True if calls may take the fast path that skips the reentrancy rules."""
        self.shares_commit = False
        """True if queued calls can form a group: see `call_group`."""
        self.is_across = False
        """True for a transaction across grains, which starts like a `@reentrant` method, and then holds its grain."""

        self.invoke = invoke
        """`invoke(grain, call)` calls the method. It raises `InvalidValue` for invalid arguments."""
        self.temporary: tuple[Around, ...] = ()
        """The wrappers that are currently added to `invoke`, for example while an operator measures calls."""
        self.own_invoke = invoke
        """`invoke` without the temporary wrappers, so that they can be removed again."""

    def watch(self, cls: type[GrainBase], rebind: Callable[[], None]) -> None:
        """Record the function that `cls` has now."""
        self.look_up = partial(getattr, cls, self.method.attribute, None)
        if self.look_up() is not self.look_up():  # a descriptor, such as wrapt's, returns a new object each time
            self.look_up = partial(inspect.getattr_static, cls, self.method.attribute, None)
        self.function, self.rebind = self.look_up(), rebind


def handlers_of(methods: Iterable[GrainMethod], cls: type[GrainBase]) -> Mapping[type, MethodHandler]:
    """The handlers of a grain class, by call message class. Raises `ConfigError` if `cls` lacks a method."""
    handlers: dict[type, MethodHandler] = {}
    for method in methods:
        handlers.update(_handlers_of_method(method, cls))
    return handlers


def _handlers_of_method(method: GrainMethod, cls: type[GrainBase]) -> dict[type, MethodHandler]:
    """One handler for each message class of `method`: its arguments may arrive as bytes or as objects."""
    function = getattr(cls, method.attribute, None)
    if not callable(function):
        raise ConfigError(f"{cls.__module__}.{cls.__qualname__} has no method {method.attribute!r}")
    is_cancellable = "cancellable" in getattr(function, "__dbgrains__", ())  # set by `@cancellable`

    # A generated grain may implement `add` as `add_reenter`, which takes `respond` and `on_error` callbacks.
    reenter_function = later_form(method, cls)
    if reenter_function is not None:
        # Invoking it only binds the call's arguments. The actor calls the result with the two callbacks.
        function = partial(partial, reenter_function)
        waits = True
    elif method.is_stream:
        waits = True
    else:
        handling = handling_of(function)
        waits = handling is not Handling.ASYNC_CANNOT_WAIT
        if handling is Handling.PLAIN:  # not an `async def`, but the actor awaits every method
            function = awaitable(function)

    return {
        call_class: MethodHandler(
            method, invoke, responds_later=reenter_function is not None, waits=waits, is_cancellable=is_cancellable
        )
        for call_class, invoke in method.invokers(function)
    }
