"""RunStore: reads and writes one run.

Every change is one fenced write: new entries, the record, and the run's job. While steps run, that job is on standby,
so that a queue resumes the run after a crash. Otherwise it is due at the next timer, or at the run's expiry.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import replace

from dbgrains.api.grain import Grain
from dbgrains.core.activation.short_outage import without_waiting
from dbgrains.core.cluster.timeline import Epochs
from dbgrains.core.grains.context import GrainBase
from dbgrains.errors import StateFencedError, StorageCorruptError, StorageUnavailableError
from dbgrains.errors.full_database import is_database_full
from dbgrains.interfaces.state_index import lacks
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, StoredValues
from dbgrains.jobs.queue.calls import RUN_JOB
from dbgrains.jobs.queue.rules import STANDBY, Expiry, Plan, StoredCall
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.identity import LIMIT_KIND, key_form
from dbgrains.serialization.stored import decode_stored
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.writer_state import Ended
from dbgrains.state.declaration import indexes_of
from dbgrains.state.loader import DeclaredStateLoader
from dbgrains.state.map import SavedMap, StateMap
from dbgrains.state.session import SESSION, StateSession
from dbgrains.state.value import State
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import (
    BATCH_BYTES_MAX,
    BATCH_ENTRIES_MAX,
    AnyInput,
    ChildEnded,
    Ending,
    Entry,
    Record,
    Retained,
    Ticket,
    Watcher,
)
from dbgrains.workflows.runs.expiry import LEAVE_EARLY_US, expiry_of
from dbgrains.workflows.runs.state_index import StateWithCause, encode_state, indexed_state

WRITE_BACKOFF_S: Final = 0.25

STANDBY_US: Final = 2 * SECOND_US
"""The delay of the job of a running run. A run that ends or waits sooner replaces it, and so costs no queue work."""

_ENTRY: Final = msgspec.msgpack.Decoder(Entry)


class StoredRun(Grain, transactional=False):
    """The stored form of a run. An activation does not have these attributes: it uses them through `_store`."""

    _store: RunStore

    record = State(Record, default=Record())
    journal = StateMap(int, bytes)
    input_keys = StateMap(str, bool)
    """Deduplicates signals, cancellations and the endings of children."""
    odd_input_keys = StateMap(str, bool)
    """Takes the place of `input_keys` in every other `KeyGeneration`."""
    retained = StateMap(str, Retained)
    """The results of expired runs with this key, by their seeds."""
    run_state = StateWithCause(str, default="", index=True)
    run_owner = StateWithCause(str, default="", index=True)
    """The `owner_prefix`, followed by the state."""


class _RunLoader(DeclaredStateLoader):
    """Gives an activation its `RunStore`, instead of an object for each declared state."""

    async def _load(self, grain: GrainBase, session: StateSession) -> None:
        assert isinstance(grain, StoredRun)
        stored = await session.open()
        if stored.version and lacks(stored.index_versions, (indexes := indexes_of(StoredRun)).all_versions):
            cluster = grain.context.system.cluster
            session.index = indexes.of(lambda state: state._stored_value(stored, cluster, has_single_state=False))
        grain._store = RunStore(session, stored)
        setattr(grain, SESSION, session)
        await session.prune()


StoredRun.__dbgrains_participants__ = (_RunLoader(),)

_RECORD: Final = StoredRun.record.name
_STATE: Final = StoredRun.run_state.name
_OWNER: Final = StoredRun.run_owner.name
_CLEARED_MAPS: Final = {
    declared.name: MapWrite(clears=True)
    for declared in (StoredRun.journal, StoredRun.input_keys, StoredRun.odd_input_keys, StoredRun.retained)
}


def owner_prefix(identity: str) -> str:
    """A hash, because an identity may be longer than an indexed value."""
    return sha256(identity.encode()).hexdigest()[:24]


@dataclass(slots=True)
class Change:
    """One write, while it is put together."""

    record: Record
    entries: dict[int, bytes] = field(default_factory=dict)
    input_key: str | None = None
    replaces_journal: bool = False
    rewrites_job: bool = False
    """True to write the job even if its due time is unchanged. That also resets its queue's count of attempts."""
    has_steps_at_stake: bool = False
    """True if steps would run again without this write."""
    abandoned_watches: Sequence[tuple[str, str]] = ()
    """The id of each run that this one no longer awaits, and the token of its watcher there."""

    def new_entry(self, received: AnyInput, now_us: int) -> Entry:
        """An entry whose time is not before that of earlier ones, even if the clock has been set back."""
        return Entry(max(now_us, self.record.updated_us), received)

    def append(self, entry: Entry) -> None:
        record = self.record
        payload = self.entries[record.entries] = msgspec.msgpack.encode(entry)
        size = record.journal_bytes + len(payload)
        self.record = replace(record, entries=record.entries + 1, journal_bytes=size, updated_us=entry.at_us)

    def rewrite(self, number: int, old: Entry, new: Entry) -> None:
        payload = self.entries[number] = msgspec.msgpack.encode(new)
        growth = len(payload) - len(msgspec.msgpack.encode(old))
        self.record = replace(self.record, journal_bytes=self.record.journal_bytes + growth)


