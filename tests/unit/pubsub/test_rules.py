"""The decision tables of topics and producers, and the validation of their wire format."""

import pytest

from dbgrains import PID, ClusterIdentity, PublishingErrorDecision
from dbgrains.errors import MessageError
from dbgrains.pubsub import messages as m
from dbgrains.pubsub.codec import register_messages
from dbgrains.pubsub.messages import Content, Unreadable
from dbgrains.pubsub.rules import (
    FailBatch,
    Position,
    RetryBatch,
    after_error,
    batch_length,
    gap_before,
    longest_s,
)
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription, subscription_of
from dbgrains.remote.serializer import Serializers
from dbgrains.wire import pubsub_pb2 as pb

D = PublishingErrorDecision


@pytest.mark.parametrize(
    ("last", "epoch", "sequence", "expected"),
    [
        (None, 5, 100, (False, 0)),
        (Position(1, 9), 1, 10, (False, 0)),
        (Position(1, 9), 1, 12, (True, 2)),
        (Position(1, 9), 1, 9, (False, 0)),
        (Position(1, 9), 1, 3, (False, 0)),
        (Position(1, 9), 2, 10, (False, 0)),
        (Position(1, 9), 2, 1, (True, None)),
        (Position(1, 9), 2, 20, (True, None)),
    ],
    ids=["first", "next", "two missing", "again", "older", "handed on", "begins anew", "other numbers"],
)
def test_possible_loss_is_gap(last: Position | None, epoch: int, sequence: int, expected: tuple[bool, int | None]):
    assert gap_before(last, epoch, sequence) == expected


@pytest.mark.parametrize(
    ("attempts_max", "expected"), [(1, 2.0), (2, 4.125), (5, 10 + 1.25 * (0.1 + 0.2 + 0.4 + 0.5)), (10**9, 100.0)]
)
def test_total_retry_time_is_predictable(attempts_max: int, expected: float):
    longest = longest_s(timeout_s=2.0, attempts_max=attempts_max, retry_min_s=0.1, retry_max_s=0.5, limit_s=100.0)

    assert longest == pytest.approx(expected)


@pytest.mark.parametrize(
    ("decision", "left_s", "left", "expected"),
    [
        (D.FAIL_BATCH_AND_STOP, 60.0, 3, FailBatch(stops=True)),
        (D.FAIL_BATCH_AND_CONTINUE, 60.0, 3, FailBatch(stops=False)),
        (D.RETRY_BATCH_IMMEDIATELY, 60.0, 3, RetryBatch(0.0)),
        (D.retry_batch_after(2), 60.0, 3, RetryBatch(2.0)),
        (D.retry_batch_after(2), 1.9, 3, FailBatch(stops=False)),
        (D.RETRY_BATCH_IMMEDIATELY, 0.0, 3, FailBatch(stops=False)),
        (D.RETRY_BATCH_IMMEDIATELY, 60.0, 0, FailBatch(stops=False)),
    ],
    ids=["stop", "skip", "at once", "later", "after the close", "closed", "all cancelled"],
)
def test_decision_maps_to_action(decision: PublishingErrorDecision, left_s: float, left: int, expected: object):
    assert after_error(decision, left=left, left_s=left_s) == expected


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [([], 0), ([1], 1), ([1, 1, 1, 1], 3), ([6, 5], 1), ([4, 6, 1], 2), ([100, 1], 1), ([1, 100], 1)],
    ids=["none", "one", "count", "bytes", "just fits", "a large one alone", "a large one next"],
)
def test_batch_respects_limits(sizes: list[int], expected: int):
    assert batch_length(sizes, count_max=3, bytes_max=10) == expected


@pytest.mark.parametrize(
    "subscription",
    [
        TopicSubscription(ClusterIdentity("user", "42")),
        TopicSubscription(ClusterIdentity("a/b|c", "{x} %2F\u4e16")),
        TopicSubscription(PID("10.0.0.1:1", "a|b/c", "m.1"), AT_LEAST_ONCE),
        TopicSubscription(PID("client:c.1", "$7", "c.1")),
    ],
    ids=["grain", "odd grain", "actor", "client"],
)
def test_subscription_key_round_trips(subscription: TopicSubscription):
    assert subscription_of(subscription.key, subscription.guarantee) == subscription


