"""Warnings about method decorators that have no effect where they are written.

Applying such a decorator would start to interleave programs that are correct without it, and an error would stop them.
"""

from __future__ import annotations

from functools import lru_cache
from types import FunctionType
from typing import TYPE_CHECKING, Final

from dbgrains.core.grains.hooks import HOOKS
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.logger import get_logger
from dbgrains.serialization.references import is_grain_class

if TYPE_CHECKING:
    from dbgrains.core.grains.method import GrainMethod

_IN_CONTRACT: Final = frozenset({"idempotent", "oneway", "readonly", "reentrant", "workflow"})
"""The decorators on which callers and hosts must agree."""

_SCHEDULING: Final = frozenset({"cancellable", "oneway", "readonly", "reentrant"})
"""The decorators that act only when a call arrives through the mailbox."""

_REPEAT_IT: Final = "declare it on both the interface (or in the .proto file) and the implementation"

log = get_logger(__name__)


def decorators_of(method: object) -> frozenset[str]:
    """The names of dbgrains' decorators on a method."""
    return getattr(method, "__dbgrains__", frozenset())


@lru_cache(maxsize=1024)
def warn_of_ignored(decorator: str, cls: type, attribute: str, advice: str) -> None:
    """Cached, so that each place is logged once."""
    place = f"{cls.__module__}.{cls.__qualname__}.{attribute}"
    log.warning("decorator is ignored", decorator=f"@{decorator}", on=place, help=advice)


def check_class_body(cls: type) -> None:
    """Check the methods that a new grain class defines."""
    public = {id(defined) for name, defined in vars(cls).items() if not name.startswith("_")}
    for name, defined in vars(cls).items():
        if not (type(defined) is FunctionType or hasattr(type(defined), "__dbgrains__")):  # a method or a workflow
            continue
        decorators = decorators_of(defined)
        if name in HOOKS:
            ignored = decorators & _SCHEDULING
            advice = "a hook always holds the mailbox; move the work to a method, which `self.timers` can call"
        elif id(defined) not in public:
            ignored = decorators & _SCHEDULING
            advice = "a private method runs in its caller's turn; decorate the public method"
        elif "workflow" in decorators and len(decorators) > 1:
            ignored = decorators - {"workflow", "internal"}
            advice = "a workflow runs outside its grain; decorate the methods that it calls"
        else:
            ignored, advice = _differences_from_interface(cls, name), _REPEAT_IT
        for decorator in sorted(ignored):
            warn_of_ignored(decorator, cls, name, advice)


def check_implementation(cls: type, method: GrainMethod) -> None:
    """Check a class that is hosted under the contract of a base class or a .proto file."""
    is_applied = {
        "idempotent": method.repeatable,
        "oneway": method.oneway,
        "readonly": method.mode is TurnMode.SHARED,
        "reentrant": method.mode is TurnMode.FREE,
    }
    for decorator in sorted(decorators_of(getattr(cls, method.attribute))):
        if not is_applied.get(decorator, True):
            warn_of_ignored(decorator, cls, method.attribute, _REPEAT_IT)


def is_abstract(method: object) -> bool:
    """True for an abstract method or workflow, whichever decorator comes first."""
    return any(getattr(one, "__isabstractmethod__", False) for one in (method, getattr(method, "_function", None)))


def _differences_from_interface(cls: type, name: str) -> frozenset[str]:
    owner = next((base for base in cls.__mro__[1:] if name in vars(base)), None)
    if owner is None or not (is_grain_class(owner) and is_abstract(vars(owner)[name])):
        return frozenset()
    return (decorators_of(vars(cls)[name]) ^ decorators_of(vars(owner)[name])) & _IN_CONTRACT
