"""A process that forwards loopback connections to a database, and delays each reply like a network."""

import asyncio
import selectors
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

from benchmarks.http.durable_http.service import READY_S
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone


@asynccontextmanager
async def relay_to(target: int | str, delay_s: float) -> AsyncIterator[int]:
    """Yield a port that leads to `target`, which is a loopback port or the path of a Unix socket."""
    async with await MemberProcess.start(__name__, str(target), str(delay_s), ready_timeout_s=READY_S) as process:
        yield process.announcement["port"]


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    delayed: deque[bytes] = deque()  # timers with the same time may fire in any order
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 20):
            if delay_s:
                delayed.append(data)
                asyncio.get_running_loop().call_later(delay_s, lambda: writer.write(delayed.popleft()))
            else:
                writer.write(data)
        await asyncio.sleep(delay_s)


async def _forward(target: str, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    if target.isdigit():
        replies, requests = await asyncio.open_connection("127.0.0.1", target)
    else:
        replies, requests = await asyncio.open_unix_connection(target)
    await asyncio.gather(_copy(reader, requests, 0), _copy(replies, writer, delay_s))


async def main() -> None:
    server = await asyncio.start_server(partial(_forward, sys.argv[1], float(sys.argv[2])), "127.0.0.1", 0)
    announce(port=server.sockets[0].getsockname()[1])
    await parent_gone()


if __name__ == "__main__":
    # epoll and uvloop would round each delay to whole milliseconds.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        runner.run(main())
