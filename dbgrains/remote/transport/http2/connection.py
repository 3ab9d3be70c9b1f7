"""The subset of HTTP/2 that gRPC needs, without I/O: frames, streams, flow control and resource limits.

In this module, a *frame* is an HTTP/2 frame. What links call a frame (`dbgrains.remote.frame`) is a gRPC *message*
here.

`Http2Connection.receive` takes the peer's bytes. Before it returns, it passes messages to their streams' receivers, and
outgoing bytes to `output`. There is no clock: the owner calls `tick` several times a second. So every rule can be
tested with bytes alone.

An `Http2Stream` is one gRPC call. Most reads and writes are one message in one frame, and both have a fast path
(`Http2Connection.receive`, `Http2Stream.write`). That is why this is not a library: a general one takes longer per
frame than all the rest of a call. Header blocks are left to `hpack`, because a stream has only three.

A peer that violates RFC 9113 or the limits below loses its connection, or only its stream where the RFC says so, and is
sent the reason.
"""

import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import hpack

from dbgrains.errors import ConnectionLostError
from dbgrains.remote.transport import Arrivals

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
"""Types of frames."""

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
HAS_PRIORITY: Final = 0x20
"""Flags of frames."""

HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = (
    range(1, 7)
)
"""Settings."""

ERROR_NAMES: Final = (
    "NO_ERROR", "PROTOCOL_ERROR", "INTERNAL_ERROR", "FLOW_CONTROL_ERROR", "SETTINGS_TIMEOUT", "STREAM_CLOSED",
    "FRAME_SIZE_ERROR", "REFUSED_STREAM", "CANCEL", "COMPRESSION_ERROR", "CONNECT_ERROR", "ENHANCE_YOUR_CALM",
)  # fmt: skip
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR, _, STREAM_CLOSED = range(6)
FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL, COMPRESSION_ERROR, _, ENHANCE_YOUR_CALM = range(6, 12)

FRAME_BYTES_MAX: Final = 256 * 1024
"""The largest accepted frame. The event loop reads this much at a time, so larger ones would need reassembly."""

WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The receive window of a stream."""

CONNECTION_WINDOW_BYTES: Final = 4 * WINDOW_BYTES
"""The receive window of a connection."""

HEADER_BYTES_MAX: Final = 16 * 1024
"""The largest header block, encoded and decoded."""

STREAMS_MAX: Final = 100
"""Streams that a client may have open. Members open one per connection; health checks may share a connection."""

CONTROL_FRAMES_MAX: Final = 1_000
"""Limit per tick for a peer's frames without a message (pings, settings, resets, headers). Each sent message
allows two more, for its window updates.
"""

_WINDOW_MAX: Final = 2**31 - 1
_FIRST_WINDOW: Final = 65_535
_FIRST_FRAME_BYTES_MAX: Final = 16_384
_CREDIT_BYTES: Final = WINDOW_BYTES // 2
"""Window updates are sent in increments of this size."""

_COPY_BYTES_MAX: Final = 16 * 1024
"""A message up to this size is concatenated with its frame header, because two writes cost more than the copy."""

_PART_BYTES_MIN: Final = 1_000
"""Smaller chunks earn no control frames, so that a peer cannot force endless tiny frames with tiny window updates."""

_ABANDONED_MAX: Final = 1_000

_PREFIX_BYTES: Final = 5
"""The size of the prefix of a gRPC message: a compression flag and a 32-bit length."""

_GRPC_RESOURCE_EXHAUSTED: Final = 8
_GRPC_INTERNAL: Final = 13

_FRAME: Final = struct.Struct(">HBBBI")
"""Frame header: length (16 and 8 bits), type, flags, stream."""

_MESSAGE: Final = struct.Struct(">HBBBIBI")
"""A frame header followed by a gRPC message prefix: compression flag and length."""

_unpack_frame: Final = _FRAME.unpack_from
_unpack_message: Final = _MESSAGE.unpack_from
_pack_message: Final = _MESSAGE.pack
_unpack_prefix: Final = struct.Struct(">BI").unpack_from
_pack_prefix: Final = struct.Struct(">BI").pack

type HeaderList = Sequence[tuple[bytes, bytes]]


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    size = len(payload)
    return _FRAME.pack(size >> 8, size & 0xFF, kind, flags, stream_id) + payload


def error_name(code: int) -> str:
    """The name of an error code in RFC 9113."""
    return ERROR_NAMES[code] if code < len(ERROR_NAMES) else f"error {code}"


class Http2Error(Exception):
    """A connection error, in the terms of RFC 9113."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class Http2Owner(Protocol):
    """The callbacks of the code that owns the socket."""

    def headers_received(self, stream: Http2Stream, headers: HeaderList, *, is_first: bool) -> None:
        """A stream's headers or trailers have arrived."""

    def settings_received(self) -> None:
        """The peer's first SETTINGS have arrived, so it speaks HTTP/2."""

    def connection_failed(self, reason: str) -> None:
        """The peer caused a connection error, and was sent GOAWAY. Nothing more is read."""


