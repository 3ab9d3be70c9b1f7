"""A SyncCluster in the pool of a real Celery worker, whose processes end without `atexit`."""

import asyncio
import os
import subprocess
import sys

import pytest
from celery import Celery

from dbgrains.testing.redis_server import RedisServer
from tests.support.waiting import until

pytestmark = pytest.mark.multiprocess

TASKS = """
import asyncio, os
from concurrent.futures import ThreadPoolExecutor
from celery import Celery, signals
from dbgrains import ClusterNotRunningError, Grain, SyncCluster, oneway

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

class Mail(Grain):
    @oneway
    async def send(self, number: int) -> None:
        while not shop._thread.is_over:
            await asyncio.sleep(0.01)
        note(number)

    async def on_stopping(self) -> None:
        note("saved")

app = Celery("tasks", broker=os.environ["BROKER"])
shop = SyncCluster("shop", kinds=[Mail])

@app.task
def send():
    for number in range(3):
        shop.grain(Mail, "a").send(number)
    note("accepted")
"""

LATE_HANDLER = """
@app.task
def start():
    note("started")

@signals.worker_process_shutdown.connect
def flush(**_):
    try:
        ThreadPoolExecutor().submit(send).result()
    except ClusterNotRunningError:
        note("refused")
    with shop:
        send()
"""


def notes_of_worker(folder, program, *, task, options=(), until_noted):
    """Run a worker until it has recorded a word, and shut it down. Return all of its records."""
    (folder / "tasks.py").write_text(program)
    notes = folder / "notes"
    notes.touch()
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--concurrency=1", "--without-mingle", *options]

    with RedisServer() as redis, Celery(broker=redis.url) as sender:
        sender.send_task(task)
        with subprocess.Popen(command, cwd=folder, env=os.environ | {"BROKER": redis.url}) as worker:
            try:
                asyncio.run(until(lambda: until_noted in notes.read_text(), timeout=40))
            finally:
                worker.terminate()
    return notes.read_text().split()


@pytest.mark.parametrize("options", [[], ["--max-tasks-per-child=1"]], ids=["warm shutdown", "new process"])
def test_pool_process_drains_accepted_calls(tmp_path, options):
    last = "saved" if options else "accepted"

    notes = notes_of_worker(tmp_path, TASKS, task="tasks.send", options=options, until_noted=last)

    assert notes == ["accepted", "0", "1", "2", "saved"]


def test_first_call_in_shutdown_handler_requires_close(tmp_path):
    notes = notes_of_worker(tmp_path, TASKS + LATE_HANDLER, task="tasks.start", until_noted="started")

    assert notes == ["started", "refused", "accepted", "0", "1", "2", "saved"]
