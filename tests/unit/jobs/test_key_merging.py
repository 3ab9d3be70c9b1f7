"""A keyed job is requested again after it has read its input."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, State, transaction
from dbgrains.testing import virtual_clock


@pytest.mark.parametrize(("receiver", "expected"), [("tea", ["draft", "final"]), ("indexer", ["draft"])])
def test_edit_during_keyed_job(receiver, expected):
    indexed, is_indexing = [], asyncio.Event()

    class Article(Grain, transactional=False):
        text = State(str, default="")

        @transaction
        async def edit(self, text: str) -> None:
            self.text.value = text
            await self.outbox.options(key="index").call(self.context.grain(Article, receiver).index, text)

        async def index(self, text: str) -> None:
            is_indexing.set()
            await asyncio.sleep(1)
            indexed.append(text)

    async def main():
        async with Cluster("wiki", kinds=[Article]) as cluster:
            article = cluster.grain(Article, "tea")
            await article.edit("draft")
            await is_indexing.wait()
            await article.edit("final")
            await asyncio.sleep(10)

    virtual_clock.run(main())

    assert indexed == expected
