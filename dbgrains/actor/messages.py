"""Lifecycle messages, and the system messages that control actors.

Lifecycle messages arrive in `receive` like any other message:

- Started comes first.
- Restarting comes before a failed actor is replaced.
- Stopping comes when a stop starts, if the lease is valid. The children are still running.
- Stopped comes last.
"""

from dataclasses import dataclass
from enum import Enum

from dbgrains.actor.pid import PID


class Lifecycle:
    """The base class of messages about the actor's own lifecycle."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class Started(Lifecycle):
    """The first message of an actor, and of each new instance after a restart."""

    __slots__ = ()


class Stopping(Lifecycle):
    """The last turn in which the actor may send and write. Its children are still running.

    This message is skipped if the actor's grain has lost its lease: see `Context.may_act`.
    """

    __slots__ = ()


class Stopped(Lifecycle):
    """The last message, for cleanup. The children have stopped, and the PID is no longer reachable."""

    __slots__ = ()


class Restarting(Lifecycle):
    """The last message to a failed instance that will be replaced."""

    __slots__ = ()


class ReceiveTimeout(Lifecycle):
    """Sent when the actor has been idle for the time set with `context.set_receive_timeout`."""

    __slots__ = ()


STARTS_AND_ENDS = (Started, Stopping, Stopped, Restarting)


class NotInfluenceReceiveTimeout:
    """A base class or mixin for messages that do not reset the receive timeout."""

    __slots__ = ()


class NoDeadLetter:
    """A mixin for one-way messages that often outlive their receiver, and are then dropped silently."""

    __slots__ = ()


class PoisonPill:
    """A user message that stops the actor after all messages that were queued before it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "PoisonPill()"


class TerminatedWhy(Enum):
    """Why a watched actor has terminated."""

    STOPPED = "stopped"
    """The actor stopped."""

    NOT_FOUND = "not_found"
    """The actor did not exist when the watch arrived."""

    ADDRESS_TERMINATED = "address_terminated"
    """The actor's member left, crashed or became unreachable. The actor may still be running there."""


@dataclass(frozen=True, slots=True)
class Terminated:
    """Sent to the watchers of an actor that has terminated."""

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
    """System message: stop after the current turn. Queued user messages become dead letters."""


@dataclass(frozen=True, slots=True)
class Watch:
    """System message: send `Terminated` to `watcher` when the receiver stops."""

    watcher: PID


@dataclass(frozen=True, slots=True)
class Unwatch:
    """System message: undo a `Watch`."""

    watcher: PID
