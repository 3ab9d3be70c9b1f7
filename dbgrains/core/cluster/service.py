"""Services: processes that serve the requests of other processes, without a mailbox, turn or life cycle.

`Service` responds inline, and `TaskService` in a task. Either way the caller gets a reply or an error.
`ask_in_turn` is the caller's side, for a request that several members can serve.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.concurrency.tasks import TaskSet, ends_task
from dbgrains.core.messaging.relay import asker_of
from dbgrains.errors import ActorFailedError, DbgrainsError, Outcome, OverloadedError, RequestCancelledError
from dbgrains.errors.failure_text import failure_fields, summary_of, text_of
from dbgrains.interfaces.plugins import Answer
from dbgrains.logs.logger import get_logger
from dbgrains.remote.link import LinkReply

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.model.topology import Member

log = get_logger(__name__)


class Service(Process):
    """For `ClusterServices.serve`. `respond` must not block. It also receives the ID of the calling member, taken from
    the link's handshake or from the member that relayed the request.
    """

    __slots__ = ("_name", "_respond")

    def __init__(self, name: str, respond: Answer) -> None:
        self._name = name
        self._respond = respond

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, LinkReply) or sender.link is None:
            return  # only remote requests are served, because the handshake identifies their sender
        try:
            reply = self._respond(message, asker_of(sender.link.peer, headers))
        except Exception as error:  # noqa: BLE001  the caller must get a response for any failure
            sender.fail(error_for_caller(self._name, error))
        else:
            sender.reply(reply)

    def right_for(self, message: object) -> None:
        """No permission is needed: the function sees whether the caller is a member, and decides itself."""

    def post_system(self, message: object) -> None:
        """Ignore the message: a service cannot be stopped or watched."""


class TaskService(Process):
    """Runs `respond` for each request in a task, at most `running_max` at a time. `name` appears in errors.

    The owner calls `close` before it stops the stores that `respond` uses.
    """

    def __init__(self, name: str, running_max: int) -> None:
        self._name, self._running_max = name, running_max
        self._tasks = TaskSet(log)

    async def respond(self, request: Any) -> object:
        """Return the reply to a request. The caller gets any exception as an error."""
        raise NotImplementedError

    async def close(self) -> None:
        """Cancel the requests in progress."""
        await self._tasks.close()

    def post_user(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        if not isinstance(sender, ReplyTo):
            return
        if len(self._tasks) >= self._running_max:
            text = f"{self._name}: {self._running_max} requests are in progress; nothing was started"
            sender.fail(OverloadedError(text, retry_after_s=0.5))
        else:
            self._tasks.spawn(self._serve(message, sender), f"dbgrains {self._name}")

    def post_system(self, message: object) -> None:
        """Ignore the message: a service cannot be stopped or watched."""

    async def _serve(self, request: object, sender: ReplyTo) -> None:
        try:
            sender.reply(await self.respond(request))
        except BaseException as error:  # a custom store may raise anything, even the CancelledError of its own future
            if ends_task(error):
                sender.fail(RequestCancelledError(f"{self._name}: its member stopped", outcome=Outcome.MAY_HAVE_RUN))
                raise
            sender.fail(error_for_caller(self._name, error))


def error_for_caller(service: str, error: BaseException) -> DbgrainsError:
    """Return a dbgrains error unchanged. Log any other, and wrap it so that it can be sent."""
    if isinstance(error, DbgrainsError):
        return error
    log.error("service failed", service=service, **failure_fields(error))
    text = f"{service} failed: {summary_of(error)}"
    return ActorFailedError(text, type_name=type(error).__name__, text=text_of(error)).follow(error)


async def ask_in_turn(
    system: ActorSystem,
    hosts: Iterable[Member],
    service: str,
    request: object,
    timeout_s: float | None,
    *,
    if_no_host: DbgrainsError,
    skips: tuple[type[DbgrainsError], ...] = (DbgrainsError,),
) -> Any:
    """Ask one host after another, while the request fails with one of `skips` before it has started.

    Raises the last error, or `if_no_host` if there are no hosts.
    """
    error = if_no_host
    for host in hosts:
        try:
            return await system.root.request_async(PID(host.address, service, host.id), request, timeout_s)
        except skips as failure:
            if failure.outcome is not Outcome.NOT_STARTED:
                raise
            error = failure
    raise error