class RunStore:
    """Reads and writes one workflow run: its record, its journal, and its jobs. Jobs are stored calls, which wake the
    run itself, notify the runs that await it (its *watchers*), or queue its *tickets* for `workflow.limit`.

    It passes its changes straight to the fenced writer. A run needs no transaction and no rollback, because its record
    is immutable, `Driver.locked` serializes its writes, and a write that fails ends its activation.
    """

    def __init__(self, session: StateSession, loaded: StoredValues) -> None:
        self.session, self._loaded = session, loaded
        context = session.context
        self.name = RunName(context.kind, context.identity)
        self.key_form = self.name.key_form
        self.reminders = REMINDERS.for_system(context.system)
        self.epochs = Epochs(self.reminders.store)
        self._values: dict[str, bytes | None] = dict(loaded.values)
        """The encoded values as last committed."""
        payload = loaded.values.get(_RECORD)
        self._may_have_unknown_fields = payload is not None
        self.record: Record = Record() if payload is None else StoredRun.record._codec.decode(payload, context)
        """The record as last committed."""
        self.has_written_job = False
        """True if this activation has replaced the run's job since `RunGrain.advance` last checked."""
        self.deactivate_at_us: int | None = None
        """The time from which this activation must serve no request, because its write lets a queue delete the run."""
        self._advance = StoredCall(self.key_form, "advance")
        self._activate_queue = partial(self.reminders.waker.wake_if_inactive, self.key_form)

    @property
    def now_us(self) -> int:
        return self.reminders.store.now_us

    async def check_stored(self) -> None:
        """Confirm that the database still has the run. A failover may have undone its writes."""
        await self.session.check_stored(_RECORD)

    async def has_input(self, key: str) -> bool:
        generation = self.record.keys.number
        if await (await self._open(_keys_of(generation))).get(key, False):
            return True
        return generation > 0 and await (await self._open(_keys_of(generation - 1))).get(key, False)

    async def batch(self, first: int) -> list[Entry]:
        """The next entries from number `first` on. Empty at the end of the journal, or if that entry is missing."""
        found, size = list[Entry](), 0
        journal = await self._open(StoredRun.journal)
        async for number, payload in journal.items(first, first + BATCH_ENTRIES_MAX):
            if number != first + len(found):
                break  # callers number the entries by position, so they would take this one for the missing one
            found.append(decode_entry(payload, self.name.id, number))
            if (size := size + len(payload)) >= BATCH_BYTES_MAX:
                break
        return found

    async def batches(self) -> AsyncGenerator[dict[int, Entry]]:
        """The whole journal, by entry number."""
        first = 0
        while first < self.record.entries:
            if not (batch := await self.batch(first)):
                raise StorageCorruptError(f"the journal of run {self.name.id} lacks entry {first}")
            yield dict(enumerate(batch, first))
            first += len(batch)

    async def write(self, change: Change, epoch: int | None = None) -> None:
        """Commit a change atomically, together with the jobs (stored calls) that it causes.

        The write fails if the database has had a failover since `epoch`: see `_write_with_retries`.
        """
        record, previous = change.record, self.record
        jobs: dict[str, ReminderWrite] = {}
        on_stored: Callable[[], None] = self._activate_queue
        if record.ending is not None and record.watchers:  # send the outcome to the runs that await this one
            jobs |= self._notifications(record.ending, record.watchers)
            record = replace(record, watchers=(), has_notified=True)
        if change.abandoned_watches:
            jobs |= self._jobs_to_unwatch(change.abandoned_watches)
        if record.tickets != previous.tickets and (limit_jobs := self._jobs_for_limits(record.tickets)):
            jobs |= limit_jobs
            on_stored = self._wake_queue  # a slot of a `workflow.limit` must not wait for the job queue's next poll

        # The run's own job wakes it, or deletes it some time after its end.
        expiry = None  # set if the job queue may delete the run without calling this activation
        if change.rewrites_job or record.due_us != previous.due_us:
            if record.ending is not None:
                expiry = self._expiry_of(record)
            jobs[RUN_JOB] = self._job_of(record, expiry)

        changes = self._changes_of(record, self._map_writes(change), jobs, on_stored)
        await self._write_with_retries(changes, epoch, has_steps_at_stake=change.has_steps_at_stake)
        self._note_committed(record, changes)
        self.has_written_job |= RUN_JOB in jobs
        # This activation must be gone before the queue deletes its data.
        self.deactivate_at_us = None if expiry is None else expiry.at_us - LEAVE_EARLY_US

    async def hand_over(self, record: Record) -> None:
        """Store `record`, and make the job due now, because this activation will start no further step."""
        changes = self._changes_of(record, {}, {RUN_JOB: _job(self._advance, self.now_us)}, self._activate_queue)
        await self.session.write(changes)
        self._note_committed(record, changes)

    async def delete(self) -> None:
        await self.session.write(Changes(maps=_CLEARED_MAPS, reminders={RUN_JOB: ReminderWrite()}, forgets=True))
        self.session.enter(Ended(StateFencedError(f"Cannot save run {self.name.id}: it was deleted")))
        self.record = Record()
        self.session.context.deactivate()

    async def retained(self) -> dict[str, Retained]:
        return {seed: result async for seed, result in (await self._open(StoredRun.retained)).items()}

    async def delete_except(self, retained: dict[str, Retained], *, check_us: int) -> None:
        """Like `delete`, but store these results, and make the job due at `check_us`."""
        record, job = Record(timer_us=check_us), _job(self._advance, check_us, is_expiry=True)
        maps = _CLEARED_MAPS | {StoredRun.retained.name: _put(StoredRun.retained, retained, clears=True)}
        changes = self._changes_of(record, maps, {RUN_JOB: job}, self._activate_queue)
        await self.session.write(changes)
        self._note_committed(record, changes)
        self.session.context.deactivate()

    async def notify(self, watcher: Watcher, ending: Ending) -> None:
        await self._store_jobs(self._notifications(ending, (watcher,)))

    async def _write_with_retries(self, changes: Changes, epoch: int | None, *, has_steps_at_stake: bool) -> None:
        """Write, and retry during an outage while the lease lasts, so that no finished step is repeated.

        An *epoch* is the time between two database failovers. `epoch` is the one in which the steps that this write
        records have called other grains. A failover may undo those calls, and the journal must not then record them as
        done. So the write fails once `epoch` has ended. The next activation resends the calls, and their idempotency
        keys prevent duplicates.

        `has_steps_at_stake` is True if steps would run again without this write.
        """
        with self.epochs.pinned(epoch):  # raises if it has ended. Some stores also check that with each write
            while changes.size:  # an empty write is skipped
                try:
                    with without_waiting(self.session.context):  # a resend would skip the check of the epoch below
                        await self.session.write(changes)
                    break
                except StorageUnavailableError as error:
                    # A retrying run occupies a slot of its job queue. On a full database, such runs would leave none
                    # for the jobs that free space by deleting expired runs.
                    if is_database_full(error) and not has_steps_at_stake:
                        raise
                    await asyncio.sleep(WRITE_BACKOFF_S)
                    self.epochs.note_outage()  # ends the epoch if the store cannot tell an outage from a failover
                    if self.epochs.has_ended(epoch):
                        raise

    def _wake_queue(self) -> None:
        self.reminders.waker.wake_now(self.key_form)

    def _jobs_to_unwatch(self, watches: Sequence[tuple[str, str]]) -> dict[str, ReminderWrite]:
        """The jobs that notify other runs that this one no longer awaits them."""
        return {
            self.reminders.new_number(): self._call_run(run_id, "unwatch", Watcher(self.name.id, token))
            for run_id, token in watches
        }

    def _jobs_for_limits(self, tickets: Sequence[Ticket]) -> dict[str, ReminderWrite]:
        """The jobs that request and release slots of `workflow.limit`, as `tickets` replace the stored ones."""
        calls = _calls_to_limits(self.name.id, self.record.tickets, tickets)
        return {self.reminders.new_number(): _job(call, self.now_us) for call in calls}

    async def _store_jobs(self, jobs: dict[str, ReminderWrite]) -> None:
        await self.session.write(Changes(reminders=jobs, saved=self._activate_queue))

    async def _open[K, V](self, entries: StateMap[K, V]) -> SavedMap[K, V]:
        """A map to read from. Most runs never need one."""
        return await entries._bind(self.session, self._loaded, has_single_state=False)

    def _expiry_of(self, record: Record) -> Expiry | None:
        """The permission for the job queue to delete an ended run without activating it, or None if that is unsafe.

        The map `retained` may have results of earlier runs with this key, which other runs still read.
        """
        loaded = self._loaded
        # A store may omit the names of its maps. Then only a run that was not stored before certainly has no results.
        may_have_retained = StoredRun.retained.name in loaded.maps if loaded.maps else loaded.version > 0
        return None if may_have_retained else expiry_of(record, self.session, self.now_us)

    def _job_of(self, record: Record, expiry: Expiry | None) -> ReminderWrite:
        """The run's own job. While steps run, it is on standby, to resume the run if this member crashes."""
        if record.state == "running":
            return _job(self._advance, self.now_us + STANDBY_US, STANDBY)
        if (due_us := record.due_us) is None:
            return ReminderWrite()  # deletes the job
        return _job(self._advance, max(due_us, self.now_us), is_expiry=record.ending is not None, expiry=expiry)

    def _map_writes(self, change: Change) -> dict[str, MapWrite]:
        """Return the writes of the new journal entries, and of the key that deduplicates the new input.

        The keys of an endless run must be pruned, so they alternate between two maps, and duplicates are looked up in
        both. A restart may begin a new *generation*, which clears the older map and fills it from then on.
        """
        maps: dict[str, MapWrite] = {}
        if change.entries or change.replaces_journal:
            entries = dict(
                zip(map(StoredRun.journal._key_codec.encode, change.entries), change.entries.values(), strict=True)
            )
            maps[StoredRun.journal.name] = MapWrite(entries, clears=change.replaces_journal)
        generation, next_generation = self.record.keys.number, change.record.keys.number
        if change.input_key is not None:
            maps[_keys_of(generation).name] = _put(_keys_of(generation), {change.input_key: True})
        if next_generation != generation:
            maps[_keys_of(next_generation).name] = MapWrite(clears=True)
        return maps

    def _changes_of(
        self, record: Record, maps: dict[str, MapWrite], jobs: dict[str, ReminderWrite], on_stored: Callable[[], None]
    ) -> Changes:
        """One write of `maps` and `jobs`, and of the record and its index entries if they have changed."""
        values = {} if record == self.record else {_RECORD: self._encode_record(record)}
        index: dict[str, bytes | None] = {}
        state = indexed_state(record.state, record.cause) if record.exists else ""  # no search matches ""
        if (payload := msgspec.msgpack.encode(state)) != self._values.get(_STATE):
            owner = state and owner_prefix(self.name.owner_identity) + state
            values |= {_STATE: payload, _OWNER: msgspec.msgpack.encode(owner)}
            index[_STATE] = encode_state(state, record.listed_us) if state else b""
            index[_OWNER] = StoredRun.run_owner._index.codec.encode_part(owner)
        return Changes(values=values, maps=maps, reminders=jobs, index=index, saved=on_stored if jobs else None)

    def _encode_record(self, record: Record) -> bytes:
        """The bytes of `record`, with the fields that a later release has stored."""
        codec, context = StoredRun.record._codec, self.session.context
        payload = codec.encode(record, context)
        if not (self._may_have_unknown_fields and (stored := self._values[_RECORD])):
            return payload
        complete = codec.with_unknown_fields(payload, stored, context)
        self._may_have_unknown_fields = complete is not None
        return complete or payload

    def _note_committed(self, record: Record, changes: Changes) -> None:
        self.record = record
        self._values |= changes.values

    def _notifications(self, ending: Ending, watchers: tuple[Watcher, ...]) -> dict[str, ReminderWrite]:
        """The jobs that pass an ending to its watchers."""
        jobs = {}
        for watcher in watchers:
            ended = ChildEnded(self.name.id, watcher.token, ending.state, ending.error, payload=ending.payload)
            jobs[self.reminders.new_number()] = self._call_run(watcher.run_id, "child_ended", ended)
        return jobs

    def _call_run(self, run_id: str, method: str, argument: object) -> ReminderWrite:
        """A job that calls another run now."""
        call = StoredCall(RunName.parse(run_id).key_form, method, msgspec.msgpack.encode((argument,)))
        return _job(call, self.now_us)


