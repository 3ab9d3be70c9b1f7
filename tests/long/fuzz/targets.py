"""The fuzz targets. Each passes bytes to a parser, which must return a result or raise its documented error.

No target opens a socket. To add one, write a function with `@target`: both the campaign and the tests then run it.
"""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from tempfile import NamedTemporaryFile
from uuid import UUID

import hpack
import msgspec

from dbgrains.actor.pid import PID
from dbgrains.backends.postgres.url import parse_url
from dbgrains.backends.redis.client.url import parse_deployment
from dbgrains.backup.file_format import End, check_export, read_export, read_topics
from dbgrains.errors import ConfigError, GrainError, StorageConfigError, StorageCorruptError, StorageUnavailableError
from dbgrains.jobs.queue import rules
from dbgrains.jobs.queue.store import StoredReminder
from dbgrains.json_api.method import ArgumentsError, json_method, to_json
from dbgrains.remote.frame import Delivery, FrameDecoder, FrameEncoder, MalformedFrameError
from dbgrains.remote.transport.http2 import connection as h2
from dbgrains.serialization.exceptions.failure_copy import decode_failure
from dbgrains.serialization.exceptions.recorder import encode_failure
from dbgrains.state.encoding.versioned import TypeHistory, VersionedCodec
from dbgrains.workflows import records
from dbgrains.workflows.runs.store import decode_entry
from tests.long.fuzz.shop import Cart, Customer, Line, Order
from tests.unit.remote.transport.http2.sides import GREETING, REQUEST, Side, headers, listen

CUT = b"<cut>"
"""Separates the parts of an input, such as two reads from a socket."""

TOKENS = (
    CUT, b"null", b"-1", b"1e999", b"NaN", b"sNaN", b"9" * 30, b"[]", b"{}", b"\\ud800", b"%00", b"%ff", "²".encode(),
    b"0001-01-01T00:00:00+23:59", b"\xff" * 4, b"\xc0", b"\x90", b"\x80",
)  # fmt: skip
"""Boundary values of the formats, which mutations insert."""


@dataclass(frozen=True)
class Target:
    parse: Callable[[bytes], None]
    samples: Sequence[bytes]
    """Valid inputs, from which mutation starts."""
    errors: tuple[type[Exception], ...]

    def accepts(self, data):
        """False if the parser raises a documented error. Any other exception is a finding."""
        try:
            self.parse(data)
        except self.errors:
            return False
        return True


TARGETS: dict[str, Target] = {}


def target(*samples, errors=()):
    def register(parse):
        TARGETS[parse.__name__] = Target(parse, samples, errors)
        return parse

    return register


# --- between members ------------------------------------------------------------------------------------------

TRAFFIC = CUT.join([
    h2.frame(h2.SETTINGS, 0, 0, b"\0\4\0\1\0\0"),
    headers(1, flags=0) + h2.frame(h2.CONTINUATION, h2.END_HEADERS, 1),
    h2.frame(h2.DATA, 0, 1, b"\0\0\0\0\3te") + h2.frame(h2.DATA, h2.PADDED, 1, b"\1a\0"),
    h2.frame(h2.PING, 0, 0, bytes(8)) + h2.frame(h2.WINDOW_UPDATE, 0, 1, b"\0\0\1\0"),
])  # fmt: skip


@target(
    TRAFFIC + h2.frame(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, 1, hpack.Encoder().encode({"grpc-status": "0"})),
    TRAFFIC + h2.frame(h2.RST_STREAM, 0, 1, bytes(4)) + h2.frame(h2.GOAWAY, 0, 0, bytes(8)),
)
def http2(data):
    client, server = Side(is_client=True), Side(is_client=False)
    server.connection.receive(GREETING)
    client.connection.receive(server.take())
    client.receivers.append(listen(client.connection.open(REQUEST)))
    for side in (client, server):
        for read in filter(None, data.split(CUT)):
            side.connection.receive(read)
        side.connection.end("closed")
        assert all(len(receiver.ends) == 1 for receiver in side.receivers)


