"""A stand-in for the activation that opens a state store."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from dbgrains.actor.fence import Fence
from dbgrains.model.identity import ClusterIdentity

IDENTITY = ClusterIdentity("counter", "a/b")


@dataclass
class Activation:
    """As much of a grain's context as a store needs."""

    token: int
    member: str = "m"
    cluster_identity: ClusterIdentity = IDENTITY
    fence: Fence | None = None
    system: Any = field(init=False)

    def __post_init__(self) -> None:
        self.system = SimpleNamespace(id=self.member, cluster=SimpleNamespace(lookup=None))
