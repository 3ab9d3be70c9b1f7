"""Calls that grains make: the core of `context.cluster`, which `dbgrains.api.grain` extends with topics and search.

An activation without a valid lease must not act through other grains either. So each call checks the activation's fence
first, and carries headers that let the link check it again just before sending.
"""

from collections.abc import Coroutine, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Sender
from dbgrains.core.activation.short_outage import require_lease, wait_for_lease
from dbgrains.core.activation.turns.call_chain import begin_call, end_reading, grace_deadline
from dbgrains.core.activation.turns.calling_transaction import with_inherited_mark
from dbgrains.core.activation.turns.effects import Operation
from dbgrains.core.activation.turns.open_transaction import (
    OPEN_TRANSACTION,
    check_may_call_one_way,
    count_direct_effect,
)
from dbgrains.core.activation.turns.turn import responsible_turns
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reference import GrainCalls
from dbgrains.core.grains.streams import StreamChannel, StreamNext, StreamOpened
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.client import Requests
from dbgrains.core.messaging.store_and_forward import OnewayCall, StoreAndForward, mark_of
from dbgrains.errors import FencedError
from dbgrains.model.headers import IDEMPOTENCY_HEADER, ONEWAY_CALLER_HEADER, TRANSACTION_HEADER
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ClusterConfig
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.protocols import ActivationHost
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.host import HostCluster
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.core.messaging.client import MessagingClient

_POLL_MIN_S: Final = 0.02
"""Shortest wait for stream items, so that a reader does not busy-poll just before the deadline of its turn."""


