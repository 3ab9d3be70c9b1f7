"""Large JSON is read and written in a thread, one value after the other, so that the event loop goes on meanwhile.

Protobuf reads JSON in Python: a megabyte of it takes more than a second, in which a member would answer no call and
renew no lease. Small values are quicker here than there.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, TypeVar

from google.protobuf.message import Message

if TYPE_CHECKING:
    from dbgrains.grains.method import CallMessage
    from dbgrains.json_api.method import JsonMethod

T = TypeVar("T")

QUICK_BYTES_MAX: Final = 4096
"""Values up to this size take a few milliseconds at most, and need no thread."""


class _Thread:
    """The thread of this process. A forked process begins one of its own."""

    executor: ThreadPoolExecutor

    @classmethod
    def renew(cls) -> None:
        cls.executor = ThreadPoolExecutor(1, thread_name_prefix="dbgrains json")


_Thread.renew()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_Thread.renew)


async def read_call(method: JsonMethod, arguments: bytes, caller: Any, turn: asyncio.Lock | None = None) -> CallMessage:
    """`method.call`, without a long pause of the event loop. Large arguments wait for `turn`, if there is one."""
    if len(arguments) <= QUICK_BYTES_MAX:
        return method.call(arguments, caller)
    async with turn or nullcontext():
        return await _in_thread(lambda: method.call(arguments, caller))


async def write_answer(method: JsonMethod, value: Any) -> bytes:
    """`method.answer`, without a long pause of the event loop."""
    if not isinstance(value, Message) or value.ByteSize() <= QUICK_BYTES_MAX:
        return method.answer(value)
    return await _in_thread(lambda: method.answer(value))


async def _in_thread(work: Callable[[], T]) -> T:
    return await asyncio.wrap_future(_Thread.executor.submit(work))
