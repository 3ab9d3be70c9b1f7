"""The request context propagates with calls across members."""

import asyncio
import io
import logging
from collections.abc import AsyncIterator, Iterator, Mapping

import pytest

from dbgrains import Cluster, ConfigError, Grain, oneway, readonly, reentrant
from dbgrains.telemetry.request_context import (
    VALUES_BYTES_MAX,
    VALUES_MAX,
    RequestContext,
    RequestFields,
    add_request_fields,
    current_request,
    request_values,
)
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of

SEEN: list[Mapping[str, str]] = []


def seen() -> str:
    """The current request, as a test compares it."""
    request = current_request()
    values = ",".join(f"{name}={value}" for name, value in sorted(request.values.items()))
    return f"{request.kind}/{request.identity}.{request.method} {values}"


class Leaf(Grain):
    async def at_once(self) -> str:
        return seen()

    async def waits(self) -> str:
        await asyncio.sleep(0)
        return seen()

    @readonly
    async def reads(self) -> str:
        await asyncio.sleep(0)
        return seen()

    @reentrant
    async def enters(self) -> str:
        await asyncio.sleep(0)
        return seen()

    @oneway
    async def notes(self) -> None:
        SEEN.append(current_request().values)

    async def streams(self, count: int) -> AsyncIterator[str]:
        for _ in range(count):
            await asyncio.sleep(0)
            yield seen()


class Branch(Grain):
    async def ask(self, leaf: str) -> list[str]:
        below = self.context.grain(Leaf, leaf)
        with request_values(step="2"):
            deeper = await below.waits()
        return [seen(), await below.at_once(), deeper, *[item async for item in below.streams(1)]]


@pytest.fixture
async def clusters() -> AsyncIterator[ClusterFixture]:
    async with cluster_of(2, kinds=[Leaf, Branch], client=True, extensions=lambda: [RequestContext()]) as clusters:
        yield clusters


async def test_values_propagate_across_members(clusters: ClusterFixture):
    caller = clusters.clients[0]
    with request_values({"traceparent": "00-aa-bb-01"}, tenant="é"):
        answers = [await caller.grain(Branch, f"b{n}").ask(f"l{n}") for n in range(8)]

    values = "tenant=é,traceparent=00-aa-bb-01"
    assert answers == [
        [
            f"branch/b{n}.ask {values}",
            f"leaf/l{n}.at_once {values}",
            f"leaf/l{n}.waits step=2,{values}",
            f"leaf/l{n}.streams {values}",
        ]
        for n in range(8)
    ]
    assert await caller.grain(Leaf, "l1").at_once() == "leaf/l1.at_once "
    assert current_request().kind == ""


async def test_concurrent_turns_are_isolated(clusters: ClusterFixture):
    async def ask(cluster: Cluster, number: int) -> None:
        with request_values(number=str(number)):
            leaf = cluster.grain(Leaf, "one")
            method = [leaf.enters, leaf.reads, leaf.waits, leaf.at_once][number % 4]
            assert (await method()).endswith(f" number={number}")

    for cluster in clusters.members:
        await asyncio.gather(*(ask(cluster, number) for number in range(40)))


async def test_oneway_call_carries_values(clusters: ClusterFixture):
    SEEN.clear()
    with request_values(tenant="acme"):
        await clusters.members[0].grain(Leaf, "one").notes()
    await clusters.members[0].grain(Leaf, "one").at_once()

    assert SEEN == [{"tenant": "acme"}]


async def test_log_lines_identify_call():
    class Logs(Grain):
        async def write(self) -> dict[str, str]:
            log.warning("sold out")
            return dict(add_request_fields(None, "", {"event": "sold out", "tenant": "own"}))

    text = io.StringIO()
    handler = logging.StreamHandler(text)
    handler.addFilter(RequestFields())
    handler.setFormatter(logging.Formatter("%(message)s %(request)s"))
    log = logging.getLogger("tests.request_context")
    log.addHandler(handler)

    async with Cluster("shop", kinds=[Logs], extensions=[RequestContext()]) as cluster:
        log.warning("open")
        with request_values({"traceparent": "00-0af7-b7ad-01"}, tenant="a\nb", name="x"):
            event = await cluster.grain(Logs, "7").write()
    log.removeHandler(handler)

    assert text.getvalue() == (
        "open \nsold out tenant='a\\nb' name='x' kind='logs' identity='7' method='write' trace_id='0af7'\n"
    )
    assert (event["tenant"], event["identity"]) == ("own", "7")


@pytest.fixture
def large() -> Iterator[None]:
    with request_values(large="x" * (VALUES_BYTES_MAX - 5)):
        yield


@pytest.mark.usefixtures("large")
def test_unserializable_values_fail_on_set():
    for values, text in (
        ({"tenant": 7}, "request_values: tenant: got 7"),
        ({7: "tenant"}, "a name: got 7"),
        ({"tenant": "\ud800"}, "no"),
        ({"a": ""}, "expected at most 32 with 8192 bytes"),
    ):
        with pytest.raises(ConfigError, match=text), request_values(values):  # type: ignore[arg-type]
            pass
    assert list(current_request().values) == ["large"]


async def test_maximum_values_propagate(clusters: ClusterFixture):
    most = {f"{number:02}": "x" * (VALUES_BYTES_MAX // VALUES_MAX - 2) for number in range(VALUES_MAX)}
    with request_values(most):
        answer = await clusters.clients[0].grain(Leaf, "l").at_once()
        with pytest.raises(ConfigError, match="33 values"), request_values(more=""):
            pass

    assert answer.count("x") == VALUES_BYTES_MAX - 2 * VALUES_MAX


async def test_ignored_without_extension():
    async with Cluster("shop", kinds=[Leaf]) as cluster:
        with request_values(tenant="acme"):
            assert await cluster.grain(Leaf, "1").at_once() == "/. "
