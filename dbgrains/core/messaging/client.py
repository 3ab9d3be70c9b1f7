"""The entry point of every grain call: `MessagingClient._send_request`.

A call to an idle grain on this member takes the fast path (`actor.scheduler.inline`): its turn starts inline, and if
the turn suspends, the caller awaits a plain `Future`. Every other call, and every call with an idempotency key, becomes
a `ClusterCall`, which the `Dispatcher` sends and retries.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import timedelta
from typing import Any, Final

from dbgrains.actor.fence import with_header
from dbgrains.actor.future import Future
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, has_changed_nothing, passed_on
from dbgrains.actor.scheduler.inline import INLINE_BUDGET, NOT_INLINE, call_inline, call_inline_and_yield
from dbgrains.actor.sending import response_of
from dbgrains.config import REQUEST_TIMEOUT_S_MAX
from dbgrains.config.durations import in_seconds
from dbgrains.config.timeouts import check_timeout
from dbgrains.core.activation.delivery import Activate
from dbgrains.core.activation.turns.keyed_method import headers_in_keyed_turn
from dbgrains.core.activation.turns.open_transaction import OPEN_TRANSACTION, OpenTransaction, check_may_call_one_way
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.idempotency_key import with_key
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.streams import StreamChannel
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.digest import digest_headers
from dbgrains.errors import (
    ActorFailedError,
    ClusterNotRunningError,
    DbgrainsError,
    NoReplyError,
    RequestTimeoutError,
    UnknownMessageTypeError,
)
from dbgrains.model.headers import IDEMPOTENCY_HEADER, TRANSACTION_HEADER
from dbgrains.model.identity import check_name
from dbgrains.util.clock import SWEEP_S
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.grains.host import HostCluster
lazy from dbgrains.core.messaging.dispatcher import Dispatcher

_NOTHING_CACHED: Final[Mapping[str, Mapping[str, object]]] = {}


class Requests:
    """Untyped calls to a grain, by kind and identity. Available on `Cluster` and on a grain's `context.cluster`."""

    __slots__ = ()

    system: ActorSystem

    def request(
        self,
        identity: Identity,
        kind: str,
        message: object,
        timeout: float | timedelta | None = None,
        *,
        headers: Headers | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Call a grain and return its response. The grain is activated if necessary.

        On failure, raises a RequestError whose `outcome` reports whether the call may have run. `timeout`, in seconds
        or as a timedelta, defaults to `request_timeout_s`. With an `idempotency_key`, the call is retried even if it
        may have run: the activation runs each key once, and returns the stored response to duplicates. Duplicates are
        recognized by their public attributes, so an object in a keyed message should define `__eq__`. The message
        is applied exactly once if the grain's `on_receive` is transactional, and replies during its turn.

        Cancelling the caller cancels a running turn only if its method is `@cancellable`.
        """
        if type(identity) is not str:
            identity = identity_text(identity)
        if type(kind) is not str:
            kind = check_name("kind", kind)
        sent = self.system.copy_for_wire(message)
        own = _headers_for(self.system, sent, headers, idempotency_key)
        timeout = None if timeout is None else in_seconds(timeout)
        return self._send_request(identity, kind, sent, timeout, own)

    def request_or_none(
        self,
        identity: Identity,
        kind: str,
        message: object,
        timeout: float | timedelta | None = None,
        *,
        headers: Headers | None = None,
        idempotency_key: str | None = None,
    ) -> Coroutine[Any, Any, Any | None]:
        """Like `request`, but return None if the call times out or the handler does not respond. The call may have run,
        or may still run.
        """
        if type(identity) is not str:
            identity = identity_text(identity)
        if type(kind) is not str:
            kind = check_name("kind", kind)
        sent = self.system.copy_for_wire(message)
        own = _headers_for(self.system, sent, headers, idempotency_key)
        timeout = None if timeout is None else in_seconds(timeout)
        return _or_none(self._send_request, identity, kind, sent, timeout, own)

    def _send_request(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Like `request`, but without copying `message`, which must not be mutated afterwards. Any idempotency key is
        in `headers`.
        """
        raise NotImplementedError

    def _stream_channel(self) -> StreamChannel:
        """Return the channel through which a `StreamReader` fetches items."""
        return StreamChannel(self.system)


class MessagingClient(Requests):
    """The caller's side of a cluster. `Cluster` extends it, and connects it to each new incarnation."""

    # Every call reads these, and slots keep that fast on a wide class: see `ActorSystem.__slots__`.
    __slots__ = (
        "_dispatcher", "_has_keyed_calls", "_has_transactions", "_hosted", "_inline_left", "_request_timeout_s",
        "_routes",
    )  # fmt: skip

    def __init__(self, request_timeout_s: float) -> None:
        self._request_timeout_s = request_timeout_s
        self._hosted: Mapping[str, HostedKind] = {}
        self._dispatcher: Dispatcher | None = None
        """The current incarnation's dispatcher. During a rejoin, the previous one, which holds the calls."""
        self._routes: Mapping[tuple[str, str], object] = {}
        """The dispatcher's routes: grains with calls that a new call must not overtake."""
        self._inline_left = INLINE_BUDGET
        """Inline calls until one yields to the event loop, so that a loop of calls cannot starve other tasks."""
        self._has_transactions = False
        """True once a grain of this member has opened a block. Until then, a call need not look for one around it."""
        self._has_keyed_calls = False
        """True once a grain of this member has got a call with an idempotency key, except from a job or reminder."""

    async def _send_request(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any:
        """Call a grain and await its response. Extensions may wrap this method.

        A grain in this process is first called directly, like a function. If it is busy, or fails in a way that allows
        a retry, the call takes the general path: a `ClusterCall`, which is routed, queued and retried. Both paths are
        in one function because this is the hottest code of the package.
        """
        block = OPEN_TRANSACTION.get() if self._has_transactions else None
        if block is not None and (kind, identity) in block._held_grains and block._is_of_running_code:
            return await block._call_held((kind, identity), message, timeout, headers)
        is_effect = block is not None and not (isinstance(message, CallMessage) and message.method.repeatable)
        try:
            if block is not None:
                if is_effect:
                    block._count_effect()  # from its start, because the commit may not await this call
                block._check_direct_effect("call a grain directly")
                if is_effect:
                    headers = _marked(headers, block, message)
            if self._has_keyed_calls and (turn := CURRENT_TURN.get()) and IDEMPOTENCY_HEADER in (turn.headers or ()):
                headers = headers_in_keyed_turn(turn, message, headers)
            if timeout is not None and not (type(timeout) is float and 0.0 < timeout <= REQUEST_TIMEOUT_S_MAX):
                timeout = check_timeout(timeout)
            has_key = headers is not None and IDEMPOTENCY_HEADER in headers  # only the general path deduplicates
            cell = None if has_key else self._cell_here(kind, identity)
            direct_error: DbgrainsError | None = None
            if cell is not None:
                timeout_s = self._request_timeout_s if timeout is None else timeout
                self._inline_left -= 1
                response: object = None
                try:
                    if self._inline_left > 0:
                        response = call_inline(cell, message, headers, timeout_s)
                    else:  # yield to the event loop now and then, or a loop of direct calls would starve other tasks
                        self._inline_left = INLINE_BUDGET
                        response = await call_inline_and_yield(cell, message, headers, timeout_s)
                    if type(response) is Future:  # the turn is suspended, or the handler responds later
                        return await response_of(response)
                    if response is not NOT_INLINE:  # NOT_INLINE: nothing has run, for example because the grain is busy
                        return response
                except DbgrainsError as error:
                    if not error.retryable or isinstance(error, ActorFailedError | RequestTimeoutError):
                        raise
                    direct_error = error  # for example an expired lease: the dispatcher decides whether to retry
                    if type(response) is Future and response.deadline is not None:
                        # The retry gets only the rest of the caller's time, but at least one tick of the timers.
                        timeout = max(SWEEP_S, response.deadline - cell.system.now())

            call = self._begin_request(identity, kind, message, timeout, headers, failed=direct_error)
            try:
                return await call.asyncio_future  # `call.response()`, inlined
            except asyncio.CancelledError:
                call.withdraw()
                raise
        except DbgrainsError as error:
            if isinstance(message, CallMessage):
                message.method.name_in(error, identity)
            if block is not None and is_effect and has_changed_nothing(error):
                block._uncount_effect()
            raise

    def _cell_here(self, kind: str, identity: str) -> GrainCell | None:
        """The local activation, if the fast path may use it. Activates the grain if that can be done inline."""
        if type(kind) is not str or type(identity) is not str or kind not in self._hosted:
            return None
        if self._routes and (kind, identity) in self._routes:
            return None  # earlier calls to this grain are being routed or retried, and must not be overtaken
        hosted = self._hosted[kind]
        if hosted.has_max_active:
            return None  # the activator must record the use, for LRU eviction
        if identity in hosted.active:
            return hosted.active[identity]
        dispatcher = self._dispatcher
        if dispatcher is None or identity in dispatcher.cache.locations.get(kind, ()):
            return None  # the cluster is not running, or the grain was last seen on another member
        if not self.system.home._is_owned():
            return None  # the caller may be on another event loop, which the general path checks
        return dispatcher.start_here(hosted, identity)

    def _is_located(self, kind: str, identity: str) -> bool:
        """True if the grain is active here, or its location is cached."""
        if (hosted := self._hosted.get(kind)) is not None and identity in hosted.active:
            return True
        return self._dispatcher is not None and identity in self._dispatcher.cache.locations.get(kind, ())

    def _is_backing_off(self, kind: str, identity: str) -> bool:
        """True if calls to the grain are backing off, for example because its member has crashed."""
        return self._dispatcher is not None and self._dispatcher.is_backing_off(kind, identity)

    async def get(
        self, identity: Identity, kind: str, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> PID:
        """Activate the grain if necessary, and return the PID of its activation. Rarely needed.

        The PID refers to this activation only: messages to it are rejected after the grain has moved.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        identity = identity_text(identity)
        pid: PID = await self._begin_request(identity, kind, Activate(), timeout, headers).response()
        return pid

    async def _move_to_newer(self, identity: str, kind: str, rejected_by: tuple[str, ...], timeout: float) -> None:
        """Activate the grain on a newer member, because the members in `rejected_by` could not decode a message for it.

        For messages that are not sent as calls. A member is listed once for each time that it rejected the message.
        """
        dispatcher = self._dispatcher
        if dispatcher is None:
            raise self._not_running(f"request to {kind}/{identity:.80}")
        call = ClusterCall(dispatcher, kind, identity, Activate(), timeout, None)
        error = UnknownMessageTypeError(f"a message for {kind}/{identity:.80} is of an unknown type")
        error.by_receiver = True
        if not (rejected_by and dispatcher.try_reroute(call, error, rejected_by)):
            call.fail_without_retry(error)
        await call.response()

    def _begin_request(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None,
        headers: Headers | None,
        *,
        failed: DbgrainsError | None = None,
    ) -> ClusterCall:
        """Start a call and return it. Await its `response()`. `message` must not be mutated afterwards.

        A component that starts thousands of calls can use each call's `asyncio_future` instead of a task. `failed` is
        the error of a first attempt on the fast path.
        """
        # Hosted kinds, and the names in the location cache, have been validated before.
        cached = _NOTHING_CACHED if self._dispatcher is None else self._dispatcher.cache.locations
        if type(kind) is not str or not (kind in self._hosted or kind in cached):
            kind = check_name("kind", kind)
        if type(identity) is not str or kind not in cached or identity not in cached[kind]:
            identity = check_name("identity", identity)
        dispatcher = self._dispatcher or self._dispatcher_while_joining()
        if dispatcher is None:
            raise self._not_running(f"request to {kind}/{identity:.80}")
        self.system.check_loop()
        timeout_s = self._request_timeout_s if timeout is None else timeout
        call = ClusterCall(dispatcher, kind, identity, message, timeout_s, headers)
        if failed is None:
            dispatcher.dispatch(call)
        else:
            call.fail(failed)
        return call

    def _dispatcher_while_joining(self) -> Dispatcher | None:
        """The dispatcher of a member that is still joining but already hosts grains, which may call other grains."""
        return None

    def _not_running(self, what: str) -> ClusterNotRunningError:
        raise NotImplementedError


def _marked(headers: Headers | None, block: OpenTransaction, message: object) -> Headers | None:
    """The headers for a call that `block` cannot roll back: see `calling_transaction`.

    A one-way call is refused instead, because its caller would not learn of the callee's refusal.
    """
    if isinstance(message, CallMessage) and message.method.oneway:
        check_may_call_one_way(message.method, headers)
        return headers
    if IDEMPOTENCY_HEADER in (headers or ()):
        return headers
    return with_header(headers, TRANSACTION_HEADER, name) if (name := block._calling_name) else headers


def _headers_for(system: ActorSystem, message: object, headers: Headers | None, key: str | None) -> Headers | None:
    own = with_key(passed_on(headers), key)
    if key is not None and not isinstance(message, CallMessage):
        cluster: HostCluster = system.cluster
        remote = cluster.remote
        for name, digest in digest_headers([message], None if remote is None else remote.serializers).items():
            own = with_header(own, name, digest)
    return own


async def _or_none[*Ts](send: Callable[[*Ts], Awaitable[object]], *request: *Ts) -> object:
    try:
        return await send(*request)
    except RequestTimeoutError, NoReplyError:
        return None
