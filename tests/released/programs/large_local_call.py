"""Local calls exceed the size limit of connections."""

from dbgrains import Grain
from tests.released.programs._one_member import run


class Document(Grain):
    async def doubled(self, text: str) -> str:
        return text * 2


async def main(cluster):
    for text in ("x" * 3_000_000, "\ud800" * 5_000_000):
        print(len(await cluster.grain(Document, "plan").doubled(text)))


run(main, Document)
