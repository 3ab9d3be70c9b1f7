"""find: searches for grains by their declared states, for any process of the cluster.

A member that hosts the kind reads the index: it knows where the states are kept, and which indexes its class has. Other
processes ask one. `state/search/finder` does the work.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec

from dbgrains.config import Action
from dbgrains.errors import ClusterStateError, NotHereError
from dbgrains.interfaces.state_index import FindGrains, FoundGrains, IndexProgress, identity_in
from dbgrains.json_api.host_service import HostService, ask_host
from dbgrains.membership.features import Feature

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.grains.context import GrainBase, StateLoader


class FindTyped(msgspec.Struct, frozen=True):
    """A search with conditions that a person has typed, such as `status=open`. The answer is a FoundGrains."""

    kind: str
    conditions: list[str]
    count: int
    after: bytes = b""
    """The last entry that is known already."""
    descending: bool = False
    counts: bool = False


class AddToIndexes(msgspec.Struct, frozen=True):
    """Tell a member to add all stored grains of a kind to their indexes. It answers at once with an IndexProgress."""

    kind: str
    begins: bool = True
    """False to ask only how far it is."""


def install_search(cluster: CoreCluster, service: HostService) -> None:
    service.handlers[FindGrains] = Action.CALL, partial(find_here, cluster)
    service.handlers[FindTyped] = Action.CALL, partial(find_typed, cluster)
    service.handlers[AddToIndexes] = Action.OPERATE, partial(add_to_indexes, cluster)
    if cluster.remote is not None:
        for cls in (FindGrains, FoundGrains, FindTyped, AddToIndexes, IndexProgress):
            cluster.remote.serializers.register(cls, f"dbgrains.{cls.__name__}")


async def find_entries(
    cluster: CoreCluster, search: FindGrains | FindTyped, timeout_s: float | None = None
) -> FoundGrains:
    """Run a search here if this member hosts the kind, or else on a member that does and understands the search."""
    cluster.system.check_loop()
    if not cluster.is_client and search.kind in cluster.kinds:
        return await (find_typed(cluster, search) if isinstance(search, FindTyped) else find_here(cluster, search))
    feature = Feature.FIND_PAGES if search.descending or search.counts else None
    return await ask_host(cluster, search, FoundGrains, timeout_s or cluster.config.request_timeout_s, feature=feature)


async def find_for_people(cluster: CoreCluster, asked: FindTyped, timeout_s: float) -> tuple[list[str], bytes]:
    """The identities that a person looks for, `count` at most, and the entry to go on after if there are more."""
    asked = msgspec.structs.replace(asked, count=asked.count + 1)
    entries = (await find_entries(cluster, asked, timeout_s)).entries
    shown = entries[: asked.count - 1]
    return [unquote(identity_in(entry)) for entry in shown], shown[-1] if len(entries) > len(shown) else b""


async def find_here(cluster: CoreCluster, search: FindGrains) -> FoundGrains:
    """The answer to a search for grains that this member hosts."""
    cls, states = _class_of(cluster, search.kind)
    return await states.find(cls, cluster, search)


async def find_typed(cluster: CoreCluster, asked: FindTyped) -> FoundGrains:
    cls, states = _class_of(cluster, asked.kind)
    try:
        search = states.typed_search(cls, asked.kind, asked.conditions)
    except (TypeError, ValueError) as error:
        raise ClusterStateError(str(error)) from error
    search = msgspec.structs.replace(search, count=asked.count, descending=asked.descending, counts=asked.counts)
    return await find_here(cluster, search.after(asked.after) if asked.after else search)


async def add_to_indexes(cluster: CoreCluster, asked: AddToIndexes) -> IndexProgress:
    cls, states = _class_of(cluster, asked.kind)
    return states.add_to_indexes(cls, cluster, asked.kind, begins=asked.begins)


def _class_of(cluster: CoreCluster, name: str) -> tuple[type[GrainBase], StateLoader]:
    """The class of a kind that this member hosts, and what knows its states."""
    kind = cluster.kinds.get(name)
    if kind is None:
        raise NotHereError(f"member {cluster.member_id} does not host kind {name!r:.80}")
    cls: type[GrainBase] | None = getattr(kind, "class_with_states", None)
    if cls is None or cls.__dbgrains_states__ is None:
        raise ClusterStateError(f"kind {name!r} declares no states, so nothing is stored of its grains")
    return cls, cls.__dbgrains_states__
