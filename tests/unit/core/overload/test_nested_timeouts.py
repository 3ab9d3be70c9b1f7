"""Shedding of a method that overloads other grains, in virtual time. The rankings serve `CAPACITY` calls per second."""

import asyncio
import functools
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from dbgrains import ActorSystem, DbgrainsError, Grain, GrainError, Outcome, reentrant, workflow
from dbgrains.config import ClusterConfig
from dbgrains.errors import OverloadedError, RequestTimeoutError
from dbgrains.testing import cluster_fixture, virtual_clock
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.virtual_clock import VirtualClock

CAPACITY = 25
USERS = 200


class Backend:
    """A queue that the rankings share, and that their member cannot see."""

    def __init__(self, latency_s):
        self.worker, self.latency_s = asyncio.Lock(), latency_s
        self.started = Counter()


backend: Backend


class Ranking(Grain):
    async def best(self, deadline: float) -> None:
        if self.context.identity.startswith("dead"):
            await asyncio.sleep(5)
            return
        async with backend.worker:
            is_expired = now() >= deadline
            if not is_expired:
                await asyncio.sleep(1 / CAPACITY)
        await asyncio.sleep(0.2 if is_expired else backend.latency_s)


class Page(Grain):
    async def show(self, deadline: float, ranking: str = "") -> None:
        backend.started[self.context.identity] += 1
        await self.context.grain(Ranking, ranking or self.context.identity).best(deadline)

    @reentrant
    async def show_reentrant(self, deadline: float) -> None:
        await self.show(deadline)

    async def show_through(self, deadline: float) -> None:
        await self.context.grain(Page, f"inner {self.context.identity}").show(deadline)

    async def show_impatiently(self, _: float) -> None:
        try:
            await self.context.grain(Ranking, self.context.identity, timeout=0.3).best(now() + 0.3)
        except RequestTimeoutError as error:
            raise GrainError("no ranking") from error

    async def show_or_default(self, _: float) -> str:
        try:
            await self.context.grain(Ranking, self.context.identity, timeout=0.3).best(now() + 0.3)
        except RequestTimeoutError:
            return "default"
        return "ranked"

    @workflow
    async def show_in_step(self, page: Page) -> None:
        await page.show(0)


def now():
    return asyncio.get_running_loop().time()


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**parameters):
        virtual_clock.run(test(**parameters))

    return run


@pytest.fixture(autouse=True)
def _virtual_leases(monkeypatch):
    """`cluster_of` would measure leases in real time, where a busy machine can expire them."""
    monkeypatch.setattr(cluster_fixture, "ActorSystem", functools.partial(ActorSystem, clock=VirtualClock()))


@asynccontextmanager
async def a_site(latency_s=0.0, *, is_local=False):
    global backend
    backend = Backend(latency_s)
    async with cluster_of(1, kinds=[Page, Ranking], client=True, config=ClusterConfig(), seed=1) as site:
        yield site.members[0] if is_local else site.client


async def outcome_of(call):
    try:
        await call
    except OverloadedError as error:
        return "shed" if error.outcome is Outcome.NOT_STARTED else "failed"
    except DbgrainsError:
        return "failed"
    return "ok"


async def offer(call, rate, seconds):
    """Make `rate` calls per second, and return their outcomes."""
    calls, start = [], now()
    for number in range(int(rate * seconds)):
        await asyncio.sleep(start + number / rate - now())
        calls.append(asyncio.create_task(outcome_of(call(number))))
    return await asyncio.gather(*calls)


def showing(client, method="show", *, users=USERS, prefix="", timeout_s=1.0):
    def call(number):
        page = client.grain(Page, f"{prefix}{number % users}", timeout=timeout_s)
        return getattr(page, method)(now() + timeout_s)

    return call


async def start_shedding(client):
    """Make `show` fail both before and after a success. Returns the task that continues to call it."""
    load = asyncio.create_task(offer(showing(client, prefix="dead "), CAPACITY, 7))
    await asyncio.sleep(2)
    await client.grain(Page, "patient", timeout=10).show(0)
    await asyncio.sleep(2.5)  # not a multiple of the timeout, at which the few admitted turns end and free their places
    return load


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("method", "users", "latency_s", "factor"),
    [
        ("show", USERS, 0.0, 2),
        thorough("show", USERS, 0.0, 6),
        thorough("show", USERS, 0.5, 2),
        thorough("show_through", USERS, 0.0, 2),
        thorough("show_impatiently", USERS, 0.0, 2),
    ],
)
@in_virtual_time
async def test_overload_behind_a_grain_is_shed(method, users, latency_s, factor):
    async with a_site(latency_s) as client:
        outcomes = await offer(showing(client, method, users=users), factor * CAPACITY, 12)
        late = Counter(outcomes[-4 * factor * CAPACITY :])

        assert late["ok"] >= 0.9 * 4 * CAPACITY
        assert late["shed"] >= 9 * late["failed"]
        assert backend.started.total() <= len(outcomes) - outcomes.count("shed")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["show", "show_reentrant"])
