"""A keyed retry matches whatever the order of the maps in a protobuf `Any`."""

from datetime import timedelta

import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.struct_pb2 import ListValue, Struct
from google.protobuf.type_pb2 import Option, Type

from dbgrains import Cluster, Grain, GrainError, State, Topics
from dbgrains.core.messaging.digest import digest_headers
from dbgrains.model.headers import DIGEST_HEADER
from dbgrains.serialization.protobuf_any import repacked
from dbgrains.testing.cluster_fixture import cluster_of
from tests.unit.codegen.compiling import generated


def labels(order, name="google.protobuf.Struct"):
    """What `Pack` gives in a process whose maps have this order."""
    entries = [Struct(fields={key: {"string_value": "x"}}).SerializeToString() for key in order]
    return Any(type_url=f"type.googleapis.com/{name}", value=b"".join(entries))


def packed(message):
    result = Any()
    result.Pack(message)
    return result


def canonical(message):
    return repacked(type(message), message.SerializeToString())


@pytest.mark.parametrize(
    "make",
    [
        labels,
        lambda order: packed(labels(order)),
        lambda order: Type(options=[Option(), Option(value=labels(order))]),
        lambda order: Type(options=[Option(value=labels("x", "shop.Unknown")), Option(value=labels(order))]),
    ],
    ids=["alone", "packed twice", "in a repeated field", "after an unknown type"],
)
def test_only_the_order_of_a_map_is_ignored(make):
    assert canonical(make("abc")) == canonical(make("cab")) != canonical(make("abd"))


@pytest.mark.parametrize(
    "make",
    [
        lambda order: packed(ListValue(values=[{"string_value": one} for one in order])),
        lambda order: labels(order, "shop.Unknown"),
        lambda order: labels(order, "\0é"),
        lambda order: Any(type_url="/google.protobuf.Struct", value=b"\xff" + order.encode()),
        lambda order: Any(type_url="/google.protobuf.Empty", value=labels(order).value),
    ],
    ids=["list", "unknown type", "invalid name", "invalid bytes", "unknown fields"],
)
def test_any_other_order_matters(make):
    assert canonical(make("ab")) != canonical(make("ba"))


def test_first_digest_is_that_of_0_10_0():
    stored = "f0e5cf6f28271f423978f50c3f759e0dc6cb1655863ce2537b2645bce9eb02cb"

    assert digest_headers([labels("bac")], None)[DIGEST_HEADER] == stored


class Ledger(Grain, transactional=True):
    count = State(int, default=0)

    async def on_receive(self, _: Any) -> int:
        self.count.value += 1
        return self.count.value


async def request(cluster, order):
    return await cluster.request("only", "ledger", labels(order), idempotency_key="event")


async def publish(cluster, order):
    return (await cluster.publisher().publish("events", labels(order), idempotency_key="event")).sequence


async def assert_one_answer(send, orders):
    assert [await send(order) for order in orders] == [1] * len(orders)
    with pytest.raises(GrainError) as refused:
        await send("abd")
    assert refused.value.code == "idempotency_key_reused"


ORDERS = ["abc", "acb", "bac", "bca", "cab", "cba"]


@pytest.mark.parametrize("first", ["abc", "cba", "bac"])  # protobuf sorts one way or the other
@pytest.mark.parametrize("send", [request, publish])
async def test_retry_of_a_message_matches_on_any_member(send, first):
    def topics():
        return [Topics(keep={"events": timedelta(days=1)})]

    async with cluster_of(1, kinds=[Ledger], client=True, extensions=topics) as cluster:
        await assert_one_answer(lambda order: send(cluster.client, order), [first, *ORDERS])

        [member] = cluster.members
        await cluster.add_member()
        await cluster.leave(member)

        await assert_one_answer(lambda order: send(cluster.client, order), ORDERS)


async def test_retry_of_a_method_matches(tmp_path):
    service = """import "google/protobuf/type.proto";
        service Till { rpc Charge (google.protobuf.Option) returns (google.protobuf.Option); }"""
    module = {}
    exec(generated(tmp_path, service), module)

    class Till(module["TillBase"], transactional=True):
        count = State(int, default=0)

        async def charge(self, request):
            self.count.value += 1
            return Option(name=str(self.count.value))

    async with Cluster("shop", kinds=[Till]) as cluster:
        till = module["get_till"](cluster, "front", idempotency_key="payment")

        async def charge(order):
            return int((await till.charge(Option(value=labels(order)))).name)

        await assert_one_answer(charge, ORDERS)
