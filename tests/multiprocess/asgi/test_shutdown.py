"""The shop of docs/guides/fastapi.md in real web servers, which are stopped under load with no failed request."""

import asyncio
import itertools
import re
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import httpx
import pytest

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run_well
from tests.multiprocess.support.web_server import WebServer
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[3]
LAME_DUCK_S = 10.0  # more than on the page: on a busy machine, the balancer itself can pause for seconds
PROBE_INTERVAL_S = 0.1
CALLERS = 8
PATIENCE_S = 120.0
CARTS = [f"user-{number}" for number in range(60)]


def shop_server(folder: Path, redis_url: str) -> WebServer:
    """One process with the page's shop."""
    return WebServer(folder, "shop:app", DBGRAINS_REDIS=redis_url)


class Balancer:
    """Sends requests round-robin to the servers that report ready."""

    def __init__(self, servers: list[WebServer], client: httpx.AsyncClient) -> None:
        self.servers = servers
        self.statuses: Counter[int] = Counter()
        self.failures: list[str] = []
        self._readiness = dict.fromkeys(servers, False)
        self._client = client
        self._turn = itertools.count()

    @property
    def ready(self) -> list[WebServer]:
        return [server for server, is_ready in self._readiness.items() if is_ready]

    async def watch(self) -> None:
        """Probe the servers independently. A slow one must not hide another's shutdown for all of `LAME_DUCK_S`."""
        async with asyncio.TaskGroup() as group:
            for server in self.servers:
                group.create_task(self._probe(server))

    async def _probe(self, server: WebServer) -> None:
        while True:
            self._readiness[server] = await self._is_ready(server)
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def request(self, method: str, path: str) -> httpx.Response:
        ready = await until(lambda: self.ready, PATIENCE_S)
        server = ready[next(self._turn) % len(ready)]
        return await self._client.request(method, f"{server.url}{path}")

    async def load(self, number: int) -> None:
        """One caller: puts tea into carts until it is cancelled."""
        for turn in itertools.count(number):
            began = time.monotonic()
            try:
                answer = await self.request("POST", f"/carts/{CARTS[turn % len(CARTS)]}/items/tea")
            except httpx.RequestError as error:
                took_s, ready = time.monotonic() - began, [server.url for server in self.ready]
                self.failures.append(f"{error!r} from {error.request.url} after {took_s:.2f} s; ready: {ready}")
                continue
            self.statuses[answer.status_code] += 1
            if answer.status_code != 200:
                self.failures.append(answer.text)

    async def _is_ready(self, server: WebServer) -> bool:
        try:
            answer = await self._client.get(f"{server.url}/health/readyz", timeout=2.0)
        except httpx.HTTPError:
            return False
        return answer.status_code == 200


@asynccontextmanager
async def shop(folder: Path, count: int) -> AsyncIterator[Balancer]:
    """The page's program in `count` servers, and a balancer in front of them."""
    page = (ROOT / "docs" / "guides" / "fastapi.md").read_text(encoding="utf-8")
    program = re.search(r"```python\n(.*?)```", page, flags=re.DOTALL)
    assert program is not None
    source, replaced = re.subn(r"lame_duck_s=[\d.]+", f"lame_duck_s={LAME_DUCK_S}", program[1])
    assert replaced == 1
    # The program logs each event; one of them has the member's id.
    (folder / "shop.py").write_text(f"import structlog\n\nstructlog.configure()\n{source}", encoding="utf-8")
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        servers = [shop_server(folder, redis.url) for _ in range(count)]
        for server in servers:
            stack.callback(server.end)
        await asyncio.gather(*(server.listens() for server in servers))
        limits = httpx.Limits(keepalive_expiry=1.0)  # sooner than the server closes them
        client = await stack.enter_async_context(httpx.AsyncClient(timeout=30.0, limits=limits))
        balancer = Balancer(servers, client)
        watching = asyncio.create_task(balancer.watch())
        try:
            await until(lambda: len(balancer.ready) == count, PATIENCE_S)
            yield balancer
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)


async def by_signal(server: WebServer) -> None:
    """As a process manager does it."""
    server.process.send_signal(signal.SIGTERM)


async def by_operator(server: WebServer) -> None:
    """Drain by member id, like an operator who sees members, not processes."""
    member = re.search(r"joined .* member=(\S+)", server.output)
    assert member is not None
    await run_well("drain", member[1], "--redis", server.environment["DBGRAINS_REDIS"], "--cluster", "shop")


async def test_shutdown_under_load_fails_no_request(tmp_path: Path):
    async with shop(tmp_path, 3) as balancer:
        first = await balancer.request("POST", "/carts/ada/items/tea?count=2")  # waits for the new database
        seen = [await balancer.request("GET", "/carts/ada") for _ in range(3)]
        assert (first.status_code, first.json()) == (200, 2), first.text
        assert [answer.json() for answer in seen] == [{"tea": 2}] * 3, "one cart, whoever is asked"
        for impossible in ("x" * 2000, "a%00b"):
            answer = await balancer.request("GET", f"/carts/{impossible}")
            assert (answer.status_code, answer.json()["outcome"]) == (400, "NOT_STARTED")

        callers = [asyncio.create_task(balancer.load(number)) for number in range(CALLERS)]
        try:
            await until(lambda: balancer.statuses[200] > 300, PATIENCE_S)
            for leaving, stop in zip(balancer.servers, (by_signal, by_operator), strict=False):
                began = time.monotonic()
                stopping = asyncio.create_task(stop(leaving))
                await until(lambda leaving=leaving: leaving not in balancer.ready, PATIENCE_S)
                assert not leaving.ended, (
                    f"it ended with {leaving.process.returncode} at once:\n{leaving.output[-3000:]}"
                )
                await until(lambda leaving=leaving: leaving.ended, PATIENCE_S)
                took_s = time.monotonic() - began
                await stopping
                answered = balancer.statuses[200]
                await until(lambda answered=answered: balancer.statuses[200] > answered + 200, PATIENCE_S)

                assert took_s >= LAME_DUCK_S
                assert "Application shutdown complete" in leaving.output
                assert "Traceback" not in leaving.output
        finally:
            for caller in callers:
                caller.cancel()
            await asyncio.gather(*callers, return_exceptions=True)

        assert not balancer.failures, "\n".join(balancer.failures)
        assert balancer.statuses.keys() == {200}