@in_virtual_time
async def test_overload_of_few_grains_is_shed(method):
    async with a_site() as client:
        outcomes = await offer(showing(client, method, users=10), 2 * CAPACITY, 12)
        late = Counter(outcomes[-4 * 2 * CAPACITY :])

        assert late["ok"] >= 0.7 * 4 * CAPACITY  # calls also wait in mailboxes, which the limit does not measure
        assert late["shed"] >= 2 * late["failed"]


@pytest.mark.slow
@pytest.mark.parametrize("latency_s", [0.0, 0.5])
@in_virtual_time
async def test_shedding_ends_with_the_load(latency_s):
    async with a_site(latency_s) as client:
        assert "shed" in await offer(showing(client), 2 * CAPACITY, 10)

        normal = await offer(showing(client), 0.8 * CAPACITY, 4)
        burst = await offer(showing(client, timeout_s=2), 1000, 0.03)

        assert set(normal[CAPACITY:] + burst) == {"ok"}


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["dead receiver", "dead page", "many dead receivers", "tiny timeout"])
@pytest.mark.parametrize("healthy_rate", [0.5, 10])
@in_virtual_time
async def test_healthy_callers_are_not_shed(cause, healthy_rate):
    async with a_site(latency_s=0.2) as client:
        failing = {
            "dead receiver": lambda n: client.grain(Page, f"other {n}", timeout=1).show(0, "dead"),
            "dead page": lambda n: client.grain(Page, "other", timeout=1).show(0, f"dead {n}"),
            "many dead receivers": showing(client, prefix="dead "),
            "tiny timeout": lambda n: client.grain(Page, f"other {n}", timeout=0.1).show(0),
        }[cause]
        failing_rate = healthy_rate if cause == "many dead receivers" else 100

        failed, healthy = await asyncio.gather(offer(failing, failing_rate, 8), offer(showing(client), healthy_rate, 8))

        assert "ok" not in failed
        assert set(healthy) == {"ok"}


@pytest.mark.gate
@pytest.mark.parametrize("is_reentrant", [False, thorough(True)])
@in_virtual_time
async def test_overtaken_timeouts_get_no_call_shed(is_reentrant):
    method = "show_reentrant" if is_reentrant else "show"
    async with a_site() as client:
        hanging, healthy = await asyncio.gather(
            offer(showing(client, method, prefix="dead ", timeout_s=3), 10, 8),
            offer(showing(client, method, timeout_s=3), 0.8, 8),
        )

        assert (set(hanging), set(healthy)) == ({"failed"}, {"ok"})


@pytest.mark.parametrize("offered_s", [thorough(3.6), 6], ids=["calls end first", "calls continue"])
@in_virtual_time
async def test_callers_who_outlast_an_outage_are_served(offered_s):
    async with a_site() as client:
        async with backend.worker:
            load = asyncio.create_task(offer(showing(client, timeout_s=2), 5, offered_s))
            await asyncio.sleep(4.5)

        assert set((await load)[3 * 5 :]) == {"ok"}


@pytest.mark.gate
@in_virtual_time
async def test_method_with_fallback_is_not_shed():
    async with a_site() as client:
        assert set(await offer(showing(client, "show_or_default", prefix="dead "), CAPACITY, 3)) == {"ok"}


@pytest.mark.slow
@in_virtual_time
async def test_accepted_work_is_not_shed():
    async with a_site() as client:
        load = await start_shedding(client)
        plain, job, outer, step = (client.grain(Page, name, timeout=1) for name in ("plain", "job", "outer", "step"))

        assert await outcome_of(plain.show(0)) == "shed"
        await client.outbox.call(job.show, 0)
        await outer.show_in_step.start(step)
        await outer.show_through(0)
        await asyncio.sleep(1)

        assert [backend.started[name] for name in ("plain", "job", "step", "inner outer")] == [0, 1, 1, 1]
        await load


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [True, False])
@in_virtual_time
async def test_shed_call_can_be_retried_with_its_key(is_local):
    async with a_site(is_local=is_local) as client:
        load = await start_shedding(client)
        page = client.grain(Page, "ada", timeout=1, idempotency_key="once")

        async with asyncio.timeout(0.1):  # without automatic retries
            assert await outcome_of(client.grain(Page, "dead 0", timeout=1).show(0)) == "shed"
            assert await outcome_of(page.show(0)) == "shed"
        await load
        await page.show(0)

        assert backend.started["ada"] == 1
