"""Send load with wrk, and count exactly how many requests were acknowledged."""

import asyncio
import json
import subprocess
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.runner import Case, Result, Sample, interleave, with_machine_cpu
from benchmarks.http.durable_http.service import COUNTERS

SCRIPT: Final = Path(__file__).with_name("load.lua")

ROUND_S: Final = 1.0

WAVES_MIN: Final = 4
"""The requests per connection that prolong the round of a slow system. One wave would only measure start and drain."""

DRAIN_S: Final = 30
"""Timeout for the responses that are outstanding at the end of a round."""


class Load:
    """Sends requests to one path on loopback.

    A `%d` in the path cycles through the numbers of the counters. A `%%d` is the number of a request without a key.
    With `read_path`, nine requests in ten go there instead.
    """

    def __init__(
        self,
        port: int,
        path: str,
        *,
        expected_body: str = "",
        method: str = "POST",
        counters: int = COUNTERS,
        body: str = "",
        read_path: str = "",
    ) -> None:
        self._port = port
        self._path = path
        self._method = method
        self._body = body
        self._counters = counters
        self._expected_body = expected_body
        self._read_path = read_path
        self.reads = 0
        self.acknowledged = 0
        """Successful responses in all rounds so far, without retries. It also numbers the idempotency keys."""

    async def run(
        self, connections: int, *, seconds: float, requests_min: int = 0, requests_max: int = 10**9, keyed: bool = False
    ) -> Sample:
        """Send requests for `seconds`, then wait for all responses. Raises RuntimeError if a request fails."""
        url, timeout_s = f"http://127.0.0.1:{self._port}", int(seconds) + DRAIN_S
        options = ["-t1", f"-c{connections}", f"-d{timeout_s}s", f"-s{SCRIPT}"]
        arguments = [self._path, self._counters, self.acknowledged, seconds, requests_max, keyed, self._expected_body]
        arguments += [self._method, self._body, self._read_path, requests_min]
        command = ["wrk", *options, url, "--", *map(str, arguments)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        report = next((json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")), None)
        if report is None:
            raise RuntimeError(
                f"{self._method} {self._path}: a request failed or timed out\n{done.stdout}{done.stderr}"
            )
        self.acknowledged += report["acknowledged"]
        self.reads += report["reads"]
        return Sample(report["acknowledged"], report["seconds"])

    async def send_one_key_twice(self) -> None:
        """Send a keyed request and retry it. If the service ignores keys, its total now exceeds `acknowledged`."""
        await self.run(1, seconds=DRAIN_S, requests_max=1, keyed=True)
        self.acknowledged -= 1
        await self.run(1, seconds=DRAIN_S, requests_max=1, keyed=True)


async def alternate(
    loads: Mapping[str, Load], effort: Effort, connections: int, *, keyed: bool = False
) -> dict[str, Result]:
    """Warm each system up briefly, then measure them in alternating rounds."""
    seconds = ROUND_S * effort.scale
    for load in loads.values():
        await load.run(connections, seconds=seconds / 4, keyed=keyed)
    requests_min = int(WAVES_MIN * connections * effort.scale)
    run = partial(Load.run, connections=connections, seconds=seconds, requests_min=requests_min, keyed=keyed)
    cases = [Case(name, partial(with_machine_cpu, partial(run, load))) for name, load in loads.items()]
    return await interleave(cases, rounds=effort.rounds, warm_up=False)
