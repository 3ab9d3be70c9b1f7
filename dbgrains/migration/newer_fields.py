"""NewerFields: fails a save that would erase a field which only newer code declares.

A stored field that a class lacks was either removed on purpose, or added by a later deployment. The record shows which.
Another member adds its schemas before it joins, so each join is a reason to read the record again.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial

from dbgrains.concurrency.daemon_threads import in_new_thread
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.internals import internals
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.errors import DbgrainsError, StorageUnavailableError
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.logs.logger import get_logger
from dbgrains.migration.schemas.edits import StateRemoved, edits_of
from dbgrains.migration.schemas.history import Recorded
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record, without_members
from dbgrains.migration.schemas.schema import Role, Schema
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import by_age
from dbgrains.model.type_edits import FieldRemoved
from dbgrains.model.types import Default
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.state.encoding.dropped_fields import Dropped
lazy from dbgrains.actor.event_stream import Subscription
lazy from dbgrains.core.cluster.cluster import CoreCluster

type _Fields = dict[str, list[Default | None]]
"""By stored key, the default that a field has in each recorded schema."""

log = get_logger(__name__)


class NewerFields:
    """Implements `FieldGuard` for one member."""

    def __init__(self, cluster: CoreCluster, store: SchemaStore, review: ProgramReview) -> None:
        """Compares schemas, so a member creates it in another thread."""
        self._cluster, self._store = cluster, store
        self._schemas = {kind: schema for kind, schema in review.schemas.items() if schema.states}
        self._removed = {kind: _removed_keys(review.record, schema) for kind, schema in self._schemas.items()}
        self._entries = review.record.entries()
        self._recorded = self._lacking_fields(review.record)
        self._joins = self._joins_read = 0
        self._tasks = TaskSet(log)
        self._subscription: Subscription[TopologyChanged] | None = None

    def start(self) -> None:
        if self._schemas:
            self._subscription = self._cluster.system.event_stream.subscribe(TopologyChanged, self._members_changed)

    async def close(self) -> None:
        if self._subscription is not None:
            self._subscription.unsubscribe()
        await self._tasks.close()

    def check_dropped(self, grain: ClusterIdentity, state: str, fields: Iterable[Dropped]) -> None:
        """Raise StorageUnavailableError if one of these fields belongs to newer code."""
        if grain.kind not in self._schemas:
            return
        self._read_if_outdated()  # an earlier attempt may have failed
        if newer := sorted({key for key, value, _ in fields if self._is_newer(grain.kind, key, value)}):
            self._hand_over(grain)
            error = StorageUnavailableError(
                f"{state}: this save would erase the stored field {', '.join(map(repr, newer))}, which only newer code "
                "declares. It was not stored. During a deployment, retry the call. After a rollback, deploy the field "
                "again, or erase it with `dbgrains migrate --erase-removed`"
            )
            error.is_newer_state = True
            raise error

    def _is_newer(self, kind: str, key: str, value: object) -> bool:
        if key in self._removed[kind]:
            return False
        if (defaults := self._recorded[kind].get(key)) is None:  # it is older than the record, if that is up to date
            return self._joins_read < self._joins
        stored = DIGESTED.of_value(value)  # newer code loads its default again, so erasing that loses nothing
        return not stored.value or any(default != stored for default in defaults)

    def _hand_over(self, grain: ClusterIdentity) -> None:
        """Move the grain to the member that has started last, as `version_moves` would, so that a retry succeeds."""
        if (node := internals(self._cluster).node) is None:
            return
        newest = max([node.member, *node.topology.hosting(grain.kind)], key=lambda host: by_age(host.id))
        hosted = node.activator.kinds[grain.kind]
        cell = None if hosted.is_activating(grain.identity) else hosted.cell(grain.identity)
        if cell is not None and newest.id != node.member.id:
            node.activator.hand_over(cell, newest, node.config.pid_cache_ttl_s)  # the retry may come minutes later

    # --- the record ---------------------------------------------------------------------------------------

    def _members_changed(self, change: TopologyChanged) -> None:
        if any(
            member.id != self._cluster.system.id and member.kinds & self._schemas.keys() for member in change.joined
        ):
            self._joins += 1
            self._read_if_outdated()

    def _read_if_outdated(self) -> None:
        if self._joins_read < self._joins and not self._tasks:
            self._tasks.spawn(self._read(), "dbgrains newer fields")

    async def _read(self) -> None:
        with suppress(DbgrainsError):
            while self._joins_read < (joins := self._joins):
                if (entries := without_members(await self._store.read())) != self._entries:
                    self._recorded = await in_new_thread(partial(self._fields_in, entries), "dbgrains record")
                self._entries, self._joins_read = entries, joins

    def _fields_in(self, entries: Mapping[str, bytes]) -> dict[str, _Fields]:
        return self._lacking_fields(Record(entries))

    def _lacking_fields(self, record: Record) -> dict[str, _Fields]:
        return {kind: _fields_lacking(own, record.histories[kind].others(own)) for kind, own in self._schemas.items()}


def _removed_keys(record: Record, own: Schema) -> set[str]:
    """The keys of the fields that earlier deployments had, unless a deployment after this one has them too."""
    history = record.histories[own.kind]
    entry = history.find(own)
    assert entry is not None  # the member's review has added it
    earlier = _fields_lacking(own, (earlier for earlier in history.before(entry) if not earlier.is_rolled_back))
    return earlier.keys() - _fields_lacking(own, history.after(entry)).keys()


def _fields_lacking(own: Schema, entries: Iterable[Recorded]) -> _Fields:
    """The fields inside the states of these deployments that the schema `own` lacks."""
    fields: _Fields = defaultdict(list)
    for entry in entries:
        for subject, edits in edits_of(entry.schema, own).items():
            for edit in edits if subject.role is Role.STATE else ():
                if isinstance(edit, FieldRemoved) and not isinstance(edit, StateRemoved):
                    fields[edit.field.key].append(edit.field.default)
    return fields
