"""Setup for every test: the event loop, the random seed, the usual servers, and the check for leaked tasks."""

import asyncio
import fcntl
import gc
import os
import random
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from dataclasses import replace

import pytest
import pytest_asyncio
import structlog
from hypothesis import HealthCheck, settings

from dbgrains import ClusterConfig, LeaseConfig
from dbgrains.testing import cluster_fixture
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.event_loop import LOOP, new_event_loop
from tests.support.postgres_servers import new_postgres

# Enable assertion rewriting for the shipped suites. It is done here because several directories import them.
pytest.register_assert_rewrite("dbgrains.testing.conformance")

# On GitHub, Typer colors even captured output, which splits the texts that tests look for. It reads these on import.
for _variable in ("GITHUB_ACTIONS", "FORCE_COLOR", "PY_COLORS"):
    os.environ.pop(_variable, None)

SEED_VARIABLE = "DBGRAINS_TEST_SEED"
LEFTOVER_GRACE_S = 1.0
"""Tasks that were cancelled at the end of a test may need some turns of the loop to finish."""

# No deadline: an example's duration depends on the machine's load. Where CI is set, Hypothesis derandomizes by
# default, which would ignore the run's seed.
settings.register_profile("dbgrains", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quick", settings.get_profile("dbgrains"), max_examples=25, derandomize=True)
settings.load_profile("dbgrains")

_SEED = int(os.environ.get(SEED_VARIABLE) or random.SystemRandom().randrange(2**32))


def pytest_configure(config: pytest.Config) -> None:
    os.environ[SEED_VARIABLE] = str(_SEED)  # xdist workers inherit it
    config.pluginmanager.import_plugin("tests.tiers")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests live until exit, and repeated garbage collection over them takes a third of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a test file, so that the others find its bytecode instead of compiling it too."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_report_header() -> str:
    """The seed of this run, so that a failure can be repeated."""
    return f"seed: {SEED_VARIABLE}={_SEED}"


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {LOOP: new_event_loop}


@pytest.fixture
def seed() -> int:
    """The run's seed, for tests that draw random numbers."""
    return _SEED


@pytest.fixture
def redis_url() -> Iterator[str]:
    """A new server, as with `dbgrains run --dev`. A quarantine would use up most of the first call's timeout."""
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server.url


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    """A server that the tests of one file share."""
    with new_postgres() as server:
        yield server


@pytest.fixture(scope="module")
def postgres_url(postgres: PostgresServer) -> str:
    return postgres.dsn


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> None:
    """Keep full garbage collections short. Each module may have left long-lived objects."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _seeded_and_tidy(request: pytest.FixtureRequest) -> None:
    """Seed implicit sources of randomness, and check async tests with `no_leftover_tasks`.

    Being autouse it is set up first, hence torn down last: after all fixtures of the test itself.
    """
    random.seed(_SEED)
    structlog.reset_defaults()  # `capture_logs` leaves it configured, and then dbgrains logs through it
    if pytest_asyncio.is_async_test(request.node):
        request.getfixturevalue("no_leftover_tasks")


LONG_LEASE = LeaseConfig.failover()


class LongLease(ClusterConfig):
    @classmethod
    def for_tests(cls) -> ClusterConfig:
        return replace(ClusterConfig.for_tests(), lease=LONG_LEASE)


@pytest.fixture(autouse=True)
def _long_lease(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the clusters of `cluster_of` survive a pause of the test process. Their default lease lasts one second."""
    if request.node.get_closest_marker("short_lease"):
        return
    kill = cluster_fixture.ClusterFixture.kill

    async def checked_kill(self, member, **options):
        # Without this check, the test would fail only in the runs in which the killed member hosts a grain.
        assert member.config.lease is not LONG_LEASE, "this test kills a member: mark it `short_lease`"
        await kill(self, member, **options)

    monkeypatch.setattr(cluster_fixture, "ClusterConfig", LongLease)
    monkeypatch.setattr(cluster_fixture.ClusterFixture, "kill", checked_kill)


@pytest_asyncio.fixture
async def no_leftover_tasks() -> AsyncIterator[None]:
    """Every task that a test starts is finished when the test is."""
    before = asyncio.all_tasks()

    yield

    leftover = asyncio.all_tasks() - before - {asyncio.current_task()}
    if leftover:
        _, leftover = await asyncio.wait(leftover, timeout=LEFTOVER_GRACE_S)
    if leftover:
        names = "\n  ".join(sorted(repr(task) for task in leftover))
        pytest.fail(f"{len(leftover)} tasks are still running after the test:\n  {names}", pytrace=False)
