"""RouterCell: forwards each message to a routee synchronously, in the code that posts it.

A routed message needs neither a turn nor the router's mailbox. Only management messages, PoisonPill and system messages
are turns of the router's own actor, which is in `routers.py`.
"""

from typing import Final

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.cells.status import ALWAYS_BOX, ENDED, SCHEDULED, SUSPENDED, SYSTEM, UNSTARTED
from dbgrains.actor.cells.turns import TurnCell
from dbgrains.actor.cells.watching import key_of, may_be_of_one_process
from dbgrains.actor.dead_letter import DeadLetterProcess
from dbgrains.actor.future import Future
from dbgrains.actor.mailbox import Queued
from dbgrains.actor.messages import STARTS_AND_ENDS, PoisonPill, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Keeper, Process, ReplyTo, Sender
from dbgrains.actor.props import SpawnCall
from dbgrains.actor.router.strategies import Broadcast, Routees, Strategy
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.errors import (
    DbgrainsError,
    MessageError,
    NoReplyError,
    NotHereError,
    Outcome,
    QueueTimeoutError,
    RequestError,
    RequestTimeoutError,
)
from dbgrains.errors.failure_text import repr_of
from dbgrains.serialization.message_copy import copied


class RouterManagement:
    """The base class of messages for the router itself."""

    __slots__ = ()


class RetirePool(RouterManagement):
    """A pool's form of PoisonPill: poison the routees, and stop after the last one has stopped."""

    __slots__ = ()


class CatchUp(RouterManagement):
    """A barrier: gets its response when the router has handled all earlier messages."""

    __slots__ = ()


_FOR_ROUTERS: Final = (RouterManagement, PoisonPill, *STARTS_AND_ENDS)
_NOT_READY: Final = UNSTARTED | SCHEDULED | ENDED | SYSTEM | SUSPENDED


