"""An application that keeps all of asyncio's worker threads busy."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def all_threads_busy() -> Iterator[None]:
    """The running loop's default executor has one thread, and that one works until the end of the block."""
    end = threading.Event()
    executor = ThreadPoolExecutor(1)
    asyncio.get_running_loop().set_default_executor(executor)
    executor.submit(end.wait)
    try:
        yield
    finally:
        end.set()
