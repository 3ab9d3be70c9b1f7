"""Refuses a class or a state store with which a transaction across grains would not be atomic."""

import inspect

from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.core.grains.class_errors import reject
from dbgrains.core.grains.hooks import HOOKS
from dbgrains.core.grains.ignored_decorators import decorators_of
from dbgrains.core.grains.method import ACROSS, GROUP_COMMIT
from dbgrains.errors import ConfigError
from dbgrains.interfaces.several_writes import why_not_several
from dbgrains.state.store_selection import declared_state_store
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.state.loader import attach_loader  # `dbgrains call` needs no state


def check_across(cls: type) -> None:
    """Raise ConfigError if a new grain class has `across=True` on a method that cannot have it, or drops it."""
    for name in _methods_across(cls):
        attach_loader(cls)  # a class without state still commits its idempotency keys and jobs
        method = inspect.getattr_static(cls, name)
        if not hasattr(method, ACROSS):
            reason = (
                "it overrides a transaction across grains, and without that mode its calls would not roll back. Add "
                "@transaction(across=True)"
            )
            reject(cls, name, method, reason)
        if name in HOOKS:
            reject(cls, name, method, "a hook cannot have across=True; move its code to a method, and start a job")
        if hasattr(method, GROUP_COMMIT):
            reject(cls, name, method, "a transaction across grains cannot share a write; remove @group_commit")
        if unsuitable := decorators_of(method) & {"oneway", "readonly", "reentrant"}:
            reject(
                cls, name, method, f"a transaction across grains cannot be @{min(unsuitable)}; remove that decorator"
            )


def _methods_across(cls: type) -> list[str]:
    defined = ((name, member) for base in cls.__mro__ for name, member in vars(base).items())
    return sorted({name for name, member in defined if inspect.isfunction(member) and hasattr(member, ACROSS)})


def check_store(store: object, what: str) -> None:
    if reason := why_not_several(store):
        raise ConfigError(f"{what}: across=True needs a state store that writes several grains at once, but {reason}")


class StoreCheck(NodePlugin):
    """Checks the store for the hosted kinds, once it is connected: only then is the number of its shards known."""

    def __init__(self, node: Node) -> None:
        self._cluster = node.cluster

    def start(self, dispatcher: Dispatcher) -> None:
        for kind in () if self._cluster.is_client else self._cluster.kinds.values():
            if (cls := kind.class_with_states) is not None and (names := _methods_across(cls)):
                check_store(declared_state_store(self._cluster), f"{cls.__qualname__}.{names[0]}")