class GrainRequests(Requests, GrainCalls):
    """Sends requests on behalf of one activation (`_cell`). Raises FencedError while it has no valid lease, and
    `FencedHeaders` repeat that check just before a request leaves. A request counts as a side effect of its turn,
    after which a failure of that turn is no longer safe to retry.
    """

    __slots__ = ("_activator", "_cell", "_cluster", "_one_way_calls")

    def __init__(
        self, cell: GrainCell, cluster: MessagingClient, activator: ActivationHost, one_way_calls: StoreAndForward
    ) -> None:
        self._one_way_calls = one_way_calls
        self._cell = cell
        self._cluster = cluster
        self._activator = activator

    @property
    def context(self) -> GrainCell:
        return self._cell

    @property
    def system(self) -> ActorSystem:  # type: ignore[override]  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._cell.system

    def _use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        cluster: HostCluster = self._cell.system.cluster
        return cluster._use_contract(contract)

    def _stream_channel(self) -> StreamChannel:
        return _TurnStreamChannel(self._cell)

    def _own_outbox(self) -> object:
        raise NotImplementedError

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self.system.clock.wall(), UTC)

    async def _forget_inactive(self, cls: type | None, headers: Headers | None, *, if_unused: bool) -> None:
        raise NotImplementedError

    async def _send_request(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None = None,
        headers: Headers | None = None,
        *,
        has_own_time: bool = False,
    ) -> Any:
        """Send a request. It joins the call chain of the current turn, and inherits its deadline unless `has_own_time`.

        A one-way call does not wait for an unreachable receiver.
        """
        if isinstance(message, CallMessage) and message.method.oneway:
            check_may_call_one_way(message.method, headers)
            response = await self._send_oneway(identity, kind, message, timeout, headers)
            if response is None:  # it is buffered
                count_direct_effect()
            return message.method.accepted if response is None else response
        block = OPEN_TRANSACTION.get() if self._cluster._has_transactions else None
        if block is not None and (kind, identity) in block._held_grains and block._is_of_running_code:
            # It is no side effect, because it rolls back with the block.
            return await self._cluster._send_request(identity, kind, message, timeout, headers)
        cell = self._cell
        if cell.fence is not None and cell.is_fenced():
            await require_lease(cell)
        turn = cell.current_turn()
        is_repeatable = isinstance(message, CallMessage) and message.method.repeatable
        if turn is None:  # as in a background task: there is no chain or deadline, so only record the side effect
            with Operation(responsible_turns(cell), is_repeatable=is_repeatable):
                return await self._cluster._send_request(
                    identity, kind, message, timeout, FencedHeaders.of(cell, headers)
                )
        if turn.headers is not None and TRANSACTION_HEADER in turn.headers and not is_repeatable:
            headers = with_inherited_mark(cell, headers)
        receiver = (kind, identity, message)
        try:
            with begin_call(
                turn, timeout, headers, receiver, is_repeatable=is_repeatable, has_own_time=has_own_time
            ) as call:
                if call.is_late:
                    raise await call.rejection(f"{kind}/{identity}")
                response = await self._cluster._send_request(identity, kind, message, call.timeout, call.headers)
                if type(response) is StreamOpened:
                    call.stream = response  # the turn counts as awaiting this call until it closes the stream
                return response
        except FencedError:  # the lease may have expired while the request was waiting for its receiver
            if not ((is_repeatable or IDEMPOTENCY_HEADER in (headers or ())) and await wait_for_lease(cell)):
                raise
        return await self._send_request(identity, kind, message, timeout, headers, has_own_time=has_own_time)

    async def _send_oneway(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any | None:
        """Send a request whose reply is only an acknowledgement. It has its own deadline, and joins no call chain.

        Returns None if the receiver is unreachable or full, and the request was buffered (see `store_and_forward`).
        """
        if self._cell.is_fenced():
            await require_lease(self._cell)
        fenced_headers = FencedHeaders.of(self._cell, headers)
        with Operation(responsible_turns(self._cell)):  # records the side effect
            local_receiver = self._activator.find(kind, identity)
            if local_receiver is not None and _accepts_immediately(local_receiver, message, fenced_headers):
                return await self._cluster._send_request(identity, kind, message, timeout, fenced_headers)

            # The receiver may be slow to accept the call, so it may get buffered. Add a hash of this grain's identity,
            # by which this member can later ask a full receiver to accept the calls that the grain no longer awaits.
            fenced_headers[ONEWAY_CALLER_HEADER] = mark_of(self._cell)
            timeout_s = self._activator.config.request_timeout_s if timeout is None else timeout
            oneway = OnewayCall(self._cell, (kind, identity), message, self.system.loop.time(), timeout_s)
            sending = self._cluster._send_request(identity, kind, message, timeout, fenced_headers)
            return await self._one_way_calls.send(oneway, sending)

    async def _request_detached(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any:
        """Send a request that belongs to no turn, so it continues after the turn's caller has timed out."""
        if self._cell.is_fenced():
            await require_lease(self._cell)
        fenced_headers = FencedHeaders.of(self._cell, headers)
        return await self._cluster._send_request(identity, kind, message, timeout, fenced_headers)

    async def get(
        self, identity: Identity, kind: str, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> PID:
        """Activate a grain and return its PID, as `Cluster.get` does."""
        identity = identity_text(identity)
        await require_lease(self._cell)
        turn = self._cell.current_turn()
        if turn is None:
            return await self._cluster.get(identity, kind, timeout, headers=FencedHeaders.of(self._cell, headers))
        with begin_call(turn, timeout, headers, (kind, identity, None), is_repeatable=True) as call:
            if call.is_late:
                raise await call.rejection(f"{kind}/{identity}")
            return await self._cluster.get(identity, kind, call.timeout, headers=call.headers)


class GrainMessaging:
    """Sends the calls of one incarnation's grains. Implements `activation.protocols.Outbound`."""

    def __init__(
        self,
        system: ActorSystem,
        config: ClusterConfig,
        requests: MessagingClient,
        client: type[GrainRequests] = GrainRequests,
    ) -> None:
        self._requests = requests
        self._client = client
        self.one_way_calls = StoreAndForward(system, requests, config.mailbox_count_max)

    def client_of(self, cell: GrainCell, activator: ActivationHost) -> GrainRequests:
        return self._client(cell, self._requests, activator, self.one_way_calls)

    def resend(self, kind: str, identity: str, message: object, headers: Headers) -> None:
        call = self._requests._send_request(identity, kind, message, headers=headers)
        self.one_way_calls.store((kind, identity), message, call)

    def buffered_kinds(self) -> set[str]:
        return set(self.one_way_calls.buffered.values())

    def is_from_draining_turn(self, sender: Sender) -> bool:
        return isinstance(sender, ClusterCall) and sender.is_from_draining_turn


class _TurnStreamChannel(StreamChannel):
    """Fetches items on behalf of a grain's turn, so that the grain stops reading when its own caller times out."""

    __slots__ = ("_cell", "_opened_in")

    def __init__(self, cell: GrainCell) -> None:
        super().__init__(cell.system)
        self._cell = cell
        self._opened_in = cell.current_turn()

    def fetch(self, source: PID, stream: int, timeout_s: float) -> Coroutine[object, None, Any]:
        """Request the next items of a stream, as a long poll: `source` replies with none if its wait elapses.

        That wait must fit into the time that the turn's own caller has left, or a stream that is merely quiet would
        time out. `request_async` shortens the request's timeout to that time itself, so it gets the full `timeout_s`.
        """
        cell = self._cell
        wait_s = timeout_s
        turn = cell.current_turn()
        until = None if turn is None else turn.waits_until
        if turn is not None and until is not None:
            now = self._system.now()
            # After its caller has timed out, a turn gets one grace period for its remaining calls.
            deadline = until if until > now else grace_deadline(turn)
            left_s = max(deadline - now, _POLL_MIN_S)
            wait_s = min(timeout_s, left_s)
        if source == cell.self:
            # Replace an equal PID with the cell's own object. A request to itself is recognized with `is`, and does
            # not reset the idle timeout.
            source = cell.self
        half_wait_ms = int(wait_s * 500)  # the other half is for the reply to arrive
        return cell.request_async(source, StreamNext(stream, half_wait_ms), timeout_s)

    def closed(self, opened: StreamOpened) -> None:
        if self._opened_in is not None:
            end_reading(self._opened_in, opened)


def _accepts_immediately(receiver: GrainCell, message: object, headers: Headers) -> bool:
    """True if a local grain accepts the message without waiting.

    A one-way call is accepted once it is in the mailbox. A publish needs a turn, and could be stuck in the mailbox of a
    stopping topic. A publish with an idempotency key always goes through the mailbox.
    """
    if isinstance(message, CallMessage):
        return not receiver.is_full
    return receiver.is_idle and IDEMPOTENCY_HEADER not in headers
