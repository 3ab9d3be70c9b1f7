"""Convert large JSON values in a thread, one at a time, so that they do not block the event loop.

Protobuf parses JSON in Python. A megabyte takes over a second, during which the member would serve no call and renew no
lease. Small values are converted inline, which is faster than the thread switch.
"""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

from google.protobuf.message import Message

from dbgrains.core.grains.reference import GrainCalls
from dbgrains.json_api.method import PROTOBUF_QUICK_BYTES_MAX, JsonMethod
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.references import in_name_of
lazy from dbgrains.core.grains.method import CallMessage


class _Thread:
    """Holds the process's conversion thread. A forked child creates its own."""

    executor: ThreadPoolExecutor

    @classmethod
    def renew(cls) -> None:
        cls.executor = ThreadPoolExecutor(1, thread_name_prefix="dbgrains json")


_Thread.renew()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_Thread.renew)


async def read_call(
    method: JsonMethod, arguments: bytes, caller: GrainCalls, turn: asyncio.Lock | None = None
) -> CallMessage:
    """Run `method.call` without blocking the event loop for long. Large arguments first acquire the lock `turn`."""
    if len(arguments) <= method.quick_bytes_max:
        return method.call(arguments, caller)
    async with turn or nullcontext():
        return await _in_thread(lambda: method.call(arguments, caller))


async def write_reply(method: JsonMethod, reply: object, caller: object) -> bytes:
    """The JSON of the value in a grain's reply. Its grain references belong to `caller`."""
    if (text := method.transcode(reply)) is not None:
        return text
    return await write_response(method, as_shown(in_name_of, caller, method.method.value, reply))


async def write_response(method: JsonMethod, value: object) -> bytes:
    """Run `method.encode_response` without blocking the event loop for long."""
    if not isinstance(value, Message) or value.ByteSize() <= PROTOBUF_QUICK_BYTES_MAX:
        return method.encode_response(value)
    return await _in_thread(lambda: method.encode_response(value))


async def _in_thread[T](work: Callable[[], T]) -> T:
    return await asyncio.wrap_future(_Thread.executor.submit(work))
