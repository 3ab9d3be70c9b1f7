"""Which Redis Cluster nodes are queried for the slot map, and how their replies are merged."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import pytest
from structlog.testing import capture_logs

from dbgrains.backends.redis.client.cluster import Address, ClusterClient, Primary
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
    """Who serves slot 0 after the nodes have been asked once a second."""

    async def story() -> Address | None:
        nodes = Nodes("a", "b", "c")
        for answers in rounds:
            nodes.answers = answers
            await nodes._read_map()
            await asyncio.sleep(1)
        return nodes.owner()

    return virtual_clock.run(story())


def test_one_up_to_date_node_is_enough():
    async def story() -> list[str]:
        nodes = Nodes("a", "b", "c")
        nodes.answers = {"a": NEW, "b": NEW}
        await nodes._read_map()
        nodes.answers = {"b": NEW}
        await nodes._read_map()
        return nodes.asked

    assert virtual_clock.run(story()) == ["a", "a", "b", "c"]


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
