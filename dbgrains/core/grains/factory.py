"""Construction of grain objects: by their class, by a factory function, or with dependency injection. Start with
`maker`.

A factory takes `(context, identity)`, `(context)` or no arguments. It returns the grain, an awaitable, or a context
manager that is exited when the grain is deactivated. A dependency provider may return the same three things. Grains
that need none of this are constructed synchronously.
"""

import inspect
import types
import typing
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import lru_cache
from typing import Final, Protocol, cast

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.config import described
from dbgrains.core.grains.context import ActivationContext, GrainBase
from dbgrains.core.grains.contract import WorkflowDeclaration
from dbgrains.errors import ConfigError
from dbgrains.model.identity import ClusterIdentity
from dbgrains.util.introspection import signature, type_hints


class ResourceStack(Protocol):
    """Enters context managers, and exits them when the grain is deactivated."""

    def enter_context(self, manager: AbstractContextManager[object], /) -> object: ...

    async def enter_in_own_task(self, manager: AbstractAsyncContextManager[object]) -> object: ...


type MakeLater = Callable[[ResourceStack], Awaitable[GrainBase]]
"""Constructs a grain asynchronously, and enters its context managers on the given stack."""

type Make = Callable[[ActivationContext], GrainBase | MakeLater]

_EMPTY: Final = inspect.Parameter.empty

_USE_PARAMETER_DEFAULT: Final = sentinel("_USE_PARAMETER_DEFAULT")
"""The provider has no value, so the parameter's default applies."""


def maker(kind: str, factory: Callable[..., object], base: type[GrainBase], provider: object) -> Make:
    """Return the function that constructs the grain of an activation. Raises ConfigError if that could never work.

    `factory` is the user's class or function, and must return instances of `base`.
    """
    if not callable(factory):
        raise ConfigError(f"kind {kind!r}: got {factory!r:.80} as its factory; expected a class or a function")
    if isinstance(factory, type):
        if not issubclass(factory, base):
            raise ConfigError(f"kind {kind!r}: {factory.__qualname__} is not a {base.__qualname__}; make it a subclass")
        if missing := sorted(getattr(factory, "__abstractmethods__", ())):
            raise ConfigError(f"kind {kind!r}: {factory.__qualname__} does not implement {', '.join(missing)}")
        return _maker_by_class(kind, factory, provider)
    if provider is not None:
        raise ConfigError(f"kind {kind!r}: a provider fills the constructor of a class, and this factory is a function")
    return _maker_by_function(kind, factory, base)


def _maker_by_function(kind: str, factory: Callable[..., object], base: type[GrainBase]) -> Make:
    count = _argument_count(kind, factory)

    def make(context: ActivationContext) -> GrainBase | MakeLater:
        grain = factory(*(context, context.cluster_identity)[:count])
        if isinstance(grain, GrainBase):
            return _checked(kind, grain, base)

        async def make_later(resources: ResourceStack) -> GrainBase:
            return _checked(kind, await _resolve(grain, base, resources), base)

        return make_later

    return make


def _maker_by_class(kind: str, cls: type[GrainBase], provider: object) -> Make:
    parameters = _parameters(kind, cls, provider)
    get = None if provider is None else _provider_function(kind, provider)
    sources = {name: parameter.source for name, parameter in parameters.items() if parameter.source is not None}
    new = typing.cast("Callable[..., GrainBase]", cls)
    if not parameters:
        return lambda _: new()
    if sources.keys() == parameters.keys() == {"context"}:
        return lambda context: new(context=context)
    if len(sources) == len(parameters):  # the common case: all values come from the context
        return lambda context: new(**{name: source(context) for name, source in sources.items()})

    def make(context: ActivationContext) -> GrainBase | MakeLater:
        values = {name: source(context, get) for name, source in parameters.items()}
        ready = {name: value for name, value in values.items() if value is not _USE_PARAMETER_DEFAULT}
        if all(parameters[name].is_ready(value) for name, value in ready.items()):
            return new(**ready)

        async def make_later(resources: ResourceStack) -> GrainBase:
            for name, value in ready.items():
                if not parameters[name].is_ready(value):
                    ready[name] = await _resolve(value, parameters[name].expected, resources)
            return new(**ready)

        return make_later

    return make


class _ConstructorParameter:
    """A constructor parameter, and the source of its value."""

    __slots__ = ("annotation", "cls", "expected", "has_default", "name", "source")

    def __init__(self, cls: type, name: str, annotation: object, *, has_default: bool) -> None:
        self.cls = cls
        self.name = name
        self.annotation = annotation
        self.has_default = has_default
        self.expected = _checkable_type(annotation)
        self.source: Callable[[ActivationContext], object] | None = None
        """Reads the value from the context; None if the provider supplies it."""
        if annotation is ClusterIdentity:
            self.source = lambda context: context.cluster_identity
        elif name == "context" or _is_context(annotation):
            self.source = lambda context: context
        elif name == "identity" and annotation is str:
            self.source = lambda context: context.identity

    def __call__(self, context: ActivationContext, get: Callable[[object], object] | None) -> object:
        if self.source is not None:
            return self.source(context)
        assert get is not None
        try:
            value = get(self.annotation)
        except LookupError:
            if self.has_default:
                return _USE_PARAMETER_DEFAULT
            raise
        if value is None and not self.has_default and self.expected is not type(None):
            raise LookupError(f"the provider has no {self.annotation!r} for {self.cls.__qualname__}({self.name}=)")
        return _USE_PARAMETER_DEFAULT if value is None else value

    def is_ready(self, value: object) -> bool:
        """True if `value` can be passed without awaiting or entering it."""
        if self.source is not None:
            return True
        if self.expected is not object:
            return isinstance(value, self.expected) or not _must_be_resolved(value)
        return not _must_be_resolved(value)


