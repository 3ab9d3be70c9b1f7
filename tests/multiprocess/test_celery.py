"""A SyncCluster in the pool of a real Celery worker, whose processes end without `atexit`."""

import asyncio
import os
import subprocess
import sys

import pytest
from celery import Celery

from dbgrains.testing.redis_server import RedisServer
from tests.waiting import until

pytestmark = pytest.mark.multiprocess

TASKS = """
import asyncio, os
from celery import Celery
from dbgrains import Grain, SyncCluster, oneway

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


@pytest.mark.parametrize("options", [[], ["--max-tasks-per-child=1"]], ids=["warm shutdown", "new process"])
def test_a_process_of_the_pool_runs_its_accepted_calls_before_it_ends(tmp_path, options):
    (tmp_path / "tasks.py").write_text(TASKS)
    notes = tmp_path / "notes"
    notes.touch()
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--concurrency=1", "--without-mingle", *options]

    with RedisServer() as redis, Celery(broker=redis.url) as sender:
        sender.send_task("tasks.send")
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"BROKER": redis.url}) as worker:
            try:
                asyncio.run(until(lambda: ("saved" if options else "accepted") in notes.read_text(), timeout=40))
            finally:
                worker.terminate()

    assert notes.read_text().split() == ["accepted", "0", "1", "2", "saved"]
