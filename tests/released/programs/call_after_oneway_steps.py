"""A call waits for almost its whole timeout behind the one-way calls of a finished workflow."""

import asyncio

from dbgrains import Grain, oneway, workflow
from tests.released.programs._one_member import run


class Printer(Grain):
    pages = 0

    @oneway
    async def print_page(self) -> None:
        await asyncio.sleep(1)
        self.pages += 1

    async def count(self) -> int:
        return self.pages


class Report(Grain):
    @workflow
    async def send(self, printer: Printer) -> None:
        for _ in range(9):
            await printer.print_page()


async def main(cluster):
    printer = cluster.grain(Printer, "hall", timeout=10)
    await cluster.grain(Report, "june").send(printer)
    print(await printer.count(), "pages")


run(main, Printer, Report)
