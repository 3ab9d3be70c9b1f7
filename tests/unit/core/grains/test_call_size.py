"""The warning about a local call that no connection would carry."""

from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, RemoteConfig

LIMIT = RemoteConfig().message_bytes_max


@dataclass(frozen=True)
class Page:
    number: int
    text: str | None


class Document(Grain):
    async def write(self, number: int, data: bytes = b"", note: str = "") -> None:
        pass

    async def write_page(self, page: Page) -> None:
        pass

    async def write_lines(self, lines: list[str]) -> None:
        pass

    async def read(self, size: int) -> bytes:
        return bytes(size)

    async def read_page(self, size: int) -> Page | None:
        return Page(1, "x" * size)

    async def read_lines(self, size: int) -> list[str]:
        return ["x" * size]


CALLS = {
    "bytes": lambda document, size: document.write(1, bytes(size)),
    "two arguments": lambda document, size: document.write(1, bytes(size // 2), "x" * (size // 2)),
    "omitted argument": lambda document, size: document.write(1, note="x" * size),
    "multibyte string": lambda document, size: document.write(1, b"", "€" * (size // 3)),
    "frozen argument": lambda document, size: document.write_page(Page(1, "x" * size)),
    "encoded argument": lambda document, size: document.write_lines(["x" * size]),
    "bytes result": lambda document, size: document.read(size),
    "frozen result": lambda document, size: document.read_page(size),
    "encoded result": lambda document, size: document.read_lines(size),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_only_a_call_over_the_limit_warns_and_only_once(call: Any):
    async with Cluster("editor", kinds=[Document]) as cluster:
        document = cluster.grain(Document, "plan")

        with capture_logs() as below:
            await call(document, LIMIT - 100)
        with capture_logs() as above:
            await call(document, LIMIT + 100)
            await call(document, LIMIT + 100)

    assert not [one for one in below if "too large" in one["event"]]
    (warning,) = [one for one in above if "too large" in one["event"]]
    assert "message_bytes_max" in warning["help"]


async def test_a_raised_limit_applies():
    remote = RemoteConfig(message_bytes_max=2 * LIMIT)
    async with Cluster("editor", kinds=[Document], remote=remote) as cluster:
        with capture_logs() as logged:
            await cluster.grain(Document, "plan").read(LIMIT + 100)

    assert not [one for one in logged if "too large" in one["event"]]


async def test_methods_and_parameters_may_have_the_names_of_builtins():
    class Keyboard(Grain):
        async def type(self, type: str) -> str:
            return type

        async def len(self, len: str) -> str:
            return len

    async with Cluster("office", kinds=[Keyboard]) as cluster:
        keyboard = cluster.grain(Keyboard, "1")

        assert (await keyboard.type("a"), await keyboard.len("b")) == ("a", "b")
