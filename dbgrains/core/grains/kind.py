"""Kinds: what a member registers in order to host grains.

A `ClusterKind` is a name, an actor and the options of its activations. A `GrainKind` is one for a grain class;
`Grain.kind` and generated code create it. `activation.methods.producer` prepares kinds for hosting.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager
from datetime import timedelta
from types import MethodType
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NoReturn,
    Protocol,
    TypedDict,
    Union,
    Unpack,
    get_args,
    get_origin,
    runtime_checkable,
)

from dbgrains.actor.props import Props
from dbgrains.config import check_count, check_flag, check_list, check_part, described
from dbgrains.config.durations import check_seconds, timedelta_or_none
from dbgrains.core.grains.class_errors import reject
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.factory import maker
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.method import IS_TRANSACTION
from dbgrains.errors import ConfigError
from dbgrains.model.identity import check_name
from dbgrains.model.placement import (
    LeastActivationsStrategy,
    LocalAffinityStrategy,
    MemberStrategy,
    RendezvousStrategy,
)
from dbgrains.util.introspection import type_hints
from dbgrains.util.spelling import did_you_mean
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.host import HostCluster

Guarantee = Literal["strict", "available"]
"""The behavior of an activation while its lease cannot be confirmed. `"strict"` suspends it, so an identity never has
two activations. `"available"` keeps it running, so there may be two.
"""

type SpawnPredicate = Callable[[str], bool | Awaitable[bool]]
"""Returns False for an identity that must not exist. Called before the identity is claimed."""


class _Default(float):
    """A default that can be told from the same number as an argument."""


IDLE_TIMEOUT_S: Final = _Default(900.0)


class ActivationOptions(TypedDict, total=False):
    """The keyword arguments of `ClusterKind`."""

    can_spawn: SpawnPredicate | None
    member_strategy: MemberStrategy | None
    idle_timeout_s: float | timedelta | None
    max_active: int | None
    local_affinity: bool
    mailbox_count_max: int | None
    guarantee: Guarantee
    stays: bool | None
    always: Iterable[Identity]


class GrainOptions(ActivationOptions, total=False):
    """The keyword arguments that the `kind` of a generated class passes on to `GrainKind`."""

    call_chain_reentrancy: bool
    turn_timeout_s: float | timedelta | None
    forget_after: float | timedelta | None
    jobs_max: int | None
    keep_keys: float | timedelta | None


class ClusterKind:
    """A kind of grain: a name, the actor that runs each identity, and the options of its activations.

    For a `Grain` subclass, pass these options to its `kind()` method. To run a plain actor as a grain, pass its
    `Props`, as in `ClusterKind("user", Props.from_producer(User))`. Unlike a `Grain`, such an actor is restarted when
    it raises, and loses what it held in memory.

    * `can_spawn` validates an identity before it is activated. If it returns False, callers get `IdentityRefusedError`,
      which is not retried.
    * `member_strategy` chooses the member for a new activation. The default is rendezvous hashing of the identity.
    * `local_affinity` activates a grain on the member that first calls it, if that member hosts the kind.
    * `idle_timeout_s` deactivates a grain that has received no message from others for that long. Topic messages and
      messages from its children reset the time; its own timers do not. The default of 15 minutes applies only to a
      grain that can lose nothing: it has no timer, task or `on_stopping`, and no attribute besides its declared state.
      None keeps an idle grain active, unless its member is full and evicts it.
    * `max_active` limits the activations per member. Beyond it, the least recently used grain is evicted. A grain
      first finishes its calls with `across=True`.
    * `mailbox_count_max` limits the queued messages of one activation. None uses the cluster's setting.
    * `guarantee` applies while the database is unreachable and the lease cannot be confirmed. `"strict"` (default)
      suspends the grain, so it never has two activations. `"available"` keeps it running for up to
      `LeaseConfig.available_s`, although another member may own it by then. The partition and consistent-hash lookups
      support only `"strict"`. In a single process there is no difference.
    * `always` lists identities that run without being called, such as pollers. They are spread over the members, and
      reactivated elsewhere after a crash. `idle_timeout_s` and `max_active` do not apply to them, and rebalancing may
      migrate them even if they hold data only in memory. During a rolling upgrade, the newest member's list applies.
    * `stays` controls rebalancing. True never migrates an activation, and False migrates it while it is idle, even if
      it has timers that `on_started` created. None (default) migrates it only if that loses nothing: it has no timers,
      and its class declares state or `on_stopping`, or the object has no attributes. A full member evicts by the same
      rule, except that timers from `on_started` only make a grain the last choice.

    Rebalancing never migrates a grain with a running turn, a stream, child actors, watchers or a subscription by PID.

    A grain in `always` is restarted within about ten seconds if a task in one of its attributes has crashed, or if its
    lease lapsed and was renewed. A failed activation is logged, and retried with a backoff of up to a minute.

    A member is full when only a reserve of its memory is left: 5% of its limit, within 20 to 512 MB, and never over
    10%. The limit is that of the host or cgroup with the least free memory, where caches that the kernel can free count
    as free. Eviction leaves each kind 1,000 grains, or 100 once half of the reserve is used too. A full member never
    evicts:

    * Grains of a kind with `stays=True`, grains listed in `always`, topics and workflow runs.
    * Grains that have attributes, but neither state nor `on_stopping`, and grains with a running task as an attribute,
      unless their kind has `stays=False`.
    * Grains with a pending `save_later` or reply, children, watches, or timers that `on_started` did not create.
    * Grains that are subscribed by PID, or whose idempotency keys exist only in memory.
    """

    copies_messages: ClassVar[bool] = True
    """True if a local activation gets a copy of a message that may be retried, because it might mutate the message."""

    drains_itself: ClassVar[bool] = False
    """True if the actor tracks its own pending replies, and finishes or fails them while it stops."""

    propagates_context: ClassVar[bool] = True
    """True if the handlers run in the trace and request context of their messages."""

    # Options that only `Grain.kind` can set. They are off for a kind that is a plain actor.
    forget_after: timedelta | None = None
    keep_keys: timedelta | None = None
    jobs_max: int | None = None

    def __init__(
        self,
        name: str,
        props: Props,
        *,
        can_spawn: SpawnPredicate | None = None,
        member_strategy: MemberStrategy | None = None,
        idle_timeout_s: float | timedelta | None = IDLE_TIMEOUT_S,
        max_active: int | None = None,
        local_affinity: bool = False,
        mailbox_count_max: int | None = None,
        guarantee: Guarantee = "strict",
        stays: bool | None = None,
        always: Iterable[Identity] = (),
    ) -> None:
        self.name = name = check_name("kind", name)
        self._class_name = name
        """Names the kind's turns in the list of tasks."""
        if not isinstance(props, Props):
            raise ConfigError(
                f"kind {name!r}: got {props!r:.80}; expected Props, which describe how its actors are created: "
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
        """The callable methods; None for a kind that is a plain actor."""
        self.can_spawn = can_spawn
        self.local_affinity = local_affinity
        identities = map(identity_text, check_list(f"kind {name!r}: always", always, '"0", "1"'))
        self.always = dict.fromkeys(
            check_name(f"kind {name!r}: always: an identity", identity) for identity in identities
        )
        """An ordered set."""
        strategy = member_strategy or (LeastActivationsStrategy() if self.always else RendezvousStrategy())
        self.member_strategy: MemberStrategy = LocalAffinityStrategy(strategy) if local_affinity else strategy
        self.has_default_idle_timeout = idle_timeout_s is IDLE_TIMEOUT_S
        if self.has_default_idle_timeout and (stays or not isinstance(self, GrainKind)):
            idle_timeout_s = None  # a plain actor may hold anything
        self.idle_timeout_s = (
            None if idle_timeout_s is None else check_seconds(f"kind {name!r}: idle_timeout_s", idle_timeout_s)
        )
        self.max_active = None if max_active is None else check_count(f"kind {name!r}: max_active", max_active)
        self.mailbox_count_max = (
            None if mailbox_count_max is None else check_count(f"kind {name!r}: mailbox_count_max", mailbox_count_max)
        )

    def cluster_kind(self) -> ClusterKind:
        """Return this object, which implements `HasClusterKind`."""
        return self

    def check_states(self, cluster: HostCluster) -> None:
        """Raise ConfigError if `cluster` has no store for what the grains persist."""

    @property
    def index_versions(self) -> str:
        """The versions of the kind's state indexes; empty if it has none."""
        return ""

    @property
    def class_with_states(self) -> type[GrainBase] | None:
        """The grain class, if it declares state."""
        return None

    def may_move(self, grain: object) -> bool:
        """True if rebalancing or eviction may deactivate an idle activation, given its grain object. See `stays`."""
        return self.stays is False

    def deduplicates(self, actor: Any) -> bool:
        """True if `actor` persists idempotency keys itself, so that a retry is safe after the cache dropped its key."""
        return False

    def __repr__(self) -> str:
        return f"ClusterKind({self.name!r}, {self.props!r})"


class SystemKind(ClusterKind):
    """A kind that an extension of dbgrains registers for its own use, such as topics and reminder queues."""

    copies_messages = False
    drains_itself = True
    propagates_context = False


class GrainKind(ClusterKind):
    """The kind of a grain class. Created by `Grain.kind` and by the `kind` of generated actor classes."""

    def __init__(
        self,
        contract: GrainContract,
        factory: Callable[..., object],
        *,
        base: type[GrainBase],
        provider: object = None,
        tracebacks: bool = False,
        call_chain_reentrancy: bool = False,
        turn_timeout_s: float | timedelta | None = None,
        forget_after: float | timedelta | None = None,
        jobs_max: int | None = None,
        keep_keys: float | timedelta | None = None,
        **options: Unpack[ActivationOptions],
    ) -> None:
        """`factory` must return instances of `base`. `options` are those of `ClusterKind`."""
        for name in options.keys() - ActivationOptions.__annotations__.keys():
            known = [*GrainOptions.__annotations__, "factory", "provider", "tracebacks"]
            hint = did_you_mean(name, known, otherwise=f"expected one of {', '.join(known)}")
            raise ConfigError(f"kind {contract.kind!r}: got an unexpected keyword argument {name!r}; {hint}")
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
            None if turn_timeout_s is None else check_seconds(f"kind {contract.kind!r}: turn_timeout_s", turn_timeout_s)
        )
        self.forget_after = _check_duration(f"kind {contract.kind!r}: forget_after", forget_after)
        self.keep_keys = _check_duration(f"kind {contract.kind!r}: keep_keys", keep_keys)
        self.jobs_max = None if jobs_max is None else check_count(f"kind {contract.kind!r}: jobs_max", jobs_max)
        self._base: type[GrainBase] = factory if isinstance(factory, type) else base
        self.make = maker(contract.kind, factory, base, provider)
        self._class_name = self._base.__name__
        self.classes: list[type[GrainBase]] = [factory] if isinstance(factory, type) else []
        """The grain classes seen so far. A factory function reveals its classes only when it returns instances."""
        self.around_receive: dict[object, Callable[..., AbstractContextManager[object] | None]] = {}
        """Temporary wrappers of `on_receive`, by their owners. See `begin_around`, which wraps a method."""
        for cls in self.classes:  # not when the class is defined, because a subclass may add the state
            _check_transactions(cls)

    def check_states(self, cluster: HostCluster) -> None:
        """Check at startup that `cluster` can store this kind's state, and has the reminders for `forget_after`."""
        if self._base.__dbgrains_states__ is not None:
            self._base.__dbgrains_states__.check_cluster(self._base, cluster)
        if self.forget_after is not None and not cluster._stores_reminders():
            raise ConfigError(f"kind {self.name!r}: forget_after needs reminders")

    def may_move(self, grain: object) -> bool:
        if self.stays is not None or not isinstance(grain, GrainBase):
            return self.stays is False
        cls = type(grain)
        return (
            cls.__dbgrains_states__ is not None
            or cls.on_stopping is not GrainBase.on_stopping
            or vars(grain).keys() <= {"context", "__dbgrains_is_hashed_early__"}
        )

    @property
    def index_versions(self) -> str:
        cls = self.class_with_states
        return "" if cls is None or cls.__dbgrains_states__ is None else cls.__dbgrains_states__.index_versions(cls)

    @property
    def class_with_states(self) -> type[GrainBase] | None:
        """The grain class, if it declares state. With a factory function, it is known after the first activation."""
        return next((cls for cls in (self._base, *self.classes) if cls.__dbgrains_states__ is not None), None)


