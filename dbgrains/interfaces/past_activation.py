"""PastActivation: deletes a grain without activating it, as a late write of the activation that has last written it.

A store with `_forgets_inactive_grains` accepts it in `write`, together with `Write.forgets`. It rejects the deletion if
the version differs, or if a newer activation may be using the grain. An identity storage gets '' as the member.

A store without activation records cannot tell whether the activation has really ended. The caller must ensure that.
"""

from dataclasses import dataclass

from dbgrains.actor.system import ActorSystem
from dbgrains.model.identity import ClusterIdentity


@dataclass(frozen=True, slots=True)
class PastActivation:
    """A `FencedContext` without a member or a lease."""

    cluster_identity: ClusterIdentity
    token: int
    system: ActorSystem
    fence: None = None
