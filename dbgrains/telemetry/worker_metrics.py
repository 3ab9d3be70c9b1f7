"""One page of metrics for all workers of a web server.

The workers of `uvicorn --workers` share one port, and each request reaches any of them. If each told only its own
counters, Prometheus would read now these and now those, and take each smaller number for a new beginning. So the worker
that is asked asks the others, as members of its cluster, and answers for all.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from dbgrains.api.cluster import Cluster
from dbgrains.cluster.lifecycle import ClusterState
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.member.messages import MetricsReport, ReportMetrics
from dbgrains.management.member.operator import FURTHER_ANSWERS
from dbgrains.telemetry.prometheus import page

ANSWER_S: Final = 2.0
"""Time that the other workers get; Prometheus itself waits for 10 s."""

DESCRIPTORS_MAX: Final = 1000
"""File descriptors that are looked at. A server opens its port early, and the system gives the lowest free number."""


async def page_of_workers(cluster: Cluster, port: int | None) -> bytes:
    """The metrics of all members on this machine that serve `port`, sorted by member.

    A comment at the end names members that have not answered: they are too slow, or of a version that can't tell.
    """
    own = page(cluster)
    if port is None or cluster.is_client or cluster.state is not ClusterState.RUNNING:
        return own
    address = cluster.member.address
    others = [one for one in cluster.members if _host(one.address) == _host(address) and one.address != address]
    pages, silent = {address: own}, []
    for member, answer in await Inspector(cluster, ANSWER_S).ask_all(others, ReportMetrics(port), MetricsReport):
        if isinstance(answer, MetricsReport):
            pages[member.address] = answer.page.encode()
        else:
            silent.append(f"# {member.address} is not in here: {' '.join(str(answer).split())}\n")
    return _joined(found for _, found in sorted(pages.items())) + "".join(silent).encode()


def _report(asked: ReportMetrics, cluster: Cluster) -> MetricsReport:
    return MetricsReport(page(cluster).decode() if _serves(asked.port) else "")


FURTHER_ANSWERS[ReportMetrics] = _report


def _host(address: str) -> str:
    return address.rpartition(":")[0]


def _serves(port: int) -> bool:
    """True if this process has a socket with this port of its own: it listens there, or its parent has opened it."""
    for descriptor in range(DESCRIPTORS_MAX):
        with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as found:
            if found.getsockname()[1:2] == (port,):
                return True
    return False


def _joined(pages: Iterable[bytes]) -> bytes:
    """Put the samples of each metric together, as the format demands."""
    samples: dict[bytes, list[bytes]] = {}
    for text in pages:
        for family in re.split(rb"^(?=# HELP )", text, flags=re.MULTILINE)[1:]:
            about, kind, values = family.split(b"\n", 2)
            samples.setdefault(b"%b\n%b\n" % (about, kind), []).append(values)
    return b"".join(about + b"".join(values) for about, values in samples.items())