@pytest.mark.parametrize("key", ["", "grain:", "pid:a|b", "other:x"])
def test_invalid_key_is_rejected(key: str):
    with pytest.raises(ValueError, match="not the key"):
        subscription_of(key, "at_most_once")


def serializers() -> Serializers:
    found = Serializers()
    register_messages(found)
    return found


@pytest.mark.parametrize("cls", [pb.SubscriptionChanged, pb.Unsubscribed, pb.Missing, pb.ReadKept])
def test_generated_messages_keep_their_wire_names(cls):
    assert serializers().wire_type_of(cls) == f"2:dbgrains.{cls.__name__}"


def test_protocol_messages_round_trip():
    known = serializers()
    deliver = m.Deliver(
        "t", 5, 7, 100, Content(["a", 1], [known.encode("a"), known.encode(1)]), ("x",), ("y",), True, 1.5,
        PID("h:1", "$topics", "m.1"),
    )  # fmt: skip
    setback = m.PartialDelivery(index=1, error=("ValueError", "bad"), position=2, ran=True, failed=3)
    for message in (
        m.Published(1, 2, 3, 4, (m.DeliveryFailure("s", 2, 1, "E", "t"),), 1),
        m.ChangeSubscription(TopicSubscription(PID("h:1", "a", "m.1"), AT_LEAST_ONCE), remove=True),
        m.ChangeSubscription(TopicSubscription(ClusterIdentity("k", "i"))),
        pb.SubscriptionChanged(epoch=1, subscribers=2, changed=True, position="1-7"),
        pb.Unsubscribed(topic="t", local_id="a"),
        m.Report("t", 1, [m.DeliveryReport(7, False, [0], [setback]), m.DeliveryReport(8, True, [], [])]),
        m.Report("t", 1, [m.DeliveryReport(9, False, [], [], (setback,))]),
    ):
        wire, payload = known.encode(message)
        assert known.decoder(wire)(payload) == message
    wire, payload = known.encode(deliver)
    read = known.decoder(wire)(payload)
    assert isinstance(read, m.Deliver)
    assert read.content.messages(known) == ["a", 1]
    assert (read.at_most_once, read.at_least_once, read.restart, read.timeout_s) == (("x",), ("y",), True, 1.5)
    assert read.report_to == deliver.report_to


@pytest.mark.parametrize(
    ("returned", "flags"),
    [
        (None, set()),
        (m.Returned.FAILED, {"again"}),
        (m.Returned.GONE, {"again", "gone"}),
        (m.Returned.NOT_ATTEMPTED, {"again", "behind"}),
    ],
)
def test_returned_messages_keep_wire_flags(returned, flags):
    known = serializers()
    result = m.PartialDelivery(index=0, error=("ValueError", "bad"), returned=returned)
    report = m.Report("t", 1, [m.DeliveryReport(7, False, [], [result])])

    wire, payload = known.encode(report)

    sent = pb.Report.FromString(payload).flights[0].setbacks[0]
    assert {name for name in ("again", "gone", "behind") if getattr(sent, name)} == flags
    assert known.decoder(wire)(payload) == report


def test_mismatched_columns_are_rejected():
    known = serializers()
    decode = known.decoder(known.encode(m.Publish(Content(["a"], [known.encode("a")])))[0])
    text = pb.MessageType(serializer=2, name="str")
    for wrong in (
        pb.Messages(types=[text], type_of=[0, 0], payloads=[b"a"]),
        pb.Messages(types=[text], type_of=[1], payloads=[b"a"]),
    ):
        with pytest.raises(ValueError, match=r"type|zip"):
            decode(pb.Publish(messages=wrong).SerializeToString())


def test_undecodable_message_fails_alone():
    known = serializers()

    content = Content(None, [known.encode("a"), ("2:no such type", b"x"), ("2:int", b"\xc1")])

    first, second, third = content.messages(known)
    assert first == "a"
    assert isinstance(second, Unreadable)
    assert isinstance(third, Unreadable)
    assert isinstance(second.error, MessageError)
