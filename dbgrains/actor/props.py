"""Props: the recipe for an actor, with all its settings.

Props are immutable, so any number of actors can share one object. Each `with_...` method returns a modified copy. Props
also cache whether the handler can wait (`util/can_wait.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from types import CodeType, FunctionType
from typing import Any, Protocol, runtime_checkable

from dbgrains.actor.mailbox import Envelope, MailboxFactory, SeesAll
from dbgrains.actor.supervision import SupervisorStrategy
from dbgrains.config import check_function, check_part
from dbgrains.errors import ConfigError
from dbgrains.util.can_wait import MARKS, Handling, handling_of
from dbgrains.util.introspection import signature
lazy from dbgrains.actor.cells.actor_cell import ActorCell
lazy from dbgrains.actor.context import Context
lazy from dbgrains.actor.pid import PID
lazy from dbgrains.actor.process import ReplyTo
lazy from dbgrains.actor.system import ActorSystem


@runtime_checkable
class Actor(Protocol):
    """An object with a `receive` method, either `def` or `async def`. Its return value is the response."""

    def receive(self, context: Any, /) -> Any:
        """Handle `context.message`. The return value is the response to a request."""


type Receive = Callable[["Context"], Any]
"""A function that handles the current message of a context."""

type ReceiveNext = Callable[["Context"], Any]
type ReceiveMiddleware = Callable[["Context", ReceiveNext], Any]
"""Called for each message. `next(context)` runs the rest of the chain; `middleware.py` explains when to await it."""

type SenderNext = Callable[["SenderContext", "PID | ReplyTo", "Envelope"], None]
type SenderMiddleware = Callable[["SenderContext", "PID | ReplyTo", "Envelope", SenderNext], None]
"""Called for each outgoing message. `next(context, target, envelope)` sends it. Must not be async."""

type SpawnNext = Callable[["SpawnCall"], "PID"]
type SpawnMiddleware = Callable[["SpawnCall", SpawnNext], "PID"]
"""Called for each spawn, and returns the PID. `next(spawn_call)` spawns the actor, and accepts a modified call."""

type Spawner = Callable[["SpawnCall"], "PID"]
"""A function that spawns an actor. Routers have their own."""

type ContextDecorator = Callable[["Context"], "Context"]
"""A function that wraps the actor's context. Called at each start and restart."""


class SenderContext(Protocol):
    """The sending context that sender middleware gets: an actor's context or the root context."""

    @property
    def system(self) -> ActorSystem: ...


@dataclass(frozen=True, slots=True)
class SpawnCall:
    """The arguments of one spawn."""

    system: "ActorSystem"
    props: Props
    id: str
    parent: "ActorCell | None" = None


