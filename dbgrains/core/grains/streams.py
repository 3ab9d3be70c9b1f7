"""The stream protocol and its reader. A stream is an async generator method whose items are pulled in batches.

1. The call returns `StreamOpened`, with the activation's PID and a stream ID.
2. The reader sends `StreamNext`, and gets `StreamItems` as soon as one item is ready. Nothing is pushed, so a slow
   reader applies backpressure to the generator.
3. A reader that stops early sends `StreamCancel`. A reader that is silent for `READER_TIMEOUT_S` is assumed to have
   crashed, so a reader that is busy with its items sends keepalives.

The generator starts at the first `StreamNext`. A reader that leaves before it receives `StreamOpened` cannot cancel the
stream, and a generator that ran for it would consume items meant for the next reader.

`activation.methods.streams` is the grain's side.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn, Protocol, Self

import msgspec

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers
from dbgrains.concurrency.tasks import new_task
from dbgrains.core.grains.page_reader import PageReader
from dbgrains.errors import DbgrainsError, Outcome, SerializationError, StreamLostError
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.references import in_name_of
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod

READER_TIMEOUT_S: Final = 60.0
"""A stream is closed if its reader is silent for this long."""

PAUSE_MAX_S: Final = 3600.0
"""A reader stops sending keepalives this long after its last fetch, because it was probably abandoned."""


class StreamOpened(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a call that opens a stream: where to fetch its items."""

    stream: int
    address: str
    process_id: str
    member_id: str


class StreamNext(msgspec.Struct, frozen=True, array_like=True):
    """Fetches items. The reply is empty if there are none after `wait_ms`, so that the request does not time out.

    Sent without a reply target, it is a keepalive.
    """

    stream: int
    wait_ms: int


class StreamItems(msgspec.Struct, frozen=True, array_like=True):
    """A batch of encoded items."""

    payloads: list[bytes]
    is_last: bool


class StreamCancel(msgspec.Struct, frozen=True, array_like=True):
    """Closes a stream whose reader wants no more items."""

    stream: int


STREAM_MESSAGES: Final = (StreamOpened, StreamNext, StreamItems, StreamCancel)


