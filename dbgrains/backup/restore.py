"""Imports grains from a file that `export` has written. Start with `import_grains`."""

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

import msgspec

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.export import BATCH_SIZE
from dbgrains.backup.file_format import ExportedGrain, ExportedReminder, read_export
from dbgrains.backup.throttle import throttled
from dbgrains.interfaces.state_store import (
    MapWrite,
    ReminderWrite,
    SaveCode,
    StoredValues,
    Write,
    are_of_keys,
)
from dbgrains.jobs.queue.calls import FORGET, RUN_JOB
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.store import ReminderChange, StoredReminder
from dbgrains.jobs.reminders.schedule import NEVER_US
from dbgrains.model.identity import from_key_form, key_form, shard_of
from dbgrains.state.reader import StateReader
from dbgrains.state.session import IMPORTED, is_partial


@dataclass
class Imported:
    grains: int = 0
    known: int = 0
    """Grains that were already stored exactly as in the file."""
    others: list[str] = field(default_factory=list)
    """Grains that were skipped, because they are active or have other stored data."""


async def import_grains(backend: ExportBackend, path: Path, *, on_progress: Callable[[int], None]) -> Imported:
    """Import a file that `check_export` has accepted."""
    imported = Imported()
    lines = read_export(path)
    while batch := _next_batch(lines):
        names = [key_form(parts[0].kind, parts[0].identity) for parts in batch]
        tokens = await backend.claim(names)  # not throttled, because it may wait for a quarantine
        await throttled(_import_batch(backend, dict(zip(names, batch, strict=True)), tokens, imported))
        on_progress(imported.grains + imported.known)
    return imported


def _next_batch(lines: Iterator[ExportedGrain]) -> list[list[ExportedGrain]]:
    """The next grains of a file. A batch ends after `BATCH_SIZE` grains, or after a grain with several parts."""
    found: list[list[ExportedGrain]] = []
    for line in lines:
        parts = [line]
        while parts[-1].more:
            parts.append(next(lines))
        found.append(parts)
        if len(found) == BATCH_SIZE or len(parts) > 1:
            break
    return found


async def _import_batch(
    backend: ExportBackend, grains: dict[str, list[ExportedGrain]], tokens: Mapping[str, int], imported: Imported
) -> None:
    """Write the claimed grains, and release them."""
    try:
        imports = (_import_grain(backend, name, token, grains[name]) for name, token in tokens.items())
        results = await asyncio.gather(*imports)
    finally:
        await backend.release(tokens)
    imported.grains += results.count(_ImportResult.WRITTEN)
    imported.known += results.count(_ImportResult.ALREADY_IMPORTED)
    imported.others += (name for name, result in zip(tokens, results, strict=True) if result is _ImportResult.CONFLICT)
    imported.others += grains.keys() - tokens.keys()


class _ImportResult(Enum):
    WRITTEN = auto()
    ALREADY_IMPORTED = auto()
    CONFLICT = auto()
    """Other data is stored, or the store rejected a write."""


async def _import_grain(backend: ExportBackend, name: str, token: int, parts: Sequence[ExportedGrain]) -> _ImportResult:
    """Write a grain, unless it has stored data other than that of an interrupted import.

    State also replaces a record that has only idempotency keys, such as that of a grain that was deleted by mistake.
    """
    stored = await backend.states.look(StateReader(from_key_form(name), None, backend.states))
    is_restored = not stored.has_data and not all(are_of_keys(part.values, part.maps) for part in parts)
    if stored.version and not is_partial(stored) and not is_restored:
        return _ImportResult.ALREADY_IMPORTED if stored.write_id == _digest_of(parts) else _ImportResult.CONFLICT
    has_state = stored.version or any(part.values or part.maps for part in parts)
    if not has_state and await backend.reminders.count(name):
        return _ImportResult.CONFLICT  # the grain saves only reminders, and they may be newer than those of the file
    return await _write_parts(backend, name, token, parts, stored)


