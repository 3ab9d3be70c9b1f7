"""The slot in which a cluster holds its reminders."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dbgrains.cluster.extensions import Slot

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.reminders.extension import Reminders

REMINDERS: Final[Slot[Reminders]] = Slot("reminders", "add them on each member: Cluster(extensions=[Reminders()])")


def install_reminders(cluster: CoreCluster, reminders: Reminders) -> None:
    REMINDERS.fill(cluster, reminders)
    cluster._hooks.on_open.append(reminders.open)
