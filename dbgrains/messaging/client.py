"""RequestPath: how a grain is called.

A call to a grain that is active on this member, and idle, begins in the step of its caller: `inline_turns` has this
shortcut. If that turn waits, the caller awaits a plain `Future`. For any other call, and for each with an idempotency
key, a `ClusterCall` is made. It goes to the `Router`, which knows the place of the grain or finds it, and it gets the
answer. Start reading with `RequestPath.send_request`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from dbgrains.activation.deduplication import DIGEST_HEADER, digest_of
from dbgrains.actor.fence import with_header
from dbgrains.actor.future import Future
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, passed_on
from dbgrains.actor.scheduler.inline import INLINE_BUDGET, NOT_INLINE, call_inline, call_inline_and_yield
from dbgrains.actor.sending import answer_of
from dbgrains.config import REQUEST_TIMEOUT_S_MAX, check_positive
from dbgrains.errors import (
    ActorFailedError,
    ClusterNotRunningError,
    DbgrainsError,
    NoReplyError,
    RequestTimeoutError,
    UnknownMessageTypeError,
)
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER, with_key
from dbgrains.grains.method import CallMessage
from dbgrains.messaging.call import Activate, ClusterCall
from dbgrains.model.identity import check_name
from dbgrains.util.limits import SWEEP_S

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.hosted_kind import HostedKind
    from dbgrains.actor.system import ActorSystem
    from dbgrains.messaging.dispatcher import Router


class Requests:
    """Ways to call a grain by its kind and identity. `Cluster` has them, and so has `context.cluster` of a grain."""

    __slots__ = ()

    system: ActorSystem

    def request(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None = None,
        *,
        headers: Headers | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Call a grain and return its answer. The grain is activated if needed.

        Raises a RequestError, whose `outcome` says whether the call may have run. `timeout` is in seconds; None means
        the configured one. With an `idempotency_key` the call is also sent again when it may have run: the activation
        runs each key once, and repeats the answer.

        Cancelling the caller ends a turn that has started only if its method is `@cancellable`.
        """
        sent = self.system.copy_to_travel(message)
        own = _headers_for(self.system, sent, headers, idempotency_key)
        return self.send_request(identity, kind, sent, timeout, own)

    def request_or_none(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None = None,
        *,
        headers: Headers | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, Any | None]:
        """Send a request as `request` does, but return None when there is no answer: none in time, or the handler gave
        none. The call may have run, or still run."""
        sent = self.system.copy_to_travel(message)
        own = _headers_for(self.system, sent, headers, idempotency_key)
        return _or_none(self.send_request, identity, kind, sent, timeout, own)

    def send_request(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Do what `request` does, with a message that can't change any more. An idempotency key is in the headers."""
        raise NotImplementedError


class RequestPath(Requests):
    """Calling side of a cluster. `Cluster` inherits from it, and connects it to each incarnation."""

    # Each call uses these, and a `Cluster` has many more attributes: see `ActorSystem.__slots__`.
    __slots__ = ("_hosted", "_inline_left", "_request_timeout_s", "_router", "_routes")

    def __init__(self, request_timeout_s: float) -> None:
        self._request_timeout_s = request_timeout_s
        self._hosted: Mapping[str, HostedKind] = {}
        self._router: Router | None = None
        """Router of the present incarnation. While the process joins again it is that of the last one, which holds the
        calls."""
        self._routes: Mapping[tuple[str, str], object] = {}
        """Routes of the router: identities with calls that wait for their place, or for their turn."""
        self._inline_left = INLINE_BUDGET

    async def send_request(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any:
        """Make a call and wait for its answer. Code of extensions runs around this."""
        try:
            if timeout is not None and not (type(timeout) is float and 0.0 < timeout <= REQUEST_TIMEOUT_S_MAX):
                timeout = check_positive("timeout", timeout, maximum=REQUEST_TIMEOUT_S_MAX)
            has_key = headers is not None and IDEMPOTENCY_HEADER in headers
            cell = None if has_key else self._cell_here(kind, identity)
            failed: DbgrainsError | None = None
            if cell is not None:
                timeout_s = self._request_timeout_s if timeout is None else timeout
                self._inline_left -= 1
                answer: Any = None
                try:
                    if self._inline_left > 0:
                        answer = call_inline(cell, message, headers, timeout_s)
                    else:
                        self._inline_left = INLINE_BUDGET
                        answer = await call_inline_and_yield(cell, message, headers, timeout_s)
                    if type(answer) is Future:  # its turn waits, or the handler answers later
                        return await answer_of(answer)
                    if answer is not NOT_INLINE:
                        return answer
                except DbgrainsError as error:
                    if not error.retryable or isinstance(error, ActorFailedError | RequestTimeoutError):
                        raise
                    failed = error  # the activation has lost its grant, say: the router decides, as for any other call
                    if type(answer) is Future and answer.deadline is not None:
                        timeout = max(SWEEP_S, answer.deadline - cell.system.now())
            call = self.begin_request(identity, kind, message, timeout, headers, failed=failed)
            try:
                return await call.asyncio_future  # as `call.answer`, without a call
            except asyncio.CancelledError:
                call.withdraw()
                raise
        except DbgrainsError as error:
            if isinstance(message, CallMessage):
                message.method.name_in(error, identity)
            raise

    def _cell_here(self, kind: str, identity: str) -> GrainCell | None:
        """The activation on this member, if a call may go to it directly. It is started if that can be done at once."""
        if type(kind) is not str or type(identity) is not str or kind not in self._hosted:
            return None
        if self._routes and (kind, identity) in self._routes:
            return None  # the call must not overtake earlier ones
        hosted = self._hosted[kind]
        if hosted.has_max_active:
            return None  # the order in which its grains are used matters
        if identity in hosted.active:
            return hosted.active[identity]
        router = self._router
        if router is None or identity in router.cache.places.get(kind, ()):
            return None
        return router.start_here(hosted, identity)

    def is_away(self, kind: str, identity: str) -> bool:
        """True if calls to the grain wait because it has no place now: its member may be lost."""
        return self._router is not None and self._router.is_away(kind, identity)

    async def get(
        self, identity: str, kind: str, timeout: float | None = None, *, headers: Headers | None = None
    ) -> PID:
        """Activate the grain if needed, and return the PID of its activation. Rarely needed.

        The PID means this one activation: messages to it are refused after the grain has moved.
        """
        if timeout is not None:
            timeout = check_positive("timeout", timeout, maximum=REQUEST_TIMEOUT_S_MAX)
        pid: PID = await self.begin_request(identity, kind, Activate(), timeout, headers).answer()
        return pid

    async def move_to_newer(self, identity: str, kind: str, refused_by: tuple[str, ...], timeout: float) -> None:
        """Activate the grain on a newer member, because these couldn't read a message for it.

        Repeated names stand for repeated refusals. For messages that don't come as requests.
        """
        router = self._router
        if router is None:
            raise self._not_running(f"request to {kind}/{identity:.80}")
        call = ClusterCall(router, kind, identity, Activate(), timeout, None)
        error = UnknownMessageTypeError(f"a message for {kind}/{identity:.80} is of an unknown type")
        router.unread.send_on(call, refused_by, error)
        await call.answer()

    def begin_request(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None,
        headers: Headers | None,
        *,
        failed: DbgrainsError | None = None,
    ) -> ClusterCall:
        """Call a grain without waiting: await the `answer` of the call. `message` must not change any more.

        Code of dbgrains that begins thousands of calls at its own pace needs no task for each. It gets the answer by
        the `asyncio_future` of the call. `failed` is the error of a first attempt, which was made without the router.
        """
        if type(kind) is not str or kind not in self._hosted:  # names of hosted kinds were checked before
            check_name("kind", kind)
        check_name("identity", identity)
        router = self._router or self._router_while_joining()
        if router is None:
            raise self._not_running(f"request to {kind}/{identity:.80}")
        router.check_loop()
        timeout_s = self._request_timeout_s if timeout is None else timeout
        call = ClusterCall(router, kind, identity, message, timeout_s, headers)
        if failed is None:
            router.dispatch(call)
        else:
            call.fail(failed)
        return call

    def _router_while_joining(self) -> Router | None:
        """The router of a member that has not joined yet, if it runs grains already: these may call others."""
        return None

    def _not_running(self, what: str) -> ClusterNotRunningError:
        raise NotImplementedError


def _headers_for(system: ActorSystem, message: object, headers: Headers | None, key: str | None) -> Headers | None:
    own = with_key(passed_on(headers), key)
    if key is not None and not isinstance(message, CallMessage):
        remote = system.cluster.remote
        if (digest := digest_of([message], None if remote is None else remote.serializers)) is not None:
            own = with_header(own, DIGEST_HEADER, digest)
    return own


async def _or_none(send: Callable[..., Coroutine[Any, Any, Any]], *request: Any) -> Any | None:
    """Send a request, and return its answer; None when there is none."""
    try:
        return await send(*request)
    except (RequestTimeoutError, NoReplyError):
        return None
