"""Two and more processes over a network in memory: requests, sends, order, faults."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.dead_letter import DeadLetter, DeadLetterResponse
from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.actor.props import Props
from dbgrains.actor.router import AddRoutee, Broadcast, BroadcastMessage, GetRoutees, group
from dbgrains.actor.system import ActorSystem
from dbgrains.config import RemoteConfig
from dbgrains.errors import (
    ActivationFailedError,
    ActorFailedError,
    AlreadyStartedError,
    ConfigError,
    ConnectionLostError,
    FencedError,
    GrainError,
    MessageTooLargeError,
    NoReplyError,
    NotHereError,
    Outcome,
    OverloadedError,
    RequestError,
    RequestTimeoutError,
    SerializationError,
    UnknownMessageTypeError,
    UnreachableError,
)
from dbgrains.remote.endpoint import IDLE_POLL_S
from dbgrains.remote.events import EndpointConnected, EndpointTerminated
from dbgrains.remote.frame import FrameEncoder
from dbgrains.remote.handshake import Hello, Lane, greet
from dbgrains.remote.link import WriterState
from dbgrains.remote.remote import Remote
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.wire.remote_pb2 import Failure, Frame
from tests.support.peers import Call, Peer, Peers
from tests.support.waiting import until


class Held(Process):
    """Keeps the requests it gets, for the test to answer."""

    def __init__(self) -> None:
        self.requests: list[tuple[object, ReplyTo, Headers | None, float | None]] = []

    def post_user(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        assert isinstance(sender, ReplyTo)
        self.requests.append((message, sender, headers, deadline))


async def test_request_gets_reply(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    answer = await a.system.root.request_async(b.echo(), {"n": 1})

    assert answer == {"n": 1}


async def test_headers_and_deadline_propagate(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)

    sent_at = b.system.clock.now()
    call = a.ask(b.pid("held"), "q", timeout=30.0, headers={"trace": "é1"})
    await until(lambda: held.requests)
    message, sender, headers, deadline = held.requests[0]
    assert deadline is not None
    received_at = b.system.clock.now()
    sender.reply("a", {"span": "2"})

    assert await call.answer() == "a"
    assert (message, headers) == ("q", {"trace": "é1"})
    assert sent_at + 29 < deadline <= received_at + 30.01
    assert call.headers == {"span": "2"}


async def test_only_first_reply_applies(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)

    call = a.ask(b.pid("held"), "q")
    await until(lambda: held.requests)
    sender = held.requests[0][1]
    sender.reply("first")
    sender.reply("second")
    sender.fail(NotHereError("third"))
    await call.answer()
    await a.ask(b.echo(), "after").answer()

    assert call.ends == 1
    assert await call.answer() == "first"


async def test_missing_actor_raises_not_here(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    with pytest.raises(NotHereError, match=f"no nobody at {b.address}") as caught:
        await a.ask(b.pid("nobody"), "q").answer()

    assert caught.value.outcome is Outcome.NOT_STARTED


async def test_handler_error_keeps_type_and_message(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    def break_down(context: ActorCell) -> None:
        if context.message == "q":
            raise LookupError("no tea")

    with pytest.raises(ActorFailedError) as caught:
        await a.ask(b.spawn("broken", break_down), "q").answer()

    assert caught.value.type_name.endswith("LookupError")
    assert caught.value.text == "no tea"
    assert caught.value.outcome is Outcome.RAN


async def test_missing_reply_is_reported(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    with pytest.raises(NoReplyError):
        await a.ask(b.spawn("mute", lambda context: None), "q").answer()


async def test_unencodable_message_fails_alone(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", message_bytes_max=100)
    echo = b.echo()

    good, bad, large, after = (
        a.ask(echo, "good"), a.ask(echo, object()), a.ask(echo, b"x" * 5_000_000), a.ask(echo, "after"),
    )  # fmt: skip

    assert (await good.answer(), await after.answer()) == ("good", "after")
    with pytest.raises(UnknownMessageTypeError, match=r"builtins\.object"):
        await bad.answer()
    with pytest.raises(MessageTooLargeError, match="5000000 bytes > 4194304"):
        await large.answer()


async def test_queued_message_over_peer_limit_fails(peers: Peers):
    a = await peers.start("a", reconnect_min_s=0.01, reconnect_max_s=0.02)
    dead: list[DeadLetter] = []
    a.system.event_stream.subscribe(DeadLetter, dead.append)
    recorder = PID("127.0.0.1:7777", "recorder")
    for message in (b"x" * 101, "fits"):
        a.system.root.send(recorder, message)

    b = await peers.start("b", port=7777, message_bytes_max=100)
    _, messages = b.recorder()

    await until(lambda: messages)
    assert messages == ["fits"]
    assert [(letter.target, letter.message.payload) for letter in dead] == [(recorder, b"x" * 101)]
    with pytest.raises(MessageTooLargeError, match="101 bytes > 100"):
        a.system.root.send(recorder, b"x" * 101)


async def test_unencodable_reply_reports_ran(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", message_bytes_max=100)

    def answer(context: ActorCell) -> None:
        if context.message == "unknown":
            context.respond(object())
        if context.message == "large":
            context.respond(b"x" * 101)

    pid = b.spawn("odd", answer)

    with pytest.raises(UnknownMessageTypeError) as unknown:
        await a.ask(pid, "unknown").answer()
    with pytest.raises(MessageTooLargeError) as large:
        await a.ask(pid, "large").answer()

    assert unknown.value.outcome is large.value.outcome is Outcome.RAN


def _returns(context: ActorCell) -> object:
    return object() if context.message == "odd" else context.message


def _responds(context: ActorCell) -> None:
    context.respond(_returns(context))


async def _waits_and_returns(context: ActorCell) -> object:
    await asyncio.sleep(0)
    return _returns(context)


@pytest.mark.parametrize("handler", [_returns, _responds, _waits_and_returns])
async def test_actor_survives_unencodable_reply(peers: Peers, handler: Callable[[ActorCell], object]):
    a, b = await peers.start("a"), await peers.start("b")
    asker, answers = a.recorder()
    dead: list[DeadLetter] = []
    b.system.event_stream.subscribe(DeadLetter, dead.append)
    target = b.system.root.spawn(Props.from_function(handler, messages_only=True))

    for question in ("odd", "even"):
        a.system.root.request(target, question, asker)
    await until(lambda: answers)

    assert answers == ["even"]
    assert [letter.target for letter in dead] == [asker]
    assert await b.system.root.request_async(target, "local") == "local"


async def test_undecodable_request_gets_error(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    class Odd:
        """Known to a only."""

    a.remote.serializers.register(Odd, encode=lambda _: b"?", decode=lambda _: Odd())
    with pytest.raises(UnknownMessageTypeError, match="'Odd'") as unknown:
        await a.ask(b.echo(), Odd()).answer()
    b.remote.serializers.register(Odd, encode=lambda _: b"?", decode=lambda _: 1 / 0)
    with pytest.raises(SerializationError, match="ZeroDivisionError") as broken:
        await a.ask(b.pid("echo"), Odd()).answer()

    assert unknown.value.outcome is broken.value.outcome is Outcome.NOT_STARTED
    assert await a.ask(b.pid("echo"), "still").answer() == "still"
    assert b.remote.statistics.messages_undecodable == 2


async def test_undecodable_send_is_dead_lettered(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    dead: list[DeadLetter] = []
    b.system.event_stream.subscribe(DeadLetter, dead.append)
    heard: list[object] = []
    echo = b.echo()

    class Odd:
        """Known to a only."""

    def asker(context: ActorCell) -> None:
        if context.message == "go":
            context.request(echo, Odd())
        else:
            heard.append(context.message)

    a.remote.serializers.register(Odd, encode=lambda _: b"?", decode=lambda _: Odd())
    a.system.root.send(a.system.root.spawn(Props.from_function(asker, messages_only=True)), "go")

    await until(lambda: heard)
    assert heard == [DeadLetterResponse(echo)]
    assert [(letter.target, letter.message.payload) for letter in dead] == [(echo, b"?")]
    assert "'Odd'" in dead[0].message.reason


async def test_undecodable_reply_fails_caller(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    class Odd:
        """Known to b only."""

    b.remote.serializers.register(Odd, encode=lambda _: b"?", decode=lambda _: Odd())

    def answer(context: ActorCell) -> None:
        if isinstance(context.message, str):
            context.respond(Odd())

    with pytest.raises(UnknownMessageTypeError) as caught:
        await a.ask(b.spawn("odd", answer), "q").answer()

    assert caught.value.outcome is Outcome.RAN


async def test_unencodable_send_raises_at_call_site(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    with pytest.raises(UnknownMessageTypeError):
        a.system.root.send(b.echo(), object())


@pytest.mark.parametrize("headers", [{"k": "x" * 20_000}, {str(n): "" for n in range(65)}, {"k": "\ud800"}, {"k": 5}])
async def test_headers_are_validated_on_send(peers: Peers, headers: dict[str, str]):
    a, b = await peers.start("a"), await peers.start("b")

    with pytest.raises((MessageTooLargeError, SerializationError)):
        await a.ask(b.echo(), "q", headers=headers).answer()

    assert await a.ask(b.pid("echo"), "still").answer() == "still"


async def test_non_string_target_fails_alone(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    with pytest.raises(SerializationError):
        await a.ask(b.pid("\ud800"), "q").answer()
    assert await a.ask(b.echo("écho"), "still").answer() == "still"


async def test_sends_keep_order_and_sender(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()
    mine, answers = a.recorder("mine")
    echo = b.echo()

    for number in range(2_000):
        a.system.root.send(recorder, number)
    a.system.root.request(echo, "to whom?", mine)

    await until(lambda: len(messages) == 2_000 and answers)
    assert messages == list(range(2_000))
    assert answers == ["to whom?"]


async def test_requests_and_sends_keep_order(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()

    calls = []
    for number in range(1_000):
        if number % 3:
            a.system.root.send(recorder, number)
        else:
            calls.append(a.ask(recorder, number))

    await until(lambda: len(messages) == 1_000)
    assert messages == list(range(1_000))


async def test_send_to_missing_actor_is_dead_lettered(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    dead: list[DeadLetter] = []
    b.system.event_stream.subscribe(DeadLetter, dead.append)

    with pytest.raises(NotHereError):
        future = a.system.root.request_future(b.pid("nobody"), "q")
        await future
    a.system.root.send(b.pid("nobody"), "hello")

    await until(lambda: dead)
    assert (dead[0].target.id, dead[0].message) == ("nobody", "hello")


async def test_reply_via_third_process(peers: Peers):
    a, b, c = await peers.start("a"), await peers.start("b"), await peers.start("c")
    answering = c.echo()

    def hand_on(context: ActorCell) -> None:
        if isinstance(context.message, str):
            sender = context.sender
            assert isinstance(sender, ReplyTo)
            b.system.root.request(answering, context.message, sender.pid())

    call = a.ask(b.spawn("hand-on", hand_on), "far")

    assert await call.answer() == "far"
    await until(lambda: not b.remote._parts.links or not any(link._reply_processes for link in b.remote._parts.links))


async def test_forward_to_third_process(peers: Peers):
    a, b, c = await peers.start("a"), await peers.start("b"), await peers.start("c")
    answering = c.echo()

    def forward(context: ActorCell) -> None:
        if isinstance(context.message, str):
            context.forward(answering)

    assert await a.ask(b.spawn("forward", forward), "far").answer() == "far"


async def test_forward_survives_early_reply(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    got: list[object] = []
    noting = b.spawn("notes", lambda context: got.append(context.message))

    def forward(context: ActorCell) -> str:
        if isinstance(context.message, str):
            context.forward(noting)
        return "taken"

    assert await a.ask(b.spawn("forward", forward), "order").answer() == "taken"

    await until(lambda: "order" in got)


async def test_sent_request_times_out_as_may_have_run(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)
    await a.ask(b.echo(), "warm").answer()
    loop = asyncio.get_running_loop()

    for timeout in (0.02, 0.12):
        began = loop.time()
        call = a.ask(b.pid("held"), "q", timeout=timeout)
        with pytest.raises(RequestTimeoutError) as caught:
            await call.answer()
        took = loop.time() - began

        assert caught.value.outcome is Outcome.MAY_HAVE_RUN
        assert timeout - 0.005 <= took < timeout + 3
    held.requests[0][1].reply("late")
    assert await a.ask(b.pid("echo"), "still").answer() == "still"
    assert call.ends == 1


async def test_unsent_request_times_out_as_not_started(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    peers.network.hold("a", "b")

    call = a.ask(b.pid("echo"), "q", timeout=0.1)
    with pytest.raises(RequestTimeoutError) as caught:
        await call.answer()

    assert caught.value.outcome is Outcome.NOT_STARTED
    peers.network.heal("a", "b")


async def test_abandoned_request_does_not_start(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)
    call = Call()

    request_id = a.remote.post_request(b.address, b.id, "held", "q", call)
    await until(lambda: held.requests)
    a.remote.cancel_request(b.address, b.id, request_id)

    await until(lambda: held.requests[0][1].abandoned)
    held.requests[0][1].reply("too late")
    await a.ask(b.echo(), "after").answer()
    assert call.ends == 0


async def test_cancelled_request_is_not_sent(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()
    call = Call()

    request_id = a.remote.post_request(b.address, b.id, "recorder", "cancelled", call)
    a.remote.cancel_request(b.address, b.id, request_id)
    a.system.root.send(recorder, "after")

    await until(lambda: messages)
    assert messages == ["after"]


async def test_closed_port_fails_as_not_started(peers: Peers):
    a = await peers.start("a")

    with pytest.raises(UnreachableError, match="refused") as caught:
        await a.ask(PID("127.0.0.1:1", "x"), "q").answer()

    assert caught.value.outcome is Outcome.NOT_STARTED


@pytest.mark.parametrize("stop", ["stop_and_wait", "poison_and_wait"])
async def test_unreachable_actor_is_not_deemed_stopped(peers: Peers, stop: str):
    a = await peers.start("a", unreachable_after_s=0.05, reconnect_min_s=0.01, reconnect_max_s=0.02)

    with pytest.raises(ConnectionLostError, match=r"127\.0\.0\.1:1.*unknown") as caught:
        await getattr(a.system.root, stop)(PID("127.0.0.1:1", "x"), timeout=5.0)

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


async def test_new_stream_does_not_overtake_old(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    recorder, messages = b.recorder()
    await a.ask(b.echo(), "warm").answer()
    for number in range(12):
        a.system.root.send(recorder, bytes([number]) * 300_000)  # each takes several event-loop iterations
    while not messages:
        await asyncio.sleep(0)

    peers.network.break_streams("a")
    a.system.root.send(recorder, bytes([12]))

    await until(lambda: len(messages) == 13)
    assert [message[0] for message in messages] == list(range(13))


async def test_late_data_on_old_stream_keeps_order(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()
    a.system.root.send(recorder, 1)
    await until(lambda: messages)
    link = a.remote._endpoints.peers[b.address, b.id].data.link
    old = link._connection._stream
    old.is_held = True  # as in a slow proxy
    a.system.root.send(recorder, 2)
    await until(lambda: old.ends[1].unread)
    link.close("no answer")
    await until(lambda: a.remote._endpoints.peers[b.address, b.id].data.link is not link)
    a.system.root.send(recorder, 3)
    await until(lambda: 3 in messages)

    old.is_held = False
    old.ends[1].read()
    a.system.root.send(recorder, 4)

    await until(lambda: 4 in messages)
    assert messages == [1, 3, 4]


async def test_messages_queue_for_late_peer(peers: Peers):
    a = await peers.start("a", reconnect_min_s=0.01, reconnect_max_s=0.02)
    for number in range(100):
        a.system.root.send(PID("127.0.0.1:7777", "recorder"), number)
    await until(lambda: a.remote._endpoints.peers["127.0.0.1:7777", ""].data.down)

    b = await peers.start("b", port=7777)
    _, messages = b.recorder()

    await until(lambda: len(messages) == 100)
    assert messages == list(range(100))


async def test_queued_message_needs_valid_lease(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    peers.network.hold("a", "b")
    recorder, messages = b.recorder()
    gates = [Fence(a.system.clock.boottime, math.inf) for _ in range(2)]
    cells = [
        ActorCell(a.system, Props.from_function(lambda _: None), str(n), fence=gate) for n, gate in enumerate(gates)
    ]
    for cell in cells:
        a.system.registry.add(cell.id, cell)
        cell.start()
    fenced = cells[0].request_future(recorder, "no request")
    for number, cell in enumerate(cells):
        cell.send(recorder, number)
        cell.request(recorder, f"from {number}")

    gates[0].shut()
    peers.network.heal("a", "b")

    with pytest.raises(FencedError):
        await fenced
    await until(lambda: len(messages) == 2)
    assert messages == [1, "from 1"]


async def test_broken_stream_fails_only_sent_requests(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    held = Held()
    b.system.registry.add("held", held)
    taken = a.ask(b.pid("held"), "taken")
    await until(lambda: held.requests)
    b.echo()

    peers.network.break_streams("b")
    await until(lambda: not taken.is_waiting)
    waiting = a.ask(b.pid("echo"), "waiting")

    assert await waiting.answer() == "waiting"
    with pytest.raises(ConnectionLostError) as caught:
        await taken.answer()
    assert caught.value.outcome is Outcome.MAY_HAVE_RUN
    assert held.requests[0][1].abandoned
    assert (taken.ends, waiting.ends) == (1, 1)


async def test_name_table_is_per_stream(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    for name in ("one", "two", "three"):
        b.echo(name)
    for name in ("one", "two", "three"):
        await a.ask(b.pid(name), name).answer()

    peers.network.break_streams("b")
    await until(lambda: a.remote.statistics.connections_lost)

    for name in ("three", "one", "two"):
        assert await a.ask(b.pid(name), name).answer() == name


async def test_each_disconnect_is_logged(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    assert peers.network is not None
    echo = b.echo()

    with capture_logs() as lines:
        for losses in (1, 2):
            await a.ask(echo, "warm").answer()
            peers.network.break_streams("b")
            await until(lambda losses=losses: a.remote.statistics.connections_lost == losses)

    assert [line["event"] for line in lines].count("connection lost") == 2


@pytest.mark.gate
async def test_long_partition_drops_peer(peers: Peers):
    a = await peers.start("a", unreachable_after_s=0.15, reconnect_min_s=0.01, reconnect_max_s=0.05)
    b = await peers.start("b")
    assert peers.network is not None
    dead: list[DeadLetter] = []
    a.system.event_stream.subscribe(DeadLetter, dead.append)
    await a.ask(b.echo(), "warm").answer()

    peers.network.cut("a", "b")
    await until(lambda: a.remote._endpoints.peers[b.address, b.id].data.down)
    a.system.root.send(b.pid("echo"), "lost")

    with pytest.raises(UnreachableError):
        await a.ask(b.pid("echo"), "q").answer()
    await until(lambda: any(isinstance(event, EndpointTerminated) for event in a.events))
    assert a.events[0] == EndpointConnected(b.address, b.id)
    assert [type(event) for event in a.events] == [EndpointConnected, EndpointTerminated]
    assert dead[0].target == b.pid("echo")

    peers.network.heal("a", "b")
    assert await until(lambda: _answers(a, b.pid("echo")))


async def _answers(peer: Peer, pid: PID) -> bool:
    try:
        return await peer.ask(pid, "again").answer() == "again"
    except UnreachableError:
        return False


async def test_unawaited_stream_still_closes(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    await a.ask(b.echo(), "warm").answer()
    link = a.remote._endpoints.peers[b.address, b.id].data.link
    assert link is not None

    resetting = asyncio.create_task(a.remote._endpoints.reset("the process joins again"))
    while not link.closed:
        await asyncio.sleep(0)
    resetting.cancel()

    await until(lambda: not b.remote._parts.links)


async def test_full_queue_without_waiting_rejects_newest(peers: Peers):
    a = await peers.start("a", outbox_count_max=10, outbox_bytes_max=1_000_000)
    a.system.waiting_lines.config = None
    b = await peers.start("b")
    b.echo()

    calls = [a.ask(b.pid("echo"), number) for number in range(13)]
    large = a.ask(b.pid("echo"), b"x" * 2_000_000)

    assert [await call.answer() for call in calls[:10]] == list(range(10))
    for call in [*calls[10:], large]:
        with pytest.raises(OverloadedError, match=r"send queue .* is full") as caught:
            await call.answer()
        assert caught.value.outcome is Outcome.NOT_STARTED


async def test_full_queue_delays_requests_in_order(peers: Peers):
    a = await peers.start("a", outbox_count_max=10, outbox_bytes_max=1_000_000)
    b = await peers.start("b")
    b.echo()

    calls = [a.ask(b.pid("echo"), number) for number in range(1_000)]
    large = a.ask(b.pid("echo"), b"x" * 2_000_000)

    assert [await call.answer() for call in calls] == list(range(1_000))
    assert len(await large.answer()) == 2_000_000
    assert a.system.waiting_lines.count == 0


async def test_full_queue_dead_letters_send(peers: Peers):
    a, b = await peers.start("a", outbox_count_max=5), await peers.start("b")
    recorder, messages = b.recorder()

    for number in range(8):
        a.system.root.send(recorder, number)

    assert a.system.dead_letters.count == 3
    await until(lambda: len(messages) == 5)


@pytest.mark.slow
async def test_excess_inbound_requests_are_rejected(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", outbox_count_max=600)
    held = Held()
    b.system.registry.add("held", held)

    calls = [a.ask(b.pid("held"), number) for number in range(2_000)]
    await until(lambda: not all(call.is_waiting for call in calls) and len(held.requests) >= 600)
    await until(lambda: sum(call.is_waiting for call in calls) == len(held.requests))

    assert 600 <= len(held.requests) <= 600 + 128
    with pytest.raises(OverloadedError):
        await calls[-1].answer()
    assert b.remote.statistics.requests_refused == 2_000 - len(held.requests)


async def test_dead_incarnation_is_not_redialled(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    old = PID(b.address, "echo", "b.of-yesterday")
    b.echo()

    with pytest.raises(NotHereError, match=rf"b\.of-yesterday.*{b.id}"):
        await a.ask(old, "q").answer()
    await until(lambda: not a.remote._endpoints.peers)
    refused = b.remote.statistics.handshakes_refused
    with pytest.raises(NotHereError):
        await a.ask(old, "q").answer()

    assert b.remote.statistics.handshakes_refused == refused
    assert await a.ask(b.pid("echo"), "now").answer() == "now"


async def test_other_cluster_is_rejected(peers: Peers):
    a = await peers.start("a", Hello(cluster="shop"))
    b = await peers.start("b", Hello(cluster="bank"))

    with pytest.raises(UnreachableError, match=r"'bank'.*'shop'|'shop'.*'bank'") as caught:
        await a.ask(PID(b.address, "x"), "q").answer()

    assert caught.value.outcome is Outcome.NOT_STARTED


async def test_block_applies_in_both_directions(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    a.echo()
    b.echo()
    await a.ask(b.pid("echo"), "warm").answer()
    await b.ask(a.pid("echo"), "warm").answer()

    a.remote.block_list.block(b.id, "lost its lease")

    with pytest.raises(NotHereError, match="lost its lease"):
        await a.ask(b.pid("echo"), "q").answer()
    with pytest.raises((NotHereError, UnreachableError, ConnectionLostError)):
        for _ in range(100):
            await b.ask(a.pid("echo"), "q").answer()
    assert a.remote.block_list.blocked_members[0].reason == "lost its lease"


async def test_client_stream_is_bidirectional(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")
    mine = client.echo("mine")

    assert await client.ask(b.echo(), "to member").answer() == "to member"
    assert await b.ask(mine, "to client").answer() == "to client"
    assert mine.address == "client:c1"
    assert b.events == [EndpointConnected("client:c1", client.id)]


@pytest.mark.parametrize("member_id_first", [True, False])
async def test_client_keeps_connections_for_both_pid_forms(peers: Peers, member_id_first):
    client, b = await peers.start_client("c1"), await peers.start("b")
    mine, full = client.echo("mine"), b.echo()
    if member_id_first:
        await client.ask(full, "connect").answer()

    for number in range(20):
        assert await client.ask(PID(b.address, full.id), number).answer() == number
        assert await b.ask(mine, number).answer() == number
        assert await client.ask(full, number).answer() == number

    assert client.remote.statistics.connections_lost == 0


async def test_unknown_client_is_unreachable(peers: Peers):
    b = await peers.start("b")

    with pytest.raises(UnreachableError, match="client without a stream"):
        await b.ask(PID("client:nobody", "x"), "q").answer()


@pytest.mark.slow
async def test_new_member_queues_for_unseen_client(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")
    b.remote.joined()
    asked, in_vain = b.ask(client.echo("mine"), "early"), b.ask(PID("client:gone", "x", "gone.1"), "q")

    client.remote.connect(b.address, b.id)

    assert await asked.answer() == "early"
    with pytest.raises(UnreachableError, match="has opened no stream"):
        await in_vain.answer()
    with pytest.raises(UnreachableError, match="client without a stream"):
        await b.ask(PID("client:gone", "x", "gone.1"), "q").answer()


async def test_new_client_does_not_await_clients(peers: Peers):
    client = await peers.start_client("c1")
    client.remote.joined()

    with pytest.raises(UnreachableError, match="client without a stream"):
        await client.ask(PID("client:other", "x", "other.1"), "q").answer()


async def test_departed_client_is_dropped(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b", unreachable_after_s=0.1)
    mine = client.echo("mine")
    await client.ask(b.echo(), "hello").answer()
    assert peers.network is not None

    client.remote._endpoints.peers[b.address, b.id].data.link.close("test")  # type: ignore[union-attr]
    assert await client.ask(b.pid("echo"), "back").answer() == "back"
    assert await b.ask(mine, "to client").answer() == "to client"
    await client.system.shutdown()

    await until(lambda: any(isinstance(event, EndpointTerminated) for event in b.events))
    with pytest.raises(UnreachableError):
        await b.ask(mine, "q").answer()


async def test_stopping_peer_drains_without_redial(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)
    running = a.ask(b.pid("held"), "running")
    await until(lambda: held.requests)

    stopping = asyncio.create_task(b.remote.stop("maintenance"))
    await until(lambda: a.remote._endpoints.peers[b.address, b.id].data.down)
    late = a.ask(b.pid("held"), "late")
    held.requests[0][1].reply("done")

    assert await running.answer() == "done"
    with pytest.raises(UnreachableError, match="maintenance"):
        await late.answer()
    await stopping
    await until(lambda: any(isinstance(event, EndpointTerminated) for event in a.events))
    assert b.remote.statistics.handshakes_refused == 0
    assert "maintenance" in str(a.events[-1])


async def test_stopping_peer_drains_each_lane(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("held", held)
    system = Call()
    a.remote.post_request(b.address, b.id, b.echo().id, "news", system, lane=Lane.SYSTEM)
    await system.answer()
    call = a.ask(b.pid("held"), "q")
    await until(lambda: held.requests)

    stopping = asyncio.create_task(b.remote.stop())
    await until(lambda: a.remote.endpoint(b.address, b.id) is None)
    for _ in range(20):  # leave time for a premature close of the other lane to show
        await asyncio.sleep(IDLE_POLL_S)
    held.requests[0][1].reply("a")

    assert await call.answer() == "a"
    await stopping


@pytest.mark.parametrize("is_connected", [True, False])
async def test_stop_flushes_queue(peers: Peers, is_connected: bool):
    a, b = await peers.start("a"), await peers.start("b")
    recorder, messages = b.recorder()
    if is_connected:
        await a.ask(b.echo(), "warm").answer()

    for number in range(3_000):
        a.system.root.send(recorder, number)
    await a.remote.stop()

    await until(lambda: len(messages) == 3_000)


async def test_stop_is_final_and_idempotent(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    await a.ask(b.echo(), "warm").answer()

    await a.remote.stop()
    await a.remote.stop()

    with pytest.raises(UnreachableError):
        await a.ask(b.pid("echo"), "q").answer()
    with pytest.raises(AlreadyStartedError):
        await a.remote.start()


async def test_new_incarnation_closes_old_streams(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    old = b.echo()
    await a.ask(old, "warm").answer()
    await b.ask(a.echo(), "warm").answer()

    await b.remote.rejoin(Hello(member_id="b.second"))

    with pytest.raises((NotHereError, ConnectionLostError)):
        await a.ask(old, "q").answer()
    await until(lambda: EndpointTerminated in [type(event) for event in a.events])
    assert await a.ask(PID(b.address, "echo", "b.second"), "new").answer() == "new"
    assert await b.ask(a.pid("echo"), "back").answer() == "back"


async def test_silent_peer_reconnects_on_demand(peers: Peers):
    a, b = await peers.start("a", idle_after_s=0.05), await peers.start("b")
    await a.ask(b.echo(), "warm").answer()

    await until(lambda: not a.remote._endpoints.peers)

    assert await a.ask(b.pid("echo"), "again").answer() == "again"
    assert EndpointTerminated not in [type(event) for event in a.events]


async def test_streams_can_open_eagerly(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    a.remote.connect(b.address, b.id)

    await until(lambda: a.events == [EndpointConnected(b.address, b.id)])
    await until(lambda: len(b.remote._parts.links) == 2)


async def test_registered_kind_spawns_remotely(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    def echo(context: ActorCell) -> None:
        if isinstance(context.message, str):
            context.respond(f"{context.self.id}: {context.message}")

    b.remote.register_kind("echo", Props.from_function(echo))
    named = await a.remote.spawn(b.address, "echo", "first")
    numbered = await a.remote.spawn(b.address, "echo", member_id=b.id)

    assert named == PID(b.address, "first", b.id)
    assert await a.system.root.request_async(named, "hi") == "first: hi"
    assert await a.system.root.request_async(numbered, "hi") == f"{numbered.id}: hi"
    with pytest.raises(ActivationFailedError, match="'first' is taken"):
        await a.remote.spawn(b.address, "echo", "first")
    with pytest.raises(ActivationFailedError, match=r"'tea' is not registered .* \(registered: echo\)"):
        await a.remote.spawn(b.address, "tea")
    with pytest.raises(ConfigError, match="already registered"):
        b.remote.register_kind("echo", Props.from_function(echo))


async def test_malformed_frames_eventually_close_stream(peers: Peers):
    b = await peers.start("b")
    assert peers.network is not None
    connection = await peers.network.transport("evil").connect(b.address)
    await greet(connection, Hello(member_id="evil.1", address="client:evil"), 1.0)
    stream = AwaitableConnection(connection)
    for number in range(20):
        assert b.remote.statistics.frames_malformed <= number
        await stream.send(b"\xff" * 30)

    assert await stream.receive() is None
    assert b.remote.statistics.frames_malformed == 20


async def test_oversized_request_is_rejected_undecoded(peers: Peers):
    b = await peers.start("b", message_bytes_max=1_000)
    b.echo()
    assert peers.network is not None
    connection = await peers.network.transport("evil").connect(b.address)
    await greet(connection, Hello(member_id="evil.1", address="client:evil"), 1.0)
    stream = AwaitableConnection(connection)
    empty_lists = b"\xdd" + (2_000).to_bytes(4) + b"\x90" * 2_000

    await stream.send(FrameEncoder().encode([(7, "echo", "2:list", empty_lists, None, None, None)], 0.0))

    frame = Frame.FromString(await stream.receive() or b"")
    assert [(failure.request_id, failure.code) for failure in frame.failures] == [(7, Failure.MESSAGE_TOO_LARGE)]
    assert "2005 bytes > 1000" in frame.failures[0].text
    await connection.close()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"host": "0.0.0.0"}, "insecure=True"),
        ({"host": "shop.example"}, "remote.tls|RemoteConfig.tls"),
        ({"host": "0.0.0.0", "insecure": True}, "advertised_host: needed"),
        ({"host": "127.0.0.1", "advertised_host": "0.0.0.0"}, "not reachable by other members"),
    ],
)
async def test_unsafe_exposed_port_is_rejected(config: dict, message: str):
    async with ActorSystem("a") as system:
        with pytest.raises(ConfigError, match=message):
            await Remote(system, RemoteConfig(**config)).start()


async def test_advertised_address_may_differ_from_bound(peers: Peers):
    a = await peers.start("a", advertised_host="a.example", advertised_port=99)

    assert a.address == "a.example:99"
    assert a.echo() == PID("a.example:99", "echo", a.id)


@pytest.mark.parametrize("by", ["broadcast", "forward"])
async def test_rejected_forward_after_reply_is_dead_letter(peers: Peers, by: str):
    a, b = await peers.start("a"), await peers.start("b")
    far, held = b.pid("far"), Held()
    b.system.registry.add("far", held)
    dead: list[DeadLetter] = []
    a.system.event_stream.subscribe(DeadLetter, dead.append)

    def forward(context: ActorCell) -> object:
        if context.message == "news":
            context.forward(far)
        return context.message

    props = group([a.echo(), far], Broadcast()) if by == "broadcast" else Props.from_function(forward)
    assert await a.system.root.request_async(a.system.root.spawn(props), "news") == "news"
    await until(lambda: held.requests)
    held.requests[0][1].fail(OverloadedError("the mailbox is full"))

    await until(lambda: dead)
    assert [(letter.target, letter.message) for letter in dead] == [(far, "news")]


async def test_dead_letter_has_forwarded_message(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far, held = b.pid("far"), Held()
    b.system.registry.add("far", held)
    dead: list[DeadLetter] = []
    a.system.event_stream.subscribe(DeadLetter, dead.append)

    def forward(context: ActorCell) -> object:
        context.forward(far)
        context.message.clear()
        return "taken"

    near = a.system.root.spawn(Props.from_function(forward, messages_only=True))
    assert await a.system.root.request_async(near, [1, 2, 3]) == "taken"
    await until(lambda: held.requests)
    held.requests[0][1].fail(OverloadedError("the mailbox is full"))

    await until(lambda: dead)
    assert dead[0].message == [1, 2, 3]


async def test_router_survives_unserializable_broadcast(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far, got = b.recorder()
    router = a.system.root.spawn(group([far], Broadcast()))

    for message in [*(object() for _ in range(20)), "news"]:
        a.system.root.send(router, BroadcastMessage(message))

    await until(lambda: "news" in got)
    assert a.system.dead_letters.count == 20


async def test_unserializable_broadcast_works_locally(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    (first, got_first), (far, _), (last, got_last) = a.recorder("first"), b.recorder(), a.recorder("last")
    router = a.system.root.spawn(group([first, far, last], Broadcast()))
    await a.system.root.request_async(router, GetRoutees())
    message = 2**70

    with pytest.raises(SerializationError):
        a.system.root.send(router, message)

    await until(lambda: message in got_first and message in got_last)


@pytest.mark.parametrize("sent_by", ["timer", "thread"])
async def test_unserializable_delayed_send_is_dead_letter(peers: Peers, sent_by: str):
    a, b = await peers.start("a"), await peers.start("b")
    far, _ = b.recorder()

    if sent_by == "timer":
        a.system.root.timers.send_once(0, far, object())
    else:
        await asyncio.to_thread(a.system.root.send, far, object())

    await until(lambda: a.system.dead_letters.count == 1)


async def test_router_preserves_deadline(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    held = Held()
    b.system.registry.add("far", held)
    router = a.system.root.spawn(group([b.pid("far")], Broadcast()))

    answer = a.system.root.request_future(router, BroadcastMessage("job"), 5.0)

    await until(lambda: held.requests)
    assert held.requests[0][1].waits_until is not None
    held.requests[0][1].reply("done")
    assert await answer == "done"


async def test_resent_stop_spares_successor(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()
    await until(lambda: a.remote.is_connected(b.address, b.id, Lane.SYSTEM))
    endpoint = a.remote._endpoints.peers[b.address, b.id].system
    endpoint.link._connection.deliver = lambda frame: None  # the acknowledgement is lost
    a.system.root.stop(target)
    await until(lambda: b.system.registry.get(target.id) is None)
    b.echo()

    peers.network.break_streams("a")
    await until(lambda: not endpoint.send_queue.calls)

    assert await a.ask(target, "alive").answer() == "alive"


async def test_mass_rejection_keeps_stream_open(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", outbox_count_max=50)
    recorder, messages = b.recorder()
    for _ in range(128):
        a.ask(b.pid("nobody"), 1)
    for number in range(500):
        a.system.root.send(recorder, number)

    await until(lambda: len(messages) == 500)
    assert b.remote.statistics.connections_lost == a.remote.statistics.connections_lost == 0


async def test_client_opens_both_lanes_together(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")

    client.system.root.stop(b.pid("nobody"))

    await until(lambda: {link.peer.lane for link in b.remote._parts.links} == set(Lane))


async def test_receiving_client_is_not_idle(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")
    recorder, messages = client.recorder()
    await client.ask(b.echo(), "hello").answer()

    for number in range(4):
        b.system.root.send(recorder, number)
        await until(lambda number=number: number in messages)
        client.remote._endpoints._idle_timer.cancel()
        client.remote._endpoints._check_idle()

    assert client.remote.has_peers


async def test_disconnect_after_reply_warns(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far, held = b.pid("far"), Held()
    b.system.registry.add("far", held)
    router = a.system.root.spawn(group([a.echo(), far], Broadcast()))
    assert await a.system.root.request_async(router, "news") == "news"
    await until(lambda: held.requests)

    with capture_logs() as logs:
        for link in list(b.remote._parts.links):
            link.close("cut")

        await until(lambda: any(line["event"] == "forwarded request may not have run" for line in logs))


async def test_rejected_second_forward_warns(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far = b.system.root.spawn(Props.from_function(lambda context: context.forward(b.pid("gone")), messages_only=True))
    near = a.system.root.spawn(Props.from_function(lambda context: context.forward(far) or "taken", messages_only=True))

    with capture_logs() as logs:
        assert await a.system.root.request_async(near, "news") == "taken"

        await until(lambda: any(line["event"] == "forwarded request may not have run" for line in logs))


async def test_setter_runs_once_in_large_message(peers: Peers):
    class WriteOnce:
        def __get__(self, order, cls=None):
            return () if order is None else order.__dict__["written"]

        def __set__(self, order, items):
            order.__dict__.setdefault("written", items)

    @dataclass
    class Order:
        items: list[int] = WriteOnce()  # noqa: RUF009

    a, b = await peers.start("a"), await peers.start("b")
    for peer in (a, b):
        peer.remote.serializers.register(Order, "test.Order")
    far = b.system.root.spawn(Props.from_function(lambda context: len(context.message.items), messages_only=True))

    assert await a.system.root.request_async(far, Order(list(range(100_000)))) == 100_000


@pytest.mark.parametrize(
    "error",
    [
        OverloadedError("busy", retry_after_s=math.inf),
        OverloadedError("busy", retry_after_s="5"),
        GrainError("busy", code=404),
    ],
    ids=["infinite", "text for a number", "number for a text"],
)
async def test_error_with_odd_fields_reaches_caller(peers: Peers, error):
    def receive(context):
        return context.sender.fail(error) if context.message == "fail" else "next"

    a, b = await peers.start("a"), await peers.start("b")
    far = b.system.root.spawn(Props.from_function(receive, messages_only=True))

    with pytest.raises(RequestError, match="busy"):
        await a.system.root.request_async(far, "fail")
    assert await a.system.root.request_async(far, "go on") == "next"


async def test_shutdown_warns_of_unread_messages(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", drain_timeout_s=0.05)
    far, got = b.recorder()
    a.system.root.send(far, "first")
    await until(lambda: got)
    for link in b.remote._parts.links:
        link._pause()  # as when turns saturate the event loop
    a.system.root.send(far, "unread")

    with capture_logs() as logs:
        await b.system.shutdown()

    assert got == ["first"]
    assert "messages of a peer may be unread at shutdown" in [line["event"] for line in logs]


async def test_stream_stays_open_until_sends_are_read(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", drain_timeout_s=30)
    far, got = b.recorder()
    a.system.root.send(far, "first")
    await until(lambda: got)
    [reading], [writing] = b.remote._parts.links, a.remote._parts.links
    reading._pause()  # as when turns saturate the event loop
    a.system.root.send(far, "last")

    shutdown = asyncio.create_task(b.system.shutdown())
    await until(lambda: writing.send_queue.calls)  # it waits for a receipt
    a.system.root.send(far, "behind the receipt")
    assert a.system.dead_letters.count == 1
    reading._resume()
    await shutdown

    assert writing.closed


async def test_mutual_shutdown_awaits_receipt(peers: Peers):
    a, b = await peers.start("a", drain_timeout_s=30), await peers.start("b", drain_timeout_s=30)
    far, got = b.recorder()
    a.system.root.send(far, "first")
    await until(lambda: got)
    [writing] = a.remote._parts.links
    writing.writer = WriterState.BLOCKED  # as on a slow link: the receipt request waits, and the goodbye fails it
    first = asyncio.create_task(a.system.shutdown())
    await until(lambda: writing.send_queue.calls)
    [failed] = writing.send_queue.calls

    second = asyncio.create_task(b.system.shutdown())
    await until(lambda: failed not in writing.send_queue.calls)

    assert writing.send_queue.calls
    writing.on_capacity()
    await asyncio.gather(first, second)


async def test_send_after_goodbye_is_dead_lettered(peers: Peers):
    member, client = await peers.start("a", drain_timeout_s=30), await peers.start_client("c")
    far, got = client.recorder()
    await client.system.root.request_async(member.echo(), "hello")
    member.system.root.send(far, "in time")

    shutdown = asyncio.create_task(member.remote.stop())
    await asyncio.sleep(0)
    member.system.root.send(far, "too late")
    await shutdown

    assert (got, member.system.dead_letters.count) == (["in time"], 1)


async def test_shutdown_awaits_sends_after_first_receipt(peers: Peers):
    a, b = await peers.start("a", drain_timeout_s=30), await peers.start("b")
    far, got = b.recorder()
    held = Held()
    b.system.registry.add("held", held)
    call = a.ask(b.pid("held"), "keeps the stream open")
    await until(lambda: held.requests)
    [reading], [writing] = b.remote._parts.links, a.remote._parts.links
    shutdown = asyncio.create_task(a.remote.stop())
    await until(lambda: reading.goodbye is not None)
    reading._pause()  # as when turns saturate the event loop
    a.system.root.send(far, "late")
    held.requests[0][1].reply("done")
    await call.answer()

    await until(lambda: writing.send_queue.calls or shutdown.done())
    assert not shutdown.done()
    reading._resume()
    await shutdown
    assert got == ["late"]


async def test_stream_with_sends_is_not_unused(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far, got = b.recorder()
    a.system.root.send(PID(far.address, far.id), "first")
    await until(lambda: got)
    [writing] = a.remote._parts.links

    a.remote.close_unused(far.address)
    a.system.root.send(PID(far.address, far.id), "second")

    await until(lambda: len(got) == 2)
    assert list(a.remote._parts.links) == [writing]


async def test_late_shutdown_send_is_dead_lettered(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    far, _ = b.recorder()

    a.remote._endpoints.end_sends()
    a.system.root.send(far, "too late")

    assert a.system.dead_letters.count == 1


async def test_shutdown_warns_of_unconfirmed_sends(peers: Peers):
    a, b = await peers.start("a", drain_timeout_s=0.05), await peers.start("b")
    far, got = b.recorder()
    a.system.root.send(far, "first")
    await until(lambda: got)
    [reading] = b.remote._parts.links
    reading._pause()  # as when turns saturate the event loop
    a.system.root.send(far, "unread")

    with capture_logs() as logs:
        await a.system.shutdown()

    reading._resume()
    assert "messages to a peer may be unread at shutdown" in [line["event"] for line in logs]


async def test_address_watch_fires_when_client_leaves(peers: Peers):
    member, client = await peers.start("a"), await peers.start_client("c")
    far, _ = client.recorder()
    await client.system.root.request_async(member.echo(), "hello")
    ends = []

    def watch(context: ActorCell) -> object:
        if isinstance(context.message, Terminated):
            ends.append(context.message.who)
        elif context.message == "watch":
            context.watch(PID(far.address, far.id))
        return "done"

    await member.system.root.request_async(member.system.root.spawn(Props.from_function(watch)), "watch")
    await client.remote.stop()

    await until(lambda: ends == [PID(far.address, far.id)])


async def test_client_keeps_stream_for_inbound_sends(peers: Peers):
    member, client = await peers.start("a"), await peers.start_client("c")
    echo, (far, got) = member.echo(), client.recorder()
    await client.system.root.request_async(PID(echo.address, echo.id), "who is there?")

    member.system.root.send(far, "under way")
    client.remote.close_unused(echo.address)

    await until(lambda: got == ["under way"])


@pytest.mark.gate
async def test_confirmed_sends_do_not_warn(peers: Peers):
    a, b = await peers.start("a", drain_timeout_s=0.5), await peers.start("b")
    far, _ = b.recorder()
    held = Held()
    b.system.registry.add("held", held)
    a.system.root.send(far, "read")
    a.ask(b.pid("held"), "outlasts the shutdown")
    await until(lambda: held.requests)

    with capture_logs() as logs:
        await a.system.shutdown()

    assert "messages to a peer may be unread at shutdown" not in [line["event"] for line in logs]


async def test_group_keeps_readded_routee(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    worker = b.echo("worker")
    router = a.system.root.spawn(group([worker], Broadcast()))
    await until(lambda: any(link.peer.lane is Lane.SYSTEM and link.deliveries_count for link in b.remote._parts.links))
    for link in a.remote._parts.links:
        link._pause()  # delay the Terminated message
    await b.system.root.stop_and_wait(worker)
    b.echo("worker")
    await a.system.root.request_async(router, AddRoutee(worker))
    received = a.remote.statistics.messages_received

    for link in a.remote._parts.links:
        link._resume()
    await until(lambda: a.remote.statistics.messages_received > received)

    for _ in range(3):
        assert await a.system.root.request_async(router, "are you there?") == "are you there?"


async def test_connect_during_shutdown_requests_receipt(peers: Peers):
    a, b = await peers.start("a", drain_timeout_s=30), await peers.start("b")
    far, got = b.recorder()
    a.system.root.send(far, "early")
    outbox = a.remote._endpoints.peers[b.address, b.id].data.send_queue
    a.remote._inbound.leaving = True  # as after a failed attempt: leaving, with no receipt request pending

    await until(lambda: got and a.remote.statistics.messages_received)

    assert (got, outbox.awaits_receipt) == (["early"], False)


def test_constructor_needs_no_loop():
    system = ActorSystem("early")
    remote = Remote(system, RemoteConfig())

    async def run() -> None:
        async with system:
            await remote.start()

    asyncio.run(run())
