"""Transports: remote calls with mutual TLS, and over the optional grpcio transport.

The baseline of both is the built-in transport without TLS, in the same rounds. Unlike in `remote_request`, the grain
does not suspend. CPU time is that of the calling process, including grpcio's threads.
"""

import asyncio
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import trustme

from benchmarks.fixtures.counter import QUICK, Increment
from benchmarks.fixtures.member import Site, a_site
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target
from benchmarks.harness.runner import Case, Result, Sample, callers, interleave, measured
from dbgrains import Cluster

IN_FLIGHT: Final = (1, 16, 256)
TARGETS: Final = {"mutual TLS": Target(ratio_at_least=0.7), "grpcio": Target()}

GRAINS: Final = 1000
TIMEOUT_S: Final = 30.0


async def rows(effort: Effort) -> list[Row]:
    """Calls per second of each variant, by the number of calls in flight."""
    results = await measure(effort)
    return [_row(results, variant, count) for variant in TARGETS for count in IN_FLIGHT]


def _row(results: Mapping[str, Result], variant: str, count: int) -> Row:
    result, plain = results[f"{variant} {count}"], results[f"plain text {count}"]
    cpu = {"CPU per call": Extra(result.cpu_us, "µs"), "CPU of the baseline": Extra(plain.cpu_us, "µs")}
    return Row.of(f"{variant}, concurrency {count}", result.rate, "/s", TARGETS[variant], floor=plain.rate, extras=cpu)


async def measure(effort: Effort) -> dict[str, Result]:
    """The three clusters in alternating rounds."""
    async with AsyncExitStack() as stack:
        certificates = stack.enter_context(tempfile.TemporaryDirectory(prefix="dbgrains-benchmark-"))
        _write_certificates(Path(certificates))
        sites = {
            "plain text": await stack.enter_async_context(a_site(["a"])),
            "mutual TLS": await stack.enter_async_context(a_site(["a"], certificates=certificates)),
            "grpcio": await stack.enter_async_context(a_site(["a"], transport="grpcio")),
        }
        return await compare(sites, effort)


async def compare(sites: Mapping[str, Site], effort: Effort) -> dict[str, Result]:
    """Measure the sites in alternating rounds. The keys of the result are "<site> <calls in flight>"."""
    identities = [f"counter-{number}" for number in range(GRAINS)]

    async def calls(client: Cluster, count: int, operations: int) -> Sample:
        message = Increment()

        async def caller(numbers: Iterator[int]) -> None:
            for number in numbers:
                await client.request(identities[number % GRAINS], QUICK, message, TIMEOUT_S)

        return await measured(callers(count, operations, caller), operations)

    for site in sites.values():
        await asyncio.gather(*(site.client.request(identity, QUICK, Increment(), TIMEOUT_S) for identity in identities))
    return await interleave(
        [
            Case(f"{name} {count}", partial(calls, site.client, count, effort.operations(min(30_000, 1_000 * count))))
            for count in IN_FLIGHT
            for name, site in sites.items()
        ],
        rounds=effort.rounds,
    )


def _write_certificates(folder: Path) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(folder / "authority.pem")
    certificate.private_key_pem.write_to_path(folder / "key.pem")
    certificate.cert_chain_pems[0].write_to_path(folder / "certificate.pem")
