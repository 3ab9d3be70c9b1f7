"""A deactivation frees the grain's state. It cannot rely on the garbage collector, which skips frozen objects."""

import asyncio
import gc
import weakref
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, GrainError, State, transaction
from tests.support.waiting import until


@dataclass
class Text:
    lines: list[str] = field(default_factory=list)


texts = {}


class Document(Grain, transactional=False):
    text = State(Text, default_factory=Text)

    async def save(self) -> None:
        await self.text.save(Text(["saved"]))

    @transaction
    async def edit(self) -> None:
        self.text.value.lines.append("edited")

    @transaction
    async def edit_later(self) -> None:
        await self.outbox.call(self.edit)

    async def remind(self) -> None:
        await self.reminders.set("edit", self.edit, after=timedelta(seconds=1))

    @transaction
    async def reject(self) -> None:
        self.text.value.lines.append("rejected")
        raise GrainError("read-only")

    async def subscribe(self) -> None:
        await self.context.cluster.subscribe("edits", self.cluster_identity, guarantee="at_most_once")

    @transaction
    async def on_receive(self, line: str) -> None:
        self.text.value.lines.append(line)

    async def draft(self) -> None:
        self.text.value.lines.append("draft")
        self.text.save_later(within=60)

    async def close(self) -> None:
        texts[self.context.identity] = weakref.ref(self.text.value)
        self.context.deactivate()


class DocumentWithHook(Document):
    async def on_stopped(self) -> None:
        await asyncio.sleep(0)


@pytest.fixture
def without_gc():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_gc")
@pytest.mark.parametrize("kind", [Document, DocumentWithHook])
@pytest.mark.parametrize(
    ("method", "key"),
    [("save", None), ("edit", None), ("edit", "first"), ("edit_later", None), ("remind", None), ("reject", None)],
)
async def test_deactivation_frees_state(kind, method, key):
    async with Cluster("office", kinds=[kind]) as cluster:
        for identity in ("old", "new"):  # a worker refers to its latest call
            with pytest.raises(GrainError, match="read-only") if method == "reject" else nullcontext():
                await getattr(cluster.grain(kind, identity, idempotency_key=key), method)()
            await cluster.reminders.pass_time(timedelta(seconds=2))
            await asyncio.sleep(0)  # a task refers to the future that last woke it
            gc.collect(0)  # young collections are frequent, and free the cycles of a call, such as its traceback
            await cluster.grain(kind, identity).close()

        await until(lambda: texts["old"]() is None)


@pytest.mark.usefixtures("without_gc")
@pytest.mark.parametrize(
    ("method", "key"),
    [("save", "first"), ("edit", "first"), ("edit_later", None), ("subscribe", None), ("draft", None)],
)
async def test_deactivation_leaves_no_cycle(method, key):
    async with Cluster("office", kinds=[Document]) as cluster:
        await getattr(cluster.grain(Document, "old", idempotency_key=key), method)()
        await cluster.publisher().publish("edits", "line", wait_for="delivered")
        await cluster.reminders.pass_time(timedelta(seconds=2))
        await cluster.grain(Document, "old").close()
        await cluster.grain(Document, "old").save()

        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            gc.collect(0)  # the collector is disabled, so all objects of this test are young
        finally:
            gc.set_debug(0)
        garbage = {type(one).__name__ for one in gc.garbage}
        gc.garbage.clear()

    assert garbage.isdisjoint({"Document", "TypedCell", "StateSession", "IdempotencyCache"})
