"""A method edits a draft, and then resets it to the published text, which equals the stored draft."""

from dbgrains import Grain, State
from tests.released.programs._one_member import run


class Page(Grain, transactional=True):
    published = State(list[str], default=[])
    draft = State(list[str], default=[])

    async def edit(self, line: str) -> list[str]:
        self.draft.value.append(line)
        if line == "spam":
            self.draft.value = self.published.value
        return self.draft.value

    async def publish(self) -> None:
        self.published.value = self.draft.value


async def main(cluster):
    page = cluster.grain(Page, "home")
    await page.edit("hello")
    await page.publish()
    for line in ("spam", "spam", "goodbye"):
        print(*await page.edit(line))


run(main, Page)