@dataclass(frozen=True, slots=True, eq=False)
class Props:
    """The settings of an actor. Create them with `from_producer` or `from_function`.

    `with_supervisor` sets the strategy for an actor's children, and `with_guardian_supervisor` that for a top-level
    actor itself: `OneForOne` (default), `AllForOne`, `AlwaysRestart` or `ExponentialBackoff`.

    `with_mailbox` takes `bounded(...)`, or `batching(n)` from `dbgrains.actor.mailbox.batching`, which delivers up to
    `n` queued messages as one `MessageBatch`.
    """

    producer: Callable[..., Any]
    takes_context: bool = False
    messages_only: bool = False
    mailbox: MailboxFactory | None = None
    mailbox_always: bool = False
    supervisor: SupervisorStrategy | None = None
    guardian: SupervisorStrategy | None = None
    receive_middleware: tuple[ReceiveMiddleware, ...] = ()
    sender_middleware: tuple[SenderMiddleware, ...] = ()
    spawn_middleware: tuple[SpawnMiddleware, ...] = ()
    context_decorators: tuple[ContextDecorator, ...] = ()
    spawner: Spawner | None = None
    _always_resumes: bool = False
    """Resume after every failure, without a supervisor. For internal actors."""
    _handlings: dict[CodeType, Handling] = field(default_factory=dict, repr=False)

    @classmethod
    def from_producer(cls, producer: Callable[..., Any]) -> Props:
        """Return Props for actors created by `producer`: a class, or a function that returns an actor.

        `producer` is called at each start and restart, with the context if it requires an argument.
        """
        return cls(producer, takes_context=_takes_context(producer))

    @classmethod
    def from_function(cls, function: Receive, *, messages_only: bool = False) -> Props:
        """Return Props for a stateless actor whose messages `function` handles.

        With `messages_only`, the function does not get Started, Stopping, Stopped and Restarting.
        """
        check_function("Props.from_function", function, "the context")
        if isinstance(function, type) and callable(getattr(function, "receive", None)):
            raise ConfigError(
                f"Props.from_function: got the class of an actor; expected Props.from_producer({function.__qualname__})"
            )
        handling_of(function)  # raises for a function that cannot handle anything
        return cls(lambda: FunctionActor(function), messages_only=messages_only)

    def with_producer(self, producer: Callable[..., Any]) -> Props:
        """Use another producer."""
        return replace(self, producer=producer, takes_context=_takes_context(producer), _handlings={})

    def with_mailbox(self, factory: MailboxFactory, *, always: bool = False) -> Props:
        """Set the mailbox. With `always`, every message goes through it, even while the actor is idle."""
        if not callable(factory):
            raise ConfigError(
                f"Props.with_mailbox: got {factory!r:.80}; expected a mailbox factory: a function "
                "without arguments, such as bounded(100)"
            )
        return replace(self, mailbox=factory, mailbox_always=always or isinstance(factory, SeesAll))

    def with_supervisor(self, strategy: SupervisorStrategy) -> Props:
        """Set the strategy for failures of this actor's children."""
        check_part("Props.with_supervisor", strategy, "handle_failure", "OneForOne()")
        return replace(self, supervisor=strategy)

    def with_guardian_supervisor(self, strategy: SupervisorStrategy) -> Props:
        """Set the strategy for failures of this actor if it has no parent."""
        check_part("Props.with_guardian_supervisor", strategy, "handle_failure", "OneForOne()")
        return replace(self, guardian=strategy)

    def with_receive_middleware(self, *middleware: ReceiveMiddleware) -> Props:
        """Add middleware around `receive`. The first one is outermost.

        Each is a function `(context, next)`, which must return or await `next(context)`.
        """
        for layer in middleware:
            check_function("Props.with_receive_middleware", layer, "(context, next)")
        return replace(self, receive_middleware=self.receive_middleware + middleware)

    def with_sender_middleware(self, *middleware: SenderMiddleware) -> Props:
        """Add middleware around outgoing messages. The first one is outermost."""
        for layer in middleware:
            check_function("Props.with_sender_middleware", layer, "(context, target, envelope, next)", may_wait=False)
        return replace(self, sender_middleware=self.sender_middleware + middleware)

    def with_spawn_middleware(self, *middleware: SpawnMiddleware) -> Props:
        """Add middleware around spawning actors with these props. The first one is outermost."""
        for layer in middleware:
            check_function("Props.with_spawn_middleware", layer, "(spawn_call, next)", may_wait=False)
        return replace(self, spawn_middleware=self.spawn_middleware + middleware)

    def with_context_decorator(self, *decorators: ContextDecorator) -> Props:
        """Add context decorators. The first is outermost: the actor gets its result."""
        for decorator in decorators:
            check_function(
                "Props.with_context_decorator", decorator, "the context and returns another one", may_wait=False
            )
        return replace(self, context_decorators=self.context_decorators + decorators)

    def with_spawner(self, spawner: Spawner) -> Props:
        """Spawn actors with a custom function, as routers do."""
        return replace(self, spawner=spawner)

    def produce(self, context: Context) -> tuple[Any, Handling]:
        """Create an actor, and return it with its handler type. Raises TypeError if it has no `receive` method."""
        actor = self.producer(context) if self.takes_context else self.producer()
        handling: Handling | None = getattr(type(actor), "__dbgrains_handling__", None)
        if handling is not None:  # internal actors declare it
            return actor, handling
        if not callable(getattr(actor, "receive", None)):
            raise TypeError(
                f"the producer {_name(self.producer)} returned {type(actor).__name__}; expected an actor, "
                "an object with a method `receive(context)`"
            )
        return actor, self._handling_of(actor)

    def _handling_of(self, actor: Any) -> Handling:
        """Determine the handler type of `actor`, with a cache per function."""
        receive = actor.receive
        function = getattr(receive, "__func__", receive)
        if type(function) is not FunctionType or (function.__dict__ and not function.__dict__.keys() <= MARKS):
            return handling_of(function)  # its attributes matter too, so it cannot be cached by code
        # The key is the code: all closures of one `def` share it, so the dictionary stays small.
        code = function.__code__
        handling = self._handlings.get(code)
        if handling is None:
            handling = self._handlings[code] = handling_of(function)
        return handling


class FunctionActor:
    """The actor that `Props.from_function` creates."""

    __slots__ = ("receive",)

    def __init__(self, function: Receive) -> None:
        self.receive = function


def _takes_context(producer: Callable[..., Any]) -> bool:
    """True if `producer` requires one argument. Raises `ConfigError` if it requires more, or is not callable."""
    if not callable(producer):
        raise ConfigError(f"Props.from_producer: got {producer!r:.80}; expected a class or a function")
    try:
        parameters = signature(producer).parameters.values()
    except TypeError, ValueError:  # compiled code without a signature
        return False
    if isinstance(producer, type):
        _check_actor_class(producer)
    required = [p for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    if len(required) > 1 or any(p.kind is p.KEYWORD_ONLY for p in required):
        raise ConfigError(
            f"Props.from_producer: {_name(producer)} needs {', '.join(p.name for p in required)}; "
            "a producer is called without arguments or with the context. Wrap it in a lambda."
        )
    return bool(required)


def _check_actor_class(cls: type) -> None:
    """Catch common mistakes in an actor class. A missing `receive` is allowed, as the constructor may set it."""
    receive = getattr(cls, "receive", None)
    if receive is None:
        if hasattr(cls, "cluster_kind"):
            raise ConfigError(
                f"Props.from_producer: {cls.__qualname__} is a kind itself; pass it: kinds=[{cls.__name__}]"
            )
        if near := get_close_matches("receive", dir(cls), n=1, cutoff=0.8):
            raise ConfigError(
                f"Props.from_producer: {cls.__qualname__} has no method `receive(context)`; rename `{near[0]}`"
            )
    elif isinstance(receive, FunctionType):
        try:
            signature(receive).bind("self", "context")
        except TypeError:
            raise ConfigError(
                f"Props.from_producer: {cls.__qualname__}.receive takes {signature(receive)}; expected "
                "(self, context), and the message is `context.message`"
            ) from None


def _name(function: object) -> str:
    return getattr(function, "__qualname__", None) or repr(function)