class RequestSender(Protocol):
    """A `Cluster`, or `context.cluster` of a grain."""

    @property
    def system(self) -> ActorSystem: ...

    def _send_request(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Coroutine[object, None, object]:
        """Send a message that is not mutated afterwards, and return the reply."""
        ...

    def _stream_channel(self) -> StreamChannel:
        """Return the channel for a stream that the current code opens."""
        ...


class StreamChannel:
    """Fetches the items of one stream for a reader outside any grain. Grains use a subclass that knows their turn."""

    __slots__ = ("_system",)

    def __init__(self, system: ActorSystem) -> None:
        self._system = system

    def fetch(self, source: PID, stream: int, timeout_s: float) -> Coroutine[object, None, object]:
        """Request the next items. The source replies after half of the timeout even if it has none."""
        half_timeout_ms = int(timeout_s * 500)
        return self._system.root.request_async(source, StreamNext(stream, half_timeout_ms), timeout_s)

    def closed(self, opened: StreamOpened) -> None:
        """Called when the reader no longer waits for the stream."""


class StreamReader:
    """An async iterator over the items of a stream. Nothing is sent before the first `anext`.

    It is cancellation-safe: each fetch runs in its own task, so no item is lost after `asyncio.wait_for(anext(items),
    1)` times out. After an error, every further `anext` raises `StreamLostError`, so the stream cannot look complete.

    Use `contextlib.aclosing` to close the stream promptly when you stop early. Otherwise it is closed when the reader
    is garbage collected.
    """

    def __init__(
        self,
        requests: RequestSender,
        method: GrainMethod,
        identity: str,
        message: CallMessage,
        timeout_s: float,
    ) -> None:
        """`timeout_s` applies to each fetch, not to the whole stream."""
        self._requests = requests
        self._method = method
        self._identity = identity
        self._message = message
        self._timeout_s = timeout_s
        result = method.result
        assert result is not None
        self._unpack = partial(in_name_of, requests, result.unpack) if result.has_references else result.unpack
        self._payloads: deque[bytes] = deque()
        self._exchange: asyncio.Task[object] | None = None
        """The request whose result is not processed yet. It outlives a cancelled `anext`."""
        self._opened: StreamOpened | None = None
        self._channel: StreamChannel | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._asked_at = 0.0
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._error: BaseException | None = None
        self._is_over = False

    @property
    def method(self) -> GrainMethod:
        return self._method

    def for_web(self) -> Self:
        """Decode the items without the fields that are hidden from web clients."""
        self._unpack = partial(as_shown, self._unpack)
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        """Return the next buffered item, and fetch a batch if there is none. Concurrent calls share one request."""
        while not self._payloads:
            if self._error is not None:
                await asyncio.sleep(0)  # yield first, because the reader may retry in a tight loop
                raise StreamLostError(f"{self._name}: it has already failed") from self._error
            if self._is_over:
                raise StopAsyncIteration
            if self._loop not in (None, asyncio.get_running_loop()):
                raise StreamLostError(f"{self._name}: reading started on another event loop, and cannot continue here")
            if self._exchange is None:
                self._exchange = self._start_request()
            exchange = self._exchange
            try:
                await asyncio.wait((exchange,))  # unlike `await exchange`, a cancellation leaves the request running
            except asyncio.CancelledError:
                # The error's traceback keeps this frame's locals alive. That would keep an abandoned reader from being
                # garbage collected, which is what closes its stream.
                del self
                raise
            if self._exchange is exchange:  # otherwise a concurrent `anext` has taken the result
                self._exchange = None
                self._process_response(exchange)
        try:
            return self._unpack(self._payloads.popleft())
        except Exception as error:  # noqa: BLE001 - every error goes to the reader
            if isinstance(error, SerializationError):
                error.outcome = Outcome.RAN
            self._payloads.clear()
            self._end_and_raise(error)

    def take_buffered(self) -> list[Any]:
        """Take the items that have arrived, up to the first undecodable one. `anext` raises the error for that one."""
        items, payloads = [], self._payloads
        with suppress(Exception):
            while payloads:
                items.append(self._unpack(payloads[0]))
                payloads.popleft()
        return items

    async def aclose(self) -> None:
        """Close the stream and its generator. `anext` then returns no more items."""
        self._payloads.clear()
        self._end()

    def __del__(self) -> None:
        if self._loop is not None and not self._is_over:
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._end)  # deferred: a finalizer can run at any point

    def _start_request(self) -> asyncio.Task[object]:
        """Start the next request: open the stream, or fetch items."""
        opened = self._opened
        exchange: Coroutine[object, None, object]
        if opened is None or self._channel is None:
            self._loop, self._channel = asyncio.get_running_loop(), self._requests._stream_channel()
            exchange = self._requests._send_request(self._identity, self._method.kind, self._message, self._timeout_s)
        else:
            exchange = self._channel.fetch(_source_of(opened), opened.stream, self._timeout_s)
        assert self._loop is not None
        self._asked_at = self._loop.time()
        task = new_task(exchange, name=f"dbgrains reader of {self._method.full_name}", loop=self._loop)
        task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # may never be awaited
        if opened is None:
            # The first fetch must follow even if `anext` was cancelled. The callback's reference is weak, because an
            # abandoned reader closes its stream only when it is garbage collected.
            task.add_done_callback(partial(_fetch_once_opened, weakref.ref(self)))
        return task

    def _process_response(self, exchange: asyncio.Task[object]) -> None:
        """Process the result of a finished request. An error ends the stream, and is raised.

        The response to the first request is `StreamOpened`. Each later response is a batch of items.
        """
        try:
            response: Any = exchange.result()
        except asyncio.CancelledError as error:
            self._end_and_raise(StreamLostError(f"{self._name}: the stream was closed while it was read"), error)
        except DbgrainsError as error:
            # "Not started" describes only this request: some of the stream may have run.
            is_lost = self._opened is not None and error.outcome is Outcome.NOT_STARTED
            self._end_and_raise(StreamLostError(f"{self._name} broke off: {error}") if is_lost else error, error)
        except BaseException as error:  # noqa: BLE001 - every error goes to the reader
            self._end_and_raise(error)
        if self._opened is not None:
            self._payloads.extend(response.payloads)
            if response.is_last:
                self._end(is_closed=True)
        elif type(response) is StreamOpened:
            self._opened = response
            _send_keepalives(weakref.ref(self))
        else:
            text = f"{self._method.full_name} was answered with {type(response).__name__}, not with a stream"
            self._end_and_raise(SerializationError(text, outcome=Outcome.RAN))

    def _end_and_raise(self, error: BaseException, cause: BaseException | None = None) -> NoReturn:
        self._error = error
        self._end()
        if cause is None or cause is error:
            raise error
        raise error from cause

    def _end(self, *, is_closed: bool = False) -> None:
        """Stop reading, and tell the grain to cancel its generator, unless the grain has ended it (`is_closed`)."""
        self._is_over = True
        opened, self._opened = self._opened, None
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        exchange = self._exchange
        if exchange is not None:
            was_running = exchange.cancel()
            if not was_running and not exchange.cancelled():
                # The request has finished, but its response is not processed yet. If that has opened the stream,
                # only the response has the address to send the cancellation to.
                response = None if exchange.exception() else exchange.result()
                if type(response) is StreamOpened:
                    opened = response
        if opened is not None:
            if not is_closed:
                self._requests.system.root.send(_source_of(opened), StreamCancel(opened.stream))
            if self._channel is not None:
                self._channel.closed(opened)

    @property
    def _name(self) -> str:
        return f"{self._method.full_name} of {self._identity!r:.80}"


