"""The rules of HTTP/2, by bytes alone: no socket, no event loop, no clock."""

import struct
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dbgrains.errors import ConnectionLostError
from dbgrains.remote.transport.http2 import connection as http2
from dbgrains.remote.transport.http2.connection import (
    ACK,
    CONTINUATION,
    CONTROL_FRAMES_MAX,
    DATA,
    END_HEADERS,
    END_STREAM,
    ERROR_NAMES,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    STREAMS_MAX,
    WINDOW_BYTES,
    WINDOW_UPDATE,
    Http2Stream,
    frame,
)
from tests.unit.remote.transport.http2.sides import (
    GREETING,
    MESSAGE_BYTES_MAX,
    REQUEST,
    Receiver,
    Side,
    headers,
    listen,
)


def frames(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Type, flags, stream and content of each frame."""
    data = data.removeprefix(PREFACE)
    while data:
        high, low, kind, flags, stream_id = struct.unpack_from(">HBBBI", data)
        size = high << 8 | low
        yield kind, flags, stream_id, data[9 : 9 + size]
        data = data[9 + size :]


def goaway(side: Side) -> str:
    """The name of the error in the last frame that was written."""
    kind, _, _, content = list(frames(side.take()))[-1]
    assert kind == GOAWAY
    return ERROR_NAMES[struct.unpack_from(">II", content)[1]]


def exchange(one: Side, other: Side) -> None:
    """Exchange bytes until neither side has more to send."""
    while one.written or other.written:
        if said := one.take():
            other.connection.receive(said)
        if said := other.take():
            one.connection.receive(said)


def pair() -> tuple[Side, Side, Http2Stream, Receiver]:
    """Client and server with one open stream: the client's end of it, and its receiver."""
    client, server = Side(is_client=True), Side(is_client=False)
    exchange(client, server)
    stream = client.connection.open(REQUEST)
    receiver = listen(stream)
    exchange(client, server)
    return client, server, stream, receiver


def server_with_a_stream() -> Side:
    server = Side(is_client=False)
    server.connection.receive(GREETING + headers(1))
    server.take()
    return server


# --- what must work -------------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    sizes=st.lists(st.sampled_from([0, 1, 100, 16_379, 16_380, 70_000, 300_000]), min_size=1, max_size=12),
    cuts=st.lists(st.integers(1, 400_000), min_size=1, max_size=400),
)
def test_messages_survive_any_chunking(sizes: list[int], cuts: list[int]):
    client, server, stream, receiver = pair()
    messages = [bytes([number]) * size for number, size in enumerate(sizes)]

    for message in messages:
        stream.write(message)
        server.streams[0].write(message)
    while client.written or server.written:
        for one, other in ((client, server), (server, client)):
            said = one.take()
            while said:
                size = cuts.pop() if cuts else len(said)
                other.connection.receive(said[:size])
                said = said[size:]

    assert server.receivers[0].messages == messages
    assert receiver.messages == messages
    assert not (client.failure or server.failure)


def test_message_takes_one_write_and_call():
    client, server, stream, _ = pair()

    assert stream.write(b"hello")
    said = client.take()
    server.connection.receive(said)

    assert said == b"\0\0\x0a\0\0\0\0\0\x01" + b"\0\0\0\0\x05hello"
    assert server.receivers[0].messages == [b"hello"]


def test_pause_applies_backpressure():
    client, server, stream, receiver = pair()
    server.streams[0].pause()
    message = bytes(1024 * 1024)

    written = 0
    while stream.write(message):
        written += 1
        exchange(client, server)

    assert written * len(message) <= WINDOW_BYTES
    assert receiver.rooms == 0
    assert server.receivers[0].messages == []
    server.streams[0].resume()
    exchange(client, server)
    assert server.receivers[0].messages == [message] * (written + 1)
    assert receiver.rooms == 1