def _check_transactions(cls: type[GrainBase]) -> None:
    """Reject a method that would fail at each call."""
    if cls.__dbgrains_states__ is not None:
        return
    for name, method in inspect.getmembers_static(cls, inspect.isfunction):
        if hasattr(method, IS_TRANSACTION):
            why = (
                "it is a @transaction, but its class declares no state; add a State, StateMap or StateList attribute, "
                "or transactional=True"
            )
            reject(cls, name, inspect.unwrap(method), why)


def _check_duration(what: str, given: object) -> timedelta | None:
    duration = timedelta_or_none(given)
    if given is None or (duration is not None and duration > timedelta(0)):
        return duration
    raise ConfigError(f"{what} is {given!r:.80}; expected a duration such as timedelta(days=30), or seconds > 0")


def _unhosted() -> NoReturn:
    """Placeholder: a cluster replaces it with a `GrainProducer` when it registers the kind."""
    raise ConfigError("a grain class cannot be spawned as an actor; pass it to Cluster(kinds=[...])")


@runtime_checkable
class HasClusterKind(Protocol):
    """An item of `Cluster(kinds=[...])`: a grain class, a `ClusterKind`, or an object that returns one.

    Annotate a list that mixes grain classes and results of `kind()` as `list[HasClusterKind]`.
    """

    def cluster_kind(self) -> ClusterKind:
        """Return the kind to register."""


