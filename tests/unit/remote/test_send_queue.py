"""The send queue keeps its order and limits, and completes each request once with the right outcome."""

import asyncio
import math
from itertools import count

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dbgrains.actor.mailbox.backpressure import WaitingLines
from dbgrains.actor.messages import Stop
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.actor.system import ActorSystem
from dbgrains.config import WaitingLineConfig
from dbgrains.errors import (
    ConnectionLostError,
    DbgrainsError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    SerializationError,
    UnreachableError,
)
from dbgrains.remote.send_queue import FAILED_INLINE_MAX, SendQueue
from dbgrains.remote.serializer import Serializers


class Call(ReplyTo):
    def __init__(self) -> None:
        self.ends: list[object] = []

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.ends.append(message)

    def fail(self, error: DbgrainsError) -> None:
        self.ends.append(error)

    @property
    def error(self) -> DbgrainsError:
        (error,) = self.ends
        assert isinstance(error, DbgrainsError)
        return error


class Lines(WaitingLines):
    """Waiting lines without a clock: the tests end requests themselves."""

    def __init__(self) -> None:
        self.config = WaitingLineConfig()
        self.count = self.bytes = 0

    def now(self) -> float:
        return 0.0

    def watch(self, place: object, until: float) -> None:
        pass


def send_queue(
    count_max: int = 100,
    bytes_max: int = 10_000,
    serializers: Serializers | None = None,
    lines: WaitingLines | None = None,
    slices: Slices | None = None,
) -> SendQueue:
    return SendQueue(
        "peer",
        serializers or Serializers(),
        count_max=count_max,
        bytes_max=bytes_max,
        set_timer=lambda _: None,
        new_id=count(1).__next__,
        lines=lines,
        slices=slices,
    )


def answered(box: SendQueue, request_id: int) -> ReplyTo | None:
    """Pop the call that a response belongs to, as the stream's reader does."""
    delivery = box.calls.pop(request_id, None)
    return None if delivery is None else delivery.call


def test_request_with_headers_is_encoded_once():
    class Message:
        encoded = 0

    def encode(message: Message) -> bytes:
        message.encoded += 1
        return b"bytes"

    message, serializers = Message(), Serializers()
    serializers.register(Message, encode=encode, decode=lambda _: message)

    assert send_queue(serializers=serializers).request("t", message, Call(), None, {"trace": "1"})

    assert message.encoded == 1


@pytest.mark.parametrize("reason", ["the connection is cut", "no answer came in time"])
async def test_mass_failure_is_sliced_and_ordered(reason: str):
    ended: list[int] = []

    class Numbered(Call):
        def __init__(self, number: int) -> None:
            super().__init__()
            self.number = number

        def fail(self, error: DbgrainsError) -> None:
            super().fail(error)
            ended.append(self.number)

    box = send_queue(count_max=10_000, bytes_max=10**9, slices=Slices(ActorSystem().time_budget))
    calls = [Numbered(number) for number in range(3 * FAILED_INLINE_MAX)]
    for call in calls:
        box.request("t", 1, call, 10.0)
    box.take(10_000, 10**9)

    if reason == "the connection is cut":
        box.lose_taken("cut")
    else:
        box.expire_due(10.1)

    assert len(ended) == FAILED_INLINE_MAX
    while len(ended) < len(calls):
        await asyncio.sleep(0)
    assert ended == list(range(len(calls)))
    assert {type(call.error) for call in calls} <= {ConnectionLostError, RequestTimeoutError}


async def test_resend_returns_later_requests_too():
    class ToGrain(Call):
        grain = "desk", "one"

    class Repeatable(ToGrain):
        repeatable = True

    box, lost, for_another = send_queue(10_000, 10**9, slices=Slices(ActorSystem().time_budget)), Repeatable(), Call()
    behind = [ToGrain() for _ in range(3 * FAILED_INLINE_MAX)]
    box.request("with a key", 1, lost, 10.0)
    box.take(10, 10_000)
    for call in behind:
        box.request("without a key", 2, call, 10.0)
    box.request("u", 3, for_another, 10.0)

    box.lose_taken("cut")

    assert lost.error.outcome is Outcome.MAY_HAVE_RUN
    assert {call.error.outcome for call in behind} == {Outcome.NOT_STARTED}
    assert len(box) == 1
    assert [delivery.call for delivery in box.take(10, 10_000)] == [for_another]


