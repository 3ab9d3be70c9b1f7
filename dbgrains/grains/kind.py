"""Kinds: what a member registers so that it can host grains.

`ClusterKind` is a name with the actor behind it, and the rules for its activations. `GrainKind` is a ClusterKind for
classes with methods: `Grain.kind` and generated code make it.
"""

from __future__ import annotations

import warnings
from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from types import MethodType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NoReturn, Protocol, TypeAlias, runtime_checkable

from dbgrains.actor.props import Props
from dbgrains.config import check_count, check_flag, check_list, check_part, check_positive, described
from dbgrains.errors import ConfigError
from dbgrains.grains.context import GrainBase
from dbgrains.grains.factory import maker
from dbgrains.introspection import signature
from dbgrains.model.identity import check_name
from dbgrains.model.placement import (
    LeastActivationsStrategy,
    LocalAffinityStrategy,
    MemberStrategy,
    RendezvousStrategy,
)

if TYPE_CHECKING:
    from dbgrains.grains.contract import GrainContract

Guarantee: TypeAlias = Literal["strict", "available"]
"""Activations of an identity while its owner is unknown. strict: never two, perhaps none. available: the present one
goes on, so perhaps two."""

SpawnPredicate: TypeAlias = Callable[[str], bool | Awaitable[bool]]
"""A function of an identity; False refuses it. Called before anything is claimed or constructed."""


class ClusterKind:
    """A name, the actor that runs each identity under this name, and the rules for its activations.

    * `can_spawn` refuses identities that must not exist; a refusal is an IdentityRefusedError, not retried.
    * `member_strategy` places new activations; default: the same identity on the same member.
    * `local_affinity` places an activation with the member that first calls it, when that hosts the kind.
    * `idle_timeout_s` ends an activation that had no message from others for that long.
    * `max_active` bounds the activations on one member: beyond it the least recently used one is stopped.
    * `guarantee` says what an activation does while it cannot know whether its lease runs, because the database doesn't
      answer: `"strict"` (default) pauses, so that there are never two; `"available"` goes on for at most
      `LeaseConfig.available_s`, although another member may own the identity. The partition and the consistent-hash
      lookup know strict kinds only, and refuse others. In a single process there is no difference.
    * `always` names identities that run without being called: readers of a log, pollers. Members spread them, and start
      them elsewhere when their member is lost. `idle_timeout_s` and `max_active` don't end them. During a deployment
      the list of the newest member counts. They may be handed over whatever they remember.
    * `stays=True` keeps an activation on its member until it ends for another reason. False: it may be handed over to a
      member that has fewer, while it is idle. None (default): it may if it forgets nothing by that, because its class
      declares states or has `on_stopping`, or because the object has no attributes.
    * `mailbox_count_max` bounds the messages that wait for one activation (None: the cluster's setting).
    """

    copies_messages: ClassVar[bool] = True
    """Whether a local activation gets a copy of a message that may be retried, because it might mutate the message."""

    drains_itself: ClassVar[bool] = False
    """Whether the actor tracks its own pending replies, and finishes or fails them while it stops."""

    propagates_context: ClassVar[bool] = True
    """Whether the handlers run in the trace and request context of their messages."""

    def __init__(
        self,
        name: str,
        props: Props,
        *,
        can_spawn: SpawnPredicate | None = None,
        member_strategy: MemberStrategy | None = None,
        idle_timeout_s: float | None = None,
        max_active: int | None = None,
        local_affinity: bool = False,
        mailbox_count_max: int | None = None,
        guarantee: Guarantee = "strict",
        stays: bool | None = None,
        always: Iterable[str] = (),
    ) -> None:
        self.name = check_name("kind", name)
        if not isinstance(props, Props):
            raise ConfigError(
                f"kind {name!r}: got {props!r:.80}; expected Props, which say how its actors are made: "
                "Props.from_producer(...) takes their class"
            )
        if guarantee not in ("strict", "available"):
            raise ConfigError(f"kind {name!r}: guarantee is {guarantee!r}; expected 'strict' or 'available'")
        self.guarantee: Guarantee = guarantee
        if can_spawn is not None and not callable(can_spawn):
            raise ConfigError(f"kind {name!r}: can_spawn is {can_spawn!r}; expected a function that takes the identity")
        if member_strategy is not None:
            check_part(f"kind {name!r}: member_strategy", member_strategy, "choose", "RoundRobinStrategy()")
        check_flag(f"kind {name!r}: local_affinity", local_affinity)
        if stays is not None:
            check_flag(f"kind {name!r}: stays", stays)
        self.stays = stays
        self.props = props
        self.contract: GrainContract | None = None
        """The methods that can be called; None for kinds made from Props alone."""
        self.can_spawn = can_spawn
        self.local_affinity = local_affinity
        identities = check_list(f"kind {name!r}: always", always, '"0", "1"')
        self.always = dict.fromkeys(check_name(f"kind {name!r}: always: an identity", one) for one in identities)
        """Identities in their order, to be found quickly."""
        strategy = member_strategy or (LeastActivationsStrategy() if self.always else RendezvousStrategy())
        self.member_strategy: MemberStrategy = LocalAffinityStrategy(strategy) if local_affinity else strategy
        self.idle_timeout_s = (
            None if idle_timeout_s is None else check_positive(f"kind {name!r}: idle_timeout_s", idle_timeout_s)
        )
        self.max_active = None if max_active is None else check_count(f"kind {name!r}: max_active", max_active)
        self.mailbox_count_max = (
            None if mailbox_count_max is None else check_count(f"kind {name!r}: mailbox_count_max", mailbox_count_max)
        )

    def cluster_kind(self) -> ClusterKind:
        """The kind for `kinds=`: this object."""
        return self

    def check_states(self, cluster: Any) -> None:
        """Raise ConfigError when a member of `cluster` has no place to keep what the grains declare to keep."""

    @property
    def index_versions(self) -> str:
        """The versions of the indexes that its grains keep, see `interfaces/state_index`; empty if there is none."""
        return ""

    def may_move(self, grain: object) -> bool:
        """Whether rebalancing may migrate an idle activation, given its grain object if it has one. See `stays`."""
        return self.stays is False

    def deduplicates(self, actor: Any) -> bool:
        """Whether `actor` persists idempotency keys itself, so that a retry is safe after the cache evicted its key."""
        return False

    def __repr__(self) -> str:
        return f"ClusterKind({self.name!r}, {self.props!r})"


