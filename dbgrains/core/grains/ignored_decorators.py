"""Rejects method decorators that have no effect where they are written."""

import inspect
from collections.abc import Container
from types import FunctionType
from typing import Final

from dbgrains.core.grains.class_errors import reject
from dbgrains.core.grains.hooks import HOOKS
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import get_logger
from dbgrains.serialization.references import is_grain_class
lazy from dbgrains.core.grains.method import GrainMethod

_IN_CONTRACT: Final = frozenset({"idempotent", "oneway", "readonly", "reentrant", "workflow"})
"""The decorators on which callers and hosts must agree."""

_SCHEDULING: Final = frozenset({"cancellable", "oneway", "readonly", "reentrant"})
"""The decorators that act only when a call arrives through the mailbox."""

_WITHOUT_TRANSACTION: Final = frozenset({"readonly", "reentrant"})
"""The decorators that also exempt a method from `transactional=True`."""

_REPEAT_IT: Final = "declare it on both the interface (or in the .proto file) and the implementation, or on neither"

log = get_logger(__name__)


def decorators_of(method: object) -> frozenset[str]:
    """The names of dbgrains' decorators on a method."""
    return getattr(method, "__dbgrains__", frozenset())


def reject_class(decorator: str, decorated: object) -> None:
    """Raise ConfigError if a method decorator is applied to a class."""
    if isinstance(decorated, type):
        raise ConfigError(f"{decorated.__qualname__}: @{decorator} has no effect on a class; decorate each method")


def check_class_body(cls: type, *, is_transactional: bool, same_kind: Container[type] = ()) -> None:
    """Check the methods that a new grain class defines. `same_kind` has the base classes that share its kind."""
    methods = {
        name: defined
        for name, defined in vars(cls).items()
        if type(defined) is FunctionType or hasattr(type(defined), "__dbgrains__")  # a method or a workflow
    }
    public = {name: defined for name, defined in methods.items() if not name.startswith("_") and name not in HOOKS}
    # A hook or a private method may be public under another name, and its decorators then apply to those calls.
    called = {inspect.unwrap(defined) for defined in public.values()}
    for name, defined in methods.items():
        decorators = decorators_of(defined)
        if name in public and "workflow" in decorators and len(decorators) > 1:
            advice = "a workflow runs outside its grain; decorate the methods that it calls instead"
            _reject_any(cls, name, decorators - {"workflow", "internal"}, advice)
        elif name in public:
            _compare_with_interface(cls, name, same_kind)
        elif inspect.unwrap(defined) in called:
            continue
        elif name in HOOKS:
            advice = "a hook always holds the mailbox; move the work to a method, which `self.timers` can call"
            exempting = decorators & _WITHOUT_TRANSACTION if is_transactional and name == "on_receive" else frozenset()
            _reject_any(cls, name, (decorators & _SCHEDULING) - exempting, advice)
            _warn_of_each(cls, name, exempting, f"it only exempts the hook from the transaction, because {advice}")
        else:
            advice = "a private method runs in its caller's turn; decorate the public method instead"
            _reject_any(cls, name, decorators & _SCHEDULING, advice)


def check_implementation(cls: type, method: GrainMethod) -> None:
    """Check a class that is hosted under the contract of a base class or a .proto file."""
    is_applied = {
        "idempotent": method.repeatable,
        "oneway": method.oneway,
        "readonly": method.mode is TurnMode.SHARED,
        "reentrant": method.mode is TurnMode.FREE,
    }
    ignored = frozenset(
        decorator for decorator in decorators_of(getattr(cls, method.attribute)) if not is_applied.get(decorator, True)
    )
    _reject_any(cls, method.attribute, ignored, _REPEAT_IT)


def is_abstract(method: object) -> bool:
    """True for an abstract method or workflow, whichever decorator comes first."""
    return any(
        getattr(candidate, "__isabstractmethod__", False) for candidate in (method, getattr(method, "_function", None))
    )


def _compare_with_interface(cls: type, name: str, same_kind: Container[type]) -> None:
    owner = next((base for base in cls.__mro__[1:] if name in vars(base)), None)
    if owner is None or not (is_grain_class(owner) and is_abstract(vars(owner)[name])):
        return
    differing = (decorators_of(vars(cls)[name]) ^ decorators_of(vars(owner)[name])) & _IN_CONTRACT
    if owner not in same_kind:  # the base class may only share code, and have no callers
        _warn_of_each(cls, name, differing, _REPEAT_IT)
    elif differing:
        why = f"it differs from its interface {owner.__qualname__} in @{min(differing)}; {_REPEAT_IT}"
        reject(cls, name, vars(cls)[name], why)


def _reject_any(cls: type, name: str, ignored: frozenset[str], advice: str) -> None:
    if ignored:
        reject(cls, name, inspect.getattr_static(cls, name), f"@{min(ignored)} has no effect here: {advice}")


def _warn_of_each(cls: type, name: str, ignored: frozenset[str], advice: str) -> None:
    place = f"{cls.__module__}.{cls.__qualname__}.{name}"
    for decorator in sorted(ignored):
        log.warning("decorator is ignored", decorator=f"@{decorator}", on=place, help=advice)