def sample_frames():
    encoder = FrameEncoder()
    plain = Delivery(request_id=1, target="cart", wire="1:add", payload=b"tea", deadline=5.0, extras=None, call=None)
    traced = plain._replace(request_id=7, extras=({"trace": "1"}, PID("a:1", "ada", "m1"), True))
    replies = [(3, "1:sum", b"2", {"trace": "1"})]
    first = encoder.encode([plain, traced], now=0, replies=replies, cancels=[4], goodbye="leaving")
    return first + CUT + encoder.encode([plain], now=0)


@target(sample_frames(), errors=(MalformedFrameError,))
def frames(data):
    decoder = FrameDecoder(lambda wire: bytes, names_max=8, message_bytes_max=200)
    for frame in data.split(CUT):
        received = decoder.decode(frame)
        assert all(row < len(received.deliveries) for row in received.extras)
        assert all(row < len(received.replies) for row in received.reply_headers)


# --- stored data ----------------------------------------------------------------------------------------------

ORDER = Order(
    id=UUID(int=7),
    at=datetime(2025, 3, 1, 12, tzinfo=UTC),
    customer=Customer(name="Ada", born=date(1990, 12, 10)),
    lines=[Line("tea", Decimal("2.50"), parts=[Line("tin", Decimal(1))])],
    ready_in=timedelta(hours=2),
    tags={"gift"},
    weights={1: 0.5},
    label=(b"label", "png"),
    note={"floor": [3, None]},
)
ORDERS = VersionedCodec("Cart.order", Order, TypeHistory(version=2, upgrade=lambda old: old))
OLD_ORDERS = VersionedCodec("Cart.order", Order, TypeHistory(version=1, upgrade=None))
STORED_ORDER = ORDERS.encode(ORDER)


@target(STORED_ORDER, OLD_ORDERS.encode(ORDER), errors=(StorageCorruptError, StorageUnavailableError))
def state(data):
    if ORDERS.has_unknown_fields(data, ORDERS.decode(data)):
        merged = ORDERS.with_unknown_fields(STORED_ORDER, data)
        assert merged is None or ORDERS.decode(merged) == ORDER


CALL = rules.StoredCall("cart/ada", "add", options=rules.JobOptions(on_failure=rules.StoredCall("cart/ada", "undo")))


@target(
    rules.Plan("cart/ada.add", call=CALL).as_text().encode() + CUT + b'{"failures":2,"pauses":2,"losses":1}',
    b'{"method":"tick","cron":"*/5 1-3 * * MON","zone":"Europe/Paris","missed":"all"}' + CUT + b'{"done":3}',
    b'{"method":"tick","every_us":1000000,"times":9}' + CUT + b'{"headers":{"trace":"1"}}',
)
def jobs(data):
    now_us = 1_750_000_000_000_000
    plan_text, _, progress_text = data.decode(errors="replace").partition(CUT.decode())
    stored = StoredReminder("cart/ada", "tick", version=1, due_us=now_us, plan=plan_text, progress=progress_text)
    plan, progress = stored.read()
    rewritten = msgspec.structs.replace(stored, plan=plan.as_text(), progress=progress.as_text())
    assert rewritten.read() == (plan, progress)
    rules.after_success(plan, progress, due_us=now_us, now_us=now_us)


RUNS = VersionedCodec("run", records.Record, TypeHistory(version=1, upgrade=None))
RUN = records.Record(seed="1", timer_us=9, ending=records.Ending("done", b"1"), watchers=(records.Watcher("a", "1"),))


@target(RUNS.encode(RUN), errors=(StorageCorruptError, StorageUnavailableError))
def runs(data):
    record = RUNS.decode(data)
    assert RUNS.decode(RUNS.encode(record)) == record


