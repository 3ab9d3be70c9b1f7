"""Services: processes that serve the requests of other processes, without a mailbox, turn or life cycle.

A `TypedService` has one method per request, which is decorated with `serves`. A `Service` is a single function that
checks its caller itself. Either way the caller gets a reply or an error.
`ask_in_turn` is the caller's side, for a request that several members can serve.
"""

from collections.abc import Callable, Iterable
from inspect import iscoroutinefunction
from typing import Any, NamedTuple, get_type_hints

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.concurrency.tasks import TaskSet, ends_task
from dbgrains.config import Action, Right
from dbgrains.core.messaging.relay import asker_of
from dbgrains.errors import (
    ActorFailedError,
    DbgrainsError,
    Outcome,
    OverloadedError,
    RequestCancelledError,
    SerializationError,
)
from dbgrains.errors.failure_text import failure_fields, summary_of, text_of
from dbgrains.interfaces.plugins import Answer
from dbgrains.logs.logger import get_logger
from dbgrains.remote.link import LinkReply
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.model.topology import Member
lazy from dbgrains.remote.remote import Remote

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
            sender.fail(_error_for_caller(self._name, error))
        else:
            sender.reply(reply)

    def right_for(self, message: object) -> None:
        """No permission is needed: the function sees whether the caller is a member, and decides itself."""

    def post_system(self, message: object) -> None:
        """Ignore the message: a service cannot be stopped or watched."""


class ServiceMethod(NamedTuple):
    """What `serves` records about a method."""

    function: Callable[[Any, Any], Any]
    request: type
    reply: type
    action: Action | None
    what: str | Callable[[Any], str]
    is_async: bool


def serves[F: Callable[[Any, Any], Any]](
    action: Action | None, what: str | Callable[[Any], str] = ""
) -> Callable[[F], F]:
    """Declare a method that serves the class of its parameter `request`, for clients with the permission `action`.

    `what` completes the permission as in `Right`. It may be a function of the request, and is by default the name of
    its class. An `action` of None is for a request that is checked only by what it reaches: see `model/reach`.

    The request stays a class, although the codec of grain methods could derive one from parameters. That codec sends
    a tuple under another name, which members of the previous release would not understand.
    """

    def declare(function: F) -> F:
        hints = get_type_hints(function)
        request, is_async = hints["request"], iscoroutinefunction(function)
        method = ServiceMethod(function, request, hints["return"], action, what or request.__name__, is_async)
        vars(function)["service_method"] = method
        return function

    return declare


def _methods_of(cls: type) -> list[ServiceMethod]:
    return [member.service_method for member in vars(cls).values() if hasattr(member, "service_method")]


def register_service_messages(remote: Remote | None, cls: type, prefix: str, *others: type) -> None:
    """Register the requests and replies of the methods of `cls`, and `others`, each as `prefix` and its class name."""
    if remote is not None:
        messages = [message for method in _methods_of(cls) for message in (method.request, method.reply)]
        for message in (*messages, *others):
            remote.serializers.register(message, prefix + message.__name__)


class TypedService(Process):
    """Passes each request to the method that `serves` its class. `name` appears in errors.

    An async method runs in a task, with at most `running_max` at a time. Any other responds inline, and must not block.
    The owner calls `close` before it stops the stores that the methods use.
    """

    def __init__(self, name: str, running_max: int) -> None:
        self._name, self._running_max = name, running_max
        self._tasks = TaskSet(log)
        self._methods: dict[type, tuple[object, ServiceMethod]] = {}
        self.add(self)

    def add(self, owner: object) -> None:
        """Also serve requests with the methods of `owner`."""
        for method in _methods_of(type(owner)):
            self._methods[method.request] = owner, method

    async def respond(self, request: object) -> Any:
        """Call the async method for a request of this process, without a limit or a permission check."""
        owner, method = self._methods[type(request)]
        return await method.function(owner, request)

    async def close(self) -> None:
        """Cancel the requests in progress."""
        await self._tasks.close()

    def right_for(self, message: object) -> Right | None:
        if type(message) not in self._methods:
            return Right(Action.JOIN)
        _, method = self._methods[type(message)]
        what = method.what if isinstance(method.what, str) else method.what(message)
        return None if method.action is None else Right(method.action, what)

    def post_user(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        if not isinstance(sender, ReplyTo):
            return
        if type(message) not in self._methods:
            sender.fail(self._unsupported(message))
            return
        owner, method = self._methods[type(message)]
        if not method.is_async:
            try:
                sender.reply(method.function(owner, message))
            except Exception as error:  # noqa: BLE001  the caller must get a response for any failure
                sender.fail(_error_for_caller(self._name, error))
        elif len(self._tasks) >= self._running_max:
            text = f"{self._name}: {self._running_max} requests are in progress; nothing was started"
            sender.fail(OverloadedError(text, retry_after_s=0.5))
        else:
            self._tasks.spawn(self._serve(owner, method, message, sender), f"dbgrains {self._name}")

    def post_system(self, message: object) -> None:
        """Ignore the message: a service cannot be stopped or watched."""

    def _unsupported(self, request: object) -> DbgrainsError:
        return SerializationError(f"{type(request).__name__} is not a request of the {self._name}")

    async def _serve(self, owner: object, method: ServiceMethod, request: object, sender: ReplyTo) -> None:
        try:
            sender.reply(await method.function(owner, request))
        except BaseException as error:  # a custom store may raise anything, even the CancelledError of its own future
            if ends_task(error):
                sender.fail(RequestCancelledError(f"{self._name}: its member stopped", outcome=Outcome.MAY_HAVE_RUN))
                raise
            sender.fail(_error_for_caller(self._name, error))


def _error_for_caller(service: str, error: BaseException) -> DbgrainsError:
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
