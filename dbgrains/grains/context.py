"""The base of every grain class, and the context through which a grain sees its own activation.

`GrainBase` has the hooks that are called when an activation starts and ends. `GrainContext` is the interface for users,
as `Context` is for actors; the object behind it is a `TypedCell` (in `cell`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol, TypeVar

import msgspec

from dbgrains.actor.context import Context
from dbgrains.actor.messages import Lifecycle, Terminated
from dbgrains.config import check_flag
from dbgrains.errors import GrainError, UnknownMessageTypeError
from dbgrains.grains.hooks import read_hooks
from dbgrains.grains.method import CallMessage, InvalidValue
from dbgrains.renamed import moved_to_top_level

if TYPE_CHECKING:
    from dbgrains.actor.fence import Gate
    from dbgrains.actor.system import ActorSystem
    from dbgrains.grains.contract import GrainContract
    from dbgrains.interfaces.state_index import FindGrains, FoundGrains, IndexProgress
    from dbgrains.model.identity import ClusterIdentity


G = TypeVar("G", bound="TypedGrain")


class StateSeen(NamedTuple):
    """A declared state, or the first part of a large one, as an operator sees it."""

    name: str
    value: Any = None
    note: str = ""
    """Words about the value: which part of it this is, or the reason why it is missing."""


class StatesSeen(NamedTuple):
    """The declared states of one grain."""

    are_in_memory: bool
    """True if they are those of the activation, and False if they are what is stored."""
    states: list[StateSeen]


class LifecycleParticipant(Protocol):
    """A capability that takes part in the lifecycle of a grain's activations, as declared state does."""

    async def load(self, grain: Any) -> None:
        """Called before `on_started`. If it raises, the activation fails."""

    def job_returned(self, grain: Any, turn: Any) -> None:
        """Called when a method that runs as a job has returned."""

    def deactivated(self, grain: Any) -> None:
        """Called before `on_stopped`, and before a restart."""


class StateLoader(Protocol):
    """Loads the declared states of grains. `DeclaredStateLoader` in `dbgrains/state/declaration` does it."""

    def check_class(self, cls: type) -> None:
        """Check a class that was just defined. Raises ConfigError."""

    def check_cluster(self, cls: type, cluster: Any) -> None:
        """Raise ConfigError when a member of `cluster` has no place to keep the states of `cls`."""

    def index_versions(self, cls: type) -> str:
        """The versions of the indexes that the grains of a class keep; empty if there is none."""

    def search_for(self, cls: type, kind: str, conditions: Sequence[Any]) -> FindGrains:
        """The search for the grains of a class that fulfil all conditions. TypeError when no index can answer it."""

    async def find(self, cls: type, cluster: Any, search: FindGrains) -> FoundGrains:
        """The first entries of a search among the grains of a class that this member hosts."""

    def typed_search(self, cls: type, kind: str, conditions: Sequence[str]) -> FindGrains:
        """The search for the grains that fulfil conditions which a person has typed, such as `status=open`."""

    def add_to_indexes(self, cls: type, cluster: Any, kind: str, *, begins: bool) -> IndexProgress:
        """Add all stored grains of a class to its indexes, unless that is under way. Returns at once how far it is.

        `begins=False` only asks for that.
        """

    async def note_topic(self, grain: Any, topic: str, *, is_subscribed: bool) -> None:
        """Note that a grain has subscribed itself to a topic, or ended that."""

    async def settle_reminder(self, grain: Any, name: str) -> None:
        """Find out what became of a step that may have changed a reminder, before it is changed outside of steps."""

    def keeps_reminders(self, cluster: Any, reminders: Any) -> bool:
        """True if one write can change both the state of a grain and its reminders in this ReminderStore."""

    def journal_of(self, grain: Any) -> Any:
        """The `Journal` of a grain whose state is loaded."""

    def new_replay(self, grain: Any, job: Any, turn: Any) -> Any:
        """A `Replay` for the attempt of `job` that runs in `turn`."""

    async def jobs_with_open_waits(self, identity: ClusterIdentity, system: ActorSystem) -> list[Any]:
        """Read the ids of such jobs from a grain's stored journal, without activating the grain."""

    async def look(self, cls: type, grain: Any, identity: ClusterIdentity, system: ActorSystem) -> StatesSeen:
        """Read the states of a grain for an operator, and change nothing. `grain` is None when it is not active."""


class ForgetGrain(msgspec.Struct, frozen=True):
    """Have a grain forgotten: see `Grain.forget`. For operators; the answer is a GrainForgotten."""

    kind: str
    identity: str
    asked_by: str = ""
    if_unused: bool = False
    """True if the retention reminder sends it. An active grain then ignores it."""


