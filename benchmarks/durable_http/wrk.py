"""Send load with wrk, and count exactly how many requests were acknowledged."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Final

from benchmarks.durable_http.service import COUNTERS, Service
from benchmarks.runner import Sample

SCRIPT: Final = Path(__file__).with_name("increment.lua")

DRAIN_S: Final = 30
"""Timeout for the responses that are outstanding at the end of a round."""


class Load:
    """Increments the counters of one service in round-robin order."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self.acknowledged = 0
        """Successful responses in all rounds so far."""

    async def run(self, connections: int, *, seconds: float, requests_max: int = 10**9) -> Sample:
        """Send requests for `seconds`, then wait for all responses. Raises RuntimeError if a request fails."""
        url, timeout_s = f"http://127.0.0.1:{self._service.port}", int(seconds) + DRAIN_S
        options = ["-t1", f"-c{connections}", f"-d{timeout_s}s", f"-s{SCRIPT}"]
        arguments = [self._service.path, COUNTERS, self.acknowledged, seconds, requests_max]
        command = ["wrk", *options, url, "--", *map(str, arguments)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        report = next((json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")), None)
        if report is None:
            raise RuntimeError(f"POST {self._service.path}: a request failed or timed out\n{done.stdout}{done.stderr}")
        self.acknowledged += report["acknowledged"]
        return Sample(report["acknowledged"], report["seconds"])
