"""What stops a member process, and with which exit code. A second signal is tested in tests/multiprocess."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterState,
    ConfigError,
    DbgrainsError,
    SingleNodeIdentityLookup,
    StorageUnavailableError,
)
from dbgrains.cluster import dedicated_member
from dbgrains.cluster.dedicated_member import (
    EXIT_GAVE_UP,
    EXIT_LEFT,
    EXIT_MISCONFIGURED,
    EXIT_STOPPED,
    EXIT_UNAVAILABLE,
    serve,
)
from dbgrains.core.cluster import debuggers
from dbgrains.core.cluster.internals import internals
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.process import signals
from dbgrains.run import run
from tests.support.waiting import until

NUMBERS = (signal.SIGTERM, signal.SIGINT)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(name="served", lookup=SingleNodeIdentityLookup())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_member_leaves_on_signal(cluster: Cluster, number: signal.Signals):
    serving = asyncio.create_task(serve(cluster))
    await until(lambda: cluster.state is ClusterState.RUNNING)

    os.kill(os.getpid(), number)

    assert await serving == EXIT_LEFT
    assert cluster.state is ClusterState.STOPPED


async def test_leave_during_join_is_graceful():
    class Lookup(SingleNodeIdentityLookup):
        async def start(self, services: ClusterServices) -> None:
            await super().start(services)
            internals(cluster).lifecycle.leave_by_command("an operator asked for it")
            await until(lambda: cluster.state is ClusterState.STOPPING)

    cluster = Cluster(name="served", lookup=Lookup())

    assert await serve(cluster) == EXIT_LEFT
    assert cluster.state is ClusterState.STOPPED


async def test_signal_handlers_are_restored(cluster: Cluster):
    before = [signal.getsignal(number) for number in NUMBERS]
    serving = asyncio.create_task(serve(cluster))
    await until(lambda: cluster.state is ClusterState.RUNNING)

    os.kill(os.getpid(), signal.SIGTERM)
    await serving

    assert [signal.getsignal(number) for number in NUMBERS] == before


async def noticed() -> None:
    """Wait until our signal handler is reinstalled in front of the current one."""
    set_now = signal.getsignal(signal.SIGTERM)
    await until(lambda: signal.getsignal(signal.SIGTERM) is not set_now)


async def test_server_drains_before_member_leaves(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    """Like uvicorn, the server installs its own handlers while it serves, and raises the signal again on exit."""
    monkeypatch.setattr(signals, "CHECK_INTERVAL_S", 0.01)
    told, finished = asyncio.Event(), asyncio.Event()
    ready: list[bool] = []

    async def web_server(_: Cluster) -> None:
        found = signal.signal(signal.SIGTERM, lambda number, frame: told.set())
        await noticed()
        ready.append(True)
        await told.wait()
        await finished.wait()
        signal.signal(signal.SIGTERM, found)
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    serving = asyncio.create_task(serve(cluster, until=web_server))
    await until(lambda: cluster.state is ClusterState.RUNNING)
    await until(lambda: ready)
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)  # a duplicate
    await told.wait()
    for _ in range(20):
        await asyncio.sleep(0)
    assert cluster.state is ClusterState.RUNNING
    finished.set()

    await until(serving.done, cluster.config.shutdown_timeout_s / 2)
    assert await serving == EXIT_LEFT


@pytest.mark.gate
async def test_stuck_application_gets_shutdown_timeout(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(signals, "CHECK_INTERVAL_S", 0.01)
    config = ClusterConfig(shutdown_timeout_s=0.2)
    cluster = Cluster(name="served", lookup=SingleNodeIdentityLookup(), config=config)
    heard: list[int] = []
    ready: list[bool] = []

    async def application(_: Cluster) -> None:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, heard.append, 1)
        try:
            await noticed()
            ready.append(True)
            await asyncio.Event().wait()
        finally:
            loop.remove_signal_handler(signal.SIGTERM)

    serving = asyncio.create_task(serve(cluster, until=application))
    await until(lambda: cluster.state is ClusterState.RUNNING)
    await until(lambda: ready)
    os.kill(os.getpid(), signal.SIGTERM)

    assert await serving == EXIT_LEFT
    assert heard == [1]


async def test_member_leaves_when_until_completes(cluster: Cluster):
    states: list[ClusterState] = []

    async def the_end(joined: Cluster) -> None:
        states.append(joined.state)

    assert await serve(cluster, until=the_end) == EXIT_LEFT
    assert states == [ClusterState.RUNNING]
    assert cluster.state is ClusterState.STOPPED


async def test_until_error_is_raised_after_leaving(cluster: Cluster):
    async def fail(_: Cluster) -> None:
        raise ValueError("the parent sent nonsense")

    with pytest.raises(ValueError, match="nonsense"):
        await serve(cluster, until=fail)
    assert cluster.state is ClusterState.STOPPED


async def test_until_ignoring_cancel_does_not_block_exit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(dedicated_member, "LAST_TASKS_S", 0.05)
    may_end = asyncio.Event()

    async def deaf(_: Cluster) -> None:
        signal.raise_signal(signal.SIGTERM)
        while not may_end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await may_end.wait()

    config = ClusterConfig(shutdown_timeout_s=0.2)
    cluster = Cluster(name="served", lookup=SingleNodeIdentityLookup(), config=config)

    async with asyncio.timeout(5):
        assert await serve(cluster, until=deaf) == EXIT_LEFT
    may_end.set()


async def test_unexpected_stop_has_own_exit_code(cluster: Cluster):
    serving = asyncio.create_task(serve(cluster))
    await until(lambda: cluster.state is ClusterState.RUNNING)

    await cluster.system.shutdown()

    assert await serving == EXIT_STOPPED


async def test_incompatible_member_exits_as_misconfigured(cluster: Cluster):
    serving = asyncio.create_task(serve(cluster))
    await until(lambda: cluster.state is ClusterState.RUNNING)

    internals(cluster).lifecycle.incompatible("settings: they must be equal")

    assert await serving == EXIT_MISCONFIGURED


class Doomed(SingleNodeIdentityLookup):
    """A lookup whose incarnations are lost as soon as they have joined."""

    def __init__(self) -> None:
        super().__init__()
        self.starts: list[float] = []

    async def start(self, services: ClusterServices) -> None:
        await super().start(services)
        loop = asyncio.get_running_loop()
        self.starts.append(loop.time())
        loop.call_later(0.02, services.lost, "the others say so")


@pytest.mark.gate
@pytest.mark.parametrize(("rejoin", "starts", "code"), [(True, 4, EXIT_GAVE_UP), (False, 1, EXIT_STOPPED)])
async def test_rejoin_backs_off_then_exits(rejoin, starts, code):
    config = replace(ClusterConfig.for_tests(), rejoin=rejoin, rejoins_max=3)
    lookup = Doomed()

    assert await serve(Cluster(name="served", lookup=lookup, config=config)) == code

    assert len(lookup.starts) == starts
    pauses = [after - before for before, after in pairwise(lookup.starts)]
    assert all(pause > 0.05 * 2**losses for losses, pause in enumerate(pauses)), "half of it is drawn by chance"


@pytest.mark.gate
async def test_evictions_under_debugger_are_not_limited(monkeypatch):
    monkeypatch.setattr(debuggers.was_used, "is_set", lambda: True)
    lookup = Doomed()
    cluster = Cluster(name="served", lookup=lookup, config=replace(ClusterConfig.for_tests(), rejoins_max=1))

    assert await serve(cluster, until=lambda _: until(lambda: len(lookup.starts) > 3)) == EXIT_LEFT


class Unwilling(SingleNodeIdentityLookup):
    """A lookup that fails to start, or never does."""

    def __init__(self, error: DbgrainsError | None) -> None:
        super().__init__()
        self.error = error
        self.asked = asyncio.Event()

    async def start(self, services: ClusterServices) -> None:
        self.asked.set()
        if self.error is not None:
            raise self.error
        await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"),
    [(StorageUnavailableError("away"), EXIT_UNAVAILABLE), (ConfigError("port 1 is in use"), EXIT_MISCONFIGURED)],
)
def test_exit_code_explains_failed_join(error: DbgrainsError, code: int):
    with capture_logs() as logs:
        assert run(Cluster(name="served", lookup=Unwilling(error))) == code

    assert [str(error) in log["error"] for log in logs if log["event"] == "member could not join"] == [True]


@pytest.mark.slow
def test_error_after_join_is_raised():
    async def fail(_: Cluster) -> None:
        raise StorageUnavailableError("gone")

    with pytest.raises(StorageUnavailableError):
        run(Cluster(name="served", lookup=SingleNodeIdentityLookup()), until=fail)


async def test_signal_aborts_join():
    lookup = Unwilling(None)
    serving = asyncio.create_task(serve(Cluster(name="served", lookup=lookup)))
    await lookup.asked.wait()

    os.kill(os.getpid(), signal.SIGTERM)

    assert await serving == EXIT_LEFT


DEAF = """
import asyncio, signal