class Http2Stream(Arrivals):
    """Either side of one gRPC call. What `Arrivals` and `Connection` call a frame is one of its messages."""

    __slots__ = (
        "_is_end_sent",
        "_need",
        "_trailers",
        "_unsent",
        "_wants_capacity",
        "connection",
        "error",
        "held_bytes",
        "id",
        "is_finished",
        "is_peer_finished",
        "message_bytes_max",
        "on_closed",
        "partial",
        "uncredited",
        "window",
    )

    def __init__(self, connection: Http2Connection, stream_id: int, message_bytes_max: int) -> None:
        super().__init__()
        self.connection = connection
        self.id = stream_id
        self.message_bytes_max = message_bytes_max
        self.window = connection.initial_window
        """The send window. Negative after the peer has reduced its initial window size."""
        self.is_finished = False
        """True if no more can be written. Queued data is still sent."""
        self.is_peer_finished = False
        self.error: str | None = None
        """The reason why the stream broke."""
        self.on_closed: Callable[[], object] | None = None
        """Called when both sides have ended the stream, or it broke."""
        self.uncredited = 0
        """Received bytes that no WINDOW_UPDATE has returned to the peer yet."""
        self.held_bytes = 0
        """The part of `uncredited` that is buffered until `resume`."""
        self.partial = bytearray()
        """An incomplete message."""
        self._need = 0
        """The size that `partial` must reach before it is parsed again."""
        self._unsent: deque[bytes | memoryview] = deque()
        self._trailers: HeaderList | None = None
        self._is_end_sent = False
        self._wants_capacity = False

    @property
    def is_open(self) -> bool:
        """True until both sides have ended the stream, or it broke."""
        return self.id in self.connection.streams

    # --- sending ------------------------------------------------------------------------------------------

    def write(self, message: bytes) -> bool:
        """Send one message, or queue it until flow control allows. Returns False if the writer must wait for
        `on_capacity`.
        """
        connection = self.connection
        size = len(message) + _PREFIX_BYTES
        if (
            size > self.window
            or size > connection.window
            or size > connection.frame_bytes_max
            or size > _COPY_BYTES_MAX
            or self._unsent
            or self.is_finished
        ):
            return self._write_in_parts(message)
        self.window -= size
        connection.window -= size
        connection.control_frames_left += 2  # the flood limit must allow the peer's two window updates for this frame
        # The HTTP/2 header (24-bit length in two fields, type, flags, stream), then gRPC's (not compressed, length).
        connection.output(_pack_message(size >> 8, size & 0xFF, DATA, 0, self.id, 0, size - _PREFIX_BYTES) + message)
        if connection.is_full:
            self._wants_capacity = True
            return False
        return True

    def _write_in_parts(self, message: bytes) -> bool:
        if self.is_finished:
            raise ConnectionLostError(self.error or "the stream was closed")
        self.connection.control_frames_left += 2
        self._unsent.append(_pack_prefix(0, len(message)))
        if message:
            self._unsent.append(message)
        self._send_unsent()
        self._wants_capacity = bool(self._unsent) or self.connection.is_full
        return not self._wants_capacity

    def flush(self) -> None:
        """Send queued data as flow control allows. If all is sent, resume the writer or end the stream."""
        self._send_unsent()
        if self._unsent or self.connection.is_full:
            return
        if self.is_finished:
            self._send_end()
        elif self._wants_capacity:
            self._wants_capacity = False
            self.receiver.on_capacity()

    def _send_unsent(self) -> None:
        connection, unsent = self.connection, self._unsent
        while unsent and not connection.is_full:
            capacity = min(self.window, connection.window, connection.frame_bytes_max)
            data = unsent.popleft()
            if len(data) > capacity:
                if capacity <= 0:
                    unsent.appendleft(data)
                    return  # the peer's next window update calls `flush`
                whole = memoryview(data)
                data = whole[:capacity]
                unsent.appendleft(whole[capacity:])
            size = len(data)
            self.window -= size
            connection.window -= size
            if size >= _PART_BYTES_MIN:
                connection.control_frames_left += 2
            connection.output(_FRAME.pack(size >> 8, size & 0xFF, DATA, 0, self.id))
            connection.output(data)

    def finish(self, trailers: HeaderList | None = None) -> None:
        """End this side after the queued data. A server must pass `trailers`."""
        if not self.is_finished:
            self.is_finished = True
            self._trailers = trailers
            if not self._unsent:
                self._send_end()

    def _send_end(self) -> None:
        connection = self.connection
        if self._is_end_sent or not self.is_open:
            return
        self._is_end_sent = True
        if self._trailers is None:
            connection.output(frame(DATA, END_STREAM, self.id))
            if self.is_peer_finished:
                connection.forget(self)
            return
        connection.send_headers(self.id, self._trailers, END_STREAM)
        if not self.is_peer_finished:
            connection.output(frame(RST_STREAM, 0, self.id, NO_ERROR.to_bytes(4, "big")))
        connection.forget(self)

    # --- receiving ----------------------------------------------------------------------------------------

    def data_received(self, data: bytes, at: int, end: int) -> None:
        """Consume `data[at:end]`, which holds whole or partial messages."""
        if self.partial:
            self.partial += memoryview(data)[at:end]
            if len(self.partial) < self._need:
                return
            data, at, end = bytes(self.partial), 0, len(self.partial)
            self.partial = bytearray()
        self._need = _PREFIX_BYTES
        while end - at >= _PREFIX_BYTES:
            is_compressed, size = _unpack_prefix(data, at)
            if is_compressed:
                self.reject(_GRPC_INTERNAL, "a message is compressed, but its stream declares no compression")
                return
            if size > self.message_bytes_max:
                self.reject(
                    _GRPC_RESOURCE_EXHAUSTED, f"Received message larger than max ({size} vs. {self.message_bytes_max})"
                )
                return
            stop = at + _PREFIX_BYTES + size
            if stop > end:
                self._need = _PREFIX_BYTES + size
                break
            self.arrived(data[at + _PREFIX_BYTES : stop])
            at = stop
        if at < end:
            self.partial += memoryview(data)[at:end]

    def arrived(self, frame: bytes) -> None:
        self.held_bytes += len(frame) + _PREFIX_BYTES
        super().arrived(frame)

    def taken(self, frame: bytes) -> None:
        self.held_bytes -= len(frame) + _PREFIX_BYTES
        if self.uncredited - self.held_bytes > _CREDIT_BYTES:
            self.connection.credit(self)

    def peer_finished(self) -> None:
        """The peer has ended its side gracefully."""
        if not self.is_peer_finished:
            self.is_peer_finished = True
            self.end(f"{self.connection.peer} ended the stream within a message" if self.partial else None)
            if self.connection.is_client:  # the server's end of stream ends the call
                self.is_finished = self._is_end_sent = True
                self._unsent.clear()
            if self._is_end_sent:
                self.connection.forget(self)

    # --- errors -------------------------------------------------------------------------------------------

    def reject(self, status: int, text: str) -> None:
        """Abort the stream because of invalid input. A server reports the reason as a gRPC status."""
        if self.connection.is_client or self.is_finished:
            self.reset(CANCEL, text)
            return
        self._unsent.clear()
        self.finish([(b"grpc-status", b"%d" % status), (b"grpc-message", percent_encoded(text))])
        self.fail(text)

    def reset(self, code: int, reason: str) -> None:
        """Abort the stream with RST_STREAM."""
        connection = self.connection
        if self.is_open:
            connection.output(frame(RST_STREAM, 0, self.id, code.to_bytes(4, "big")))
            connection.forget(self)
        self.fail(reason)

    def fail(self, reason: str) -> None:
        """Report the broken stream to the receiver."""
        self.is_finished = True
        self.error = self.error or reason
        self._unsent.clear()
        self.partial = bytearray()
        if self._wants_capacity:
            self._wants_capacity = False
            self.receiver.on_capacity()
        self.end(self.error)


