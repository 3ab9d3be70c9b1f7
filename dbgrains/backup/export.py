"""Exports grains to a file, and imports them from one.

An export from PostgreSQL reads one snapshot. In Redis each grain is consistent by itself, but grains are read one after
another. Both commands pause for half of the time, to leave the database to the members.

Start reading with `export_grains`. `places` has the databases, `export_file` the file format.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from dbgrains.backup.databases import GrainPlace
from dbgrains.backup.file_format import ExportedGrain, ExportedReminder, ExportWriter, read_export
from dbgrains.interfaces.state_store import (
    SCAN_MAX,
    KeyRange,
    MapWrite,
    ReminderWrite,
    SaveCode,
    Write,
    is_last_page,
)
from dbgrains.management.member.json_form import JsonForm
from dbgrains.model.identity import ClusterIdentity, from_key_form, key_form, shard_of
from dbgrains.reminders.calls import FORGET
from dbgrains.reminders.rules import Plan
from dbgrains.reminders.schedule import NEVER_US
from dbgrains.reminders.store import ReminderChange, StoredReminder
from dbgrains.state.declaration import DECLARED
from dbgrains.state.reader import StateReader
from dbgrains.state.session import IMPORTED, check_whole, is_partial

AT_ONCE: Final = 100
"""Grains that are read or written together."""

PART_BYTES: Final = 1_000_000
"""Size from which on another part of a grain begins."""

REMINDERS_PER_PART: Final = 500

ATTEMPTS: Final = 5
"""Number of times that a grain is read which has saved something meanwhile."""

READABLE_CHARACTERS: Final = 60_000

T = TypeVar("T")


@dataclass
class Exported:
    grains: int = 0
    changing: list[str] = field(default_factory=list)
    """Grains that had changed each time when they were read. They are not in the file."""


async def export_grains(
    place: GrainPlace, writer: ExportWriter, kind: str, *, program: Any = None, tell: Callable[[int], None]
) -> Exported:
    """Write all grains of a kind, or of all kinds (''), that the file has not yet.

    `program` is the cluster object of a program that knows the types. `tell` gets the number of grains so far.
    """
    exported = Exported()
    async with place.snapshot():
        async for names in place.grains(kind):
            new = [name for name in dict.fromkeys(names) if not writer.has(name)]
            for some in _batches(new, AT_ONCE):
                reads = asyncio.gather(*(_read_small(place, name, program) for name in some))
                for name, grain in zip(some, await _half_of_the_time(reads), strict=True):
                    if isinstance(grain, ExportedGrain):
                        writer.write(grain)
                    elif grain is None and not await _write_large(place, name, program, writer):
                        exported.changing.append(name)
                tell(writer.count)
    exported.changing = [name for name in dict.fromkeys(exported.changing) if not writer.has(name)]  # some come twice
    exported.grains = writer.count
    return exported


async def _read_small(place: GrainPlace, name: str, program: Any) -> ExportedGrain | bool | None:
    """A grain that fits into one part. None if it doesn't, or has changed meanwhile; False if nothing is stored."""
    try:
        async for part in _parts(place, name, program):
            return None if part.more else part
    except _ChangedError:
        return None
    return False


async def _write_large(place: GrainPlace, name: str, program: Any, writer: ExportWriter) -> bool:
    """Write the parts of a grain as they are read. False if it has changed each time."""
    for _ in range(ATTEMPTS):
        begin = writer.place()
        try:
            async for part in _parts(place, name, program):
                writer.write(part)
        except _ChangedError:
            writer.return_to(begin)
        else:
            return True
    return False


class _ChangedError(Exception):
    """The grain has saved something while it was read."""


