"""Remoting over loopback sockets, and grpcio clients on a member's port."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random

import grpc
import pytest
import trustme

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ReplyTo
from dbgrains.config import RemoteConfig
from dbgrains.errors import (
    ConfigError,
    ConnectionLostError,
    MessageTooLargeError,
    NotHereError,
    Outcome,
    RequestError,
    UnreachableError,
)
from dbgrains.remote.events import EndpointTerminated
from dbgrains.remote.handshake import Hello, greet
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.http2.transport import Http2Transport
from dbgrains.remote.transport.link_service import METHOD, SERVICE
from dbgrains.wire.remote_pb2 import HealthAnswer, HealthQuery
from tests.support.certificates import tls
from tests.support.peers import Peer, Peers
from tests.support.waiting import until

QUICK = {"reconnect_min_s": 0.01, "reconnect_max_s": 0.1}


@pytest.fixture(autouse=True, params=["native", pytest.param("grpcio", marks=pytest.mark.thorough)])
def each_transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("DBGRAINS_TRANSPORT", request.param)
    return request.param


async def test_concurrent_responses_match_requests(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    pids = [b.echo(f"echo {number}") for number in range(100)]

    calls = [a.ask(pids[number % 100], {"n": number}) for number in range(1_000)]

    assert [await call.answer() for call in calls] == [{"n": number} for number in range(1_000)]
    assert a.remote.statistics.frames_sent < 100  # they share frames


async def test_frames_respect_peer_limit(peers: Peers):
    a, b = await peers.start("a", frame_bytes_max=64 * 1024 * 1024), await peers.start("b")
    far, got = b.recorder()

    for _ in range(25):
        a.system.root.send(far, b"x" * 1_000_000)

    await until(lambda: len(got) == 25)


@pytest.mark.slow
async def test_batching_works_across_peers(peers: Peers):
    """Goal: the cost of a call does not grow with the number of members.

    Method: 240 callers in a closed loop, each cycling through three peers. Handlers wait for a few event-loop
    iterations. A frame then holds 14 to 19 responses; it would hold 7 if each response were sent immediately.
    """

    random = Random(1)

    async def answer(context: ActorCell) -> None:
        if isinstance(context.sender, ReplyTo):
            for _ in range(random.randrange(1, 5)):
                await asyncio.sleep(0)
            context.respond(context.message)

    a = await peers.start("a")
    others = [await peers.start(name) for name in "bcd"]
    pids = [[peer.spawn(f"answers {number}", answer) for number in range(80)] for peer in others]

    async def caller(number: int) -> None:
        for turn in range(20):
            assert await a.ask(pids[(number + turn) % 3][number // 3], turn).answer() == turn

    async with asyncio.TaskGroup() as group:
        for number in range(240):
            group.create_task(caller(number))

    for peer in others:
        assert peer.remote.statistics.messages_sent / peer.remote.statistics.frames_sent > 10


@pytest.mark.slow
async def test_10000_messages_arrive_in_order(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()

    for number in range(10_000):
        a.system.root.send(recorder, number)
        if number % 1_000 == 0:
            await asyncio.sleep(0)

    await until(lambda: len(messages) == 10_000, timeout=20.0)
    assert messages == list(range(10_000))


@pytest.mark.gate
async def test_message_size_limit_is_enforced(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    largest = b"x" * (4 * 1024 * 1024)

    calls = [a.ask(echo, largest) for _ in range(4)]

    assert all([await call.answer() == largest for call in calls])
    with pytest.raises(MessageTooLargeError, match="4194305 bytes > 4194304"):
        await a.ask(echo, largest + b"x").answer()
    assert await a.ask(echo, "still").answer() == "still"


@pytest.mark.gate
async def test_rejected_message_fails_alone(peers: Peers):
    a, b = await peers.start("a", message_bytes_max=2**26), await peers.start("b")
    echo = b.echo()
    huge = b"x" * 20_000_000  # more than gRPC lets through there

    waiting = [a.ask(echo, "first"), a.ask(echo, huge), a.ask(echo, "last")]

    assert [await waiting[0].answer(), await waiting[2].answer()] == ["first", "last"]
    for call in (waiting[1], a.ask(echo, huge)):
        with pytest.raises(MessageTooLargeError, match="20000000 bytes > 4194304"):
            await call.answer()
    assert a.remote.statistics.connections_lost == 0


async def test_peers_call_each_other_concurrently(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    at_a, at_b = a.echo(), b.echo()

    calls = [call for number in range(500) for call in (a.ask(at_b, number), b.ask(at_a, number))]

    assert [await call.answer() for call in calls] == [n for n in range(500) for _ in range(2)]


async def test_clients_call_and_are_called(peers: Peers):
    b = await peers.start("b")
    clients = [await peers.start_client(f"c{number}") for number in range(3)]
    b.echo()

    for client in clients:
        mine = client.echo("mine")
        assert await client.ask(b.pid("echo"), "up").answer() == "up"
        assert await b.ask(mine, "down").answer() == "down"


async def test_reconnects_to_restarted_server(peers: Peers):
    a, b = await peers.start("a", **QUICK), await peers.start("b")
    address = b.address
    b.echo()
    assert await a.ask(PID(address, "echo"), 1).answer() == 1

    await b.system.shutdown()
    with pytest.raises(UnreachableError):
        await a.ask(PID(address, "echo"), 2).answer()
    second = await peers.start("b", port=int(address.rpartition(":")[2]))
    second.echo()

    assert await until(lambda: _answered(a, PID(address, "echo")))
    with pytest.raises(NotHereError) as caught:
        await a.ask(PID(address, "echo", b.id), 3).answer()
    assert caught.value.outcome is Outcome.NOT_STARTED


@pytest.mark.gate
async def test_server_crash_fails_requests_fast(peers: Peers):
    a, b = await peers.start("a", **QUICK, unreachable_after_s=0.5), await peers.start("b")
    kept: list[object] = []
    running = b.spawn("slow", lambda context: kept.append(context.sender))
    call = a.ask(running, "q", timeout=30.0)
    await until(lambda: any(link.in_flight for link in b.remote._parts.links))

    await _kill(b)

    with pytest.raises(ConnectionLostError) as lost:
        await call.answer()
    with pytest.raises(RequestError) as refused:
        await a.ask(running, "q").answer()
        await a.ask(running, "q").answer()
    assert lost.value.outcome is Outcome.MAY_HAVE_RUN
    assert refused.value.outcome is Outcome.NOT_STARTED
    await until(lambda: any(isinstance(event, EndpointTerminated) for event in a.events))


async def _kill(peer: Peer) -> None:
    """As if the process had died: no goodbye, the port is closed."""
    assert peer.remote._listener is not None
    await peer.remote._listener.stop()


async def _answered(peer: Peer, pid: PID) -> bool:
    try:
        return await peer.ask(pid, "again").answer() == "again"
    except RequestError:
        return False


async def test_port_in_use_is_named(peers: Peers):
    a = await peers.start("a")
    port = int(a.address.rpartition(":")[2])

    with pytest.raises(ConfigError, match=rf"cannot bind 127\.0\.0\.1:{port}: address already in use"):
        await peers.start("b", port=port)


async def test_other_cluster_is_rejected(peers: Peers):
    a, b = await peers.start("a", Hello(cluster="shop")), await peers.start("b", Hello(cluster="bank"))

    with pytest.raises(UnreachableError, match=r"'(shop|bank)'.*'(shop|bank)'"):
        await a.ask(PID(b.address, "x"), "q").answer()


async def test_wrong_settings_or_incarnation_are_rejected(peers: Peers):
    a = await peers.start("a", Hello(settings="ttl=5"))
    b = await peers.start("b", Hello(settings="ttl=9"))

    with pytest.raises(UnreachableError, match=r"'ttl=[59]'.*'ttl=[59]'"):
        await a.ask(PID(b.address, "x"), "q").answer()
    with pytest.raises(NotHereError):
        await a.ask(PID(b.address, "x", "b.of-yesterday"), "q").answer()


async def test_garbage_closes_only_its_stream(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    raw = Http2Transport(RemoteConfig())
    connection = await raw.connect(b.address)
    await greet(connection, Hello(member_id="raw.1", address="client:raw"), 5.0)
    stream = AwaitableConnection(connection)
    for _ in range(20):
        await stream.send(b"\xde\xad\xbe\xef" * 50)

    assert await stream.receive() is None
    assert b.remote.statistics.frames_malformed == 20
    assert await a.ask(b.echo(), "still").answer() == "still"
    await connection.close()
    await raw.close()


@pytest.mark.slow
async def test_oversized_message_affects_only_sender(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    options = [("grpc.max_send_message_length", -1)]
    async with grpc.aio.insecure_channel(b.address, options=options) as channel:
        call = channel.stream_stream(f"/{SERVICE}/{METHOD}")()  # type: ignore[call-arg]
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call.write(b"x" * 64 * 1024 * 1024)
            await call.read()

    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert await a.ask(b.echo(), "still").answer() == "still"


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_request_is_not_inflated(peers: Peers, compression: grpc.Compression):
    a, b = await peers.start("a"), await peers.start("b")
    async with grpc.aio.insecure_channel(b.address, compression=compression) as channel:
        call = channel.stream_stream(f"/{SERVICE}/{METHOD}")()  # type: ignore[call-arg]

        assert await call.code() is grpc.StatusCode.UNIMPLEMENTED
        assert "is disabled" in await call.details()
    assert await a.ask(b.echo(), "still").answer() == "still"


@pytest.mark.slow
async def test_compressed_response_is_not_inflated():
    async def answer(_: object, context: grpc.aio.ServicerContext) -> None:  # type: ignore[type-arg]
        await context.read()
        with suppress(grpc.aio.BaseError):
            await context.write(bytes(64 * 1024 * 1024))  # some 64 KiB on the wire

    server = grpc.aio.server(options=[("grpc.max_send_message_length", -1)], compression=grpc.Compression.Gzip)
    method = grpc.stream_stream_rpc_method_handler(answer)  # type: ignore[arg-type]
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, {METHOD: method})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    transport = Http2Transport(RemoteConfig())
    connection = AwaitableConnection(await transport.connect(f"127.0.0.1:{port}"))
    await connection.send(b"hello")

    with pytest.raises(ConnectionLostError, match="Compression algorithm 'gzip' is disabled"):
        await connection.receive()

    await transport.close()
    await server.stop(None)


async def test_silent_peer_is_disconnected(peers: Peers):
    b = await peers.start("b", handshake_timeout_s=0.1)
    async with grpc.aio.insecure_channel(b.address) as channel:
        call = channel.stream_stream(f"/{SERVICE}/{METHOD}")()  # type: ignore[call-arg]
        assert await call.read() == grpc.aio.EOF  # type: ignore[attr-defined]

    assert b.remote.statistics.handshakes_refused == 1


@pytest.mark.gate
async def test_abandoned_attempt_is_closed():
    """The error stays referenced, which keeps the objects in its traceback alive."""
    hung_up = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(1_000):
            pass
        hung_up.set()
        writer.close()

    async with await asyncio.start_server(say_nothing, "127.0.0.1", 0) as server:
        with pytest.raises(UnreachableError, match="does not answer within") as kept:
            port = server.sockets[0].getsockname()[1]
            await Http2Transport(RemoteConfig(connect_timeout_s=0.2)).connect(f"127.0.0.1:{port}")

        async with asyncio.timeout(5):
            await hung_up.wait()
    assert not kept.value.refused


async def test_other_service_is_unreachable(peers: Peers):
    a = await peers.start("a", **QUICK)
    server = await asyncio.start_server(_greet_and_hang_up, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    with pytest.raises(UnreachableError):
        await a.ask(PID(address, "x"), "q").answer()

    await a.remote.stop()
    server.close()
    await server.wait_closed()


async def _greet_and_hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"220 mail.example ESMTP\r\n")
    writer.close()
    with suppress(ConnectionError):
        await writer.wait_closed()


async def test_standard_health_protocol_works(peers: Peers):
    b = await peers.start("b")
    async with grpc.aio.insecure_channel(b.address) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")  # type: ignore[call-arg]
        watch = channel.unary_stream("/grpc.health.v1.Health/Watch")(HealthQuery().SerializeToString())  # type: ignore[call-arg]

        assert await check(b"") == b"\x08\x01"  # status: SERVING, as the public protocol has it
        b.remote.health.set_serving(False, "shop")
        assert await check(HealthQuery(service="shop").SerializeToString()) == b"\x08\x02"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await check(HealthQuery(service="unknown").SerializeToString())
        assert caught.value.code() is grpc.StatusCode.NOT_FOUND
        assert HealthAnswer.FromString(await watch.read()).status == 1
        b.remote.health.set_serving(False)
        assert HealthAnswer.FromString(await watch.read()).status == 2


async def test_shutdown_leaks_nothing(peers: Peers):
    before = asyncio.all_tasks()
    a, b = await peers.start("a"), await peers.start("b")
    assert await a.ask(b.echo(), "q").answer() == "q"
    assert await b.ask(a.echo(), "q").answer() == "q"

    await a.system.shutdown()
    await b.system.shutdown()

    await until(lambda: asyncio.all_tasks() <= before)


@pytest.mark.parametrize("host", ["[::1]", "::1", "localhost"])
async def test_localhost_aliases_work(peers: Peers, host: str):
    a = await peers.start("a")
    try:
        b = await peers.start("b", host=host)
    except ConfigError as error:
        if "cannot assign" in str(error) or "not supported" in str(error):
            pytest.skip("no IPv6 here")
        raise

    assert await a.ask(b.echo(), "q").answer() == "q"


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "tls"])
def test_works_on_asyncio_loop(tmp_path: Path, is_secure: bool):
    async def talk() -> None:
        async with AsyncExitStack() as stack:
            peers = Peers(stack, None, tls=tls(tmp_path, trustme.CA()) if is_secure else None)
            a, b = await peers.start("a"), await peers.start("b")
            echo, large = b.echo(), bytes(3_000_000)
            calls = [a.ask(echo, message) for message in (large, *range(500), large)]
            _, writer = await asyncio.open_connection(*b.address.split(":"))
            writer.write(b"nonsense")
            writer.close()

            assert [await call.answer() for call in calls] == [large, *range(500), large]
            assert await b.ask(a.echo(), "back").answer() == "back"

    asyncio.run(talk())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["member to member", "client to member", "member to client"])
async def test_shutdown_flushes_to_lagging_receiver(peers: Peers, way: str):
    member = await peers.start("a", drain_timeout_s=60)
    other = await (peers.start if way == "member to member" else peers.start_client)("b", drain_timeout_s=60)
    await other.ask(member.echo(), "connect").answer()
    sender, receiver = (member, other) if way == "member to client" else (other, member)
    sizes: list[int] = []
    pid = receiver.spawn("sizes", lambda c: sizes.append(len(c.message)) if type(c.message) is list else None)

    for _ in range(6):
        sender.system.root.send(pid, list(range(300_000)))
    await sender.system.shutdown()

    assert sizes == [300_000] * 6


async def test_watch_works_through_host_alias(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()

    await a.system.root.stop_and_wait(PID(b.address.replace("127.0.0.1", "localhost"), target.id), 5.0)

    assert b.system.registry.get(target.id) is None


@pytest.mark.parametrize("member_id", [False, True])
async def test_host_aliases_keep_both_streams(peers: Peers, member_id: bool):
    client, b = await peers.start_client("c1"), await peers.start("b")
    names = [PID(b.address.replace("127.0.0.1", host), "echo", b.id * member_id) for host in ("127.0.0.1", "localhost")]
    b.echo()

    assert [await client.ask(pid, "hello").answer() for pid in names * 10] == ["hello"] * 20
    assert client.remote.statistics.connections_lost == 0

    client.remote._endpoints._remove((names[0].address, names[0].member_id), "idle", None)

    await until(
        lambda: any(one.link and one.link.peer.dialled == names[1].address for one in b.remote._endpoints.endpoints)
    )


async def test_stop_just_before_shutdown_arrives(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()

    a.system.root.stop(target)
    await a.system.shutdown()

    await until(lambda: b.system.registry.get(target.id) is None)