class Http2Connection:
    """Either side of one HTTP/2 connection."""

    def __init__(
        self, owner: Http2Owner, output: Callable[[bytes | memoryview], object], message_bytes_max: int, *,
        is_client: bool,
    ) -> None:  # fmt: skip
        """`message_bytes_max` is the largest message that the peer may send."""
        self.is_client = is_client
        self.peer = "the peer"
        """The peer's address, for error messages."""
        self.output = output
        self.streams: dict[int, Http2Stream] = {}
        """The open streams."""
        self.window = _FIRST_WINDOW
        """The send window of the whole connection."""
        self.initial_window = _FIRST_WINDOW
        """The window of a new stream."""
        self.frame_bytes_max = _FIRST_FRAME_BYTES_MAX
        self.is_full = False
        """True while the socket's write buffer is full."""
        self.is_over = False
        self.error = ""
        """The peer's protocol error, if any."""
        self.has_received = False
        """True if anything was received since the last `tick`."""
        self.control_frames_left = CONTROL_FRAMES_MAX
        """Frames without a message that the peer may still send before the next `tick`."""
        self.last_peer_id = 0
        """The last stream that the peer has opened."""
        self._owner = owner
        self._message_bytes_max = message_bytes_max
        self._buffered_bytes_max = CONNECTION_WINDOW_BYTES + 2 * message_bytes_max
        self._uncredited = 0
        self._encoder = hpack.Encoder()
        self._decoder = hpack.Decoder(max_header_list_size=HEADER_BYTES_MAX)
        self._block: tuple[int, int] | None = None
        """Stream and flags of a header block that continues in the next frame."""
        self._block_bytes = bytearray()
        self._going_away = ""
        """The reason why the peer accepts no more streams."""
        self._is_greeted = False
        """True after the first settings of the peer."""
        self._preface = b"" if is_client else PREFACE
        self._rest = bytearray()
        """An incomplete frame. `_need` is its full size."""
        self._need = len(self._preface) or _FRAME.size
        self._last_id = -1
        """The last stream that this side has opened. Clients use odd IDs, so the first one is 1."""
        self._abandoned: dict[int, None] = {}
        """Streams that this side closed first. Late frames for them are discarded."""

    def greet(self) -> None:
        """Send the connection preface."""
        settings = (
            (ENABLE_PUSH, 0),
            (MAX_CONCURRENT_STREAMS, STREAMS_MAX),
            (INITIAL_WINDOW_SIZE, WINDOW_BYTES),
            (MAX_FRAME_SIZE, FRAME_BYTES_MAX),
            (MAX_HEADER_LIST_SIZE, HEADER_BYTES_MAX),
        )
        more = CONNECTION_WINDOW_BYTES - _FIRST_WINDOW
        self.output(
            (PREFACE if self.is_client else b"")
            + frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *setting) for setting in settings))
            + frame(WINDOW_UPDATE, 0, 0, more.to_bytes(4, "big"))
        )

    def open(self, headers: HeaderList) -> Http2Stream:
        """Open a stream as a client. It is already broken if the server has sent GOAWAY."""
        self._last_id += 2
        stream = Http2Stream(self, self._last_id, self._message_bytes_max)
        if self._going_away:
            stream.fail(self._going_away)
        else:
            self.streams[stream.id] = stream
            self.send_headers(stream.id, headers)
        return stream

    def send_headers(self, stream_id: int, headers: HeaderList, flags: int = 0) -> None:
        """Send a header block, which must be small."""
        block = self._encoder.encode(headers, huffman=False)
        self.output(frame(HEADERS, flags | END_HEADERS, stream_id, block))

    def ping(self) -> None:
        self.output(frame(PING, 0, 0, b"dbgrains"))

    def go_away(self, code: int = NO_ERROR, text: str = "") -> None:
        """Send GOAWAY: the peer must open no more streams."""
        payload = struct.pack(">II", max(self.last_peer_id, 0), code) + text.encode()[:500]
        self.output(frame(GOAWAY, 0, 0, payload))

    def tick(self) -> bool:
        """Renew the allowance of control frames. Returns True if anything was received since the last call."""
        # Keep some of the allowance that our messages earned, because their window updates may be in flight.
        renewed = max(self.control_frames_left, CONTROL_FRAMES_MAX)
        self.control_frames_left = min(renewed, 10 * CONTROL_FRAMES_MAX)
        for stream in self.streams.values():
            # Shows liveness to a peer on a slow connection, whose ping is queued behind its data.
            if stream.uncredited - stream.held_bytes > _COPY_BYTES_MAX:
                self.credit(stream)
        has_received, self.has_received = self.has_received, False
        return has_received

    def set_full(self, is_full: bool) -> None:
        """Pause or resume writing on all streams."""
        self.is_full = is_full
        if not is_full:
            self._flush()

    def end(self, reason: str) -> str:
        """The connection has ended: fail all streams. Returns the reason, which may be more precise than `reason`."""
        self.is_over = True
        if not self._is_greeted and self._rest:
            reason = self.error = f"{self.peer} {_guess_protocol(bytes(self._rest))}"
        streams = list(self.streams.values())
        self.streams.clear()
        for stream in streams:
            stream.fail(reason)
            _closed(stream)
        return reason

    def forget(self, stream: Http2Stream) -> None:
        """Drop a stream that has ended on this side."""
        if self.streams.pop(stream.id, None) is None:
            return
        if not stream.is_peer_finished:
            self._abandoned[stream.id] = None
            if len(self._abandoned) > _ABANDONED_MAX:
                del self._abandoned[next(iter(self._abandoned))]
        self._credit_connection(stream.uncredited)
        stream.uncredited = 0
        _closed(stream)

    def credit(self, stream: Http2Stream) -> None:
        """Send a window update for what the stream's receiver has consumed."""
        size = stream.uncredited - stream.held_bytes
        stream.uncredited -= size
        if not stream.is_peer_finished and not self.is_over:
            self.output(frame(WINDOW_UPDATE, 0, stream.id, size.to_bytes(4, "big")))
        self._credit_connection(size)

    def _credit_connection(self, size: int) -> None:
        self._uncredited += size
        if self._uncredited > _CREDIT_BYTES and not self.is_over:
            self.output(frame(WINDOW_UPDATE, 0, 0, self._uncredited.to_bytes(4, "big")))
            self._uncredited = 0

    # --- receiving ----------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """Process the peer's bytes, which may be split anywhere."""
        self.has_received = True
        if not self._rest and len(data) >= _MESSAGE.size and self._is_greeted:
            # Fast path: no bytes are buffered (`_rest`), and `data` is one frame with one whole message. It rejects
            # nothing: whatever is unusual or invalid falls through to `_read_frames`, which has all protocol checks.
            high, low, kind, flags, stream_id, is_compressed, size = _unpack_message(data)
            if (
                kind == DATA
                and not (flags or is_compressed)
                and size == len(data) - _MESSAGE.size
                and (high << 8 | low) == size + _PREFIX_BYTES
                and (stream := self.streams.get(stream_id)) is not None
                and not (stream.is_paused or stream.partial or stream.is_peer_finished or self._block)
                and size <= stream.message_bytes_max
            ):
                stream.uncredited += size + _PREFIX_BYTES
                if stream.uncredited > _CREDIT_BYTES:
                    self.credit(stream)
                stream.receiver.frame_received(data[_MESSAGE.size :])
                return
        if self.is_over:
            return
        if self._rest or self._preface:  # an incomplete frame is buffered, or the client's preface is still expected
            self._rest += data
            if len(self._rest) < self._need and not self._preface:
                return
            data, self._rest = bytes(self._rest), bytearray()
        try:
            self._read_frames(data)
        except Http2Error as error:
            self.error = str(error)
            self.go_away(error.code, self.error)
            self._owner.connection_failed(self.error)

    def _read_frames(self, data: bytes) -> None:
        """Handle the complete frames in `data`, after the connection preface if that is still expected. An
        incomplete frame stays in `_rest` until `_need` bytes have arrived."""
        at, end = 0, len(data)
        if self._preface:
            if not self._preface.startswith(data[: len(self._preface)]):
                raise Http2Error(PROTOCOL_ERROR, f"{self.peer} {_guess_protocol(data)}")
            if end < len(self._preface):
                self._rest += data
                return
            at, self._preface = len(self._preface), b""
        self._need = _FRAME.size
        if not self._is_greeted and end - at > 3 and data[at + 3] != SETTINGS:
            raise Http2Error(PROTOCOL_ERROR, f"{self.peer} {_guess_protocol(data[at:])}")
        while end - at >= _FRAME.size and not self.is_over:
            high, low, kind, flags, stream_id = _unpack_frame(data, at)
            size = high << 8 | low
            if size > FRAME_BYTES_MAX:
                raise Http2Error(FRAME_SIZE_ERROR, f"a frame has {size} bytes; at most {FRAME_BYTES_MAX} are accepted")
            start = at + _FRAME.size
            if start + size > end:
                self._need = _FRAME.size + size
                break
            at = start + size
            stream_id &= _WINDOW_MAX  # the first bit is reserved
            if self._block is not None and (kind != CONTINUATION or stream_id != self._block[0]):
                raise Http2Error(PROTOCOL_ERROR, "a header block was interrupted by another frame")
            if kind == DATA:
                self._on_data(stream_id, flags, data, start, at)
            else:
                self._on_control_frame(kind, flags, stream_id, data[start:at])
        if at < end and not self.is_over:
            self._rest += memoryview(data)[at:]

    def _on_data(self, stream_id: int, flags: int, data: bytes, at: int, end: int) -> None:
        """Pass the DATA frame in `data[at:end]` to its stream, and account for it in flow control.

        Each byte, padding included, uses up the peer's window (`uncredited`) until `credit` returns it. Whole messages
        that wait for a paused receiver (`held_bytes`) are not credited, which is what slows the peer down. The bytes of
        an incomplete message (`partial`) are credited, or a message larger than the window could never arrive. So the
        window alone does not limit memory, and `_check_buffered` must.
        """
        size = end - at
        stream = self.streams.get(stream_id)
        if stream is None or stream.is_peer_finished:
            self._check_abandoned(stream_id, "data")
            self._credit_connection(size)  # discarded bytes have still used up the connection's window
            return
        if flags & PADDED:
            at, end = _without_padding(data, at, end)
        stream.uncredited += size
        if stream.uncredited > WINDOW_BYTES:
            stream.reset(FLOW_CONTROL_ERROR, f"{self.peer} exceeded the flow-control window")
            self._count_frame_without_message()
            return
        if at < end:
            stream.data_received(data, at, end)
        else:
            self._count_frame_without_message()
        if flags & END_STREAM:
            stream.peer_finished()
        if stream.partial or stream.held_bytes:
            self._check_buffered()
        consumed_bytes = stream.uncredited - stream.held_bytes
        if consumed_bytes > _CREDIT_BYTES and stream_id in self.streams:  # delivering may have closed the stream
            self.credit(stream)

    def _check_buffered(self) -> None:
        """Fail a connection whose streams buffer too much, in incomplete messages and while paused."""
        buffered = sum(len(stream.partial) + stream.held_bytes for stream in self.streams.values())
        if buffered > self._buffered_bytes_max:
            raise Http2Error(ENHANCE_YOUR_CALM, f"{buffered} bytes wait in unfinished messages")

    def _count_frame_without_message(self) -> None:
        """Fail a connection that is flooded with control frames, or with DATA frames that deliver nothing."""
        self.control_frames_left -= 1
        if self.control_frames_left < 0:
            raise Http2Error(ENHANCE_YOUR_CALM, "too many frames that carry no message")

    def _check_abandoned(self, stream_id: int, what: str) -> None:
        """Tolerate a late frame only for a stream that this side closed first."""
        if stream_id not in self._abandoned:
            is_idle = not stream_id or stream_id > (self._last_id if self.is_client else self.last_peer_id)
            raise Http2Error(
                PROTOCOL_ERROR if is_idle else STREAM_CLOSED,
                f"{what} came for stream {stream_id}, which {'was never opened' if is_idle else 'has ended'}",
            )

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        self._count_frame_without_message()
        if len(payload) != _SIZES.get(kind, len(payload)):
            raise Http2Error(FRAME_SIZE_ERROR, f"a frame of type {kind} has {len(payload)} bytes")
        if (kind in _OF_A_STREAM and not stream_id) or (kind in _OF_THE_CONNECTION and stream_id):
            raise Http2Error(PROTOCOL_ERROR, f"a frame of type {kind} came for stream {stream_id}")
        if kind == WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(payload, "big") & _WINDOW_MAX)
        elif kind == PING:
            if not flags & ACK:
                self.output(frame(PING, ACK, 0, payload))
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == HEADERS:
            start, end = _without_padding(payload, 0, len(payload)) if flags & PADDED else (0, len(payload))
            if flags & HAS_PRIORITY:
                start += _SIZES[PRIORITY]
            self._on_header_fragment(stream_id, flags, payload[start:end])
        elif kind == CONTINUATION:
            if self._block is None:
                raise Http2Error(PROTOCOL_ERROR, "a CONTINUATION frame has no preceding HEADERS frame")
            _, first_flags = self._block
            self._on_header_fragment(stream_id, first_flags | (flags & END_HEADERS), payload)
        elif kind == RST_STREAM:
            self._on_reset(stream_id, int.from_bytes(payload, "big"))
        elif kind == GOAWAY:
            self._on_go_away(payload)
        elif kind == PUSH_PROMISE:
            raise Http2Error(PROTOCOL_ERROR, "pushes were declined")
        # All other types are PRIORITY, which is only a hint, and extensions, which must be ignored.

    def _on_window_update(self, stream_id: int, more: int) -> None:
        stream = self.streams.get(stream_id)
        if not stream_id:
            self.window += more
            if not more or self.window > _WINDOW_MAX:
                raise Http2Error(
                    FLOW_CONTROL_ERROR if more else PROTOCOL_ERROR, f"{more} is not a valid window increment"
                )
            self._flush()
        elif stream is not None:
            stream.window += more
            if more and stream.window <= _WINDOW_MAX:
                stream.flush()
            else:
                code = FLOW_CONTROL_ERROR if more else PROTOCOL_ERROR
                stream.reset(code, f"{self.peer} changed the window of the stream by {more}")
        elif stream_id > max(self._last_id, self.last_peer_id):
            raise Http2Error(PROTOCOL_ERROR, f"a window of stream {stream_id}, which was never opened")

    def _on_settings(self, flags: int, payload: bytes) -> None:
        if flags & ACK:
            if payload:
                raise Http2Error(FRAME_SIZE_ERROR, "an acknowledgement has no settings")
            return
        if len(payload) % 6:
            raise Http2Error(FRAME_SIZE_ERROR, f"{len(payload)} bytes are not valid settings")
        for name, value in struct.iter_unpack(">HI", payload):
            if name == HEADER_TABLE_SIZE:
                # Setting the same size again would make hpack forget the update that it has yet to send.
                if (size := min(value, 4096)) != self._encoder.header_table_size:
                    self._encoder.header_table_size = size
            elif name == ENABLE_PUSH and value > 1:
                raise Http2Error(PROTOCOL_ERROR, f"ENABLE_PUSH is {value}")
            elif name == MAX_FRAME_SIZE:
                if not _FIRST_FRAME_BYTES_MAX <= value < 2**24:
                    raise Http2Error(PROTOCOL_ERROR, f"MAX_FRAME_SIZE is {value}")
                self.frame_bytes_max = min(value, FRAME_BYTES_MAX)
            elif name == INITIAL_WINDOW_SIZE:
                if value > _WINDOW_MAX:
                    raise Http2Error(FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE is {value}")
                # The change also applies to the streams that are already open (RFC 9113, section 6.9.2).
                more = value - self.initial_window
                self.initial_window = value
                for stream in self.streams.values():
                    stream.window += more
                    if stream.window > _WINDOW_MAX:
                        raise Http2Error(FLOW_CONTROL_ERROR, f"the window of stream {stream.id} is too large")
        self.output(frame(SETTINGS, ACK, 0))
        if not self._is_greeted:
            self._is_greeted = True
            self._owner.settings_received()
        self._flush()

    def _flush(self) -> None:
        for stream in list(self.streams.values()):
            stream.flush()

    def _on_header_fragment(self, stream_id: int, flags: int, part: bytes) -> None:
        self._block_bytes += part
        if len(self._block_bytes) > HEADER_BYTES_MAX:
            raise Http2Error(ENHANCE_YOUR_CALM, f"a header block is larger than {HEADER_BYTES_MAX} bytes")
        if not flags & END_HEADERS:
            self._block = stream_id, flags
            return
        block = bytes(self._block_bytes)
        self._block_bytes = bytearray()
        self._block = None
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, raw=True)]
        except hpack.OversizedHeaderListError:
            raise Http2Error(ENHANCE_YOUR_CALM, f"headers are larger than {HEADER_BYTES_MAX} bytes") from None
        except (hpack.HPACKError, ValueError, IndexError) as error:
            raise Http2Error(COMPRESSION_ERROR, f"a header block can't be read: {error}") from None
        self._on_headers(stream_id, headers, is_last=bool(flags & END_STREAM))

    def _on_headers(self, stream_id: int, headers: HeaderList, *, is_last: bool) -> None:
        """Handle a complete header block: a request, which opens a stream, a response, or trailers."""
        stream = self.streams.get(stream_id)
        if stream is not None and stream.is_peer_finished:
            raise Http2Error(STREAM_CLOSED, f"headers came for stream {stream_id}, which has ended")
        is_request = stream is None
        if stream is None:
            if self.is_client or stream_id <= self.last_peer_id:
                self._check_abandoned(stream_id, "headers")
                return
            if not stream_id % 2:
                raise Http2Error(PROTOCOL_ERROR, f"stream {stream_id} has a number that clients don't use")
            self.last_peer_id = stream_id
            stream = Http2Stream(self, stream_id, self._message_bytes_max)
            self.streams[stream_id] = stream
            if len(self.streams) > STREAMS_MAX:
                stream.reset(REFUSED_STREAM, f"more than {STREAMS_MAX} streams are open")
                return
        elif not self.is_client and not is_last:  # only trailers may follow a request, and they end the stream
            raise Http2Error(PROTOCOL_ERROR, f"stream {stream_id} has more headers, and continues after them")
        is_response = self.is_client and any(name == b":status" for name, _ in headers)
        problem = _malformed(headers, is_request=is_request)
        if problem:
            stream.reset(PROTOCOL_ERROR, problem)
            return
        self._owner.headers_received(stream, headers, is_first=is_request or is_response)
        if is_last:
            stream.peer_finished()

    def _on_reset(self, stream_id: int, code: int) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.is_peer_finished = True
            stream.fail(f"{self.peer} broke the stream ({error_name(code)})")
            self.forget(stream)
        elif stream_id > max(self._last_id, self.last_peer_id):
            raise Http2Error(PROTOCOL_ERROR, f"a reset of stream {stream_id}, which was never opened")

    def _on_go_away(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise Http2Error(FRAME_SIZE_ERROR, f"a frame of type {GOAWAY} has {len(payload)} bytes")
        last_id, code = struct.unpack_from(">II", payload)
        text = payload[8:].decode("utf-8", "replace")[:500]
        reason = f"{self.peer} takes no more streams ({error_name(code)}{': ' if text else ''}{text})"
        self._going_away = reason
        for stream in list(self.streams.values()):
            is_unprocessed = stream.id > (last_id & _WINDOW_MAX)  # the first bit is reserved
            if self.is_client and (is_unprocessed or code != NO_ERROR):
                stream.is_peer_finished = True
                stream.fail(reason)
                self.forget(stream)


_SIZES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
"""Types of frames that always have the same length."""

_OF_A_STREAM: Final = (HEADERS, PRIORITY, RST_STREAM, CONTINUATION)
_OF_THE_CONNECTION: Final = (SETTINGS, PING, GOAWAY)

_HOP_HEADERS: Final = frozenset({b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"})


def _closed(stream: Http2Stream) -> None:
    on_closed, stream.on_closed = stream.on_closed, None
    if on_closed is not None:
        on_closed()


def _without_padding(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Return where the content of a padded frame begins and ends."""
    if at == end or data[at] >= end - at:
        raise Http2Error(PROTOCOL_ERROR, "a frame has more padding than bytes")
    return at + 1, end - data[at]


def _guess_protocol(data: bytes) -> str:
    """Describe a peer whose first bytes are not HTTP/2."""
    if data.startswith((b"\x16\x03", b"\x15\x03")):
        return "speaks TLS, and this side is configured without it (RemoteConfig.tls)"
    if b"HTTP/1" in data[:2_000] or data.startswith((b"GET ", b"POST ", b"HEAD ", b"OPTIONS ")):
        return "speaks HTTP/1; members and health checks speak gRPC"
    return f"does not speak HTTP/2: it began with {data[:20]!r}"


def _malformed(headers: HeaderList, *, is_request: bool) -> str:
    """Describe how the headers violate RFC 9113, section 8. Empty if they are valid."""
    pseudo: list[bytes] = []
    for position, (name, value) in enumerate(headers):
        if name.startswith(b":"):
            if name in pseudo or position != len(pseudo):
                return f"the header {name.decode('latin-1')} is in the wrong place"
            pseudo.append(name)
        elif name != name.lower() or name in _HOP_HEADERS or (name == b"te" and value != b"trailers"):
            return f"the header {name.decode('latin-1')} is not allowed in HTTP/2"
    if is_request:
        if not {b":method", b":scheme", b":path"} <= set(pseudo) <= {b":method", b":scheme", b":path", b":authority"}:
            return "a request needs :method, :scheme and :path, and has no other pseudo-headers but :authority"
    elif pseudo not in ([], [b":status"]):
        return "these pseudo-headers belong to a request"
    return ""


def percent_encoded(text: str) -> bytes:
    """Encode a string for the grpc-message header."""
    return b"".join(
        bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in text.encode()
    )
