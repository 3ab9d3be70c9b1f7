"""WorkerProcesses: several processes of one command, kept running until a signal comes.

A process that ends by itself is replaced, after a pause that grows while that happens again and again. A process that
was told to leave is not replaced. The command ends if one can't start as it is configured; but a replacement that can't
start is tried again while others serve, since a program or a password may just be changing. The children end with this
process, also when it is killed: their standard input ends then.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from dbgrains.member_process import EXIT_LEFT, EXIT_MISCONFIGURED
from dbgrains.util.backoff import backoff_s

PAUSE_FIRST_S: Final = 0.5
PAUSE_MAX_S: Final = 10.0

LASTING_S: Final = 30.0
"""A process that ran this long had no trouble at its start, so the next pause is short again."""


class WorkerProcesses:
    def __init__(self, command: Sequence[str], count: int) -> None:
        self._command = list(command)
        self._count = count
        self._running: set[Process] = set()
        self._replaced: set[Process] = set()
        """Processes that were ended so that others load the changed program."""
        self._stopping = asyncio.Event()
        self._changed = asyncio.Event()
        self._code = EXIT_LEFT

    async def run(self, reload_folder: Path | None = None) -> int:
        """Keep them running until SIGTERM or SIGINT, and return the exit code. A second signal kills them.

        With `reload_folder` they are replaced when a Python file below it has changed.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signalled)
        watching = None if reload_folder is None else asyncio.create_task(self._watch(reload_folder))
        try:
            await asyncio.gather(*(self._keep_running(reloads=watching is not None) for _ in range(self._count)))
        finally:
            if watching is not None:
                watching.cancel()
                with suppress(asyncio.CancelledError):
                    await watching
        return self._code

    def _signalled(self) -> None:
        if self._stopping.is_set():
            self._signal_all(signal.SIGKILL)
        else:
            self._stop()

    def _stop(self) -> None:
        self._stopping.set()
        self._signal_all(signal.SIGTERM)

    def _signal_all(self, number: signal.Signals) -> None:
        for process in self._running:
            _send(process, number)

    async def _keep_running(self, *, reloads: bool) -> None:
        """Run one process after the other."""
        failures, is_replacement = 0, False
        while not self._stopping.is_set():
            began_at = asyncio.get_running_loop().time()
            # In a session of its own, Ctrl-C reaches this process alone, which passes it on.
            process = await asyncio.create_subprocess_exec(*self._command, stdin=PIPE, start_new_session=True)
            self._running.add(process)
            if self._stopping.is_set():
                _send(process, signal.SIGTERM)
            code = await process.wait()
            self._running.discard(process)
            if self._stopping.is_set():
                self._code = self._code or (128 - code if code < 0 else code)  # as a shell tells a signal
            elif process in self._replaced:
                self._replaced.discard(process)
            elif reloads:
                print("The member ended; it starts again when a file has changed.", file=sys.stderr)
                self._changed.clear()
                await self._first_of(self._changed)
            elif code == EXIT_MISCONFIGURED and not (is_replacement and self._running):
                self._code = code
                self._stop()
            elif code == EXIT_LEFT:
                return  # an operator wants one member fewer
            else:
                failures = 1 if asyncio.get_running_loop().time() - began_at > LASTING_S else failures + 1
                pause_s = backoff_s(failures - 1, first_s=PAUSE_FIRST_S, max_s=PAUSE_MAX_S, jitter=0.0, random=0.0)
                print(f"A member ended with exit code {code}. Another one starts in {pause_s:g} s.", file=sys.stderr)
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._stopping.wait()
            is_replacement = True

    async def _first_of(self, event: asyncio.Event) -> None:
        waiting = [asyncio.create_task(event.wait()), asyncio.create_task(self._stopping.wait())]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task in waiting:
            task.cancel()

    async def _watch(self, folder: Path) -> None:
        from watchfiles import PythonFilter, awatch

        async for changes in awatch(folder, watch_filter=PythonFilter()):
            names = sorted({str(Path(path).relative_to(folder)) for _, path in changes})
            print(f"{', '.join(names[:3])} changed: starting again.", file=sys.stderr)
            self._replaced |= self._running
            self._signal_all(signal.SIGTERM)
            self._changed.set()


def _send(process: Process, number: signal.Signals) -> None:
    """Signal a process. If it has just died, `process.terminate` would take its exit code away from `process.wait`."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)