def buffered_items(items: AsyncIterator[Any]) -> list[Any]:
    """Take the rest of the current batch of a stream, a search or a topic. Other iterators have no batches."""
    return items.take_buffered() if isinstance(items, StreamReader | PageReader) else []


def _source_of(opened: StreamOpened) -> PID:
    return PID(opened.address, opened.process_id, opened.member_id)


def _fetch_once_opened(reference: weakref.ref[StreamReader], exchange: asyncio.Task[object]) -> None:
    """Start fetching once the stream is open, even if the reader is not waiting, so that the grain keeps the stream."""
    reader = reference()
    if reader is None or reader._is_over or exchange.cancelled() or exchange.exception():
        return
    if reader._exchange is exchange and type(exchange.result()) is StreamOpened:
        reader._exchange = None
        reader._process_response(exchange)
        reader._exchange = reader._start_request()  # starts the generator


def _send_keepalives(reference: weakref.ref[StreamReader]) -> None:
    """Send periodic keepalives while the reader is busy with its items, because a grain closes a silent stream.

    The timer's reference is weak, so that an abandoned reader can still be garbage collected.
    """
    reader = reference()
    if reader is None or reader._opened is None or reader._loop is None:
        return
    now = reader._loop.time()
    last_request_at = reader._asked_at
    if now > last_request_at + PAUSE_MAX_S:  # the reader was probably abandoned, so let its stream time out
        return
    # A request that is in flight, or was sent just now, already shows that the reader is alive.
    is_fetching = reader._exchange is not None and not reader._exchange.done()
    if not is_fetching and now > last_request_at:
        opened = reader._opened
        # Sent one-way, `StreamNext` is a keepalive and fetches nothing.
        reader._requests.system.root.send(_source_of(opened), StreamNext(opened.stream, 0))
    reader._keepalive_timer = reader._loop.call_later(READER_TIMEOUT_S / 4, _send_keepalives, reference)
