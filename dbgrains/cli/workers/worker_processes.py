"""Supervise several worker processes until a signal arrives.

A worker that exits is restarted with exponential backoff, unless an operator drained it. An application that fails to
load or is misconfigured stops all workers, unless that occurs in a replacement while others are serving: the code or a
password may be changing, so that worker is retried. Workers exit when a pipe from the supervisor closes, so they never
outlive it. The processes that a crashed worker has started end with it, unless they left its process group.

A single worker inherits stdin, so that `pdb` can read the terminal.
"""

import asyncio
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

lazy from watchfiles import PythonFilter, awatch

from dbgrains.cluster.dedicated_member import EXIT_LEFT, EXIT_MISCONFIGURED, EXIT_STOPPED, EXIT_WORK_LOST
from dbgrains.concurrency.periodic import wait_for_event
from dbgrains.process.signals import StopRequest
from dbgrains.util.backoff import backoff_s

EXIT_NOT_LOADED: Final = 80
"""A worker's exit code if the application raised while it was loaded."""

EXIT_DRAINED: Final = 81
"""A worker's exit code if it left on an operator's request, and not because of a signal."""

QUERY_SOCKET_VARIABLE: Final = "DBGRAINS_WORKER_SOCKET"
"""The descriptor of the listening socket on which a worker serves the queries of `worker_health`."""

SUPERVISOR_PIPE_VARIABLE: Final = "DBGRAINS_WORKER_PIPE"
"""The descriptor of a pipe that closes when the supervisor exits. Nothing is written to it."""

READY_PIPE_VARIABLE: Final = "DBGRAINS_WORKER_READY"
"""The descriptor of a pipe to which a worker writes one report, after it has joined."""

ERROR_FILE_VARIABLE: Final = "DBGRAINS_WORKER_ERROR"
"""The descriptor of a file for the error that keeps a worker from starting. All workers usually have the same one."""

REPORT_BYTES_MAX: Final = 4096

LOOPBACK: Final = "127.0.0.1"

BACKOFF_FIRST_S: Final = 0.5
BACKOFF_MAX_S: Final = 10.0

BACKOFF_RESET_S: Final = 30.0
"""Uptime after which a worker's restart backoff is reset."""

GROUP_EXIT_S: Final = 0.5
"""Time for the processes of a crashed worker to exit after each signal."""


