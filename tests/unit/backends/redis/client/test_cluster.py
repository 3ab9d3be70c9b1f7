"""The slot map of a Redis Cluster: which nodes are queried, and how their replies are merged."""

import asyncio
from collections.abc import Mapping, Sequence

import pytest
from structlog.testing import capture_logs

from dbgrains.backends.redis.client.cluster import (
    Address,
    ClusterClient,
    Primary,
    SlotMap,
    endpoints_of,
    primaries_of,
    reaches_majority,
)
from dbgrains.backends.redis.client.refresher import AGREED_FOR_S
from dbgrains.backends.redis.client.url import ClusterNodes, parse_deployment
from dbgrains.errors import StorageError, StorageUnavailableError
from dbgrains.testing import virtual_clock

ALL = ((0, 16383),)
HALF = ((0, 8191),)
OLD = [Primary(("old", 1), 3, ALL)]
NEW = [Primary(("new", 1), 9, ALL)]
ANEW = [Primary(("other", 1), 1, ALL)]
CUT_OFF = [Primary(("old", 1), 3, HALF), Primary(("b", 1), 3, ((8192, 16383),), is_failing=True)]


class Nodes(ClusterClient):
    """A client whose nodes answer what they are told to; those not named are away."""

    def __init__(self, *hosts: str) -> None:
        deployment = parse_deployment(f"redis+cluster://{','.join(f'{host}:1' for host in hosts)}")
        assert isinstance(deployment, ClusterNodes)
        super().__init__(deployment, timeout_s=1.0, needed="")
        self.answers: Mapping[str, Sequence[Primary]] = {}
        self.asked: list[str] = []

    async def _ask_node(self, address: Address) -> list[Primary] | StorageError:
        self.asked.append(address[0])
        answer = self.answers.get(address[0])
        return StorageUnavailableError(f"{address[0]} is away") if answer is None else list(answer)

    def owner(self) -> Address | None:
        return self._slots.owner(0)


def owner_after(*rounds: Mapping[str, Sequence[Primary]]) -> Address | None:
    """Return the owner of slot 0 after polling the nodes once a second."""

    async def scenario() -> Address | None:
        nodes = Nodes("a", "b", "c")
        for answers in rounds:
            nodes.answers = answers
            await nodes._read_map()
            await asyncio.sleep(1)
        return nodes.owner()

    return virtual_clock.run(scenario())


def test_one_up_to_date_node_is_enough():
    async def scenario() -> list[str]:
        nodes = Nodes("a", "b", "c")
        nodes.answers = {"a": NEW, "b": NEW}
        await nodes._read_map()
        nodes.answers = {"b": NEW}
        await nodes._read_map()
        return nodes.asked

    assert virtual_clock.run(scenario()) == ["a", "a", "b", "c"]


@pytest.mark.parametrize(
    "answers",
    [
        pytest.param({"a": OLD, "b": NEW}, id="one is behind"),
        pytest.param({"a": CUT_OFF}, id="only one answers, which is cut off"),
        pytest.param({}, id="nobody answers"),
    ],
)
def test_replaced_owner_stays_replaced(answers: Mapping[str, Sequence[Primary]]):
    assert owner_after({"a": NEW}, *[answers] * 60) == ("new", 1)


def test_recreated_cluster_is_adopted_after_delay():
    patient = int(AGREED_FOR_S)
    with capture_logs() as logs:
        assert owner_after({"a": NEW}, *[{"b": ANEW}] * patient) == ("new", 1)
        assert logs == []
        assert owner_after({"a": NEW}, *[{"b": ANEW}] * (patient + 1)) == ("other", 1)

    assert [log["event"] for log in logs] == ["the redis cluster was recreated: its epochs were reset"]


def test_leftover_node_does_not_hide_new_cluster():
    assert owner_after({"a": NEW}, *[{"a": CUT_OFF, "c": ANEW}] * 10) == ("other", 1)


NODES = """\
a1 127.0.0.1:7000@17000,host-a myself,master - 0 0 3 connected 0-8191 [93-<-b1] [77->-b1]
b1 ::1:7001@17001 master - 0 0 9 connected 8192-16382 16383
c1 127.0.0.1:7002@17002 slave b1 0 0 9 connected
d1 127.0.0.1:7003@17003 master,fail - 0 0 2 disconnected
e1 :0@0 master,noaddr - 0 0 1 disconnected 5
"""


def test_only_primaries_with_slots_are_read():
    assert primaries_of(NODES, ("asked", 1)) == [
        Primary(("127.0.0.1", 7000), 3, ((0, 8191),)),
        Primary(("::1", 7001), 9, ((8192, 16382), (16383, 16383))),
    ]


def test_missing_address_defaults_to_contacted_node():
    [found] = primaries_of("a1 :7000@17000 myself,master - 0 0 0 connected 0-16383", ("h", 1))

    assert found.address == ("h", 7000)


def test_older_owner_never_replaces_newer():
    slots = SlotMap()
    slots.learn([Primary(("new", 1), 9, ((0, 10),))])

    slots.learn([Primary(("old", 1), 3, ((0, 16383),))])

    assert (slots.owner(10), slots.owner(11)) == (("new", 1), ("old", 1))
    assert slots.owners() == {("new", 1), ("old", 1)}
    assert slots.unserved == 0


def test_redirect_applies_until_slot_is_listed():
    slots = SlotMap()
    slots.learn([Primary(("a", 1), 9, ((0, 1),))])

    slots.redirected(1, ("b", 1))

    assert slots.owner(1) == ("b", 1)
    slots.learn([Primary(("c", 1), 2, ((1, 1),))])
    assert slots.owner(1) == ("c", 1)


def test_repeated_reply_is_reevaluated():
    slots = SlotMap()
    old, new = [Primary(("old", 1), 3, ((0, 1),))], [Primary(("new", 1), 9, ((0, 0),))]

    assert [slots.learn(old), slots.learn(old), slots.owners()] == [True, True, {("old", 1)}]
    assert [slots.learn(new), slots.learn(old), slots.owners()] == [True, False, {("old", 1), ("new", 1)}]
    slots.redirected(0, ("other", 1))
    assert [slots.learn(old), slots.owner(0)] == [True, ("old", 1)]


def test_unserved_slots_are_counted():
    slots = SlotMap()

    assert slots.unserved == 16384
    assert slots.owner(0) is None


def test_preferred_endpoint_is_used():
    slots = [
        [0, 8191, [b"host-a", 7000, b"a1", [b"ip", b"10.0.0.1"]], [b"host-c", 7002, b"c1", []]],
        [8192, 16382, [None, 7001, b"b1", []]],
        [16383, 16383, [b"?", 7003, b"d1", []], [b"", 7004, b"e1"]],
    ]

    endpoints = endpoints_of(slots, ("seed", 1))

    assert endpoints == {"a1": ("host-a", 7000), "c1": ("host-c", 7002), "b1": ("seed", 7001), "e1": ("seed", 7004)}
    assert [one.address for one in primaries_of(NODES, ("seed", 1), endpoints)] == [("host-a", 7000), ("seed", 7001)]


def test_node_missing_most_primaries_is_isolated():
    def listed(*flags: str) -> list[Primary]:
        lines = [f"n{slot} h:1@2 {flag} - 0 0 1 connected {slot}" for slot, flag in enumerate(flags)]
        return primaries_of("\n".join(lines), ("h", 1))

    assert reaches_majority(listed("myself,master", "master", "master,fail?"))
    assert not reaches_majority(listed("myself,master", "master,fail", "master,fail?"))
    assert not reaches_majority(listed())
