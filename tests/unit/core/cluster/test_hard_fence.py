"""The hard fence's kernel timer, tested in subprocesses because it may kill them."""

import signal
import subprocess
import sys
import time

import pytest

from tests.support.pid1 import as_pid1

pytestmark = pytest.mark.slow

SCRIPT = """
import asyncio, signal, time
import structlog
from dbgrains.config import LeaseConfig
from dbgrains.core.cluster.hard_fence import HardFence
from dbgrains.errors import ConfigError

def boottime():
    return time.clock_gettime(time.CLOCK_BOOTTIME)

def kernel_acts_in():
    return signal.getitimer(signal.ITIMER_REAL)[0]

async def main():
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # silent
    fence = HardFence(boottime, {lease}, structlog.get_logger())
    fence.begin()
    print(time.monotonic(), flush=True)
    fence.renewed(0, boottime() + 0.2)
    fence.renewed(1, boottime() + 600)
    {then}
    print("alive", flush=True)

asyncio.run(main())
"""


SHORT = "LeaseConfig(margin_s=1.25)"
"""The kernel acts 0.75 s after the gates should have shut."""

LONG = "LeaseConfig(ttl_s=200, margin_s=100, quarantine_s=200)"
"""The kernel acts 99.5 s after that: a busy machine has the time for whatever the process does before."""


def run(then: str, lease: str = LONG) -> tuple[int, str, float]:
    """Return the exit code, the output, and how long the process survived after arming its timer."""
    script = SCRIPT.replace("{then}", then).replace("{lease}", lease)
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=90, check=False)
    began, _, output = done.stdout.partition("\n")
    return done.returncode, output + done.stderr, time.monotonic() - float(began)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "busy",
    [
        "time.sleep(80)",
        "end = time.monotonic() + 80\n    while time.monotonic() < end: pass",
        "pow(3, 3**18)",
    ],
    ids=["sleeping", "spinning", "in a C call that keeps the interpreter"],
)
def test_blocked_loop_is_killed_before_lease_expires(busy: str):
    code, output, took_s = run(busy, SHORT)

    assert code == -signal.SIGALRM
    assert output == ""
    assert took_s < 15


def test_blocked_loop_ends_pid_1_of_a_container():
    script = SCRIPT.replace("{then}", "time.sleep(30)").replace("{lease}", SHORT)

    done = subprocess.run(as_pid1(script), capture_output=True, text=True, timeout=50, check=False)

    assert (done.returncode, done.stderr) == (14, "")


def test_process_fenced_in_time_survives():
    code, output, _ = run(
        """assert kernel_acts_in() < 100
    while kernel_acts_in() < 500:  # until only the other lease is left
        await asyncio.sleep(0.01)"""
    )

    assert (code, output) == (0, "alive\n")


def test_second_member_in_process_is_rejected():
    code, output, _ = run(
        """other = HardFence(boottime, LeaseConfig(), structlog.get_logger())
    try:
        other.begin()
    except ConfigError as error:
        print(error, flush=True)
    other.ended()
    assert 0 < kernel_acts_in() < 100
    fence.renewed(0, boottime() - 99)
    time.sleep(80)"""
    )

    assert code == -signal.SIGALRM
    assert "another member in this process has it" in output


def test_timer_is_removed_after_last_lease():
    code, output, _ = run("fence.ended(); assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)")

    assert (code, output) == (0, "alive\n")


@pytest.mark.parametrize(
    "other", ["signal.signal(signal.SIGALRM, lambda *_: None)", "signal.setitimer(signal.ITIMER_REAL, 100)"]
)
def test_timer_already_in_use_is_rejected(other: str):
    code, output, _ = run(f"fence.ended(); {other}; fence.begin()")

    assert code == 1
    assert "uses SIGALRM or ITIMER_REAL already" in output


def test_replaced_handler_is_logged_once():
    code, output, _ = run(
        """signal.signal(signal.SIGALRM, lambda *_: None)
    with structlog.testing.capture_logs() as logs:
        fence.renewed(0, boottime() + 5)
        fence.renewed(0, boottime() + 6)
    print(logs)"""
    )

    assert code == 0
    assert output.count("the SIGALRM handler was replaced") == 1