def _keys_of(generation: int) -> StateMap[str, bool]:
    return StoredRun.odd_input_keys if generation % 2 else StoredRun.input_keys


def _put[K, V](target: StateMap[K, V], entries: Mapping[K, V], *, clears: bool = False) -> MapWrite:
    encoded = {target._key_codec.encode(key): target._codec.encode(value) for key, value in entries.items()}
    return MapWrite(encoded, clears=clears)


def decode_entry(payload: bytes, run_id: str, number: int) -> Entry:
    return decode_stored(_ENTRY, payload, f"entry {number} in the journal of run {run_id}")


def _job(
    call: StoredCall, due_us: int, progress: str = "{}", *, is_expiry: bool = False, expiry: Expiry | None = None
) -> ReminderWrite:
    plan = Plan(f"{call.grain}.{call.method}", call=call, is_expiry=is_expiry, expiry=expiry)
    return ReminderWrite(due_us, due_us, plan.as_text(), progress)


def _calls_to_limits(run_id: str, old: Sequence[Ticket], new: Sequence[Ticket]) -> Iterator[StoredCall]:
    """A release for each ticket that is gone, and a request for each new one."""
    old_keys, new_keys = {ticket.key for ticket in old}, {ticket.key for ticket in new}
    for ticket in old:
        is_released = ticket.is_granted and not ticket.concurrency  # by `RunGrain.grant`, because it needs no slot
        if ticket.key not in new_keys and not is_released:
            yield _call_limit(ticket.limit, "release", ticket)
    for ticket in new:
        if ticket.key not in old_keys:
            yield _call_limit(ticket.limit, "request", run_id, ticket)


def _call_limit(limit: str, method: str, *arguments: object) -> StoredCall:
    return StoredCall(key_form(LIMIT_KIND, limit), method, msgspec.msgpack.encode(arguments))
