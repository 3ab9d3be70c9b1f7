"""Typed calls: the overhead of method calls and generated clients over a low-level request.

All calls are local, and the baseline is `cluster.request`. Notes give the additional CPU time per call.
"""

import dataclasses
import statistics
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from google.protobuf.wrappers_pb2 import Int64Value

from benchmarks.fixtures.counter import QUICK, WAITING, Increment, done, kinds
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Result, Sample, interleave, measured
from dbgrains import Cluster, Grain, GrainContext
from dbgrains.api import generated
from dbgrains.core.grains.kind import HasClusterKind
from dbgrains.lookups.single_node import SingleNodeIdentityLookup

TIMEOUT_S: Final = 30.0
MORE_US: Final = 1.5
"""What the arguments, the answer and the method's own coroutine may cost."""
SHORTER: Final = 8
"""Rounds are as many times shorter and more than elsewhere: the differences are small, and most machines busy."""


@dataclasses.dataclass
class Parcel:
    """An argument that can be changed, and so goes through its bytes."""

    weight: int
    names: list[str]


class QuickTally(Grain, kind="quick-tally"):
    """Cannot wait."""

    def __init__(self) -> None:
        self.value = 0

    async def add(self, name: str, count: int = 1) -> int:
        """Arguments that are shared."""
        self.value += count
        return self.value

    async def weigh(self, grams: float, *, times: int) -> int:
        """An argument that callers like to give as an `int`, and one that has to be named."""
        self.value += times
        return self.value

    async def post(self, parcel: Parcel) -> int:
        """An argument that is copied."""
        self.value += parcel.weight
        return self.value


class WaitingTally(Grain, kind="waiting-tally"):
    """May wait."""

    def __init__(self) -> None:
        self.value = 0

    async def add(self, name: str, count: int = 1) -> int:
        """Arguments that are shared."""
        await done()
        self.value += count
        return self.value


GET: Final = generated.rpc("generated-tally", "Get", "get", None, Int64Value)
PUT: Final = generated.rpc("generated-tally", "Put", "put", Int64Value, None)


class GeneratedTally(generated.ServiceBase):
    """What a user writes for a service with two methods."""

    def __init__(self, context: GrainContext) -> None:
        super().__init__(context)
        self.value = Int64Value(value=7)

    async def get(self) -> Int64Value:
        """Answers with a message that it has already."""
        return self.value

    async def put(self, request: Int64Value) -> None:
        """Keeps a message."""
        self.value = request


class GeneratedTallyActor(generated.ServiceActor):
    """What the generator writes."""

    KIND = "generated-tally"
    BASE = GeneratedTally
    CONTRACT = generated.contract(KIND, "Tally", GET, PUT)


class GeneratedTallyClient(generated.ServiceClient):
    """What the generator writes."""

    __slots__ = ()
    CONTRACT = GeneratedTallyActor.CONTRACT

    async def get(self, *, timeout: float | None = None) -> Int64Value:
        """Without a request."""
        response: Int64Value = await self._call(GET, (), timeout)
        return response

    async def put(self, request: Int64Value, *, timeout: float | None = None) -> None:
        """With one."""
        await self._call(PUT, (request,), timeout)


async def rows(effort: Effort) -> list[Row]:
    """What each form costs, above the bare request to an actor of its own form."""
    results = await measure(effort)

    def row(name: str, case: str, bare: str = "bare", encoding: str | None = None) -> Row:
        return _row(name, results[case], results[bare], None if encoding is None else results[encoding])

    return [
        row("typed call, method without await", "typed"),
        row("typed call, non-suspending await", "typed, waiting", "bare, waiting"),
        row("typed call, default argument", "typed, default"),
        row("typed call, keyword argument", "typed, named"),
        row("typed call, int passed as float", "typed, int", encoding="bytes of a number"),
        row("typed call, copied argument", "typed, copied", encoding="bytes of a dataclass"),
        row("generated call without a request", "generated"),
        row("generated call with a request", "generated, request"),
    ]


def _row(name: str, result: Result, bare: Result, encoding: Result | None) -> Row:
    extra_us = statistics.median(
        _cpu_us(mine) - _cpu_us(its) for mine, its in zip(result.samples, bare.samples, strict=True)
    )
    encoding_us = 0.0 if encoding is None else statistics.median(map(_cpu_us, encoding.samples))
    within = "" if encoding is None else f", serialization {encoding_us:.2f} µs"
    return Row.of(
        name,
        result.rate,
        "/s",
        Target(also=((f"≤ {MORE_US:g} µs over baseline", extra_us <= MORE_US),)),
        floor=bare.rate,
        ratio=result.ratio_to(bare),
        note=f"{extra_us:+.2f} µs CPU{within}",
    )


def _cpu_us(sample: Sample) -> float:
    return 1e6 * sample.cpu_s / sample.operations


async def measure(effort: Effort) -> dict[str, Result]:
    """Bare requests and calls, in alternating rounds."""
    hosted: list[HasClusterKind] = [*kinds(), QuickTally, WaitingTally, GeneratedTallyActor.kind(GeneratedTally)]
    cluster = Cluster(name="bench", lookup=SingleNodeIdentityLookup(), kinds=hosted)
    operations = effort.operations(60_000 // SHORTER)
    message = Increment()
    parcel, number = Parcel(1, ["a", "b"]), Int64Value(value=7)
    encode = msgspec.msgpack.Encoder().encode
    number_of = msgspec.msgpack.Decoder(float).decode
    parcel_of = msgspec.msgpack.Decoder(Parcel).decode

    async def calls(call: Callable[[], Awaitable[object]]) -> Sample:
        async def run() -> None:
            for _ in range(operations):
                await call()

        return await measured(run(), operations)

    async def bytes_of(there_and_back: Callable[[], object]) -> Sample:
        async def run() -> None:
            for _ in range(operations):
                there_and_back()

        return await measured(run(), operations)

    async with cluster:
        quick = cluster.grain(QuickTally, "one", timeout=TIMEOUT_S)
        waiting = cluster.grain(WaitingTally, "one", timeout=TIMEOUT_S)
        client = GeneratedTallyClient(cluster, "one", timeout=TIMEOUT_S)
        return await interleave(
            [
                Case("bare", lambda: calls(lambda: cluster.request("one", QUICK, message, TIMEOUT_S))),
                Case("bare, waiting", lambda: calls(lambda: cluster.request("one", WAITING, message, TIMEOUT_S))),
                Case("typed", lambda: calls(lambda: quick.add("tea", 1))),
                Case("typed, waiting", lambda: calls(lambda: waiting.add("tea", 1))),
                Case("typed, default", lambda: calls(lambda: quick.add("tea"))),
                Case("typed, named", lambda: calls(lambda: quick.weigh(1.0, times=1))),
                Case("typed, int", lambda: calls(lambda: quick.weigh(1, times=1))),
                Case("typed, copied", lambda: calls(lambda: quick.post(parcel))),
                Case("generated", lambda: calls(client.get)),
                Case("generated, request", lambda: calls(lambda: client.put(number))),
                Case("bytes of a number", lambda: bytes_of(lambda: number_of(encode(1)))),
                Case("bytes of a dataclass", lambda: bytes_of(lambda: parcel_of(encode(parcel)))),
            ],
            rounds=effort.rounds * SHORTER,
        )
