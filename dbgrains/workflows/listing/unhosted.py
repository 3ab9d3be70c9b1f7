"""Finds the runs of workflows that no member hosts, as after a rename.

A store sorts the index entries of all kinds together. So the host of any workflow, `via`, can read those of another.
"""

from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from dbgrains.workflows.listing.search import Counts, count_runs, query_for, workflow_names
lazy from dbgrains.core.cluster.cluster import CoreCluster

UNHOSTED: Final = "no member hosts its workflow. If that was renamed or removed, restore it until its runs have ended"


async def unhosted_workflows(cluster: CoreCluster, via: str) -> dict[str, Counts]:
    """The number of unfinished runs of each workflow that has some, but no host."""
    hosted, found = workflow_names(cluster), dict[str, Counts]()
    for kind in await _indexed_kinds(cluster, via):
        if "." in kind and kind not in hosted:
            counts = await count_runs(cluster, kind, ("running", "waiting", "paused", "blocked"), via=via)
            if total := sum(counts.values()):
                found[kind] = {"unhosted": total}
    return found


async def _indexed_kinds(cluster: CoreCluster, via: str) -> list[str]:
    """A skip scan, which reads one entry of each kind."""
    query, kinds = replace(query_for(via, ""), first=b"", until=b"\xff", count=1), []
    while entries := (await cluster._find_entries(query)).entries:
        kind = entries[0].partition(b"/")[0]
        kinds.append(unquote(kind))
        query = replace(query, first=kind + b"0")  # 0 follows / in ASCII
    return kinds
