"""The sides of an HTTP/2 connection, without a socket."""

import hpack

from dbgrains.remote.transport.http2.connection import (
    END_HEADERS,
    HEADERS,
    PREFACE,
    SETTINGS,
    HeaderList,
    Http2Connection,
    Http2Stream,
    frame,
)

MESSAGE_BYTES_MAX = 16 * 1024 * 1024
REQUEST = ((b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a/b"), (b"te", b"trailers"))
GREETING = PREFACE + frame(SETTINGS, 0, 0)


class Receiver:
    """Keeps what happens on a stream."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.rooms = 0
        self.ends: list[str | None] = []

    def frame_received(self, frame: bytes) -> None:
        self.messages.append(frame)

    def on_capacity(self) -> None:
        self.rooms += 1

    def stream_ended(self, error: str | None) -> None:
        self.ends.append(error)


class Side:
    """One side of a connection, with the bytes that it has written and the streams that it was told of."""

    def __init__(self, *, is_client: bool) -> None:
        self.written = bytearray()
        self.streams: list[Http2Stream] = []
        self.receivers: list[Receiver] = []
        self.failure = ""
        self.connection = Http2Connection(self, self.written.extend, MESSAGE_BYTES_MAX, is_client=is_client)
        self.connection.greet()

    def headers_received(self, stream: Http2Stream, headers: HeaderList, *, is_first: bool) -> None:
        if is_first and not self.connection.is_client:
            self.streams.append(stream)
            self.receivers.append(listen(stream))

    def settings_received(self) -> None:
        """Nothing waits for it here."""

    def connection_failed(self, reason: str) -> None:
        self.failure = reason
        self.connection.end(reason)

    def take(self) -> bytes:
        """What was written since the last call."""
        written = bytes(self.written)
        self.written.clear()
        return written


def listen(stream: Http2Stream) -> Receiver:
    receiver = Receiver()
    stream.set_receiver(receiver)
    stream.resume()
    return receiver


def headers(stream_id: int, flags: int = END_HEADERS, fields: HeaderList = REQUEST) -> bytes:
    return frame(HEADERS, flags, stream_id, hpack.Encoder().encode(fields, huffman=False))