ATTEMPT = records.AttemptId("ship", count=1, attempt=2)
DECISION = records.Decision(at_us=9, started=[records.Started(ATTEMPT, "call", b"1")], waits=[(1, "approval")])


@target(
    b"e" + msgspec.msgpack.encode(records.Entry(7, records.AttemptEnded(ATTEMPT, "retry", backoff_s=0.5), DECISION)),
    b"x" + encode_failure(GrainError("declined", code="declined")),
    b"x" + encode_failure(BlockingIOError(11, "busy", 3)),
    b"x" + encode_failure(UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid")),
    b"x" + encode_failure(ExceptionGroup("two", [KeyError(1)])),
    errors=(StorageCorruptError,),
)
def journals(data):
    """The first byte selects the kind of record."""
    match data[:1]:
        case b"e":
            decode_entry(data[1:], "order.fulfil/17/1", 0)
        case _:
            assert isinstance(decode_failure(data[1:]), Exception)


@target(
    b'{"dbgrains_export":2,"cluster":"shop"}\n'
    b'{"kind":"cart","identity":"ada","version":7,"values":{"total":"Kg=="},"maps":{"lines":[["dGVh","Aw=="]]},'
    b'"reminders":[{"name":"tick","due_us":1,"plan":"{}","progress":"{}"}],"readable":{"total":[42]}}\n'
    b'{"topic":"orders","epoch":1,"subscribers":{"grain:cart/ada":"at_least_once","pid:a:1|m|x":"at_least_once"},'
    b'"batches":[{"last":{"epoch":1,"sequence":2},"count":1,"at_ms":3,"data":"Kg=="}]}\n',
    errors=(ConfigError,),
)
def exports(data):
    """A file that passes the check must be readable. Mutation cannot find the digest, so it is appended here."""
    with NamedTemporaryFile(buffering=0) as file:
        file.write(data + msgspec.json.encode(End(grains=1, digest=hashlib.sha256(data).hexdigest())))
        path = Path(file.name)
        check_export(path)
        lines = [line for line in data.split(b"\n")[1:] if line.strip()]
        assert len([*read_export(path), *read_topics(path)]) == len(lines)


# --- from users -----------------------------------------------------------------------------------------------


@target(
    b"rediss://ada:p%40ss@[::1]:6380/2?ssl_cert_reqs=none&ssl_min_version=TLSv1_3&confirming_replicas=2",
    b"redis+sentinel://:secret@a,b:26380/shop/1?sentinel_password=x",
    b"sentinel://:secret@a/0;sentinel://b/0?master_name=shop",
    b"valkey+cluster://a,b:7000",
    b"unix:///run/redis.sock?db=1",
    errors=(ConfigError,),
)
def redis_urls(data):
    assert str(parse_deployment(data.decode(errors="surrogateescape")))  # decoded like an environment variable


@target(
    b"postgresql+asyncpg://ada:p@ss@a:5432,[::1]/shop?sslmode=require&connect_timeout=2.5&statement_cache_size=0",
    b"postgres://:5433/shop?host=/run/postgresql&channel_binding=prefer&gssencmode=disable",
    b"host=a port=5432 dbname=shop password='it\\'s' sslrootcert=ca.pem",
    errors=(StorageConfigError,),
)
def postgres_urls(data):
    assert parse_url(data.decode(errors="surrogateescape")).dsn.startswith("postgresql://")


METHODS = {name.encode(): json_method(method) for name, method in Cart.contract().methods.items()}


@target(
    b"place " + to_json({"order": ORDER}),
    b"quote " + to_json({"line": ORDER.lines[0], "at": ORDER.at}),
    b"register " + to_json({"customer": ORDER.customer}),
    b'add {"sku":"tea","count":2}',
    b'annotate {"note":[1.5,{"a":"b"}]}',
    errors=(ArgumentsError,),
)
def arguments(data):
    name, _, body = data.partition(b" ")
    METHODS.get(name, METHODS[b"place"]).call(body, caller=None)
