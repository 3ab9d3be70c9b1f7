"""How a leaving member appears in an ordered view: it hosts nothing, and a label lists the kinds that it has hosted.

Its identities then belong to the members that stay. If all hosts of a kind leave together, they remain its owners, so
that their last turns and `on_stopping` hooks can still activate the grains that they call.
"""

import json
from dataclasses import replace
from typing import Final

from dbgrains.model.topology import Member, Topology

WITHDRAWN_LABEL: Final = "dbgrains:withdrawn"
"""A JSON list of the kinds that a leaving member has hosted."""


def withdrawn(member: Member) -> Member:
    """Return the description that `member` publishes while it leaves."""
    labels = {**member.labels, WITHDRAWN_LABEL: json.dumps(sorted(member.kinds))}
    return replace(member, kinds=frozenset(), labels=labels)


def owners_of_kind(topology: Topology, kind: str) -> tuple[Member, ...]:
    """The members that share the identities of `kind`: its hosts, or its leaving hosts if there are no others."""
    if hosts := topology.hosting(kind):
        return hosts
    return tuple(member for member in topology.members if kind in json.loads(member.labels.get(WITHDRAWN_LABEL, "[]")))
