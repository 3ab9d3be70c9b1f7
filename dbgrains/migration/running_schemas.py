"""RunningSchemas: keeps the record's list of the schemas that members run up to date.

The order of starts cannot tell a rollback from the restart of an old member, or a finished deployment from a canary
that has stopped. So each member stores which schemas it has. When it joins or leaves, and when another host does, it
compares those of the live members with the record. Concurrent members write the same, or the next change corrects it.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from dbgrains.concurrency.daemon_threads import in_new_thread
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.phase import Phase
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.core.membership.releases import all_run
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.logs.logger import get_logger
from dbgrains.migration.schemas.record import MEMBER, RENAMED, RUNNING, Record, with_prefix
from dbgrains.migration.schemas.schema import MESSAGES, Schema
from dbgrains.migration.start_check import SEARCH_S, kinds_without_grains
from dbgrains.model.identity import ulid
from dbgrains.model.topology import Member, by_age
lazy from dbgrains.actor.event_stream import Subscription
lazy from dbgrains.core.cluster.node import Node

JOIN_S_MAX: Final = 600
"""The entry of a member that is not in the cluster is deleted at this age. A younger member may still be joining."""

WAIT_S: Final = 2.0
"""How long a join or a shutdown waits for the record."""

RETRY_S: Final = 5.0

ATTEMPTS_MAX: Final = 60

type _Running = dict[str, set[str] | None]
"""By kind, a value for `History.running`."""

log = get_logger(__name__)


class RunningSchemas:
    """For one incarnation of a member."""

    def __init__(self, node: Node, store: SchemaStore, schemas: Mapping[str, Schema]) -> None:
        self._node, self._store = node, store
        self._digests = {kind: schema.digest for kind, schema in schemas.items() if kind != MESSAGES}
        self._name = MEMBER + node.member.id
        self._is_outdated = False
        self._subscription: Subscription[TopologyChanged] | None = None
        """None until the member has joined."""
        self._tasks = TaskSet(log)

    async def open(self) -> None:
        """Store the member's entry, before the others see the member."""
        if self._digests:
            self._node.leaving.push("schemas", self._leave)  # runs after the drain, and before the store closes
            with suppress(DbgrainsError):  # each update stores a missing entry
                await self._store.write({self._name: msgspec.json.encode(self._digests)})

    async def joined(self) -> None:
        if self._digests:
            self._subscription = self._node.system.event_stream.subscribe(TopologyChanged, self._members_changed)
            self._update_soon()
            await self._tasks.idle(WAIT_S)

    async def _leave(self) -> None:
        """The others would notice too, but they may be leaving as well. The last host of a kind stays recorded."""
        if self._subscription is not None:
            self._subscription.unsubscribe()
        try:
            with suppress(TimeoutError, DbgrainsError):
                async with asyncio.timeout(WAIT_S):
                    await self._tasks.idle()
                    await self._store.write({self._name: None})
                    if self._subscription is not None and self._node.phase is Phase.LEAVING:  # not if it was blocked
                        await self._record(await self._store.read())
        finally:
            await self._tasks.close()

    def _members_changed(self, change: TopologyChanged) -> None:
        if any(member.kinds for member in (*change.joined, *change.left)):
            self._update_soon()

    def _update_soon(self) -> None:
        self._is_outdated = True
        if not self._tasks:
            self._tasks.spawn(self._update_until_current(), "dbgrains running schemas")

    async def _update_until_current(self) -> None:
        failures = 0
        while self._is_outdated and failures < ATTEMPTS_MAX:
            self._is_outdated = False
            try:
                await self._update()
            except DbgrainsError:
                self._is_outdated, failures = True, failures + 1
                await asyncio.sleep(RETRY_S)

    async def _update(self) -> None:
        """Delete the entries of crashed members, and record what the live ones run."""
        entries = dict(await self._store.read())
        youngest = ulid(int((self._node.clock.wall() - JOIN_S_MAX) * 1000), 0)
        absent = (member for member in with_prefix(entries, MEMBER) if member not in self._node.members.topology)
        changes: dict[str, bytes | None] = {
            MEMBER + member_id: None for member_id in absent if by_age(member_id) < youngest
        }
        changes.pop(self._name, None)
        if self._name not in entries:
            changes[self._name] = entries[self._name] = msgspec.json.encode(self._digests)
        if changes:
            await self._store.write(changes)
        await self._record(entries)

    async def _record(self, entries: Mapping[str, bytes]) -> None:
        """Decode the record only if it must change."""
        recorded = {kind: set(digests.decode().split()) for kind, digests in with_prefix(entries, RUNNING).items()}
        members = {self._node.member.id: self._node.member} | {
            member.id: member for member in self._node.members.members
        }
        running = _running_schemas(self._digests, members.values(), entries)
        if not (changed := {kind: digests for kind, digests in running.items() if digests != recorded.get(kind)}):
            return
        record = await in_new_thread(partial(Record, entries), "dbgrains record")
        for kind, digests in changed.items():
            record.histories[kind].observe(digests)
        await record.save(self._store)
        await self._retire_empty_schemas([kind for kind in changed if record.histories[kind].stopped_as_empty])

    async def _retire_empty_schemas(self, kinds: list[str]) -> None:
        """Code that has stopped before the first grain was stored has no values. That saves later starts a search."""
        if empty_kinds := await kinds_without_grains(self._store, kinds, SEARCH_S):
            record = await Record.read(self._store)  # that code may have started again
            for kind in empty_kinds:
                for entry in record.histories[kind].stopped_as_empty:
                    entry.retired |= entry.state_subjects
            await record.save(self._store)


def _running_schemas(kinds: Iterable[str], members: Iterable[Member], entries: Mapping[str, bytes]) -> _Running:
    """What the `members` run for each of these `kinds` that has a host. A member without an entry has left."""
    members = list(members)
    stored = with_prefix(entries, MEMBER)
    programs = [
        msgspec.json.decode(stored[member.id], type=dict[str, str]) for member in members if member.id in stored
    ]

    def of_kind(kind: str) -> set[str] | None:
        if not all_run((member for member in members if kind in member.kinds), (0, 12)):
            return None
        return {digests[kind] for digests in programs if kind in digests}

    running = {kind: digests for kind in kinds if (digests := of_kind(kind)) != set()}
    for old, new in with_prefix(entries, RENAMED).items():
        if of_kind(old) != set() and of_kind(new.decode()) == set():  # a canary with a renamed class has stopped
            running[new.decode()] = set()
    return running
