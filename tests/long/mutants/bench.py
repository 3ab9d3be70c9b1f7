"""A copy of the checkout, in which tests run with a mistake. The checkout itself is only read."""

import multiprocessing
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final, Literal

from tests.long.mutants import worker
from tests.long.mutants.worker import Result

LIBRARIES: Final = ("pytest", "pytest_asyncio", "hypothesis", "structlog", "redis", "fakeredis", "asyncpg", "pydantic")
"""Imported once, by the process from which the workers are forked."""

SLOWER: Final = 3
"""With a mistake, a test may take so many times as long as without one, and some seconds to spare."""

IMPORT_LIMIT_S: Final = 60.0


@dataclass(frozen=True)
class Verdict:
    """How the tests ended with a mistake, and the test that ran last."""

    outcome: Literal["fails", "hangs", "passes", "undecided"]
    test: str = ""

    @property
    def is_noticed(self) -> bool:
        return self.outcome in ("fails", "hangs")


class Bench:
    """The copy, in `folder`."""

    def __init__(self, root: Path, folder: Path, *, spare_s: float) -> None:
        self._spare_s = spare_s
        self._folder = folder
        self._changes = 0
        listed = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        names = subprocess.run(listed, cwd=root, check=True, capture_output=True, text=True).stdout
        for name in filter(None, names.split("\0")):
            if (root / name).is_file():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(root / name, folder / name)

    def survey(self, places: Sequence[str], sources: Mapping[str, bytes]) -> list[Result]:
        """Run all tests in `places`, with `sources` in place of the files of those names."""
        results = list[Result]()
        with self._changed(sources), self._worker(worker.survey, places) as (_, pipe), suppress(EOFError):
            while True:
                results.append(pipe.recv())
        return results

    def judge(self, tests: Sequence[Result], sources: Mapping[str, bytes]) -> Verdict:
        """Run tests with the mistaken `sources`, until one fails or is late.

        A busy machine makes tests late too. So a late test hangs only if it is quick without the mistake right after.
        """
        limits_s = {result.test: self._spare_s + SLOWER * result.took_s for result in tests}
        running, last = None, ""
        with self._changed(sources), self._worker(worker.trial, tests) as (process, pipe):
            try:
                while pipe.poll(limits_s[running] if running else IMPORT_LIMIT_S):
                    running = pipe.recv()
                    last = running or last
            except EOFError:
                process.join()
                if process.exitcode == 0:
                    return Verdict("passes")
                return Verdict("fails" if process.exitcode == 1 else "undecided", last)
        control = self.survey([running], {}) if running else []
        is_quick = any(result.passed and SLOWER * result.took_s < limits_s[last] for result in control)
        return Verdict("hangs" if is_quick else "undecided", last)

    @contextmanager
    def _worker(self, work: Callable[..., None], tests: Sequence[object]) -> Iterator[tuple[BaseProcess, Connection]]:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(list(LIBRARIES))
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(target=work, args=(self._folder, sender, tests))
        with sender:
            process.start()
        assert process.pid is not None
        try:
            yield process, receiver
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # also kills the child processes of the tests
            receiver.close()
            process.join()

    @contextmanager
    def _changed(self, sources: Mapping[str, bytes]) -> Iterator[None]:
        originals = {name: (self._folder / name).read_bytes() for name in sources}
        for name, source in sources.items():
            self._write(name, source)
        try:
            yield
        finally:
            for name, source in originals.items():
                self._write(name, source)

    def _write(self, name: str, source: bytes) -> None:
        """Write a file with a unique mtime: Python detects a stale .pyc only by size and by mtime in whole seconds."""
        self._changes += 1
        (self._folder / name).write_bytes(source)
        os.utime(self._folder / name, (self._changes, self._changes))