def test_stream_closes_gracefully():
    client, server, stream, receiver = pair()

    stream.write(b"last")
    stream.finish()
    exchange(client, server)
    server.streams[0].write(b"answer")
    server.streams[0].finish([(b"grpc-status", b"0")])
    exchange(client, server)

    assert server.receivers[0].messages == [b"last"] and receiver.messages == [b"answer"]
    assert server.receivers[0].ends == receiver.ends == [None]
    assert not (client.connection.streams or server.connection.streams)
    with pytest.raises(ConnectionLostError, match="closed"):
        stream.write(b"late")


def test_data_after_close_is_dropped():
    client, server, stream, receiver = pair()

    server.streams[0].finish([(b"grpc-status", b"0")])
    stream.write(b"crosses the end")
    exchange(client, server)

    assert receiver.ends == [None]
    assert not (client.failure or server.failure)


def test_closed_window_blocks_writer():
    server = server_with_a_stream()
    stream, receiver = server.streams[0], server.receivers[0]
    none = frame(SETTINGS, 0, 0, struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, 0))
    server.connection.receive(none)
    server.take()

    assert not stream.write(b"12345")
    assert server.take() == b""
    for _ in range(10):
        server.connection.receive(frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x01"))
    content = b"".join(content for kind, _, _, content in frames(server.take()) if kind == DATA)

    assert content == b"\0\0\0\0\x0512345"
    assert receiver.rooms == 1


def test_negative_window_must_refill():
    server = server_with_a_stream()
    server.streams[0].write(bytes(1000))
    server.connection.receive(frame(SETTINGS, 0, 0, struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, 5)))
    server.take()

    assert server.streams[0].window == 5 - 1005
    assert not server.streams[0].write(b"x")
    server.connection.receive(frame(WINDOW_UPDATE, 0, 1, (1000).to_bytes(4, "big")))
    assert server.take() == b""
    server.connection.receive(frame(WINDOW_UPDATE, 0, 1, (6).to_bytes(4, "big")))

    assert [kind for kind, _, _, _ in frames(server.take())] == [DATA, DATA]


def test_ping_is_acked_but_ack_is_not():
    server = server_with_a_stream()

    server.connection.receive(frame(PING, 0, 0, b"12345678") + frame(PING, ACK, 0, b"87654321"))

    assert list(frames(server.take())) == [(PING, ACK, 0, b"12345678")]


@pytest.mark.parametrize(
    "said",
    [
        frame(0xBB, 0xFF, 1, b"an extension"),
        frame(PRIORITY, 0, 1, bytes(5)),
        frame(SETTINGS, 0, 0, struct.pack(">HI", 0xFFFF, 7)),
        frame(DATA, PADDED, 1, b"\x03" + b"\0\0\0\0\0" + b"pad"),
        frame(RST_STREAM, 0, 1, bytes(4)) + frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x01"),
        headers(3, END_HEADERS | http2.HAS_PRIORITY)[:9] + b"",
    ],
    ids=["extension", "priority", "unknown setting", "padding", "update of a stream that was reset", "half a frame"],
)
def test_rfc_valid_input_is_accepted(said: bytes):
    server = server_with_a_stream()

    server.connection.receive(said)

    assert server.failure == ""


# --- what must be rejected ------------------------------------------------------------------------------------