async def _write_parts(
    backend: ExportBackend, name: str, token: int, parts: Sequence[ExportedGrain], stored: StoredValues
) -> _ImportResult:
    """Write one part at a time. Until the last one, the value `IMPORTED` marks the grain as incomplete.

    `stored` is what an interrupted import has left, and its write ID names the file and the last part. If that was the
    same file, the written parts are skipped, because their calls may have run since. Otherwise they are deleted.
    """
    version = stored.version
    write_id = _digest_of(parts)
    one_database = backend.states.keeps(backend.reminders)
    part_id = write_id if one_database else f"{write_id}-apart"  # restart if the reminder store has changed
    last_id, _, last_part = stored.write_id.rpartition("-")
    parts_written = int(last_part) if last_id == part_id else 0
    values: dict[str, bytes | None] = {}
    maps: dict[str, MapWrite] = {}
    if parts_written:
        await _finish_reminders(
            backend, [_reminder_of(backend, name, reminder) for reminder in parts[parts_written - 1].reminders]
        )
    elif version:
        values = dict.fromkeys(stored.values)
        maps = {of: MapWrite(clears=True) for of in await backend.maps_of(name)}
    # `_finish_reminders` runs after a part's write. If it has work to do, an empty last part keeps the grain marked as
    # incomplete until then, so that a rerun after an interruption does not skip that work.
    has_reminders_to_finish = any(
        not one_database or _at_us(_reminder_of(backend, name, reminder)) == NEVER_US
        for part in parts
        for reminder in part.reminders
    )
    if has_reminders_to_finish:
        parts = [*parts, ExportedGrain(parts[0].kind, parts[0].identity)]
    for number, part in enumerate(parts[parts_written:], parts_written + 1):
        is_last = number == len(parts)
        values |= part.values
        if not is_last:
            values[IMPORTED] = b"%d" % (version + 1)
        elif number > 1:
            values[IMPORTED] = None
        maps |= {of: MapWrite(dict(entries), clears=of in maps) for of, entries in part.maps.items()}
        reminders = [_reminder_of(backend, name, reminder) for reminder in part.reminders]
        changes = {
            reminder.name: ReminderWrite(reminder.due_us, _at_us(reminder), reminder.plan, reminder.progress)
            for reminder in reminders
        }
        write = Write(values, maps, changes if one_database else {}, id=write_id if is_last else f"{part_id}-{number}")
        reply = await backend.write(name, token, version, write)
        if reply.code is not SaveCode.OK:
            return _ImportResult.CONFLICT
        await _finish_reminders(backend, reminders)
        version = reply.version
        values, maps = {}, {}
    return _ImportResult.WRITTEN


async def _finish_reminders(backend: ExportBackend, reminders: Sequence[StoredReminder]) -> None:
    """After a part is written, store its reminders if they are in another database, and mark the finished ones."""
    if not backend.states.keeps(backend.reminders):
        for reminder in reminders:
            await backend.reminders.set(
                reminder.grain,
                reminder.name,
                reminder.plan,
                reminder.progress,
                due_us=_at_us(reminder),
                delay_us=0,
                keep=False,
            )
    await _restore_finished(backend, reminders)


def _digest_of(parts: Sequence[ExportedGrain]) -> str:
    """The id of the grain's last write. A rerun of the import recognizes the grain by it."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(msgspec.json.encode(msgspec.structs.replace(part, readable={}, errors={}), order="deterministic"))
    return digest.hexdigest()[:32]


def _reminder_of(backend: ExportBackend, grain: str, exported: ExportedReminder) -> StoredReminder:
    """The reminder to store. The `forget_after` period restarts, so that an old backup does not expire immediately.

    A run's job loses its `Expiry`, whose token and version may match another write in this database.
    """
    due_us, plan = exported.due_us, exported.plan
    if exported.name == RUN_JOB and '"expiry":' in plan:
        fields = msgspec.json.decode(plan, type=dict[str, msgspec.Raw])  # keeps those of a later release
        plan = msgspec.json.encode({name: value for name, value in fields.items() if name != "expiry"}).decode()
    if exported.name == FORGET:
        due_us = backend.reminders.now_us + msgspec.json.decode(exported.plan, type=Plan).every_us
    return StoredReminder(grain, exported.name, version=0, due_us=due_us, plan=plan, progress=exported.progress)


def _at_us(reminder: StoredReminder) -> int:
    """The time at which the queue checks the reminder next: never if it has finished or failed permanently."""
    _, progress = reminder.read()
    return NEVER_US if progress.over or progress.failed else reminder.due_us


async def _restore_finished(backend: ExportBackend, reminders: Iterable[StoredReminder]) -> None:
    """Restore the due time of finished reminders, and move failed ones to the failed set."""
    for reminder in reminders:
        if _at_us(reminder) != NEVER_US:
            continue
        stored = await backend.reminders.get(reminder.grain, reminder.name)
        if stored is not None:
            _, progress = reminder.read()
            at_us = None if progress.failed else NEVER_US
            change = ReminderChange(stored, msgspec.structs.replace(stored, due_us=reminder.due_us), at_us)
            await backend.reminders.change(shard_of(reminder.grain, backend.reminders.queues), [change])
