"""Background tasks: held, awaited, cancelled, and their failures logged."""

import asyncio
from contextvars import ContextVar

from structlog.testing import capture_logs

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.logs.logger import get_logger

log = get_logger(__name__)


async def test_idle_awaits_newly_spawned_tasks():
    tasks, done = TaskSet(log), []

    async def second() -> None:
        await asyncio.sleep(0)
        done.append("second")

    async def first() -> None:
        await asyncio.sleep(0)
        tasks.spawn(second(), "second")

    tasks.spawn(first(), "first")

    assert await tasks.idle()
    assert (done, len(tasks)) == (["second"], 0)


async def test_idle_timeout_cancels_nothing():
    tasks, event = TaskSet(log), asyncio.Event()
    task = tasks.spawn(event.wait(), "waits")

    assert not await tasks.idle(0.01)

    event.set()
    assert await task is True


async def test_failure_is_logged_with_task_name():
    tasks = TaskSet(log.bind(member="a"), "search failed")

    async def fail() -> None:
        raise ValueError("no such place")

    with capture_logs() as logged:
        tasks.spawn(fail(), "search for x")
        await tasks.idle()

    assert [(entry["event"], entry["task"], entry["member"]) for entry in logged] == [
        ("search failed", "search for x", "a")
    ]
    assert "no such place" in logged[0]["error"]


async def test_close_cancels_and_awaits_tasks():
    tasks, ended = TaskSet(log), []

    async def work(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    for name in ("a", "b"):
        tasks.spawn(work(name), name)
    await asyncio.sleep(0)

    with capture_logs() as logged:
        await tasks.close()

    assert (ended, len(tasks), logged) == (["a", "b"], 0, [])
    await tasks.close()  # nothing is left to cancel


async def test_eager_task_keeps_context():
    tasks, lines, name = TaskSet(log), [], ContextVar("name", default="outside")

    async def work(pauses: int) -> str:
        token = name.set("inside")
        lines.append(f"first step of {pauses}")
        try:
            for _ in range(pauses):
                await asyncio.sleep(0)
            return name.get()
        finally:
            name.reset(token)

    at_once, later = tasks.begin(work(0), "at once"), tasks.begin(work(2), "later")
    lines.append(name.get())

    assert lines == ["first step of 0", "first step of 2", "outside"]
    assert [await at_once, await later] == ["inside", "inside"]


async def test_eager_task_cleans_up_on_cancel():
    tasks, ended = TaskSet(log), []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(True)

    task = tasks.begin(work(), "waits")
    task.cancel()
    await asyncio.wait([task])

    assert (task.cancelled(), ended) == (True, [True])


def test_spawn_is_lazy_under_eager_factory():
    steps = []

    async def work() -> None:
        steps.append("begun")

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        task = TaskSet(log).spawn(work(), "work")
        steps.append("stored")
        await task

    asyncio.run(main())

    assert steps == ["stored", "begun"]


def test_eager_task_survives_wrapped_create_task(monkeypatch):
    create_task = asyncio.BaseEventLoop.create_task

    async def traced(work):
        return await work

    async def main() -> str:
        return await TaskSet(log).begin(asyncio.sleep(0, "done"), "work")

    monkeypatch.setattr(
        asyncio.BaseEventLoop, "create_task", lambda loop, work, **options: create_task(loop, traced(work), **options)
    )
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == "done"
