"""Run a member as a subprocess that can be killed and paused, for crash tests and the demo.

The child is a module run with `python -m`. When it is ready it calls `announce`, which writes one line of JSON to
stdout. It exits when its stdin closes (`parent_gone`), so it never outlives its parent. Terminal signals do not reach
it.

Children are started with `subprocess`, not through the event loop. uvloop forks, which is unsafe in a process that runs
gRPC: the child may crash before `exec`. `subprocess` runs none of our code in the child.

This module is independent of clusters. The child usually runs its member with `dbgrains.run`.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import IO, Any, Final, Self

from dbgrains.config.durations import in_seconds
from dbgrains.config.passwords import without_passwords
from dbgrains.errors import DbgrainsError

OUTPUT_LINES_MAX: Final = 200
"""Number of trailing output lines kept for error messages."""

LINE_BYTES_MAX: Final = 1024 * 1024

ANNOUNCEMENT: Final = "dbgrains announces"
"""JSON key that distinguishes the `announce` line from JSON log lines."""


class ProcessFailedError(DbgrainsError):
    """A child exited, or did not become ready in time. The message includes its last output."""


class MemberProcess:
    """A child process. Leaving its `async with` block terminates it, even if it is paused.

    It gets SIGTERM, then SIGKILL after `terminate_timeout_s`. If the block raises after the child has exited, the
    child's last output is added to the exception as a note.
    """

    def __init__(self, process: subprocess.Popen[bytes], name: str, terminate_timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._process = process
        self._name = name
        self._terminate_timeout_s = terminate_timeout_s
        self._output: deque[str] = deque(maxlen=OUTPUT_LINES_MAX)
        self._ready: asyncio.Future[dict[str, Any]] = loop.create_future()
        self._exited: asyncio.Future[int] = loop.create_future()
        self._readers = [
            asyncio.create_task(self._read(process.stdout, self._take_announcement)),
            asyncio.create_task(self._read(process.stderr, None)),
        ]
        threading.Thread(
            target=self._wait_in_thread, args=(loop,), name=f"waits for {process.pid}", daemon=True
        ).start()
        self.announcement: dict[str, Any] = {}
        """The values that the child passed to `announce`."""

    @classmethod
    async def start(
        cls,
        module: str,
        *arguments: str,
        environment: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
        ready_timeout_s: float | timedelta = 30.0,
        terminate_timeout_s: float | timedelta = 20.0,
    ) -> Self:
        """Run `python -m module arguments...` and wait for its `announce`. Raises ProcessFailedError if none comes.

        `launcher` is a command prefix that must `exec` the child, such as `ip netns exec NAME`.
        """
        process = _spawn(module, arguments, environment or {}, launcher)
        child = cls(process, without_passwords(" ".join([module, *arguments])), in_seconds(terminate_timeout_s))
        ready_timeout_s = in_seconds(ready_timeout_s)
        try:
            async with asyncio.timeout(ready_timeout_s):
                child.announcement = await child._ready
        except TimeoutError:
            await child._kill_and_wait()
            raise ProcessFailedError(child._text(f"was not ready within {ready_timeout_s:g} s")) from None
        except BaseException:
            await child._kill_and_wait()
            raise
        return child

    @property
    def pid(self) -> int:
        """The operating system's process ID."""
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code: None while the process runs, and negative if a signal killed it."""
        return self._exited.result() if self._exited.done() else None

    @property
    def output(self) -> str:
        """The last lines of stdout and stderr."""
        return "\n".join(self._output)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal. Does nothing if the process has exited."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def pause(self) -> None:
        """Send SIGSTOP. The connections of the process stay open."""
        self.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Send SIGCONT to continue a paused process."""
        self.send_signal(signal.SIGCONT)

    async def wait(self, timeout_s: float | timedelta) -> int:
        """Wait for the process to exit, and return its exit code. Raises TimeoutError after `timeout_s`."""
        async with asyncio.timeout(in_seconds(timeout_s)):
            code = await self._wait_for_exit()
            await asyncio.wait(self._readers)
        return code

    async def terminate(self) -> int:
        """Send SIGTERM, then SIGKILL after `terminate_timeout_s`. Return the exit code."""
        self.send_signal(signal.SIGTERM)
        try:
            return await self.wait(self._terminate_timeout_s)
        except TimeoutError:
            return await self._kill_and_wait()

    async def _kill_and_wait(self) -> int:
        self.kill()
        code = await self._wait_for_exit()
        # Don't wait for the readers: a grandchild may keep the pipes open.
        for reader in self._readers:
            reader.cancel()
        await asyncio.gather(*self._readers, return_exceptions=True)
        self._ready.cancel()
        return code

    async def _wait_for_exit(self) -> int:
        code = await asyncio.shield(self._exited)
        if self._process.stdin is not None:
            self._process.stdin.close()
        return code

    def _wait_in_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        code = self._process.wait()
        with contextlib.suppress(RuntimeError):  # the loop closed before the process exited
            loop.call_soon_threadsafe(self._exited.set_result, code)

    async def _read(self, pipe: IO[bytes] | None, take_announcement: Callable[[str], bool] | None) -> None:
        """Collect a pipe's lines. The reader with `take_announcement` also reports an exit before readiness."""
        assert pipe is not None
        loop = asyncio.get_running_loop()
        stream = asyncio.StreamReader(limit=LINE_BYTES_MAX)
        transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), pipe)
        try:
            while True:
                try:
                    raw = await stream.readline()
                except ValueError:
                    continue  # the line was too long and is dropped
                if not raw:
                    break
                line = raw.decode(errors="replace").rstrip()
                if take_announcement is not None and not self._ready.done() and take_announcement(line):
                    continue
                self._output.append(line)
        finally:
            transport.close()
        if take_announcement is not None and not self._ready.done():
            code = await asyncio.shield(self._exited)
            await asyncio.wait(self._readers[1:], timeout=1)  # let the stderr reader catch up
            self._ready.set_exception(ProcessFailedError(self._text(f"ended with {code} before it was ready")))

    def _take_announcement(self, line: str) -> bool:
        try:
            announcement = json.loads(line)
        except ValueError:
            return False
        if not isinstance(announcement, dict) or ANNOUNCEMENT not in announcement:
            return False  # for example, a log line
        self._ready.set_result(announcement[ANNOUNCEMENT])
        return True

    def _text(self, what: str) -> str:
        said = f"; the end of its output:\n{self.output}" if self._output else "; it wrote nothing"
        return f"process {self._name!r} (pid {self.pid}) {what}{said}"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, Exception) and self.exit_code is not None:
            error.add_note(self._text(f"had ended with {self.exit_code}"))
        self.resume()  # a stopped process does not handle SIGTERM
        try:
            await self.terminate()
        except asyncio.CancelledError:
            await self._kill_and_wait()
            raise

    def __repr__(self) -> str:
        state = "running" if self.exit_code is None else f"ended with {self.exit_code}"
        return f"MemberProcess({self._name!r}, pid={self.pid}, {state})"


def _spawn(
    module: str, arguments: Sequence[str], environment: Mapping[str, str], launcher: Sequence[str]
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [*launcher, sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "PYTHONFAULTHANDLER": "1", **environment},
        start_new_session=True,
    )


def announce(**facts: Any) -> None:
    """Report from the child that it is ready. The parent gets `facts` as `MemberProcess.announcement`."""
    sys.stdout.write(json.dumps({ANNOUNCEMENT: facts}) + "\n")
    sys.stdout.flush()


async def parent_gone() -> None:
    """Wait in the child until stdin closes, which happens at the latest when the parent exits."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    try:
        while await reader.read(4096):
            pass
    finally:
        transport.close()