BROKEN = {
    "no preface": (b"", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", "PROTOCOL_ERROR", "speaks HTTP/1"),
    "TLS": (b"", b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03", "PROTOCOL_ERROR", "speaks TLS"),
    "noise": (b"", b"\xde\xad\xbe\xef" * 10, "PROTOCOL_ERROR", "does not speak HTTP/2"),
    "no settings": (PREFACE, frame(PING, 0, 0, bytes(8)), "PROTOCOL_ERROR", "does not speak HTTP/2"),
    "large frame": (GREETING, b"\xff\xff\xff\0\0\0\0\0\x01", "FRAME_SIZE_ERROR", "16777215 bytes"),
    "data for the connection": (GREETING, frame(DATA, 0, 0, b"x"), "PROTOCOL_ERROR", "never opened"),
    "data for an idle stream": (GREETING, frame(DATA, 0, 1, b"x"), "PROTOCOL_ERROR", "never opened"),
    "data after the end": (
        GREETING + headers(1, END_HEADERS | END_STREAM), frame(DATA, 0, 1, b"x"), "STREAM_CLOSED", "has ended",
    ),
    "headers after the end": (
        GREETING + headers(1, END_HEADERS | END_STREAM), headers(1), "STREAM_CLOSED", "has ended",
    ),
    "more headers without an end": (GREETING + headers(1), headers(1), "PROTOCOL_ERROR", "more headers"),
    "nothing but padding": (GREETING + headers(1), frame(DATA, PADDED, 1, b"\x05abc"), "PROTOCOL_ERROR", "padding"),
    "even stream": (GREETING, headers(2), "PROTOCOL_ERROR", "stream 2"),
    "stream 0": (GREETING, headers(0), "PROTOCOL_ERROR", "stream 0"),
    "older stream": (GREETING + headers(5), headers(3), "STREAM_CLOSED", "stream 3"),
    "interrupted headers": (GREETING + headers(1, 0), frame(PING, 0, 0, bytes(8)), "PROTOCOL_ERROR", "interrupted"),
    "data between headers": (
        GREETING + headers(1) + headers(3, 0), frame(DATA, 0, 1, bytes(5)), "PROTOCOL_ERROR", "interrupted",
    ),
    "continuation of nothing": (GREETING, frame(CONTINUATION, 0, 1, b""), "PROTOCOL_ERROR", "no preceding"),
    "broken headers": (GREETING, frame(HEADERS, END_HEADERS, 1, b"\xff" * 20), "COMPRESSION_ERROR", "can't be read"),
    "large headers": (
        GREETING, headers(1, END_HEADERS, [*REQUEST, (b"a", bytes(17_000))]), "ENHANCE_YOUR_CALM", "larger than",
    ),
    "headers that grow": (
        GREETING + headers(1, END_HEADERS, [*REQUEST, (b"a", bytes(4000))]),
        frame(HEADERS, END_HEADERS, 3, b"\xbe" * 99),
        "ENHANCE_YOUR_CALM", "larger than",
    ),
    "large table": (GREETING, frame(HEADERS, END_HEADERS, 1, b"\x3f\xe1\xff\x03"), "COMPRESSION_ERROR", "can't"),
    "headers without end": (
        GREETING + headers(1, 0), frame(CONTINUATION, 0, 1, b"\0\x01a\x01b") * 5_000, "ENHANCE_YOUR_CALM", "",
    ),
    "empty continuations": (
        GREETING + headers(1, 0), frame(CONTINUATION, 0, 1) * 5_000, "ENHANCE_YOUR_CALM", "no message",
    ),
    "reset of an idle stream": (GREETING, frame(RST_STREAM, 0, 7, bytes(4)), "PROTOCOL_ERROR", "never opened"),
    "short reset": (GREETING + headers(1), frame(RST_STREAM, 0, 1, b"x"), "FRAME_SIZE_ERROR", "1 bytes"),
    "short ping": (GREETING, frame(PING, 0, 0, b"x"), "FRAME_SIZE_ERROR", "1 bytes"),
    "ping of a stream": (GREETING, frame(PING, 0, 1, bytes(8)), "PROTOCOL_ERROR", "stream 1"),
    "odd settings": (GREETING, frame(SETTINGS, 0, 0, b"12345"), "FRAME_SIZE_ERROR", "5 bytes"),
    "acknowledgement with settings": (GREETING, frame(SETTINGS, ACK, 0, bytes(6)), "FRAME_SIZE_ERROR", ""),
    "large first window": (
        GREETING, frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 2**31)), "FLOW_CONTROL_ERROR", "INITIAL_WINDOW_SIZE",
    ),
    "small frames": (GREETING, frame(SETTINGS, 0, 0, struct.pack(">HI", 5, 9)), "PROTOCOL_ERROR", "MAX_FRAME_SIZE"),
    "push wanted twice": (GREETING, frame(SETTINGS, 0, 0, struct.pack(">HI", 2, 2)), "PROTOCOL_ERROR", "ENABLE_PUSH"),
    "push": (GREETING + headers(1), frame(PUSH_PROMISE, END_HEADERS, 1, bytes(4)), "PROTOCOL_ERROR", "pushes"),
    "window that overflows": (
        GREETING, frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), "FLOW_CONTROL_ERROR", "not a valid window",
    ),
    "window that stays": (GREETING, frame(WINDOW_UPDATE, 0, 0, bytes(4)), "PROTOCOL_ERROR", "not a valid window"),
    "window of an idle stream": (GREETING, frame(WINDOW_UPDATE, 0, 9, b"\0\0\0\x01"), "PROTOCOL_ERROR", "never opened"),
    "flood of pings": (GREETING, frame(PING, 0, 0, bytes(8)) * 2_000, "ENHANCE_YOUR_CALM", "no message"),
    "flood of settings": (GREETING, frame(SETTINGS, 0, 0) * 2_000, "ENHANCE_YOUR_CALM", "no message"),
    "flood of empty data": (GREETING + headers(1), frame(DATA, 0, 1) * 2_000, "ENHANCE_YOUR_CALM", "no message"),
    "flood of small windows": (
        GREETING + headers(1), frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x01") * 2_000, "ENHANCE_YOUR_CALM", "no message",
    ),
    "streams that are reset at once": (
        GREETING,
        b"".join(headers(number) + frame(RST_STREAM, 0, number, bytes(4)) for number in range(1, 4_000, 2)),
        "ENHANCE_YOUR_CALM", "no message",
    ),
    "streams that we must reset": (
        GREETING,
        b"".join(headers(number) + frame(WINDOW_UPDATE, 0, number, bytes(4)) for number in range(1, 4_000, 2)),
        "ENHANCE_YOUR_CALM", "no message",
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", BROKEN)
def test_protocol_error_closes_connection(case: str):
    before, said, error, text = BROKEN[case]
    server = Side(is_client=False)
    server.connection.receive(before)
    assert server.failure == ""

    server.connection.receive(said)

    assert goaway(server) == error
    assert text in server.failure
    assert all(receiver.ends for receiver in server.receivers)


@pytest.mark.parametrize(
    ("said", "error"),
    [
        (frame(WINDOW_UPDATE, 0, 1, bytes(4)), "PROTOCOL_ERROR"),
        (frame(WINDOW_UPDATE, 0, 1, b"\x7f\xff\xff\xff"), "FLOW_CONTROL_ERROR"),
        (headers(5, END_HEADERS, [*REQUEST, (b"Upper", b"")]), "PROTOCOL_ERROR"),
        (headers(5, END_HEADERS, [*REQUEST, (b"connection", b"close")]), "PROTOCOL_ERROR"),
        (headers(5, END_HEADERS, [*REQUEST, (b":path", b"/")]), "PROTOCOL_ERROR"),
        (headers(5, END_HEADERS, REQUEST[1:]), "PROTOCOL_ERROR"),
        (headers(5, END_HEADERS, [(b":status", b"200")]), "PROTOCOL_ERROR"),
        (b"".join(headers(5 + 2 * number) for number in range(STREAMS_MAX - 1)), "REFUSED_STREAM"),
    ],
    ids=["window that stays", "window that overflows", "upper case", "hop by hop", "twice", "no method", "status",
         "too many"],
)  # fmt: skip
def test_stream_error_spares_other_streams(said: bytes, error: str):
    server = server_with_a_stream()
    server.connection.receive(headers(3))
    server.take()

    server.connection.receive(said)

    resets = [content for kind, _, _, content in frames(server.take()) if kind == RST_STREAM]
    assert [ERROR_NAMES[int.from_bytes(content, "big")] for content in resets] == [error]
    assert server.failure == ""
    assert server.connection.streams


def test_oversized_message_is_rejected_early():
    client, server, _, receiver = pair()

    client.written += frame(DATA, 0, 1, struct.pack(">BI", 0, MESSAGE_BYTES_MAX + 1))
    exchange(client, server)

    assert "larger than max" in str(server.receivers[0].ends)
    assert receiver.ends and not (client.failure or server.failure)


def test_window_violation_resets_stream():
    server = server_with_a_stream()
    server.streams[0].pause()

    message = struct.pack(">BI", 0, 100_000) + bytes(100_000)
    for _ in range(WINDOW_BYTES // 100_000 + 1):
        server.connection.receive(frame(DATA, 0, 1, message))

    assert (RST_STREAM, 0, 1, b"\0\0\0\x03") in list(frames(server.take()))
    assert server.connection.streams == {}


def test_partial_messages_share_limit():
    server = server_with_a_stream()
    part = struct.pack(">BI", 0, MESSAGE_BYTES_MAX) + bytes(250_000)

    kept = 0
    for number in range(3, 2 * STREAMS_MAX, 2):
        server.connection.receive(headers(number) + frame(DATA, 0, number, part))
        for _ in range(15):
            if not server.failure:
                server.connection.receive(frame(DATA, 0, number, bytes(250_000)))
                kept += 250_000

    assert goaway(server) == "ENHANCE_YOUR_CALM"
    assert kept < 4 * MESSAGE_BYTES_MAX


def test_window_update_per_message_is_allowed():
    client, server, stream, _ = pair()

    for _ in range(5 * CONTROL_FRAMES_MAX):
        stream.write(b"x")
        client.connection.receive(frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x06") + frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\x06"))

    assert client.failure == ""
    assert server.failure == ""


@pytest.mark.gate
@settings(max_examples=200, deadline=None)
@given(noise=st.binary(max_size=300), after=st.sampled_from([b"", PREFACE, GREETING, GREETING + headers(1)]))
def test_arbitrary_bytes_never_raise(noise: bytes, after: bytes):
    server = Side(is_client=False)

    server.connection.receive(after + noise)
    server.connection.end("over")

    assert all(len(receiver.ends) == 1 for receiver in server.receivers)


def test_bytewise_frames_are_not_recopied():
    server = server_with_a_stream()
    message = struct.pack(">BI", 0, 200_000) + bytes(200_000)

    for byte in frame(DATA, 0, 1, message):
        server.connection.receive(bytes((byte,)))

    assert [len(message) for message in server.receivers[0].messages] == [200_000]


def test_slow_sender_gets_keepalives():
    server = server_with_a_stream()
    server.connection.receive(frame(DATA, 0, 1, struct.pack(">BI", 0, 900_000) + bytes(99_995)))
    server.take()

    server.connection.tick()

    assert list(frames(server.take())) == [(WINDOW_UPDATE, 0, 1, (100_000).to_bytes(4, "big"))]


@pytest.mark.parametrize(
    ("sizes", "update"), [([0], b"\x20"), ([0, 0], b"\x20"), ([0, 8192, 4096], b"\x20\x3f\xe1\x1f")]
)
def test_next_header_block_confirms_the_table_size(sizes, update):
    server = Side(is_client=False)
    announced = (frame(SETTINGS, 0, 0, struct.pack(">HI", http2.HEADER_TABLE_SIZE, size)) for size in sizes)
    server.connection.receive(GREETING + b"".join(announced) + headers(1))
    server.take()

    server.connection.send_headers(1, [(b":status", b"200")])

    assert server.take() == frame(HEADERS, END_HEADERS, 1, update + b"\x88")
