"""The public `Grain` and `GrainContext`: the core's grain classes, plus reminders, the outbox, topics and deletion."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Protocol, Self, TypeVar, overload

from dbgrains.activation import activation
from dbgrains.actor.process import Headers
from dbgrains.api.topics import TopicRequests
from dbgrains.errors import ConfigError
from dbgrains.grains.context import ActivationContext, GrainBase, TypedGrain
from dbgrains.grains.contract import ContractReader, GrainContract
from dbgrains.grains.kind import ClusterKind, GrainKind
from dbgrains.messaging.grain_client import GrainRequests
from dbgrains.serialization.references import reference_in_model
from dbgrains.state import forgetting

if TYPE_CHECKING:
    from dbgrains.interfaces.plugins import PubSub
    from dbgrains.interfaces.state_index import FindGrains, FoundGrains
    from dbgrains.reminders.grain_outbox import GrainOutbox
    from dbgrains.reminders.grain_reminders import GrainReminders

T = TypeVar("T")


class GrainCluster(GrainRequests, TopicRequests):
    """`context.cluster`: the part of `Cluster` that a grain uses to call grains, search for them, and use topics.

    Every operation raises `FencedError` while the activation has no valid lease.
    """

    __slots__ = ()

    @property
    def pubsub(self) -> PubSub:
        pubsub: PubSub = self._cell.system.cluster.pubsub
        return pubsub

    async def find_entries(self, search: FindGrains) -> FoundGrains:
        self._cell.check_gate()
        found: FoundGrains = await self._cell.system.cluster.find_entries(search)
        return found

    async def _forget_inactive(self, cls: type | None, headers: Headers | None, *, if_unused: bool) -> None:
        await forgetting.forget_inactive(self._cell, cls, headers, if_unused=if_unused)

    def own_outbox(self) -> object:
        return self._cell.system.cluster.reminders.outbox_of(self._cell)

    async def _changed(self, topic: str, subscriber: object, *, is_subscribed: bool) -> None:
        """Record the grain's own subscriptions with its state, so that `forget` can remove them."""
        identity = self._cell.cluster_identity
        grain = getattr(self._cell.actor, "grain", None)
        loader = getattr(grain, "__dbgrains_states__", None)
        if loader is not None and identity in (subscriber, getattr(subscriber, "cluster_identity", None)):
            await loader.note_topic(grain, topic, is_subscribed=is_subscribed)


class GrainContext(ActivationContext, Protocol):
    """A grain's view of its own activation: `self.context`. It also has everything in the actor `Context`."""

    @property
    def cluster(self) -> GrainCluster:
        """The cluster, for calls, searches and topics on behalf of this activation."""

    @property
    def outbox(self) -> GrainOutbox:
        """The same as `self.outbox`, for a grain class that uses that name for something else."""


if TYPE_CHECKING:

    class GrainCell(activation.GrainCell):
        """The context of an actor that runs as a `ClusterKind`. It implements `GrainContext`.

        Members that are not in `GrainContext` are internal.
        """

        @property
        def cluster(self) -> GrainCluster: ...

        @property
        def outbox(self) -> GrainOutbox: ...

else:
    GrainCell = activation.GrainCell


class _FromContext(Generic[T]):
    """Like a read-only property, except that an instance attribute of the same name takes precedence.

    Grains written before `reminders` and `outbox` existed may have such attributes.
    """

    def __init__(self, get: Callable[[GrainContext], T]) -> None:
        self._get = get

    @overload
    def __get__(self, grain: None, owner: type) -> Self: ...

    @overload
    def __get__(self, grain: StandardGrain, owner: type) -> T: ...

    def __get__(self, grain: StandardGrain | None, owner: type) -> Self | T:
        return self if grain is None else self._get(grain.context)


def _reminders_of(context: GrainContext) -> GrainReminders:
    reminders: GrainReminders = context.system.cluster.reminders.of(context)
    return reminders


