"""Two versions of a kind in one cluster: compatible calls work, and incompatible calls are reported."""

import re
from collections import Counter
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from dbgrains import Cluster, ClusterConfig, Grain, KindsDiffer, Outcome, SerializationError, UnknownMessageTypeError
from dbgrains.extensions.versioning.plugin import Versioning
from dbgrains.management.member.operator import DescribeMember, MemberDescription, ask_member
from dbgrains.model.contract import differences
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LEASE
from tests.integration.support.typed_grains import caller_in
from tests.support.contract_edits import EDITS, kind_with
from tests.support.waiting import until


class Old(Grain, kind="cart"):
    async def add(self, sku: str, count: int = 1) -> int:
        return count

    async def total(self) -> int:
        return 7

    async def clear(self) -> None: ...


class New(Grain, kind="cart"):
    async def add(self, sku: str, count: int = 1, note: str = "") -> int:
        return count

    async def total(self) -> str:
        return "7"

    async def drop(self, sku: str) -> None: ...


@pytest.mark.gate
async def test_newer_caller_calls_older_grain():
    async with caller_in("client", [Old]) as caller:
        cart = caller.grain(New, "c")

        assert await cart.add("tea", 2) == 2
        assert await cart.add("tea") == 1
        with pytest.raises(
            SerializationError, match=r"cart.add: a call came with 3 arguments; it takes \(sku, count=\)"
        ):
            await caller.grain(New, "c", timeout=0.3).add("tea", 2, "gift")


async def test_older_caller_calls_newer_grain():
    async with caller_in("client", [New]) as caller:
        assert await caller.grain(Old, "c").add("tea", 2) == 2


@pytest.mark.gate
async def test_unknown_method_is_rejected():
    async with caller_in("client", [Old]) as caller:
        with pytest.raises(UnknownMessageTypeError, match=r"'cart/drop'.*its grain has no such method") as caught:
            await caller.grain(New, "c", timeout=0.3).drop("tea")

    assert caught.value.outcome is Outcome.NOT_STARTED


async def test_incompatible_result_is_rejected():
    async with caller_in("client", [Old]) as caller:
        with pytest.raises(SerializationError, match=r"cart.total was answered with int") as caught:
            await caller.grain(New, "c").total()

    assert caught.value.outcome is Outcome.RAN


def test_contracts_reveal_incompatibilities():
    assert [text.partition(":")[0] for text in differences(Old.contract().shape, New.contract().shape)] == [
        "cart.total"
    ]


async def _arrives_intact(data: object, written: Any, read: Any) -> bool:
    """Call a grain that takes a `read` with a `written`. True also if `data` is no value of `written`."""
    try:
        value = AnnotationCodec(written).decode(msgspec.msgpack.encode(data))
    except ValueError:
        return True
    async with caller_in("client", [kind_with(read)]) as caller:
        with suppress(SerializationError):
            return _values_in(await caller.grain(kind_with(written), "c", timeout=1).put(value)) >= _values_in(
                repr(value)
            )
    return False


def _values_in(text: str) -> Counter[str]:
    """The numbers and strings in a `repr`, and the names of a point's or an enum's members."""
    return Counter(re.findall(r"[xy]=\d|[A-Z]+: \d|'\w+'|\b\d+\b", text))


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS.values(), ids=list(EDITS))
async def test_reported_edits_are_those_that_harm_calls(edit):
    forward = await _arrives_intact(edit.data, edit.old, edit.new)
    backward = await _arrives_intact(edit.data, edit.new, edit.old)

    assert (forward and backward) == (not edit.difference)


async def test_plain_actor_kind_is_not_typed():
    """A caller uses typed methods of a kind that is hosted by an unrelated class."""

    class Other(Grain, kind="cart"):
        async def on_receive(self, message: Any) -> object:
            return "not what you expect"

        async def something(self) -> None: ...

    async with caller_in("alone", [Other]) as caller:
        with pytest.raises(
            SerializationError, match=r"cart.add was answered with str: caller and grain have different contracts"
        ):
            await caller.grain(Old, "c").add("tea")


class Compatible(Grain, kind="cart"):
    async def add(self, sku: str, count: int = 1, note: str = "") -> int:
        return count

    async def total(self) -> int:
        return 7


def config() -> ClusterConfig:
    tests = ClusterConfig.for_tests()
    return ClusterConfig(lease=LEASE, gossip=tests.gossip, failure_detection=tests.failure_detection)


def reports_of(member: Cluster) -> list[KindsDiffer]:
    seen: list[KindsDiffer] = []
    member.system.event_stream.subscribe(KindsDiffer, seen.append)
    return seen


@pytest.mark.gate
async def test_incompatible_kinds_are_reported():
    async with cluster_of(2, kinds=[Old], client=True, config=config()) as cluster:
        old = cluster.members[0]
        seen, seen_by_client = reports_of(old), reports_of(cluster.client)
        assert await cluster.client.grain(Old, "c").total() == 7

        new = await cluster.add_member([New])
        await until(lambda: seen and seen_by_client)

        (found,) = seen
        assert (found.member_id, found.kind) == (new.member_id, "cart")
        assert found.differences == ("cart.total: the result is integer here and string there",)
        assert [(one.member_id, one.differences) for one in seen_by_client] == [(new.member_id, found.differences)]
        await until(lambda: len(new.system.cluster._node.plugin(Versioning).contracts.differences()) == 2)
        told = await ask_member(cluster.client, old.member, DescribeMember(), MemberDescription, 10.0)
        assert told.differences == [f"{new.member_id}: {found.differences[0]}"]

        await cluster.leave(new)
        await until(lambda: new.state.value == "stopped")
        told = await ask_member(cluster.client, old.member, DescribeMember(), MemberDescription, 10.0)
        assert told.differences == []


async def test_compatible_version_is_not_reported():
    async with cluster_of(1, kinds=[Old], config=config()) as cluster:
        seen = reports_of(cluster.members[0])
        compatible = await cluster.add_member([Compatible])
        different = await cluster.add_member([New])

        await until(lambda: seen)

        assert {one.member_id for one in seen} == {different.member_id}
        assert compatible.member_id in {m.id for m in cluster.members[0].member_list.members}


async def test_contract_query_has_limited_retries(monkeypatch):
    monkeypatch.setattr("dbgrains.extensions.versioning.contract_check.RETRY_S", 0.01)
    monkeypatch.setattr(
        "dbgrains.extensions.versioning.contract_check.ContractCheck._describe", lambda self, kind: "no contract"
    )
    async with cluster_of(1, kinds=[Old], config=config()) as cluster:
        first = cluster.members[0]
        seen = reports_of(first)
        new = await cluster.add_member([New])
        check = first.system.cluster._node.plugin(Versioning).contracts

        await until(lambda: new.member_id in {m.id for m in first.member_list.members})
        await until(lambda: check._fetching is None and check._mismatches())

        assert seen == []
        assert check.differences() == []
