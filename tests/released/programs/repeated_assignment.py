"""A page publishes its draft twice, and is then edited."""

import asyncio
from dataclasses import dataclass, field

from dbgrains import Cluster, Grain, State, readonly


@dataclass
class Published:
    paragraphs: list[str] = field(default_factory=list)


class Page(Grain, transactional=True):
    draft = State(list[str], default=[])
    published = State(Published, default_factory=Published)

    async def write(self, paragraph: str) -> None:
        self.draft.value.append(paragraph)

    async def publish(self) -> None:
        self.published.value.paragraphs = self.draft.value

    @readonly
    async def text(self) -> list[str]:
        return self.published.value.paragraphs


async def main() -> None:
    async with Cluster("site", kinds=[Page]) as cluster:
        page = cluster.grain(Page, "home")
        await page.write("Welcome")
        await page.publish()
        await page.publish()
        await page.write("not ready yet")
        print(await page.text())


asyncio.run(main())