class GrainForgotten(msgspec.Struct, frozen=True):
    """Answer to ForgetGrain: all that was stored for the grain is gone."""


class GrainBase:
    """The base of every grain class. An instance is one activation."""

    __dbgrains_participants__: ClassVar[tuple[LifecycleParticipant, ...]] = ()

    __dbgrains_states__: ClassVar[StateLoader | None] = None
    """Set by the states that a class declares."""

    __dbgrains_is_forgotten__: bool = False
    """True after `forget`."""

    __dbgrains_listed__: ClassVar[bool] = False
    """True if `cluster.find(cls)` finds all grains of the class that have saved something."""

    context: ActivationContext
    """This activation: `cluster_identity`, `cluster`, `grain(...)`, `token`, `timers`, `deactivate()`. There from
    `on_started` on, and in the constructor of a class that takes it as a parameter and passes it on."""

    def __init_subclass__(cls, *, listed: bool | None = None, **options: Any) -> None:
        super().__init_subclass__(**options)
        if listed is not None:
            check_flag(f"{cls.__qualname__}: listed", listed)
            cls.__dbgrains_listed__ = bool(listed)
        read_hooks(cls)
        if cls.__dbgrains_states__ is not None:
            cls.__dbgrains_states__.check_class(cls)

    def __init__(self, context: ActivationContext) -> None:
        self.context = context

    async def __dbgrains_forget__(self) -> None:
        """Delete the grain's stored data and deactivate it. `forget` cannot be used: a class may redefine that name."""
        raise NotImplementedError

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """Kind and identity; references to a grain have it as well."""
        return self.context.cluster_identity

    async def on_started(self) -> None:
        """Called before the first call. When it raises, the activation ends; callers get ActivationFailedError."""

    async def on_stopping(self) -> None:
        """Called when the activation ends and may still act: save here. Not called when it has lost its lease."""

    async def on_stopped(self) -> None:
        """Called last, always: close here what the grain has opened, and write nothing."""

    async def on_receive(self, message: Any) -> object | None:
        """Handle a message that is no call of a method, and return the answer; `context` has sender and headers."""
        if isinstance(message, Lifecycle | Terminated):
            return None
        if isinstance(message, CallMessage):
            raise InvalidValue(
                UnknownMessageTypeError(
                    f"{self.cluster_identity} has no method {message.method.name!r}: its class was changed after its "
                    "cluster was made. Make a new Cluster with the new class"
                )
            )
        raise GrainError(
            f"{type(self).__qualname__} takes no {type(message).__qualname__}; override on_receive for it",
            code="not_implemented",
        )


class TypedGrain(GrainBase):
    """A grain class that is its own interface, so `cluster.grain` accepts it. Users subclass `Grain`."""

    @classmethod
    def contract(cls) -> GrainContract:
        raise NotImplementedError


class ActivationContext(Context, Protocol):
    """The part of `GrainContext` that does not depend on topics or reminders."""

    @property
    def kind(self) -> str:
        """The name of the grain's kind."""

    @property
    def identity(self) -> str:
        """The grain's ID within its kind."""

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """The grain's kind and ID."""

    @property
    def token(self) -> int:
        """The fencing token of this activation. It is larger than the token of every earlier activation of the grain.

        Store it with data that you write to other systems, and have them reject writes with a smaller token.
        """

    @property
    def gate(self) -> Gate | None:
        """The fence that blocks this activation's effects when its lease expires. None if there is no lease."""

    @property
    def fence_deadline(self) -> float:
        """When the lease expires, in `clock.boottime` seconds. Infinite if there is no lease.

        Each renewal extends the deadline, so read it again before each side effect.
        """

    def grain(
        self, cls: type[G], identity: str, *, timeout: float | None = None, idempotency_key: str | None = None
    ) -> G:
        """Return a reference to another grain, as `Cluster.grain` does. Calls through it are fenced."""

    def cluster_request_reenter(
        self,
        identity: str,
        kind: str,
        message: object,
        callback: Callable[[Awaitable[Any]], Any],
        timeout: float | None = None,
    ) -> None:
        """Send a request to another grain, and keep handling messages until it replies.

        `callback` then runs in a turn of its own. Await its argument to get the reply or the error.
        """

    def deactivate(self) -> None:
        """Deactivate the grain after the current turn. Queued calls go to its next activation."""


if not TYPE_CHECKING:
    __getattr__ = moved_to_top_level(__name__, "GrainContext")