def kinds_by_name(kinds: Iterable[HasClusterKind]) -> dict[str, ClusterKind]:
    """Index kinds by name. Raises ConfigError for a duplicate name, or for an object that is not a kind."""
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


def _kind_of(given: object) -> ClusterKind:
    """The kind that `given` describes. Raises a ConfigError that says what to pass instead."""
    if isinstance(given, GrainBase):
        cls = type(given)
        raise ConfigError(
            f"kinds: got an instance of {cls.__qualname__}; expected the class, because each grain is a new "
            "object: attributes set on this one are lost. For arguments of its constructor: "
            f"{cls.__qualname__}.kind(lambda: {cls.__qualname__}(...))"
        )
    kind = given.cluster_kind() if given is not ClusterKind and isinstance(given, HasClusterKind) else None
    if not isinstance(kind, ClusterKind):
        raise ConfigError(f"kinds: got {described(given)}; expected {_what_was_meant(given)}")
    return kind


def _what_was_meant(given: object) -> str:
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
    """The name of the kind's class, service or actor producer."""
    if kind.contract is not None:
        return kind.contract.owner
    producer = kind.props.producer
    return str(getattr(producer, "__qualname__", None) or repr(producer))


def _rename(kind: ClusterKind) -> str:
    if kind.contract is None:
        return "the first argument of ClusterKind"
    return 'as in `class Cart(Grain, kind="cart")` or `option (dbgrains.grain) = {kind: "cart"}`'


def message_classes(kind: ClusterKind) -> list[type]:
    """The message classes that the annotation of a grain's `on_receive` names."""
    if not isinstance(kind, GrainKind):
        return []
    try:
        hints = type_hints(inspect.unwrap(kind._base.on_receive))
        return [cls for name, hint in hints.items() if name != "return" for cls in _classes_in(hint)]
    except Exception:  # noqa: BLE001 - the annotation may be meant only for type checkers
        return []


def _classes_in(hint: object) -> list[type]:
    hint = getattr(hint, "__value__", hint)  # the alias of a `type` statement
    origin = get_origin(hint)
    if origin is Annotated:
        return _classes_in(get_args(hint)[0])
    if origin is Union:
        return [cls for argument in get_args(hint) for cls in _classes_in(argument)]
    return [hint] if isinstance(hint, type) and hint not in (object, Any) else []
