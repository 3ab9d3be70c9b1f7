"""The lifecycle of a worker's child processes."""

import asyncio
import signal
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from dbgrains.cli.workers.worker_processes import EXIT_DRAINED, WorkerProcesses
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120)]

WORKER = """
import os, pathlib, signal, subprocess
from multiprocessing.shared_memory import SharedMemory

report = pathlib.Path("{report}")
if report.exists():  # the replacement ends the supervisor
    os._exit({drained})
signal.signal(signal.SIGTERM, signal.SIG_IGN)  # children inherit this
report.write_text({started})
{ending}
"""
CHILDREN = "' '.join(str(subprocess.Popen(['sleep', '120'], start_new_session=new).pid) for new in (False, True))"
KILLED = "os.kill(os.getpid(), signal.SIGKILL)"


async def supervise(folder, started, ending):
    """Run a worker and its replacement. Return the value of the expression `started` in the first one."""
    program = WORKER.format(report=folder / "report", drained=EXIT_DRAINED, started=started, ending=ending)
    try:
        await WorkerProcesses([sys.executable, "-c", program], 1, reports_health=False).run()
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().remove_signal_handler(number)
    return (folder / "report").read_text()


def is_alive(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.parametrize(
    ("ending", "survives"),
    [(KILLED, False), ("os._exit(1)", False), ("os._exit(0)", True), (f"os._exit({EXIT_DRAINED})", True)],
)
async def test_only_crash_ends_process_group(tmp_path, ending, survives):
    child, detached = map(int, (await supervise(tmp_path, CHILDREN, ending)).split())

    try:
        await until(lambda: is_alive(child) == survives, 30)
        assert is_alive(detached)
    finally:
        for pid in filter(is_alive, (child, detached)):
            psutil.Process(pid).kill()


async def test_crash_leaks_no_shared_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "dbgrains.cli.workers.worker_processes.GROUP_EXIT_S", 5.0
    )  # the resource tracker is still starting

    name = await supervise(tmp_path, "SharedMemory(create=True, size=1).name", KILLED)

    assert not Path("/dev/shm", name).exists()