class RouterCell(ActorCell):
    """Passes each message on to one of several actors, the *routees*. It routes directly, in the sender's code, unless
    earlier messages are queued in its own mailbox, as they are while it starts or changes its routees.
    """

    __slots__ = (
        "_count",
        "_owns_routees",
        "_strategy",
        "_waiting_senders",
        "is_retiring",
        "routees",
        "terminated_to_route",
    )

    def __init__(self, call: SpawnCall, strategy: Strategy, *, owns_routees: bool) -> None:
        super().__init__(call.system, call.props, call.id, call.parent)
        self._status |= ALWAYS_BOX  # disable inline turns: most messages are for the routees
        self._strategy = strategy
        self._owns_routees = owns_routees
        self._count = 0
        """The number of messages routed so far, for strategies such as `RoundRobin`."""
        self._waiting_senders = 0
        """The number of senders that wait for the router to handle earlier messages. New ones wait too."""
        self.is_retiring = False
        """True once a pool has poisoned its routees. A restart does not reset it."""
        self.terminated_to_route: Terminated | None = None
        """The last `Terminated` that was sent as an ordinary message. Unlike one from a watch, it removes no routee."""
        self.routees = Routees()
        """Immutable, and replaced on each change. A routee is removed as soon as it is found to have stopped."""

    def describe(self) -> str:
        return f"router {self.id}"

    @property
    def broadcasts(self) -> bool:
        """True if each message goes to all routees."""
        return isinstance(self._strategy, Broadcast)

    # --- posting ------------------------------------------------------------------------------------------

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if self._needs_turn(message):
            if isinstance(message, STARTS_AND_ENDS):  # another actor has sent its own lifecycle message
                return
            if isinstance(message, PoisonPill) and self._owns_routees:
                message = RetirePool()
            super().post_user(message, sender, headers, deadline)
        else:
            self.route(message, sender, headers, deadline)

    async def post_user_waiting(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        """Route a message, and make its sender wait while the chosen routee's mailbox is full.

        Only the sender can wait for that, not the router's own turn. So if the router is not ready, a one-way message
        with a deadline is not queued: its sender waits for the router, and then routes it. A broadcast does not wait
        for the routees.
        """
        can_route_directly = not self._needs_turn(message)
        has_earlier_messages = not can_route_directly or self._waiting_senders > 0
        is_one_way_to_routee = not isinstance(sender, ReplyTo) and not isinstance(message, _FOR_ROUTERS)
        if has_earlier_messages and is_one_way_to_routee and deadline is not None:
            can_route_directly = await self._catch_up(deadline)
        chosen = self._choose(message) if can_route_directly else None
        if isinstance(chosen, TurnCell):  # a local actor
            self._count += 1
            await chosen.post_user_waiting(message, sender, headers, deadline)
        elif isinstance(chosen, Process):  # such as a remote actor, whose mailbox cannot be seen from here
            self._count += 1
            self._post_to(chosen, message, sender, headers, deadline)
        else:  # a broadcast, no routee, or a message that must be queued
            self.post_user(message, sender, headers, deadline)

    async def _catch_up(self, deadline: float) -> bool:
        """Wait until the router has handled its queued messages. Returns True if it can route directly again."""
        response = Future(self._system, self, CatchUp, deadline - self._system.now())
        super().post_user(CatchUp(), response, None, deadline)
        self._waiting_senders += 1
        try:
            await response
        except RequestTimeoutError as error:
            raise QueueTimeoutError(f"{self.describe()} was not ready in time; nothing was sent") from error
        except DbgrainsError:
            return False
        finally:
            self._waiting_senders -= 1
        return not self.is_fenced()

    def _run_message(self, item: Queued) -> Waiting | None:
        if isinstance(item[0], Terminated):
            self.terminated_to_route = item[0]
        return super()._run_message(item)

    def _needs_turn(self, message: object) -> bool:
        """True if `message` is for the router's own actor, or must queue after such a message."""
        return (
            bool(self._status & _NOT_READY)
            or bool(self.box)
            or isinstance(message, _FOR_ROUTERS)
            or self.is_fenced()  # routing needs a valid lease
        )

    def _reject_stopping(self, item: Queued) -> None:
        """Keep internal messages out of the dead letters."""
        message, sender, _, _ = item
        if not isinstance(message, CatchUp | RetirePool):
            super()._reject_stopping(item)
        elif isinstance(sender, ReplyTo):
            sender.fail(self.rejection())

    # --- choosing -----------------------------------------------------------------------------------------

    def route(self, message: object, sender: Sender, headers: Headers | None, deadline: float | None) -> None:
        chosen = self._choose(message)
        self._count += 1
        if isinstance(chosen, Process):
            self._post_to(chosen, message, sender, headers, deadline)
        elif isinstance(chosen, Routees):
            self.broadcast(message, sender, headers, deadline)
        else:
            self._system.dead_letters.add(self.self, message, sender, headers, chosen)

    def _choose(self, message: object) -> Process | Routees | RequestError:
        """Return the receiver of `message`: one process, all routees, or an error if there is none."""
        system = self._system
        while pids := self.routees.pids:
            try:
                chosen = self._strategy.choose(message, self.routees, self._count, system.random)
            except MessageError as error:
                return error
            except Exception as error:  # noqa: BLE001 - user code, and posting must not raise
                failed = MessageError(f"{self.describe()}: {self._strategy!r} raised {repr_of(error)}")
                failed.__cause__ = error
                return failed
            if isinstance(chosen, Routees):
                return chosen
            process = system.registry.resolve(chosen)
            # Remove a stopped routee and choose again. A PID that is not a routee cannot be removed, so choosing again
            # might never end: its message becomes a dead letter instead.
            if chosen not in pids or not isinstance(process, DeadLetterProcess):
                return process
            self.routees = self.routees.without(chosen)
        return NotHereError(f"{self.describe()} has no routees; nothing was run")

    def broadcast(self, message: object, sender: Sender, headers: Headers | None, deadline: float | None) -> None:
        """Send `message` to all routees.

        For a request, the first response wins, and the request fails only if all routees fail. If a plain message
        cannot be serialized for a remote routee, `MessageError` is raised after the other routees have received it.
        """
        processes = [self._system.registry.resolve(pid) for pid in self.routees.pids]
        living = [process for process in processes if not isinstance(process, DeadLetterProcess)]
        if not living:
            error = NotHereError(f"{self.describe()} has no routees; nothing was run")
            self._system.dead_letters.add(self.self, message, sender, headers, error)
        elif isinstance(sender, ReplyTo) and len(living) > 1:
            request = _SharedRequest(self, sender, len(living))
            for process in living:
                self._post_to(process, copied(message), _Share(request, deadline), headers, deadline)
        else:
            refused: MessageError | None = None
            for process in living:
                try:
                    self._post_to(process, copied(message), sender, headers, deadline)
                except MessageError as error:
                    refused = error
            if refused is not None:
                raise refused

    @staticmethod
    def _post_to(
        process: Process, message: object, sender: Sender, headers: Headers | None, deadline: float | None
    ) -> None:
        process.post_user(message, sender, headers, deadline)
        if isinstance(sender, ReplyTo) and not isinstance(process, TurnCell):
            sender.kept(None)  # a remote actor may respond later, or never

    # --- routees --------------------------------------------------------------------------------------------

    def add_routee(self, pid: PID) -> None:
        """Add `pid` to the routees, unless an equivalent PID is already there."""
        if self._spellings_of(pid) == ():
            self.routees = self.routees.with_added(pid)

    def remove_routee(self, pid: PID) -> None:
        for spelling in self._spellings_of(pid):
            self.routees = self.routees.without(spelling)

    def _spellings_of(self, pid: PID) -> tuple[PID, ...]:
        """The routees that name the same actor as `pid`, although their address or member ID may differ."""
        key = key_of(self._system.registry, pid)
        remote_address, _ = key  # empty for a local actor
        same_name = (routee for routee in self.routees.pids if key_of(self._system.registry, routee) == key)
        return tuple(routee for routee in same_name if not remote_address or may_be_of_one_process(routee, pid))


class _SharedRequest:
    """A request that was broadcast to several routees."""

    __slots__ = ("error", "has_response", "pending", "router", "sender")

    def __init__(self, router: RouterCell, sender: ReplyTo, pending: int) -> None:
        self.router = router
        self.sender = sender
        self.pending = pending
        """The number of routees that have not failed. The request fails when none is left."""
        self.has_response = False
        self.error: DbgrainsError | None = None
        """The error of the routee that got furthest. The outcome is "not started" only if that is true of all routees.
        """


def _progress_of(error: DbgrainsError) -> tuple[bool, ...]:
    """A sort key that is larger for a routee that got further with the request."""
    return isinstance(error, NoReplyError), error.outcome is Outcome.RAN, error.outcome is Outcome.MAY_HAVE_RUN


class _Share(ReplyTo):
    """The sender that one routee sees for a broadcast request."""

    __slots__ = ("_has_responded", "_request", "deadline")

    def __init__(self, request: _SharedRequest, deadline: float | None) -> None:
        self.deadline = deadline
        self._request = request
        self._has_responded = False

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if not self._has_responded:
            self._has_responded = self._request.has_response = True
            self._request.sender.reply(copied(message), headers)  # the handler may mutate it later

    def fail(self, error: DbgrainsError) -> None:
        if self._has_responded:
            return
        self._has_responded = True
        request = self._request
        request.pending -= 1
        if error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):  # another routee's response may hide it
            about = {"router": request.router.id, "text": str(error)}
            summary = request.router.system.summary
            summary.warning("a routee did not get a broadcast", about, error=type(error).__name__)
        furthest = request.error = max(error, request.error or error, key=_progress_of)
        if request.pending == 0:
            if isinstance(furthest, NoReplyError):
                request.sender.no_reply(lambda: furthest)
            else:
                request.sender.fail(furthest)

    def kept(self, by: Keeper | None) -> None:
        self._request.sender.kept(by)

    def pid(self) -> PID:
        return self._request.sender.pid()

    @property
    def abandoned(self) -> bool:
        return self._request.sender.abandoned

    @property
    def has_response(self) -> bool:
        return self._request.has_response or self._request.sender.has_response

    @property
    def hides_errors(self) -> bool:
        return True
