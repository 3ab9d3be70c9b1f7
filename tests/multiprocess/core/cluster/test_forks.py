"""A forked process cannot use an inherited cluster. Its own cluster either works or is rejected immediately."""

import json
import subprocess
import sys
from typing import Any

import pytest

FORKS = """
import asyncio, json, multiprocessing
from dbgrains import (
    Cluster, Grain, InMemoryAgent, InMemoryProvider, PartitionIdentityLookup, RemoteConfig, SingleNodeIdentityLookup
)

class Invoice(Grain):
    def __init__(self) -> None:
        self.number = 0

    async def next(self) -> int:
        self.number += 1
        return self.number

    async def next_later(self) -> int:
        await asyncio.sleep(0)
        return await self.next()

def member():
    return Cluster(
        name="shop", provider=InMemoryProvider(InMemoryAgent()), lookup=PartitionIdentityLookup(), kinds=[Invoice],
        remote=RemoteConfig(),
    )

def alone():
    return Cluster(name="alone", lookup=SingleNodeIdentityLookup(), kinds=[Invoice])

async def numbers(cluster):
    async with cluster:
        return [await cluster.grain(Invoice, "2026").next(), await cluster.grain(Invoice, "2026").next_later()]

not_started = alone()

def work(cluster, answer):
    def outcome(coroutine):
        try:
            return asyncio.run(coroutine)
        except Exception as error:
            return f"{type(error).__name__}: {error}"

    async def tell(how):
        return await sent if (sent := how(cluster.system.pid_of("inbox"))) else sent

    root = cluster.system.root
    answer.send({
        "inherited, send": outcome(tell(lambda pid: root.send(pid, "news"))),
        "inherited, request": outcome(tell(lambda pid: root.request(pid, "news"))),
        "inherited, send_wait": outcome(tell(lambda pid: root.send_wait(pid, "news"))),
        "inherited, stop": outcome(tell(root.stop)),
        "inherited": outcome(cluster.grain(Invoice, "2026").next()),
        "inherited, waiting": outcome(cluster.grain(Invoice, "2026").next_later()),
        "inherited, new grain": outcome(cluster.grain(Invoice, "2027").next()),
        "inherited, shutdown": outcome(cluster.shutdown()),
        "new member": outcome(numbers(member())),
        "new, alone": outcome(numbers(alone())),
        "not started before": outcome(numbers(not_started)),
        "draws": [not_started.system.id, not_started.system.random.random()],
    })

async def fork(cluster):
    here, there = multiprocessing.Pipe(duplex=False)
    worker = multiprocessing.get_context("fork").Process(target=work, args=(cluster, there), daemon=True)
    worker.start()
    there.close()
    answer = await asyncio.to_thread(lambda: here.recv() if here.poll(30) else "nothing in 30 s")
    await asyncio.to_thread(worker.join, 10)
    return answer

async def main():
    async with member() as ended:
        await ended.grain(Invoice, "2026").next()
    after_the_end = await fork(ended)
    async with member() as cluster:
        before = await cluster.grain(Invoice, "2026").next()
        answers = [await fork(cluster), await fork(cluster)]
        after = await cluster.grain(Invoice, "2026").next()
        print("answers:", json.dumps([after_the_end, before, after, *answers]))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def forks() -> Any:
    done = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr
    [answers] = [line for line in done.stdout.splitlines() if line.startswith("answers:")]  # among log lines
    return json.loads(answers.removeprefix("answers:"))


def test_inherited_cluster_is_inert(forks: Any) -> None:
    _, before, after, first, _ = forks

    assert (before, after) == (1, 2)
    for what in (what for what in first if what.startswith("inherited")):
        assert first[what].startswith("ClusterNotRunningError"), what
        assert "the process from which this one was forked" in first[what]


def test_fork_without_cluster_can_join(forks: Any) -> None:
    assert forks[0]["new member"] == [1, 2]
    assert forks[0]["inherited"].startswith("ClusterNotRunningError")


def test_fork_of_member_can_join(forks: Any) -> None:
    for worker in forks[3:]:
        assert worker["new, alone"] == worker["not started before"] == worker["new member"] == [1, 2]


def test_random_numbers_and_ids_differ(forks: Any) -> None:
    (first_id, first_number), (second_id, second_number) = (worker["draws"] for worker in forks[3:])

    assert first_id != second_id
    assert first_number != second_number


GRPC_FORKS = """
import asyncio, multiprocessing
import grpc.aio
from dbgrains.remote.transport.grpcio.health_service import HealthService
from dbgrains.remote.transport.grpcio.listening import listen
from dbgrains.remote.transport.grpcio.process import GRPC_PROCESS
from dbgrains.remote.transport.health import Health

async def serve():
    def new_server(shared):
        server = grpc.aio.server()
        server.add_generic_rpc_handlers([HealthService(Health()).handler()])
        return server

    user = new_server
    GRPC_PROCESS.enter(user)
    server, port = await listen("127.0.0.1", 0, None, new_server)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        answer = await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
    while_it_runs = await fork() if multiprocessing.parent_process() is None else ""
    await server.stop(None)
    GRPC_PROCESS.leave(user)
    return answer, while_it_runs

def work(answer):
    try:
        answer.send(asyncio.run(serve()))
    except Exception as error:
        answer.send(str(error))

async def fork():
    here, there = multiprocessing.Pipe(duplex=False)
    worker = multiprocessing.get_context("fork").Process(target=work, args=(there,), daemon=True)
    worker.start()
    answer = await asyncio.to_thread(lambda: here.recv() if here.poll(20) else "nothing in 20 s")
    worker.kill()
    return answer

served, while_it_runs = asyncio.run(serve())
assert served == b"\\x08\\x02", served
assert while_it_runs.startswith("this process cannot use grpcio: it was forked"), while_it_runs
assert asyncio.run(fork())[0] == served
"""


def test_fork_serves_grpc_unless_parent_does():
    done = subprocess.run([sys.executable, "-c", GRPC_FORKS], capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 0, done.stderr


ENDS_AFTER_FORK = """
import os, socket, sys
from dbgrains import SyncCluster
from dbgrains.remote.transport.dialing import open_socket

with socket.create_server(("127.0.0.1", 0)) as server, SyncCluster("shop") as cluster:
    cluster.run(open_socket(*server.getsockname(), timeout_s=5.0)).close()
if not os.fork():
    sys.exit(0)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_idle_fork_exits_cleanly():
    done = subprocess.run(
        [sys.executable, "-c", ENDS_AFTER_FORK], capture_output=True, text=True, timeout=60, check=False
    )

    assert done.returncode == 0, done.stderr
