"""A member with keyed jobs and a keyed method that is no transaction. It runs on this release and the previous one."""

import asyncio
import sys
from typing import Any

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, idempotent, reentrant, run
from dbgrains.testing.member_process import announce, parent_gone


class Search(Grain, transactional=True):
    done = State(list[str], default=[])

    async def on_started(self) -> None:
        self.is_running, self.gate = False, asyncio.Event()

    async def index(self, text: str) -> None:
        self.done.value.append(text)

    async def notify(self, text: str) -> None:
        self.done.value.append(f"notified of {text}")

    async def index_slowly(self, text: str) -> None:
        if text == "draft":
            self.is_running = True
            await self.gate.wait()
        self.done.value.append(text)

    @idempotent
    async def visit(self) -> None:
        pass

    @reentrant
    async def has_started(self) -> bool:
        return self.is_running

    @reentrant
    async def finish(self) -> None:
        self.gate.set()

    async def read(self) -> list[str]:
        return self.done.value


class Article(Grain, transactional=True):
    edits = State(int, default=0)

    async def edit(self, key: str, method: str, text: str, delay_s: float) -> str:
        self.edits.value += 1
        target = getattr(self.context.grain(Search, self.context.identity), method)
        return await self.outbox.options(key=key).call_later(delay_s, target, text)


class Editor(Grain):
    async def submit(self, text: str) -> None:
        search = self.context.grain(Search, self.context.identity)
        await search.read()
        await search.visit()
        await self.context.grain(Search, self.context.identity, idempotency_key=text).index(text)


def wiki(database: str, url: str, **options: Any) -> Cluster:
    config = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=10.0, margin_s=3.0, quarantine_s=10.0))
    return Cluster("wiki", config=config, **{database: url}, **options)


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    database, url = sys.argv[1:]
    sys.exit(run(wiki(database, url, kinds=[Article, Editor, Search]), until=serve))