from dbgrains import Cluster, ClusterConfig, ClusterKind, Props, RequestError, SingleNodeIdentityLookup, run

begun = asyncio.Event()

async def deaf(context):
    while context.message == "begin":
        begun.set()
        try:
            await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            pass

async def leave(cluster):
    call = asyncio.ensure_future(cluster.request("x", "deaf", "begin", timeout=60))
    await begun.wait()
    {end}
    await call

kind = ClusterKind("deaf", Props.from_function(deaf))
config = ClusterConfig(shutdown_timeout_s=0.5)
cluster = Cluster(name="served", lookup=SingleNodeIdentityLookup(), kinds=[kind], config=config)
raise SystemExit(run(cluster, until=leave))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "code", "said"),
    [
        ("signal.raise_signal(signal.SIGTERM)", EXIT_LEFT, "ending the process"),
        ("raise ValueError('nonsense')", EXIT_STOPPED, "nonsense"),
    ],
)
def test_exits_despite_uncancellable_turn(end: str, code: int, said: str):
    script = DEAF.replace("{end}", end)

    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)

    assert ended.returncode == code, ended.stderr
    assert said in ended.stderr


BLOCKING = """
import asyncio, signal, time

from dbgrains import Cluster, ClusterConfig, SingleNodeIdentityLookup, run

def work():
    time.sleep({work_s})
    print("worked", flush=True)

async def leave(cluster):
    asyncio.get_running_loop().run_in_executor(None, work)
    {end}
    await asyncio.Event().wait()

config = ClusterConfig(shutdown_timeout_s={budget_s})
code = run(Cluster(name="served", lookup=SingleNodeIdentityLookup(), config=config), until=leave)
print("returned", flush=True)
raise SystemExit(code)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "code"),
    [("signal.raise_signal(signal.SIGTERM)", EXIT_LEFT), ("raise ValueError('nonsense')", EXIT_STOPPED)],
)
def test_exits_despite_blocked_thread(end: str, code: int):
    script = BLOCKING.format(work_s=600, end=end, budget_s=1.5)

    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)

    assert ended.returncode == code, ended.stderr
    assert "worker threads still run" in ended.stderr
    assert "work (<string>:" in ended.stderr
    assert "returned" not in ended.stdout


@pytest.mark.slow
def test_threads_get_shutdown_budget():
    script = BLOCKING.format(work_s=1.5, end="signal.raise_signal(signal.SIGTERM)", budget_s=50)

    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)

    assert ended.returncode == EXIT_LEFT, ended.stderr
    assert ended.stdout.endswith("worked\nreturned\n")