class SystemKind(ClusterKind):
    """A kind that an extension of dbgrains registers for its own use, such as topics and reminder queues."""

    copies_messages = False
    drains_itself = True
    propagates_context = False


class GrainKind(ClusterKind):
    """A kind whose grains have methods. Made by `Grain.kind`, and by the `kind` of generated actors."""

    def __init__(
        self,
        contract: GrainContract,
        factory: Callable[..., Any],
        *,
        base: type[GrainBase],
        provider: Any = None,
        tracebacks: bool = False,
        call_chain_reentrancy: bool = False,
        turn_timeout_s: float | None = None,
        forget_after: timedelta | None = None,
        jobs_max: int | None = None,
        **options: Any,
    ) -> None:
        """`base` is the class whose instances `factory` returns; `options` are ClusterKind's."""
        try:
            super().__init__(contract.kind, Props.from_producer(_unhosted), **options)
        except TypeError as error:
            raise ConfigError(f"kind {contract.kind!r}: {error}") from None
        check_flag(f"kind {contract.kind!r}: tracebacks", tracebacks)
        check_flag(f"kind {contract.kind!r}: call_chain_reentrancy", call_chain_reentrancy)
        self.contract = contract
        self.tracebacks = tracebacks
        self.call_chain_reentrancy = call_chain_reentrancy
        self.turn_timeout_s = (
            None
            if turn_timeout_s is None
            else check_positive(f"kind {contract.kind!r}: turn_timeout_s", turn_timeout_s)
        )
        given: Any = forget_after
        if given is not None and not (isinstance(given, timedelta) and given > timedelta(0)):
            raise ConfigError(
                f"kind {contract.kind!r}: forget_after is {forget_after!r:.80}; expected a time such as "
                "timedelta(days=30)"
            )
        self.forget_after = forget_after
        self.jobs_max = None if jobs_max is None else check_count(f"kind {contract.kind!r}: jobs_max", jobs_max)
        self._base: type[GrainBase] = factory if isinstance(factory, type) else base
        self.make = maker(contract.kind, factory, base, provider)
        self.classes: list[type[GrainBase]] = [factory] if isinstance(factory, type) else []
        """The grain classes seen so far. A factory function reveals its classes only when it returns instances."""

    def check_states(self, cluster: Any) -> None:
        """Raise ConfigError when a member of `cluster` has no place to keep the states that the class declares."""
        if self._base.__dbgrains_states__ is not None:
            self._base.__dbgrains_states__.check_cluster(self._base, cluster)
        if self.forget_after is not None and cluster.reminders.store is None:  # ConfigError without any
            raise ConfigError(f"kind {self.name!r}: forget_after needs reminders")

    def may_move(self, grain: object) -> bool:
        if self.stays is not None or not isinstance(grain, GrainBase):
            return self.stays is False
        cls = type(grain)
        return (
            cls.__dbgrains_states__ is not None
            or cls.on_stopping is not GrainBase.on_stopping
            or vars(grain).keys() <= {"context"}
        )

    @property
    def index_versions(self) -> str:
        cls = self.class_with_states
        return "" if cls is None or cls.__dbgrains_states__ is None else cls.__dbgrains_states__.index_versions(cls)

    @property
    def class_with_states(self) -> type[GrainBase] | None:
        """The class of the grains, if it declares states. Where a function makes them, it is known from the first."""
        return next((cls for cls in (self._base, *self.classes) if cls.__dbgrains_states__ is not None), None)


