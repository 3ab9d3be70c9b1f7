"""Counts the validations of `save_later` in a loop, and the bytes of small writes beside a pending value."""

import sys
from collections import Counter
from dataclasses import dataclass

import structlog

from dbgrains import Cluster, Grain, State, StateMap
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing import virtual_clock

work = Counter()
write = MemoryStateStore.write


async def counted_write(store, activation, version, request):
    work["KB"] += sum(len(value or b"") for value in request.values.values()) // 1000
    return await write(store, activation, version, request)


@dataclass
class Text:
    body: str = ""
    revision: int = 0

    def __post_init__(self):
        work["validations"] += 1


class Document(Grain):
    text = State(Text, default=Text())
    edits = StateMap(int, str)

    async def edit(self, size: int, is_logged: bool) -> None:
        work.clear()
        self.text.value.body = "x" * size
        for number in range(300):
            self.text.value.revision += 1
            self.text.save_later(within=60)
            if is_logged:
                await self.edits.put(number, "edit")
        print(size, is_logged, sorted(work.items()))


async def main():
    async with Cluster("docs", kinds=[Document]) as cluster:
        for size in (1000, 200_000):
            for is_logged in (False, True):
                await cluster.grain(Document, f"{size} {is_logged}").edit(size, is_logged)


MemoryStateStore.write = counted_write
structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
virtual_clock.run(main())