def test_too_many_requests_are_not_returned(monkeypatch):
    class Repeatable(Call):
        grain, repeatable = ("desk", "one"), True

    monkeypatch.setattr("dbgrains.remote.send_queue.RETURNED_MAX", 2)
    box, calls = send_queue(), [Repeatable() for _ in range(3)]
    for call in calls:
        box.request("t", 1, call, 10.0)
    box.take(1, 10_000)

    box.lose_taken("cut")

    assert [delivery.call for delivery in box.take(10, 10_000)] == calls[1:]


async def test_mass_failure_can_be_awaited():
    box = send_queue(count_max=10_000, bytes_max=10**9, slices=Slices(ActorSystem().time_budget))
    calls = [Call() for _ in range(3 * FAILED_INLINE_MAX)]
    for call in calls:
        box.request("t", 1, call, 10.0)
    box.fail_waiting(UnreachableError)

    await box.wait_for_failures()

    assert all(call.ends for call in calls)


def test_take_respects_order_and_size():
    box = send_queue()
    for number in range(10):
        box.send("t", number, None, None)

    assert [len(box.take(4, 10_000)) for _ in range(4)] == [4, 4, 2, 0]


def test_take_respects_byte_limit():
    box = send_queue()
    for _ in range(3):
        box.send("t", b"x" * 1_000, None, None)

    assert [len(box.take(100, 2_500)) for _ in range(3)] == [2, 1, 0]
    box.send("t", b"x" * 5_000, None, None)
    assert len(box.take(100, 1_000)) == 1


def test_full_queue_rejects_newest():
    box = send_queue(count_max=2, bytes_max=100)
    calls = [Call() for _ in range(4)]

    assert box.request("t", b"1", calls[0], None, None) > 0
    assert box.request("t", b"x" * 100, calls[1], None, None) == 0
    assert box.request("t", b"2", calls[2], None, None) > 0
    assert box.request("t", b"3", calls[3], None, None) == 0
    with pytest.raises(OverloadedError):
        box.send("t", b"4", None, None)
    with pytest.raises(OverloadedError):
        box.send_system("t", Stop())

    assert isinstance(calls[1].error, OverloadedError)
    assert calls[3].error.outcome is Outcome.NOT_STARTED
    box.take(1, 100)
    box.send("t", b"5", None, None)
    assert len(box) == 2


def test_backpressure_keeps_order():
    lines = Lines()
    box = send_queue(count_max=2, bytes_max=100, lines=lines)
    calls = [Call() for _ in range(7)]
    ids = [box.request("t", b"x" * 60, call, None, None) for call in calls]
    assert (len(box), lines.count, lines.bytes) == (2, 5, 300)
    assert not box.cancel(ids[4])

    left = []
    while taken := box.take(1, 1_000):
        left += [row.request_id for row in taken]

    assert left == [id for id in ids if id != ids[4]] == sorted(left)
    assert (lines.count, lines.bytes) == (0, 0)
    assert not any(call.ends for call in calls)


def test_message_larger_than_queue_is_sent():
    box = send_queue(bytes_max=100, lines=Lines())

    assert box.request("t", b"x" * 500, Call(), None, None)

    assert len(box.take(10, 1_000)) == 1


def test_immutable_message_is_stored_once():
    class Message:
        never_changes = True

    serializers, lines = Serializers(), Lines()
    serializers.register(Message, encode=lambda _: bytes(6_000), decode=lambda _: Message())
    box = send_queue(bytes_max=6_000, serializers=serializers, lines=lines)

    for _ in range(3):
        box.request("t", Message(), Call(), None, None)

    assert (lines.count, lines.bytes) == (2, 0)
    assert [len(box.take(1, 1)[0][3]) for _ in range(3)] == [6_000] * 3


def test_waiters_fail_with_peer():
    lines = Lines()
    box = send_queue(count_max=1, lines=lines)
    calls = [Call() for _ in range(3)]
    for call in calls:
        box.request("t", 1, call, 5.0, None)

    box.fail_waiting(lambda target: UnreachableError(target))

    assert [type(call.error) for call in calls] == [UnreachableError] * 3
    assert lines.count == len(box.calls) == 0
    assert box.request("t", 1, Call(), None, None)
    assert len(box) == 1


def test_reply_resolves_caller_once():
    box, call = send_queue(), Call()
    request_id = box.request("t", 1, call, None, None)

    assert answered(box, request_id) is call
    assert answered(box, request_id) is None
    assert answered(box, 999) is None