def _unhosted() -> NoReturn:
    """Placeholder: a cluster replaces it with a `GrainProducer` when it registers the kind."""
    raise ConfigError("a grain class cannot be spawned as an actor; pass it to Cluster(kinds=[...])")


@runtime_checkable
class HasClusterKind(Protocol):
    """Object that can be registered: a ClusterKind, or an object that describes one, such as a grain class."""

    def cluster_kind(self) -> ClusterKind: ...


def kinds_by_name(kinds: Iterable[HasClusterKind]) -> dict[str, ClusterKind]:
    """The kinds by name. ConfigError when two have one name, or when an object is no kind."""
    found: dict[str, ClusterKind] = {}
    for given in check_list("kinds", kinds, "Cart"):
        kind = _kind_of(given)
        registered = found.setdefault(kind.name, kind)
        if registered is not kind:
            raise ConfigError(
                f"kind {kind.name!r} is registered twice: {_source(registered)} and {_source(kind)}; give one of them "
                f"another name, {_rename(kind)}"
            )
    return found


def _kind_of(given: Any) -> ClusterKind:
    """The kind that `given` describes. ConfigError when it describes none, with what to write instead."""
    if isinstance(given, GrainBase):
        cls = type(given)
        if signature(cls).parameters.keys() - {"context"}:
            raise ConfigError(
                f"kinds: got an object of {cls.__qualname__}; expected the class, because each grain is a new "
                "object: attributes set on this one are lost. For arguments of its constructor: "
                f"{cls.__qualname__}.kind(lambda: {cls.__qualname__}(...))"
            )
        text = f"kinds: got an object of {cls.__qualname__}, which a later version will refuse; pass the class"
        warnings.warn(text, stacklevel=5)  # the call of Cluster(...)
        given = cls
    kind = given.cluster_kind() if isinstance(given, HasClusterKind) and given is not ClusterKind else None
    if not isinstance(kind, ClusterKind):
        raise ConfigError(f"kinds: got {described(given)}; expected {_what_was_meant(given)}")
    return kind


def _what_was_meant(given: Any) -> str:
    name = getattr(given, "__qualname__", "")
    if isinstance(given, Props):
        return 'a kind with a name, ClusterKind("cart", props)'
    if isinstance(given, MethodType) and given.__name__ == "kind":
        return f"{getattr(given.__self__, '__qualname__', 'Cart')}.kind(), with parentheses"
    if isinstance(given, type) and callable(getattr(given, "kind", None)):
        return f"{name}.kind(...), with your class in the parentheses"
    if isinstance(given, type) and callable(getattr(given, "receive", None)):
        return f'ClusterKind("{name.lower()}", Props.from_producer({name}))'
    return "a subclass of Grain, or a ClusterKind"


def _source(kind: ClusterKind) -> str:
    """The class or service behind the kind, or the function that makes its actors."""
    if kind.contract is not None:
        return kind.contract.owner
    producer = kind.props.producer
    return str(getattr(producer, "__qualname__", None) or repr(producer))


def _rename(kind: ClusterKind) -> str:
    if kind.contract is None:
        return "the first argument of ClusterKind"
    return 'as in `class Cart(Grain, kind="cart")` or `option (dbgrains.grain) = {kind: "cart"}`'
