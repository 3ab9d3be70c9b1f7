"""Merge the metrics of all workers of a web server into one page.

The workers of `uvicorn --workers` share a port, so each scrape reaches an arbitrary worker. If each reported only its
own counters, Prometheus would mistake the jumps for counter resets. The scraped worker therefore queries the others
through the cluster, and responds for all of them.
"""

import re
from collections.abc import Iterable
from typing import Final, cast
from weakref import WeakKeyDictionary

from dbgrains.cluster.cluster import Cluster
from dbgrains.core.cluster.cluster import CoreCluster
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.member.messages import MetricsReport, ReportMetrics
from dbgrains.management.member.operator import METRICS_REPORTERS
from dbgrains.process.web_worker import server_id
from dbgrains.telemetry.prometheus import page

RESPONSE_S: Final = 2.0
"""Timeout for the other workers, well below Prometheus's default scrape timeout of 10 s."""

_scraped_ports: Final[WeakKeyDictionary[Cluster, set[int]]] = WeakKeyDictionary()


async def page_of_workers(cluster: Cluster, port: int | None) -> bytes:
    """Return the metrics of all members on this machine that serve `port`, sorted by member.

    Trailing comments list the members that timed out or whose version does not support the query.
    """
    own = page(cluster)
    if port is None or cluster.is_client or cluster.state is not ClusterState.RUNNING:
        return own
    _scraped_ports.setdefault(cluster, set()).add(port)
    query = ReportMetrics(port, server_id())
    address = cluster.member.address
    others = [
        member for member in cluster.members if _host(member.address) == _host(address) and member.address != address
    ]
    pages = {address: own}
    silent = []
    for member, response in await Inspector(cluster, RESPONSE_S).ask_all(others, query, MetricsReport):
        if isinstance(response, MetricsReport):
            pages[member.address] = response.page.encode()
        else:
            silent.append(f"# {member.address} is not in here: {' '.join(str(response).split())}\n")
    return merge_pages(found for _, found in sorted(pages.items())) + "".join(silent).encode()


def _report_metrics(asked_member: CoreCluster, asked: ReportMetrics) -> MetricsReport:
    cluster = cast("Cluster", asked_member)
    return MetricsReport(page(cluster).decode() if _serves(cluster, asked) else "")


METRICS_REPORTERS.append(_report_metrics)


def _host(address: str) -> str:
    return address.rpartition(":")[0]


def _serves(cluster: Cluster, asked: ReportMetrics) -> bool:
    """True if a scrape of the port could also have reached this member.

    ASGI reveals the port only in requests, and Prometheus may keep its connection to one worker forever. Until its own
    first scrape, a worker therefore assumes that it shares the port of the other workers of its server.
    """
    if ports := _scraped_ports.get(cluster):
        return asked.port in ports
    return asked.server_id is not None and asked.server_id == server_id()


def merge_pages(pages: Iterable[bytes]) -> bytes:
    """Merge pages, grouping the samples of each metric as the text format requires."""
    samples: dict[bytes, list[bytes]] = {}
    for text in pages:
        for family in re.split(rb"^(?=# HELP )", text, flags=re.MULTILINE)[1:]:
            help_line, type_line, values = family.split(b"\n", 2)
            samples.setdefault(b"%b\n%b\n" % (help_line, type_line), []).append(values)
    return b"".join(header + b"".join(values) for header, values in samples.items())
