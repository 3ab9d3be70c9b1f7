"""Imports, while a member starts, the lazy modules that its grains or its peers may need later.

An import blocks the event loop, so it must not happen in a call. These modules are lazy because clients and commands
never run them.
"""

from importlib import import_module
from typing import Final

lazy from dbgrains.core.cluster.cluster import CoreCluster

_FOR_GRAINS: Final = ("cronsim", "dbgrains.state.deletion.forgetting")

_FOR_PEERS: Final = (
    # members and clients with other code
    "dbgrains.extensions.versioning.protobuf_fields",
    "dbgrains.model.call_compatibility",
    "dbgrains.model.new_fields",
    # gateways and operators
    "dbgrains.json_api.method",
    "dbgrains.repair.json_state.states",
    "dbgrains.repair.repair",
    "dbgrains.state.access.locked",
)


async def preload(cluster: CoreCluster) -> None:
    if not cluster.is_client:
        for name in _FOR_GRAINS if cluster.remote is None else _FOR_GRAINS + _FOR_PEERS:
            import_module(name)
