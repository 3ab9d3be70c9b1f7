"""Child processes report readiness, respond to signals, and never outlive their parent."""

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import psutil
import pytest

from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from tests.support.waiting import until

CHILD = """
    import asyncio, os, sys
    from dbgrains.testing.member_process import announce, parent_gone

    async def main():
        print("starting", file=sys.stderr)
        print('{"event": "a line of its log"}', flush=True)
        announce(pid=os.getpid(), arguments=sys.argv[1:])
        await parent_gone()

    asyncio.run(main())
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Writes a child's program and returns the name to start it by."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), str(Path.cwd())]))

    def write(source: str) -> str:
        (tmp_path / "child.py").write_text(textwrap.dedent(source))
        return "child"

    return write


@pytest.mark.slow
async def test_child_announces_and_leaves(module):
    async with await MemberProcess.start(module(CHILD), "--name", "a") as child:
        assert child.announcement == {"pid": child.pid, "arguments": ["--name", "a"]}
        assert child.exit_code is None

    assert child.exit_code == -signal.SIGTERM
    assert set(child.output.splitlines()) == {"starting", '{"event": "a line of its log"}'}


@pytest.mark.slow
async def test_kill_is_immediate(module):
    async with await MemberProcess.start(module(CHILD)) as child:
        child.kill()

        assert await child.wait(5) == -signal.SIGKILL


@pytest.mark.slow
async def test_cancelled_exit_kills_child(module):
    ignores_sigterm = "    import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)" + CHILD
    child = await MemberProcess.start(module(ignores_sigterm))

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), child:
            pass

    assert child.exit_code == -signal.SIGKILL


@pytest.mark.slow
async def test_error_includes_dead_child_output(module):
    async def miss_the_child():
        async with await MemberProcess.start(module(CHILD)) as child:
            child.kill()
            await child.wait(5)
            raise LookupError("no grain lives there")

    with pytest.raises(LookupError, match=r"had ended with -9(?s:.*)starting"):
        await miss_the_child()


@pytest.mark.slow
async def test_pause_freezes_until_resume(module):
    async with await MemberProcess.start(module(CHILD)) as child:
        process = psutil.Process(child.pid)

        child.pause()
        await until(lambda: process.status() == psutil.STATUS_STOPPED)
        child.resume()

        await until(lambda: process.status() != psutil.STATUS_STOPPED)


@pytest.mark.slow
async def test_exit_stops_paused_child(module):
    async with await MemberProcess.start(module(CHILD)) as child:
        child.pause()

    assert child.exit_code is not None


async def test_early_exit_raises_with_output(module):
    with pytest.raises(ProcessFailedError, match=r"ended with 3 before it was ready(?s:.*)the port is taken"):
        await MemberProcess.start(module("import sys; print('the port is taken', file=sys.stderr); sys.exit(3)"))


@pytest.mark.gate
async def test_unready_child_is_killed(module):
    slow = "import os, time; print('my pid', os.getpid(), flush=True); time.sleep(600)"

    with pytest.raises(ProcessFailedError, match=r"not ready within 1 s(?s:.*)my pid (\d+)") as caught:
        await MemberProcess.start(module(slow), ready_timeout_s=1)

    assert not psutil.pid_exists(int(str(caught.value).rpartition("my pid ")[2]))


@pytest.mark.gate
async def test_child_ignoring_leave_is_killed(module):
    stubborn = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + textwrap.dedent(CHILD)

    async with await MemberProcess.start(module(stubborn), terminate_timeout_s=0.2) as child:
        pass

    assert child.exit_code == -signal.SIGKILL


@pytest.mark.slow
async def test_child_exits_with_killed_parent(module):
    child_module = module(CHILD)
    parent = textwrap.dedent(f"""
        import asyncio
        from dbgrains.testing.member_process import MemberProcess

        async def main():
            child = await MemberProcess.start({child_module!r})
            print(child.pid, flush=True)
            await asyncio.sleep(600)

        asyncio.run(main())
    """)
    with subprocess.Popen([sys.executable, "-c", parent], stdout=subprocess.PIPE) as process:  # noqa: ASYNC220
        assert process.stdout is not None
        child_pid = int(await asyncio.to_thread(process.stdout.readline))

        process.kill()

    await until(lambda: not psutil.pid_exists(child_pid) or psutil.Process(child_pid).status() == "zombie")
