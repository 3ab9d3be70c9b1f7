"""Messages that the system sends to actors, and messages that control actors.

Lifecycle messages arrive in `receive` like any other message:

- Started comes first.
- Stopping comes when a stop begins, if the actor may still act. Its children still run.
- Stopped comes last.
- Restarting comes before a failed actor is replaced.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from dbgrains.actor.pid import PID


class Lifecycle:
    """Base class of messages about the actor's own lifecycle."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class Started(Lifecycle):
    """First message of an actor, and of each new instance after a restart."""

    __slots__ = ()


class Stopping(Lifecycle):
    """Sent when a stop begins: the last turn in which the actor may act. Its children still run.

    An actor whose grain has lost its lease does not get this message: see `Context.may_act`.
    """

    __slots__ = ()


class Stopped(Lifecycle):
    """Last message, for cleaning up. The children have stopped, and the PID can't be reached any more."""

    __slots__ = ()


class Restarting(Lifecycle):
    """Last message to an instance that failed and will be replaced."""

    __slots__ = ()


class ReceiveTimeout(Lifecycle):
    """Sent when no message that counts has arrived for the time set with `context.set_receive_timeout`."""

    __slots__ = ()


STARTS_AND_ENDS = (Started, Stopping, Stopped, Restarting)


class NotInfluenceReceiveTimeout:
    """Base class or mixin for messages that do not restart the receive timeout."""

    __slots__ = ()


class PoisonPill:
    """User message that stops the actor after all messages that were queued before it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "PoisonPill()"


class TerminatedWhy(Enum):
    """Reason why a watched actor is gone."""

    STOPPED = "stopped"
    """The actor stopped."""

    NOT_FOUND = "not_found"
    """The actor did not exist when the watch arrived."""

    ADDRESS_TERMINATED = "address_terminated"
    """The member of the actor left, died or became unreachable. The actor may still run there."""


@dataclass(frozen=True, slots=True)
class Terminated:
    """Sent to watchers when a watched actor is gone."""

    who: PID
    why: TerminatedWhy = TerminatedWhy.STOPPED


STARTED = Started()
STOPPING = Stopping()
STOPPED = Stopped()
RESTARTING = Restarting()
RECEIVE_TIMEOUT = ReceiveTimeout()
POISON_PILL = PoisonPill()


@dataclass(frozen=True, slots=True)
class Stop:
    """System message: stop now, before the user messages that still wait (they become dead letters)."""


@dataclass(frozen=True, slots=True)
class Watch:
    """System message: send `Terminated` to `watcher` when the receiver is gone."""

    watcher: PID


@dataclass(frozen=True, slots=True)
class Unwatch:
    """System message: do not send `Terminated` to `watcher` any more."""

    watcher: PID
