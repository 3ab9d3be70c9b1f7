"""Large JSON is encoded and decoded in a thread, so that it does not block the event loop."""

import asyncio
import threading
from typing import Any

from google.protobuf.struct_pb2 import ListValue

from dbgrains.json_api.large_values import read_call, write_response

QUICK_BYTES_MAX = 100
LARGE = b"x" * (QUICK_BYTES_MAX + 1)


class Method:
    """Notes the threads that read and write, and how many do so at a time."""

    quick_bytes_max = QUICK_BYTES_MAX

    def __init__(self) -> None:
        self.threads: list[str] = []
        self.running = self.most = 0

    def call(self, arguments: bytes, caller: Any) -> Any:
        self.running += 1
        self.most = max(self.most, self.running)
        self.threads.append(threading.current_thread().name)
        if len(arguments) > QUICK_BYTES_MAX:
            self.free.wait(5)
        self.running -= 1
        return len(arguments)

    def encode_response(self, value: Any) -> bytes:
        self.threads.append(threading.current_thread().name)
        return b"{}"

    free = threading.Event()


async def test_large_arguments_decode_serially_in_thread():
    method: Any = Method()

    reading = [asyncio.ensure_future(read_call(method, LARGE, None)) for _ in range(3)]
    small = await read_call(method, b"{}", None)  # the large value does not block the event loop
    method.free.set()
    large = await asyncio.gather(*reading)

    assert (small, large) == (2, [len(LARGE)] * 3)
    assert sorted(set(method.threads)) == ["MainThread", "dbgrains json_0"]
    assert method.threads.count("MainThread") == 1
    assert method.most <= 2, "one in the thread, and the small one"


async def test_large_proto_responses_encode_in_thread():
    method: Any = Method()
    large = ListValue()
    large.extend(["x" * 100] * 100)

    await write_response(method, ListValue())
    await write_response(method, large)

    assert method.threads == ["MainThread", "dbgrains json_0"]