async def _parts(place: GrainPlace, name: str, program: Any) -> AsyncIterator[ExportedGrain]:
    """Read a grain; nothing if nothing is stored. All parts but the last one have `more`."""
    identity = from_key_form(name)
    reader = StateReader(identity, None, place.states)
    stored = await place.states.look(reader)  # before all else: the check at the end sees only steps after this one
    reminders = await _reminders_of(place, name)
    for _ in range(ATTEMPTS if reminders and not stored.version else 0):
        # The grain may have saved a state together with these reminders, and forgotten both since. Its version is
        # then 0 again. So read until the reminders are the same twice. If they always change, take the last ones.
        if await place.states.look(reader) != stored:
            raise _ChangedError
        earlier, reminders = reminders, await _reminders_of(place, name)
        if earlier == reminders:
            break
    check_whole(str(identity), stored)
    found = [ExportedReminder(one.name, one.due_us, one.plan, one.progress) for one in reminders]
    values = {key: value for key, value in stored.values.items() if key != IMPORTED}
    readable = {} if program is None else await _readable(identity, program)

    def begun(**content: Any) -> ExportedGrain:
        return ExportedGrain(identity.kind, identity.identity, stored.version, maps={}, **content)

    part = begun(values=values, reminders=found[:REMINDERS_PER_PART], readable=readable)
    size = sum(map(len, values.values()))
    for more in _batches(found[REMINDERS_PER_PART:], REMINDERS_PER_PART):
        yield msgspec.structs.replace(part, more=True)
        part, size = begun(reminders=more), 0
    maps = await place.maps_of(name) if stored.version else ()
    for map_name in maps:
        first, is_last = b"", False
        while not is_last:
            if size >= PART_BYTES or any(len(entries) >= SCAN_MAX for entries in part.maps.values()):
                yield msgspec.structs.replace(part, more=True)
                part, size = begun(), 0
            page = await place.states.scan(reader, map_name, KeyRange(first), SCAN_MAX)
            is_last = is_last_page(page, SCAN_MAX)
            if page:
                part.maps[map_name] = list(page)
                size += sum(len(value) for _, value in page)
                first = page[-1][0] + b"\x00"
    if await place.states.look(reader) != stored:  # a reminder may have come or gone in one step with the states
        raise _ChangedError
    if stored.version or reminders:
        yield part


async def _reminders_of(place: GrainPlace, name: str) -> list[StoredReminder]:
    """The reminders of a grain in their order: an import gives overdue calls the moment at which it writes them."""
    return sorted(await place.reminders.of_grain(name), key=lambda one: (one.due_us, one.name))


async def _readable(identity: ClusterIdentity, program: Any) -> dict[str, Any]:
    """The states of a grain as JSON, if the program has its class."""
    kind = program.kinds.get(identity.kind)
    cls = getattr(kind, "class_with_states", None)
    if cls is None:
        return {}
    seen = await DECLARED.look(cls, None, identity, program.system)
    return {state.name: JsonForm(READABLE_CHARACTERS).of(state.value) for state in seen.states}


# --- import -----------------------------------------------------------------------------------------------


@dataclass
class Imported:
    grains: int = 0
    known: int = 0
    """Grains that were there already, as they are in the file."""
    others: list[str] = field(default_factory=list)
    """Grains that were left alone, because they run or have saved something else."""


async def import_grains(place: GrainPlace, path: Path, *, tell: Callable[[int], None]) -> Imported:
    """Write the grains of a file that `check_export` has read."""
    imported = Imported()
    lines = read_export(path)
    while some := _whole_grains(lines):
        names = [key_form(parts[0].kind, parts[0].identity) for parts in some]
        tokens = await place.claim(names)  # may wait for a quarantine: that is no work, and needs no pause
        await _half_of_the_time(_import_some(place, dict(zip(names, some, strict=True)), tokens, imported))
        tell(imported.grains + imported.known)
    return imported


def _whole_grains(lines: Iterator[ExportedGrain]) -> list[list[ExportedGrain]]:
    """The next grains of a file, up to `AT_ONCE`, or one that has more than one part."""
    found: list[list[ExportedGrain]] = []
    for line in lines:
        parts = [line]
        while parts[-1].more:
            parts.append(next(lines))
        found.append(parts)
        if len(found) == AT_ONCE or len(parts) > 1:
            break
    return found


async def _import_some(
    place: GrainPlace, grains: dict[str, list[ExportedGrain]], tokens: Mapping[str, int], imported: Imported
) -> None:
    """Write the grains that were claimed, and give them back."""
    try:
        results = await asyncio.gather(*(_write(place, name, token, grains[name]) for name, token in tokens.items()))
    finally:
        await place.release(tokens)
    for name, is_written in zip(tokens, results, strict=True):
        if is_written is None:
            imported.others.append(name)
        elif is_written:
            imported.grains += 1
        else:
            imported.known += 1
    imported.others += grains.keys() - tokens.keys()