def _checkable_type(annotation: object) -> type:
    """The class that `isinstance` can check in place of `annotation`. `object` means unknown.

    A protocol is checked by its members. If it counted as unknown, a shared client that is also a context manager
    would be closed when the first grain is deactivated.
    """
    if not isinstance(annotation, type):
        return object
    try:
        isinstance(None, annotation)
    except TypeError:  # Any, a TypedDict, or a protocol without @runtime_checkable
        if not typing.is_protocol(annotation):
            return object
        return typing.runtime_checkable(types.new_class(annotation.__name__, (annotation, Protocol)))
    return annotation


def _is_context(annotation: object) -> bool:
    return annotation is Context or (
        isinstance(annotation, type) and not {ActivationContext, ActorCell}.isdisjoint(annotation.__mro__)
    )


def _parameters(kind: str, cls: type[GrainBase], provider: object) -> dict[str, _ConstructorParameter]:
    declared = list(signature(cls).parameters.values())
    try:
        hints = type_hints(cls.__init__, {"GrainContext": ActivationContext}, include_extras=False)
    except NameError as error:
        hints = {}
        unknown: Exception | None = error
    else:
        unknown = None
    found: dict[str, _ConstructorParameter] = {}
    for parameter in declared:
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
            continue
        has_default = parameter.default is not _EMPTY
        name = parameter.name
        expected = _ConstructorParameter(cls, name, hints.get(name, parameter.annotation), has_default=has_default)
        if expected.source is None and provider is None:
            if has_default:
                continue
            raise ConfigError(
                f"kind {kind!r}: {cls.__qualname__} needs {name!r}, and there is no provider. Pass provider=, or a "
                f"factory: lambda context, identity: {cls.__qualname__}(...)"
            )
        if expected.source is None and (unknown is not None or expected.annotation is _EMPTY):
            why = f"its annotation cannot be read ({unknown})" if unknown is not None else "it has no annotation"
            raise ConfigError(f"kind {kind!r}: {cls.__qualname__}({name}=) cannot be provided: {why}")
        found[name] = expected
    return found


def _provider_function(kind: str, provider: object) -> Callable[[object], object]:
    if isinstance(provider, type):
        declared_get = inspect.getattr_static(provider, "get", None)
        needs_instance = not isinstance(declared_get, classmethod | staticmethod | None)
        if needs_instance:
            raise ConfigError(f"kind {kind!r}: got {described(provider)} as its provider; expected an instance of it")
    get = getattr(provider, "get", provider)
    if not callable(get):
        raise ConfigError(f"kind {kind!r}: got {provider!r:.80} as its provider; expected get(type), or a function")
    return get


def _argument_count(kind: str, factory: Callable[..., object]) -> int:
    """The number of leading arguments of `(context, identity)` that a factory is called with."""
    try:
        parameters = list(signature(factory).parameters.values())
    except TypeError, ValueError:  # compiled code without a signature
        return 2
    if any(p.kind is p.KEYWORD_ONLY and p.default is _EMPTY for p in parameters):
        raise ConfigError(f"kind {kind!r}: its factory is called with (context, identity), both by position")
    if any(p.kind is p.VAR_POSITIONAL for p in parameters):
        return 2
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    required = sum(p.default is _EMPTY for p in positional)
    if required > 2:
        raise ConfigError(
            f"kind {kind!r}: its factory needs {required} arguments; it is called with (context, identity), (context) "
            "or nothing"
        )
    if not required:  # as in `lambda db=db: Cart(db)`, whose defaults must not be replaced
        return 0
    return min(len(positional), 2)


def _must_be_resolved(value: object) -> bool:
    return inspect.isawaitable(value) or isinstance(value, AbstractAsyncContextManager | AbstractContextManager)


async def _resolve(value: object, expected: type, resources: ResourceStack) -> object:
    """Await `value`, and then enter it, but only until it has the `expected` type. `object` means unknown."""
    if isinstance(value, expected) and expected is not object:
        return value
    if inspect.isawaitable(value):
        value = await value
    if expected is not object and isinstance(value, expected):
        return value
    if isinstance(value, AbstractAsyncContextManager):
        return await resources.enter_in_own_task(value)
    if isinstance(value, AbstractContextManager):
        return resources.enter_context(value)
    return value


def _checked(kind: str, grain: object, base: type[GrainBase]) -> GrainBase:
    if not isinstance(grain, base):
        raise TypeError(
            f"kind {kind!r}: its factory returned {type(grain).__qualname__}; expected a {base.__qualname__}"
        )
    made: type = type(grain)
    if made is not base:
        _check_workflows(kind, made, cast("type", base))
    return grain


@lru_cache(maxsize=1024)
def _check_workflows(kind: str, made: type, base: type) -> None:
    """A run needs no instance, so it would run the workflow of `base` without ever seeing the factory's class."""
    for name in dir(base):
        declared = inspect.getattr_static(base, name, None)
        if isinstance(declared, WorkflowDeclaration) and inspect.getattr_static(made, name) is not declared:
            raise ConfigError(
                f"kind {kind!r}: its factory returned a {made.__qualname__}, whose workflow {name} would never run. "
                f"Register that class instead of {base.__qualname__}, or override a private method that a step calls"
            )
