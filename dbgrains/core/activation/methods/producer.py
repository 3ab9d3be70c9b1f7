"""Prepare the kinds of a cluster for hosting.

A `GrainKind` only declares a grain class and its options. `prepare_kind` gives it the producer that creates the actor
around each grain. Several clusters may share a kind, so a cluster with interceptors works on a copy.
"""

import inspect
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from functools import partial
from operator import attrgetter
from typing import Final

from dbgrains.actor.middleware import restore_context
from dbgrains.actor.propagation import Propagation, Propagator
from dbgrains.core.activation.idempotency.outside_transaction import add_deduplication
from dbgrains.core.activation.methods.across import enable_across
from dbgrains.core.activation.methods.call_group import enable_group_commit
from dbgrains.core.activation.methods.cancellation import add_cancellation
from dbgrains.core.activation.methods.inline_invoker import InlineGrainActor
from dbgrains.core.activation.methods.interceptor import Interceptor, intercepted, set_invoke
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.activation.methods.method_handler import MethodHandler, handlers_of
from dbgrains.core.activation.methods.saved_changes import add_check_of_saves
from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.equality import extend_dataclass_eq
from dbgrains.core.grains.factory import MakeLater, ResourceStack
from dbgrains.core.grains.hooks import HOOKS
from dbgrains.core.grains.ignored_decorators import check_implementation
from dbgrains.core.grains.kind import ClusterKind, GrainKind
from dbgrains.core.grains.method import GrainMethod
from dbgrains.util.can_wait import Handling, handling_of
lazy from dbgrains.core.activation.typed_cell import TypedCell

_hooks_of: Final = attrgetter(*HOOKS)


def prepare_kind(kind: ClusterKind, interceptors: Sequence[Interceptor]) -> ClusterKind:
    """Return `kind` with the `Props` that create its grains and apply the cluster's interceptors.

    Several clusters may share one kind, but have different interceptors. So those are applied to a copy. Without
    interceptors the result suits every cluster, and `kind` is prepared in place, once.
    """
    if isinstance(kind, GrainKind) and not interceptors:
        if not isinstance(kind.props.producer, GrainProducer):
            kind.props = kind.props.with_producer(GrainProducer(kind, ()))
        return kind
    propagators = [interceptor for interceptor in interceptors if isinstance(interceptor, Propagator)]
    if isinstance(kind, GrainKind):
        props = kind.props.with_producer(GrainProducer(kind, interceptors))
    elif propagators and kind.propagates_context:
        props = kind.props.with_receive_middleware(restore_context(Propagation(propagators)))
    else:
        return kind
    prepared = copy(kind)
    prepared.props = props
    return prepared


class GrainProducer:
    """Creates the grain of an activation and the actor around it. Caches the method handlers of each grain class."""

    def __init__(self, kind: GrainKind, interceptors: Sequence[Interceptor]) -> None:
        self.kind = kind
        self._interceptors = interceptors
        self._handlers: dict[type[GrainBase], tuple[Mapping[type, MethodHandler], bool]] = {}
        self._inspected_hooks: dict[type[GrainBase], object] = {}
        for cls in kind.classes:
            self.handlers_for(cls)

    def __call__(self, context: TypedCell) -> GrainActor:
        made = self.kind.make(context)
        if callable(made):
            return self._produce_later(made)
        handlers, waits = self._handlers.get(type(made)) or self.handlers_for(type(made))
        waits = waits or _hooks_of(type(made)) != self._inspected_hooks[type(made)]  # a test's fake may suspend
        made.context = context
        for participant in made.__dbgrains_participants__:
            participant.created(made)
        return (WaitingGrainActor if waits else InlineGrainActor)(self.kind, made, handlers)

    def _produce_later(self, make: MakeLater) -> GrainActor:
        """The actor for an asynchronous factory. It gets its handlers once the class of the grain is known."""
        handlers: dict[type, MethodHandler] = {}

        async def make_later(resources: ResourceStack) -> GrainBase:
            grain = await make(resources)
            handlers.update(self.handlers_for(type(grain))[0])
            return grain

        return WaitingGrainActor(self.kind, make_later, handlers)

    def handlers_for(self, cls: type[GrainBase]) -> tuple[Mapping[type, MethodHandler], bool]:
        """Return the handlers of `cls` by call message class, and whether any of its turns can suspend."""
        found = self._handlers.get(cls)
        if found is None:
            assert self.kind.contract is not None
            methods = self.kind.contract.methods.values()
            handlers = self._build_handlers(cls, methods)
            for handler in handlers.values():
                handler.watch(cls, partial(self._rebind, cls, handler.method))
            for method in methods:
                check_implementation(cls, method)
            extend_dataclass_eq(cls)
            waits = (
                bool(cls.__dbgrains_participants__)  # loading suspends
                or any(handler.waits for handler in handlers.values())
                or any(
                    handling_of(inspect.unwrap(getattr(cls, hook))) is not Handling.ASYNC_CANNOT_WAIT for hook in HOOKS
                )
            )
            self._inspected_hooks[cls] = _hooks_of(cls)
            found = self._handlers[cls] = handlers, waits
            if cls not in self.kind.classes:
                self.kind.classes.append(cls)
        return found

    def _build_handlers(self, cls: type[GrainBase], methods: Iterable[GrainMethod]) -> Mapping[type, MethodHandler]:
        handlers = handlers_of(methods, cls)
        add_check_of_saves(handlers, cls)
        add_deduplication(handlers, cls)
        add_cancellation(handlers, self.kind.turn_timeout_s)
        handlers = intercepted(handlers, self._interceptors)
        enable_group_commit(handlers, cls, self.kind)
        enable_across(handlers, cls)
        return handlers

    def _rebind(self, cls: type[GrainBase], method: GrainMethod) -> None:
        """Update the handlers of a replaced method. They are mutated, because the active grains share them."""
        handlers, _ = self._handlers[cls]
        for call_class, new in self._build_handlers(cls, [method]).items():
            handler = handlers[call_class]
            handler.waits, handler.shares_commit = new.waits, new.shares_commit
            handler.is_across, handler.is_simple = new.is_across, new.is_simple
            set_invoke(handler, new.invoke)
            handler.watch(cls, handler.rebind)

    def handlers(self) -> list[MethodHandler]:
        """The handlers of all grain classes seen so far."""
        return [handler for handlers, _ in self._handlers.values() for handler in handlers.values()]