async def _write(place: GrainPlace, name: str, token: int, parts: Sequence[ExportedGrain]) -> bool | None:
    """Write a grain. False if it is there already, None if something else is stored."""
    stored = await place.states.look(StateReader(from_key_form(name), None, place.states))
    version, write_id = stored.version, _digest_of(parts)
    if version and not is_partial(stored):
        return False if stored.write_id == write_id else None
    if not version and not any(part.values or part.maps for part in parts) and await place.reminders.count(name):
        return None  # reminders are all that this grain saves, and they may be newer than those of the file
    # If something is stored, an import was stopped between its parts. If it was of this file, skip the written parts,
    # because their calls may have been made meanwhile. If it was of another file, remove them.
    keeps = place.states.keeps(place.reminders)
    part_id = write_id if keeps else f"{write_id}-apart"  # with another place for reminders, begin at part 1
    last_id, _, last_part = stored.write_id.rpartition("-")
    done = int(last_part) if last_id == part_id else 0
    values: dict[str, bytes | None] = {}
    maps: dict[str, MapWrite] = {}
    if done:
        await _finish_reminders(place, [_reminder_of(place, name, one) for one in parts[done - 1].reminders])
    elif version:
        values = dict.fromkeys(stored.values)
        maps = {of: MapWrite(clears=True) for of in await place.maps_of(name)}
    if any(not keeps or _at_us(_reminder_of(place, name, one)) == NEVER_US for part in parts for one in part.reminders):
        parts = [*parts, ExportedGrain(parts[0].kind, parts[0].identity)]  # the grain is whole when they are there
    for number, part in enumerate(parts[done:], done + 1):
        is_last = number == len(parts)
        values |= part.values
        if not is_last:
            values[IMPORTED] = b"%d" % (version + 1)
        elif number > 1:
            values[IMPORTED] = None
        maps |= {of: MapWrite(dict(entries), clears=of in maps) for of, entries in part.maps.items()}
        reminders = [_reminder_of(place, name, one) for one in part.reminders]
        changes = {one.name: ReminderWrite(one.due_us, _at_us(one), one.plan, one.progress) for one in reminders}
        write = Write(values, maps, changes if keeps else {}, id=write_id if is_last else f"{part_id}-{number}")
        reply = await place.write(name, token, version, write)
        if reply.code is not SaveCode.OK:
            return None
        await _finish_reminders(place, reminders)
        version, values, maps = reply.version, {}, {}
    return True


async def _finish_reminders(place: GrainPlace, reminders: Sequence[StoredReminder]) -> None:
    """After the write of a part, store its reminders if they are in another database, and mark the ended ones."""
    for one in () if place.states.keeps(place.reminders) else reminders:
        await place.reminders.set(
            one.grain, one.name, one.plan, one.progress, due_us=_at_us(one), delay_us=0, keep=False
        )
    await _keep_ended(place, reminders)


def _digest_of(parts: Sequence[ExportedGrain]) -> str:
    """The id of the write that makes a grain whole, by which a repeated import knows it."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(msgspec.json.encode(msgspec.structs.replace(part, readable={}), order="deterministic"))
    return digest.hexdigest()[:32]


def _reminder_of(place: GrainPlace, grain: str, exported: ExportedReminder) -> StoredReminder:
    """The reminder to store. A grain that comes back from an old file is in use from now on."""
    due_us = exported.due_us
    if exported.name == FORGET:
        due_us = place.reminders.now_us + msgspec.json.decode(exported.plan, type=Plan).every_us
    return StoredReminder(grain, exported.name, 0, due_us, exported.plan, exported.progress)


def _at_us(reminder: StoredReminder) -> int:
    """The moment to look at it next: never if it is over or has failed for good."""
    _, progress = reminder.read()
    if progress.waiting is not None:  # a replay now could run before its receiver's journal is imported
        return progress.waiting.until_us
    return NEVER_US if progress.over or progress.failed else reminder.due_us


async def _keep_ended(place: GrainPlace, reminders: Iterable[StoredReminder]) -> None:
    """Give reminders that have ended their due time again, and put the failed ones among those that have failed."""
    for one in reminders:
        stored = await place.reminders.get(one.grain, one.name) if _at_us(one) == NEVER_US else None
        if stored is not None:
            at_us = None if one.read()[1].failed else NEVER_US
            change = ReminderChange(stored, msgspec.structs.replace(stored, due_us=one.due_us), at_us)
            await place.reminders.change(shard_of(one.grain, place.reminders.queues), [change])


# --- both -------------------------------------------------------------------------------------------------


def _batches(items: Sequence[T], count: int) -> Iterator[list[T]]:
    rest = iter(items)
    while some := list(islice(rest, count)):
        yield some


async def _half_of_the_time(work: Awaitable[T]) -> T:
    """Do a piece of work, and leave the database to others for as long as it took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    result = await work
    await asyncio.sleep(loop.time() - began)
    return result
