"""Start Redis and three members, use a grain from a client, and kill the member that hosts it."""

import argparse
import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import uvloop
from counter_grain import CounterClient, get_counter
from counter_pb2 import Click
from member import LOOKUPS, PID_KEY, TOPIC, new_cluster

from dbgrains import BatchingProducerConfig, Cluster
from dbgrains.testing import EmbeddedRedis

MEMBERS = 3
CLICKS = 100
TIMEOUT_S = 60


async def main(lookup: str, transport: str) -> None:
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        client = new_cluster(redis.url, lookup, transport)
        print(f"Starting {MEMBERS} members with {type(client.lookup).__name__} and the {transport} transport")
        with member_processes(redis.url, lookup, transport) as processes:
            await client.start_client()
            try:
                await count_through_a_crash(client, processes)
            finally:
                await client.shutdown()


async def count_through_a_crash(client: Cluster, processes: dict[int, subprocess.Popen]) -> None:
    pids = await wait_for_gossip(client, MEMBERS)
    counter = get_counter(client, "home-page", timeout=TIMEOUT_S)
    print(f"Count after one call: {(await counter.increment()).value}")
    await publish_clicks(client, counter)
    owner = await show_record(counter)

    print(f"\nkill -9 {pids[owner]}\n")
    processes[pids[owner]].kill()
    processes[pids[owner]].wait()

    print(f"Count after the kill: {(await counter.get_current_value()).value}")
    await show_record(counter)
    await wait_for_gossip(client, MEMBERS - 1)
    await publish_clicks(client, counter)


async def wait_for_gossip(client: Cluster, members: int) -> dict[str, int]:
    """Wait until exactly that many members gossip a process ID, and return these by member ID."""
    async with asyncio.timeout(TIMEOUT_S):
        while len(pids := await client.gossip.get_state(int, PID_KEY)) != members:
            await asyncio.sleep(0.1)
    for member_id, pid in sorted(pids.items()):
        print(f"Gossip: member {member_id} is process {pid}")
    return pids


async def publish_clicks(client: Cluster, counter: CounterClient) -> None:
    async with client.batching_producer(TOPIC, BatchingProducerConfig(wait_for="delivered")) as producer:
        await asyncio.gather(*(producer.produce(Click()) for _ in range(CLICKS)))
    print(f"Count after {CLICKS} published clicks: {(await counter.get_current_value()).value}")


async def show_record(counter: CounterClient) -> str:
    """Print the grain's activation record, and return its owner's member ID."""
    record = await counter.get_record()
    print(f"Activation record: owner {record.member_id}, fencing token {record.fencing_token}")
    return record.member_id


@contextmanager
def member_processes(*arguments: str) -> Iterator[dict[int, subprocess.Popen]]:
    """Start the members, yield them by process ID, and shut them down gracefully."""
    command = [sys.executable, Path(__file__).with_name("member.py"), *arguments]
    processes = [subprocess.Popen(command) for _ in range(MEMBERS)]
    try:
        yield {process.pid: process for process in processes}
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lookup", choices=LOOKUPS, default="db", help="the identity lookup (default: db)")
    parser.add_argument("--transport", choices=["native", "grpcio"], default="native", help="(default: native)")
    options = parser.parse_args()
    uvloop.run(main(options.lookup, options.transport))
