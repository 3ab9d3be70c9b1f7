"""Stop a service under load, and count the acknowledged `save_later` changes that are lost: make stops

The service is in turn a member, two workers and a web server with two workers. In every fourth stop, one grain has more
queued work than fits into Docker's grace period.
"""

import argparse
import asyncio
import logging
import sys
import time
from collections import Counter
from contextlib import closing, suppress

from dbgrains import Cluster, DbgrainsError
from dbgrains.testing import EmbeddedRedis
from tests.long.compose.hosts import Container, UvService, build_image
from tests.long.compose.service import Page
from tests.support.waiting import until

HOSTS = {"docker": Container, "uv": UvService}
SERVICES = [
    ("member", 1, "dbgrains run service:new_cluster"),
    ("workers", 2, "dbgrains run service:new_cluster --workers 2"),
    ("web server", 2, "uvicorn service:app --port 0 --workers 2"),
]
PAGES = 50


async def visit(client, identity, work_s, acknowledged):
    while True:
        with suppress(DbgrainsError):
            await client.grain(Page, identity, timeout=60).record(work_s)
            acknowledged[identity] += 1
        await asyncio.sleep(0.2)


async def stop_once(host, number, url):
    """Return True if nothing was lost."""
    label, members, command = SERVICES[number % len(SERVICES)]
    name, has_backlog = f"{host}-{number}", number % 4 == 0
    visitors = [(str(page), 0.0) for page in range(PAGES)] + [("busy", 0.3)] * 5
    acknowledged = Counter()
    with closing(HOSTS[host](command.split(), {"CLUSTER": name, "DBGRAINS_REDIS": url})) as service:
        async with Cluster(name, redis=url, client=True) as client, asyncio.TaskGroup() as tasks:
            await until(lambda: len(client.members) == members, 90)
            load = [tasks.create_task(visit(client, *visitor, acknowledged)) for visitor in visitors]
            await until(lambda: len(acknowledged) > PAGES and acknowledged["busy"] >= 3, 60)
            for _ in range(60 if has_backlog else 0):
                await client.grain(Page, "busy").render()
            began_at = time.monotonic()
            code = await asyncio.to_thread(service.stop)
            took_s = time.monotonic() - began_at
            for task in load:
                task.cancel()
        output = service.output()

    async with Cluster(name, kinds=[Page], redis=url) as reader:
        stored = Counter({page: await reader.grain(Page, page, timeout=60).count() for page in acknowledged})
    lost = acknowledged - stored
    print(
        f"{name}, {label}{' with backlog' if has_backlog else ''}: exit code {code} after {took_s:.1f} s, "
        f"lost {lost.total()} of {acknowledged.total()}",
        flush=True,
    )
    if lost:
        print(dict(lost), output, sep="\n")
    return not lost


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", nargs="+", choices=HOSTS, default=list(HOSTS))
    parser.add_argument("--stops", type=int, default=20)
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    if "docker" in options.hosts:
        build_image()
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        kept = [await stop_once(host, number, redis.url) for host in options.hosts for number in range(options.stops)]
    print(f"{sum(kept)} of {len(kept)} stops lost nothing")
    return 0 if all(kept) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
