"""`python -m asyncio ps` shows the names of tasks, so a worker is named after the turn that it awaits."""

import asyncio

from dbgrains import Cluster, Grain, reentrant
from tests.support.waiting import until


class Report(Grain):
    def __init__(self):
        self.done = asyncio.Event()

    async def build(self) -> None:
        await self.done.wait()

    @reentrant
    async def follow(self) -> None:
        await self.done.wait()

    @reentrant
    async def finish(self) -> None:
        self.done.set()


def report_tasks():
    return {name for task in asyncio.all_tasks() if (name := task.get_name()).startswith("Report.")}


async def test_task_names_a_method_only_while_it_waits():
    async with Cluster("office", kinds=[Report]) as cluster:
        report = cluster.grain(Report, "march")
        calls = asyncio.gather(report.build(), report.follow())
        await until(lambda: report_tasks() == {"Report.build of march", "Report.follow of march"})

        await report.finish()
        await calls

        await until(lambda: not report_tasks())