def test_timeout_reports_whether_sent():
    box, taken, waiting, later = send_queue(), Call(), Call(), Call()
    box.request("t", 1, taken, 5.0, None)
    box.take(10, 10_000)
    box.request("t", 2, waiting, 6.0, None)
    box.request("t", 3, later, 50.0, None)

    box.expire_due(4.9)
    assert not taken.ends
    box.expire_due(7.0)

    assert isinstance(taken.error, RequestTimeoutError) and taken.error.outcome is Outcome.MAY_HAVE_RUN
    assert isinstance(waiting.error, RequestTimeoutError) and waiting.error.outcome is Outcome.NOT_STARTED
    assert [row.payload for row in box.take(10, 10_000)] == [b"\x03"]
    box.expire_due(51.0)
    assert len(later.ends) == 1


def test_timer_follows_earliest_deadline():
    times: list[float] = []
    box = SendQueue(
        "peer", Serializers(), count_max=100, bytes_max=10_000, set_timer=times.append, new_id=count(1).__next__
    )
    for deadline in (None, 50.0, 9.0, 20.0):
        box.request("t", 1, Call(), deadline, None)
    assert times == [50.0, 9.0]

    box.expire_due(9.0)
    box.expire_due(60.0)
    box.request("t", 1, Call(), 70.0, None)

    assert times == [50.0, 9.0, 20.0, 70.0]


def test_only_sent_request_propagates_cancel():
    box, taken, waiting = send_queue(), Call(), Call()
    first = box.request("t", 1, taken, None, None)
    box.take(10, 10_000)
    second = box.request("t", 2, waiting, None, None)

    assert box.cancel(first) is True
    assert box.cancel(first) is False
    assert box.cancel(second) is False
    assert box.take(10, 10_000) == []
    assert taken.ends == waiting.ends == []


def test_lost_stream_fails_only_sent_requests():
    box, taken, waiting = send_queue(), Call(), Call()
    box.request("t", 1, taken, None, None)
    box.take(10, 10_000)
    box.request("t", 2, waiting, None, None)

    box.lose_taken("cut")

    assert isinstance(taken.error, ConnectionLostError)
    assert [row.call for row in box.take(10, 10_000)] == [waiting]


def test_system_messages_resend_until_acked():
    box, call = send_queue(), Call()
    box.send_system("a", Stop())
    box.send_system("b", Stop())
    box.request("t", 1, call, None, None)
    first, _, _ = box.take(10, 10_000)
    box.send_system("c", Stop())
    answered(box, first[0])

    box.lose_taken("cut")

    assert [row.target for row in box.take(10, 10_000)] == ["b", "c"]
    assert isinstance(call.error, ConnectionLostError)
    box.lose_taken("cut again")
    assert [row.target for row in box.take(1, 10_000)] == ["b"]
    assert [row.target for row in box.take(1, 10_000)] == ["c"]


def test_failing_requests_spares_other_messages():
    box, call = send_queue(), Call()
    box.send("a", 1, None, None)
    box.request("b", 2, call, None, None)
    box.send_system("c", Stop())

    box.fail_waiting(lambda target: UnreachableError(f"no way to {target}"))

    assert str(call.error) == "no way to b"
    assert [row.target for row in box.take(10, 10_000)] == ["a", "c"]


def test_callback_may_post_reentrantly():
    box = send_queue()

    class Again(Call):
        def fail(self, error: DbgrainsError) -> None:
            super().fail(error)
            box.request("again", 2, Call(), None, None)

    call = Again()
    box.request("t", 1, call, None, None)
    box.fail_waiting(lambda target: UnreachableError(target))

    assert [row.target for row in box.take(10, 10_000)] == ["again"]


def test_drain_returns_sends():
    box = send_queue()
    box.send("a", 1, PID("h:1", "me"), {"k": "v"})
    box.send_system("b", Stop())

    assert [row.target for row in box.drain()] == ["a"]
    assert len(box) == len(box.calls) == 0


def test_non_string_sender_is_rejected():
    with pytest.raises(SerializationError):
        send_queue().send("t", 1, PID("h:1", "\ud800"), None)