def _outbox_of(context: GrainContext) -> GrainOutbox:
    return context.outbox


class StandardGrain(GrainBase):
    """The members that `Grain` and the classes generated from a .proto file have in common."""

    context: GrainContext  # pyright: ignore[reportIncompatibleVariableOverride]
    """This activation's identity, fencing token, timers and cluster.

    It is set before `on_started`. To use it in `__init__`, pass a `context` parameter on to `super().__init__`.
    """

    reminders = _FromContext(_reminders_of)
    """Persistent timers, which call this grain even after a crash. Needs the `Reminders` extension or `redis=`."""

    outbox = _FromContext(_outbox_of)
    """The transactional outbox: calls from this grain that are persisted, then retried until they succeed."""

    async def forget(self) -> None:
        """Delete everything that is stored for this grain, and deactivate it after the current method.

        The subscriptions that the grain made itself are removed first. Then its state, reminders and outbox calls are
        deleted atomically. `on_stopping` is skipped, and the next call finds a new grain.

        In a transaction, `forget` must be the last change. Outbox calls that the transaction added earlier are still
        made, as are calls that are already due.
        """
        await forgetting.forget(self)

    __dbgrains_forget__ = forget


class Grain(StandardGrain, TypedGrain):
    """Base of typed grains. `class Cart(Grain, kind="cart")` sets the kind; default: the name in snake case."""

    __reader: ClassVar[ContractReader]
    __dbgrains_grain__ = True

    def __init__(self, context: GrainContext | None = None) -> None:
        """A subclass may take any parameters: see `kind`."""
        if context is not None:
            super().__init__(context)

    def __init_subclass__(cls, *, kind: str | None = None, **options: Any) -> None:
        super().__init_subclass__(**options)
        frame = sys._getframe(1)
        cls.__reader = ContractReader(cls, (Grain, StandardGrain, TypedGrain, GrainBase), kind, frame.f_locals)

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        """Let fields of pydantic models hold references to grains of this class."""
        return reference_in_model(cls)

    @classmethod
    def contract(cls) -> GrainContract:
        """The contract of the class. ConfigError when an annotation is unknown, or its values cannot be encoded."""
        if cls is Grain:
            raise ConfigError("Grain is the base of grains and no kind itself: make a subclass")
        return cls.__reader.contract

    @classmethod
    def kind(
        cls,
        factory: Callable[..., Any] | None = None,
        *,
        provider: Any = None,
        tracebacks: bool = False,
        call_chain_reentrancy: bool = False,
        turn_timeout_s: float | None = None,
        forget_after: timedelta | None = None,
        jobs_max: int | None = None,
        **options: Any,
    ) -> ClusterKind:
        """This class as a kind, for `kinds=`, when it needs more than its name there.

        * `factory` makes the grains: a function of (context, identity), of (context) or of nothing; it may be async, or
          return a context manager, which is left when the activation has ended. Default: the class.
        * `provider` fills the constructor's parameters by their annotations: an object with `get(type)`, or a function.
        * `tracebacks`: errors of methods carry their traceback to the caller.
        * `call_chain_reentrancy`: calls that a turn of this grain causes, through others, run within that turn.
        * `turn_timeout_s`: a method that takes longer is cancelled where it waits, and so is `on_receive`.
        * `forget_after`: a grain that was not used for so long is forgotten, with all that it has saved.
        * `jobs_max`: at most this many outbox jobs run concurrently in the grains of this kind on one member.
        * everything else: as `ClusterKind`.
        """
        return GrainKind(
            cls.contract(),
            factory or cls,
            base=cls,
            provider=provider,
            tracebacks=tracebacks,
            call_chain_reentrancy=call_chain_reentrancy,
            turn_timeout_s=turn_timeout_s,
            forget_after=forget_after,
            jobs_max=jobs_max,
            **options,
        )

    @classmethod
    def cluster_kind(cls) -> ClusterKind:
        """The kind for `kinds=`: `kind()`."""
        return cls.kind()
