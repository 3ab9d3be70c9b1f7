"""Loads, reads and repairs many grains with `dbgrains state`, and reports each command's rate and peak memory.

This module is also the application. The variable `DATABASE` has its URL.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from dbgrains import Cluster, Grain, RemoteConfig, State
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis

PROGRAM = "tests.multiprocess.cli.state_at_scale:program"

DBGRAINS = (sys.executable, "-m", "dbgrains")


@dataclass
class TicketData:
    title: str
    status: str
    priority: int


class Ticket(Grain, transactional=True):
    data = State(TicketData)


def program():
    url = os.environ["DATABASE"]
    database = {"redis" if url.startswith("redis") else "postgres": url}
    return Cluster("desk", kinds=[Ticket], remote=RemoteConfig.bind_to_localhost(), **database)


def state_of(number, status):
    return {"data": {"title": f"Ticket {number}", "status": status, "priority": number % 5}}


def run_commands(environment, folder, grains):
    figures, given, got = {}, folder / "given.jsonl", folder / "got.jsonl"

    def timed(name, *arguments):
        began = time.monotonic()
        with got.open("wb") as output:
            process = subprocess.Popen([*DBGRAINS, "state", *arguments], env=environment, stdout=output)
            _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        assert process.returncode == 0, name
        figures[name] = f"{grains / (time.monotonic() - began):,.0f}/s, {usage.ru_maxrss // 1024} MB"

    def write(lines):
        with given.open("w") as file:
            file.writelines(json.dumps(line) + "\n" for line in lines)

    def read():
        with got.open() as file:
            yield from map(json.loads, file)

    write([{"grain": "ticket/0", "state": state_of(0, "open")}])
    for _ in range(60):  # until the member serves
        if not subprocess.run([*DBGRAINS, "state", "put", given], env=environment, capture_output=True).returncode:
            break
    write({"grain": f"ticket/{number}", "state": state_of(number, "open")} for number in range(grains))
    timed("load", "put", given)
    timed("get", "get", "ticket")
    write(line | {"state": {"data": line["state"]["data"] | {"status": "closed"}}} for line in read())
    timed("repair", "put", given)
    timed("get again", "get", "ticket")
    right = {one["grain"] for one in read() if one["state"] == state_of(int(one["grain"].split("/")[1]), "closed")}
    return figures | {"wrong": grains - len(right)}


async def measure(url, grains):
    environment = os.environ | {"DATABASE": url, "DBGRAINS_PROGRAM": PROGRAM}
    member = await asyncio.create_subprocess_exec(
        *DBGRAINS, "run", PROGRAM, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        with tempfile.TemporaryDirectory() as folder:
            return await asyncio.to_thread(run_commands, environment, Path(folder), grains)
    finally:
        member.kill()
        await member.wait()


async def main(store, grains):
    if store == "postgres":
        with PostgresServer() as postgres:
            return await measure(postgres.dsn, grains)
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        return await measure(redis.url, grains)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", choices=["redis", "postgres"], default="redis")
    parser.add_argument("--grains", type=int, default=200_000)
    options = vars(parser.parse_args())
    figures = asyncio.run(main(**options))
    sys.stdout.write(f"{options | figures}\n")
    sys.exit(bool(figures["wrong"]))