class WorkerProcesses:
    def __init__(
        self,
        command: Sequence[str],
        count: int,
        *,
        reports_health: bool,
        on_ready: Callable[[int, bytes], None] | None = None,
    ) -> None:
        """`on_ready` gets the number of workers and the last one's report, each time that all have joined."""
        self._on_ready = on_ready
        self._ready: set[Process] = set()
        self.query_ports: dict[int, int | None] = dict.fromkeys(range(1, count + 1))
        """By worker number, the port for health queries, or None while it has none. Omits drained workers."""
        self._reports_health = reports_health
        self._command = list(command)
        self._stdin = None if count == 1 else DEVNULL
        self._running: set[Process] = set()
        self._reloading: set[Process] = set()
        """Workers that were stopped for a reload."""
        self._request = StopRequest()
        self._stopping = asyncio.Event()
        self._changed = asyncio.Event()
        self._exit_code = EXIT_LEFT
        self._last_error = ""
        """The last error that was shown, until a worker joins or a file changes."""

    async def run(self, reload_folder: Path | None = None) -> int:
        """Supervise the workers until SIGTERM or SIGINT, and return the exit code. A second signal kills them.

        With `reload_folder`, the workers restart when a Python file in that directory tree changes.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signalled, number)
        watching = None if reload_folder is None else asyncio.create_task(self._watch(reload_folder))
        # Nothing is written to this pipe. It closes when the supervisor dies, which makes the workers exit.
        pipe, our_end = os.pipe()
        try:
            with _restoring_terminal() if self._stdin is None else nullcontext():
                reloads = watching is not None
                worker_numbers = self.query_ports.keys()
                await asyncio.gather(*(self._keep_running(number, pipe, reloads=reloads) for number in worker_numbers))
        finally:
            os.close(pipe)
            os.close(our_end)
            if watching is not None:
                watching.cancel()
                with suppress(asyncio.CancelledError):
                    await watching
        return self._exit_code

    def _signalled(self, number: int) -> None:
        if not self._request.record(number):
            return
        if self._stopping.is_set():
            self._signal_all(signal.SIGKILL)
        else:
            self.stop()

    def stop(self) -> None:
        """Start a graceful shutdown of the workers, unless one is in progress."""
        if not self._stopping.is_set():
            self._stopping.set()
            self._signal_all(signal.SIGTERM)

    def _signal_all(self, number: signal.Signals) -> None:
        for process in self._running:
            _send(process, number)

    async def _spawn(self, number: int, pipes: dict[str, int]) -> Process:
        """Start a worker that inherits `pipes`. Each key is the environment variable that holds the descriptor."""
        with ExitStack() as stack:
            inherited = dict(pipes)
            if self._reports_health:
                listener = stack.enter_context(socket.create_server((LOOPBACK, 0)))
                self.query_ports[number] = listener.getsockname()[1]
                inherited[QUERY_SOCKET_VARIABLE] = listener.fileno()
            return await asyncio.create_subprocess_exec(
                *self._command,
                stdin=self._stdin,
                start_new_session=True,  # so that Ctrl-C reaches only the supervisor, which forwards it
                pass_fds=list(inherited.values()),
                env=os.environ | {name: str(descriptor) for name, descriptor in inherited.items()},
            )

    async def _run_once(self, number: int, inherited: dict[str, int]) -> tuple[Process, int]:
        """Run a worker until it exits, and return it with its exit code."""
        loop = asyncio.get_running_loop()
        reports, their_end = os.pipe()
        try:
            process = await self._spawn(number, inherited | {READY_PIPE_VARIABLE: their_end})
            self._running.add(process)
            if self._stopping.is_set():  # `stop` ran during the spawn, so it has missed this process
                _send(process, signal.SIGTERM)
            loop.add_reader(reports, self._read_report, process, reports)
            code = await process.wait()
        finally:
            loop.remove_reader(reports)
            os.close(reports)
            os.close(their_end)
        self._running.discard(process)
        return process, code

    def _show_error(self, text: str) -> None:
        if text and text != self._last_error:
            self._last_error = text
            sys.stderr.write(text)

    def _read_report(self, process: Process, reports: int) -> None:
        report = os.read(reports, REPORT_BYTES_MAX)
        self._ready.add(process)
        self._last_error = ""
        serving = len(self._ready - self._reloading)
        if self._on_ready is not None and serving == len(self.query_ports) and not self._stopping.is_set():
            self._on_ready(serving, report)

    async def _keep_running(self, number: int, pipe: int, *, reloads: bool) -> None:
        """Run one worker, and restart it as needed."""
        failures = 0
        is_replacement = False
        while not self._stopping.is_set():
            began_at = asyncio.get_running_loop().time()
            with TemporaryFile("w+", encoding="utf-8") as error_file:
                inherited = {SUPERVISOR_PIPE_VARIABLE: pipe, ERROR_FILE_VARIABLE: error_file.fileno()}
                process, code = await self._run_once(number, inherited)
                error_file.seek(0)
                self._show_error(error_file.read())
            has_joined = process in self._ready
            self._ready.discard(process)
            self.query_ports[number] = None
            self._changed.clear()
            if code not in (EXIT_LEFT, EXIT_DRAINED, EXIT_WORK_LOST):
                await _end_process_group(process.pid)
            is_broken = code in (EXIT_NOT_LOADED, EXIT_MISCONFIGURED)
            # A broken program ends the command, unless that would stop workers that have been running all along.
            may_end_command = not (is_replacement and self._running)
            if self._stopping.is_set():
                # A worker that is still importing has no signal handler yet, but also no work to lose.
                if has_joined or code != -signal.SIGTERM:
                    self._exit_code = self._exit_code or _code_of_command(code)
            elif process in self._reloading:
                self._reloading.discard(process)
            elif reloads:
                print("The member exited. It restarts when a file changes.", file=sys.stderr)
                await self._wait_unless_stopping(self._changed)
            elif is_broken and may_end_command:
                self._exit_code = _code_of_command(code)
                self.stop()
            elif code == EXIT_DRAINED:
                sys.stderr.write("A member was drained. It is not replaced.\n")
                del self.query_ports[number]
                return
            else:
                uptime_s = asyncio.get_running_loop().time() - began_at
                failures = 1 if uptime_s > BACKOFF_RESET_S else failures + 1
                pause_s = backoff_s(failures - 1, first_s=BACKOFF_FIRST_S, max_s=BACKOFF_MAX_S)
                # One write, because the members log to the same stream.
                sys.stderr.write(f"A member exited with code {code}. Restarting it in {pause_s:g} s.\n")
                await wait_for_event(self._stopping, pause_s)
            is_replacement = True

    async def _wait_unless_stopping(self, event: asyncio.Event) -> None:
        waiting = [asyncio.create_task(event.wait()), asyncio.create_task(self._stopping.wait())]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task in waiting:
            task.cancel()

    async def _watch(self, folder: Path) -> None:
        async for changes in awatch(folder, watch_filter=PythonFilter()):
            names = sorted({str(Path(path).relative_to(folder)) for _, path in changes})
            print(f"{', '.join(names[:3])} changed: restarting.", file=sys.stderr)
            self._reloading |= self._running
            self._last_error = ""
            self._signal_all(signal.SIGTERM)
            self._changed.set()


@contextmanager
def _restoring_terminal() -> Generator[None]:
    """A worker that is killed at a debugger's prompt leaves the terminal without echo."""
    import termios  # Windows lacks it, and imports this module for the other commands

    def is_in_foreground() -> bool:  # a background job that changes the terminal is suspended
        with suppress(OSError):
            return os.tcgetpgrp(0) == os.getpgrp()
        return False

    settings = termios.tcgetattr(0) if is_in_foreground() else None
    try:
        yield
    finally:
        if settings is not None and is_in_foreground():
            termios.tcsetattr(0, termios.TCSANOW, settings)


def _code_of_command(worker_code: int) -> int:
    """The exit code that a shell would report if the member had run without a supervisor."""
    if worker_code < 0:  # killed by signal N: asyncio reports -N, and a shell 128 + N
        return 128 - worker_code
    return {EXIT_NOT_LOADED: EXIT_STOPPED, EXIT_DRAINED: EXIT_LEFT}.get(worker_code, worker_code)


async def _end_process_group(group: int) -> None:
    """End what a crashed worker has left behind, such as a process pool, which may hold its port and its lock file.

    SIGTERM comes first, because the resource tracker of `multiprocessing` survives it, and frees shared memory.
    """
    with suppress(ProcessLookupError, PermissionError):  # no process is left that we may signal
        for number in (signal.SIGTERM, signal.SIGKILL):
            os.killpg(group, number)
            await asyncio.sleep(GROUP_EXIT_S)
            _reap(group)


def _reap(group: int) -> None:
    """Remove the group's zombies. The supervisor inherits them if it is a container's PID 1."""
    with suppress(ChildProcessError):
        while os.waitpid(-group, os.WNOHANG) != (0, 0):
            pass


def _send(process: Process, number: signal.Signals) -> None:
    """Signal a process. Avoids `process.terminate`, which can reap a dead child and lose its exit code."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)