class SendQueueMachine(RuleBasedStateMachine):
    """Random use against a dumb model: each call knows whether it waits, left, or ended."""

    def __init__(self) -> None:
        super().__init__()
        self.box = send_queue(count_max=8)
        self.now = 0.0
        self.calls: dict[int, Call] = {}
        self.state: dict[int, str] = {}
        self.deadline: dict[int, float] = {}
        self.order: list[int] = []

    @rule(timeout=st.none() | st.floats(0.1, 5.0))
    def request(self, timeout: float | None) -> None:
        call = Call()
        deadline = None if timeout is None else self.now + timeout
        request_id = self.box.request("t", b"x", call, deadline, None)
        if request_id:
            self.calls[request_id] = call
            self.state[request_id] = "waits"
            self.deadline[request_id] = math.inf if deadline is None else deadline
        else:
            assert isinstance(call.error, OverloadedError)

    @rule()
    def send(self) -> None:
        try:
            self.box.send("t", b"s", None, None)
        except OverloadedError:
            assert len(self.box) == 8

    @rule(count=st.integers(1, 5))
    def take(self, count: int) -> None:
        taken = [row.request_id for row in self.box.take(count, 10_000) if row.request_id]
        assert taken == sorted(taken)
        for request_id in taken:
            assert self.state[request_id] == "waits"
            self.state[request_id] = "left"
        self.order += taken
        assert self.order == sorted(self.order)

    @precondition(lambda self: self.calls)
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        request_id = data.draw(st.sampled_from(sorted(self.calls)))
        call = answered(self.box, request_id) if self.state[request_id] == "left" else None
        if self.state[request_id] == "left":
            assert call is self.calls[request_id]
            call.reply("answer")
            self.state[request_id] = "ended"

    @precondition(lambda self: self.calls)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        request_id = data.draw(st.sampled_from(sorted(self.calls)))
        told = self.box.cancel(request_id)
        assert told == (self.state[request_id] == "left")
        if self.state[request_id] != "ended":
            assert not self.calls[request_id].ends
            self.state[request_id] = "ended"
            self.calls[request_id].reply("cancelled, not told")

    @rule(step=st.floats(0.01, 3.0))
    def sweep(self, step: float) -> None:
        self.now += step
        self.box.expire_due(self.now)
        for request_id, deadline in self.deadline.items():
            if deadline <= self.now and self.state[request_id] != "ended":
                error = self.calls[request_id].error
                waits = self.state[request_id] == "waits"
                assert error.outcome is (Outcome.NOT_STARTED if waits else Outcome.MAY_HAVE_RUN)
                self.state[request_id] = "ended"

    @rule()
    def lose(self) -> None:
        self.box.lose_taken("cut")
        for request_id, state in self.state.items():
            if state == "left":
                assert self.calls[request_id].error.outcome is Outcome.MAY_HAVE_RUN
                self.state[request_id] = "ended"

    @rule()
    def fail(self) -> None:
        self.box.fail_waiting(lambda target: UnreachableError(target))
        for request_id, state in self.state.items():
            if state == "waits":
                assert self.calls[request_id].error.outcome is Outcome.NOT_STARTED
                self.state[request_id] = "ended"

    @invariant()
    def every_request_has_ended_once_or_is_under_way(self) -> None:
        for request_id, state in self.state.items():
            assert len(self.calls[request_id].ends) == (1 if state == "ended" else 0)
        assert len(self.box.calls) == sum(state != "ended" for state in self.state.values())
        assert len(self.box) <= 8


class MachineWithLine(SendQueueMachine):
    """The same when requests wait in line."""

    def __init__(self) -> None:
        super().__init__()
        self.box = send_queue(count_max=8, lines=Lines())


TestSendQueueMachine = SendQueueMachine.TestCase
TestSendQueueMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)

TestMachineWithLine = MachineWithLine.TestCase
TestMachineWithLine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def overtaken_line() -> tuple[SendQueue, int]:
    """A send queue in which a system message has overtaken a request in the wait queue, and that request's ID."""
    box = send_queue(bytes_max=100, lines=Lines())
    box.request("large", b"x" * 100, Call(), None)
    in_line = box.request("in line", 1, Call(), None)
    box.send_system("system", Stop())
    return box, in_line


def test_expired_request_stays_unsent_after_bypass():
    box, in_line = overtaken_line()
    box.take(10, 10_000)
    overtaken, late = box.calls[in_line][6], Call()
    box.expire(in_line)
    box.expire(box.request("t", 1, Call(), None))
    box.take(10, 10_000)

    box.expire(box.request("late", 1, late, None))

    assert late.error.outcome is Outcome.NOT_STARTED
    assert box.take(10, 10_000) == []
    assert isinstance(overtaken, Call)
    assert overtaken.error.outcome is Outcome.NOT_STARTED


def test_bypassing_system_message_is_resent():
    box, _ = overtaken_line()
    box.take(1, 10_000)
    assert [row.target for row in box.take(10, 10_000)] == ["system", "in line"]

    box.lose_taken("cut")

    assert [row.target for row in box.take(10, 10_000)] == ["system"]
