"""`dbgrains state put`: validates a whole file, and then sends each line to the owner of its grain.

The requests wait in an anonymous temporary file, so the input may be large, or a pipe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple

import msgspec

from dbgrains.api.cluster import Cluster
from dbgrains.cli.backup.databases import ExportBackend
from dbgrains.cli.backup.scan import BATCH_SIZE, ScannedGrain, name_digest, read_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.cli.migrate.edit_sender import WRITES_MAX, EditSender
from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import who_asks
from dbgrains.cli.state.get import class_of
from dbgrains.cli.state.json_file import Item, read_objects
from dbgrains.cli.state.line_check import GivenLine, LineCheck, parse_line
from dbgrains.config import RemoteConfig
from dbgrains.errors import ClusterStateError, ConfigError, DbgrainsError
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.json_state.from_json import InvalidJsonError
from dbgrains.migration.json_state.states import StateJson, states_of
from dbgrains.migration.put import PutState, reason_to_skip
from dbgrains.model.identity import grain_name, key_form
from dbgrains.state.access.declared import DeclaredValue, fingerprint_of
from dbgrains.state.session import check_complete

MISTAKES_MAX: Final = 1000
"""The validation stops after this many."""

REASONS_MAX: Final = 1000
"""Skipped grains that are named."""

BATCH_BYTES_MAX: Final = 1_000_000

_ENVELOPE_BYTES: Final = 8192
"""The part of a message that is reserved for names and headers."""

_SIZE_BYTES: Final = 4


class Options(NamedTuple):
    forces: bool = False
    is_dry_run: bool = False
    masks: bool = True


class Result(msgspec.Struct):
    """The output of `--json`."""

    changed: int = 0
    unchanged: int = 0
    skipped: int = 0
    reasons: dict[str, str] = {}
    """The reason for each of the first skipped grains."""

    def add(self, grain: str, *, is_changed: bool, reason: str) -> None:
        self.changed += is_changed and not reason
        self.unchanged += not is_changed and not reason
        self.skipped += bool(reason)
        if reason and len(self.reasons) < REASONS_MAX:
            self.reasons[grain] = reason


async def put_states(
    backend: ExportBackend, address: Address, file: IO[bytes], options: Options, show: Callable[[str, list[str]], None]
) -> Result:
    """A dry run passes the differences of each grain to `show`. Raises ConfigError with the mistakes of the file."""
    assert address.program is not None
    if address.program.provider is None and not options.is_dry_run:
        raise ConfigError(
            "`state put` writes through a member, and no command can reach the member of a cluster without a provider. "
            "Run the service without lookup=SingleNodeIdentityLookup() for it"
        )
    with TemporaryFile() as requests:
        check = _FileCheck(backend, address.program, options, show, requests)
        await check.run(read_objects(file))
        if options.is_dry_run or not check.count:
            return check.expected
        requests.seek(0)
        return await _send(address, requests, check)


class _FileCheck:
    def __init__(
        self,
        backend: ExportBackend,
        program: Cluster,
        options: Options,
        show: Callable[[str, list[str]], None],
        requests: IO[bytes],
    ) -> None:
        self._backend, self._options, self._show, self._requests = backend, options, show, requests
        self._class_of = cache(partial(class_of, program))
        self._states_of: Callable[[str], dict[str, StateJson]] = cache(
            lambda kind: states_of(self._class_of(kind), program)
        )
        remote = RemoteConfig() if program.remote is None else program.remote.config
        self.bytes_max = remote.message_bytes_max - _ENVELOPE_BYTES
        self._asked_by = who_asks()
        self._lines: dict[bytes, int] = {}
        """The line of each grain, by the digest of its name."""
        self._mistakes: list[tuple[int, str]] = []
        self.kinds: set[str] = set()
        self.expected = Result()
        """The result if no grain changes meanwhile."""
        self.skipped = Result()
        """The lines that get no request."""

    @property
    def count(self) -> int:
        return len(self._lines)

    async def run(self, items: Iterator[Item]) -> None:
        show_progress = progress_reporter("lines checked")
        while len(self._mistakes) < MISTAKES_MAX and (batch := _next_batch(items)):
            lines = [(item.line, line) for item in batch if (line := self._parse(item)) is not None]
            wanted = {key_form(line.grain.kind, line.grain.identity): self._collections_in(line) for _, line in lines}
            stored = {grain.identity: grain for grain in await read_grains(self._backend, wanted)}
            for number, line in lines:
                try:
                    await self._check(line, stored.get(line.grain))
                except InvalidJsonError as error:
                    self._add_mistakes(number, error, f" ({line.name})")
            show_progress(self.count)
        if self._mistakes:
            texts = [text for _, text in sorted(self._mistakes, key=lambda one: one[0])[:MISTAKES_MAX]]
            more = ["There may be more mistakes."] * (len(texts) == MISTAKES_MAX)
            raise ConfigError("\n".join(["Nothing was written. Correct the file:", *texts, *more]))

    def _parse(self, item: Item) -> GivenLine | None:
        if type(item.value) is dict and "dbgrains_export" in item.value:
            raise ConfigError("this file is an export. Use `dbgrains import` for it")
        try:
            if item.mistake:
                raise InvalidJsonError([("", item.mistake)])
            line = parse_line(item.value)
            self._states_of(line.grain.kind)
            if (digest := name_digest(line.name)) in self._lines:
                raise ConfigError(f"{line.name} is also in line {self._lines[digest]}")
        except InvalidJsonError as error:
            self._add_mistakes(item.line, error)
        except ConfigError as error:
            self._add_mistakes(item.line, InvalidJsonError([("grain", str(error))]))
        else:
            self._lines[digest] = item.line
            self.kinds.add(line.grain.kind)
            return line
        return None

    def _add_mistakes(self, number: int, error: InvalidJsonError, grain: str = "") -> None:
        for path, reason in error.mistakes[:MISTAKES_MAX]:
            self._mistakes.append((number, ": ".join(filter(None, (f"line {number}{grain}", path, reason)))))

    def _collections_in(self, line: GivenLine) -> list[str]:
        states = self._states_of(line.grain.kind)
        return [
            states[name].declared.name
            for name in line.state
            if name in states and not isinstance(states[name].declared, DeclaredValue)
        ]

    async def _check(self, line: GivenLine, grain: ScannedGrain | None) -> None:
        stored = StoredValues(0, {}) if grain is None else grain.stored
        check_complete(line.name, stored)
        entries = {} if grain is None else {name: await grain.entries(name) for name in self._collections_in(line)}
        version = None if self._options.forces else line.version
        reason = reason_to_skip(version, stored.version)
        try:
            check = LineCheck(self._states_of(line.grain.kind), line.state, stored, entries)
        except InvalidJsonError:
            if not (reason and line.version):
                raise
            # Its masks and invalid values belong to an earlier version, and must not keep the other lines from a put.
            self.expected.add(line.name, is_changed=True, reason=reason)
            self.skipped.add(line.name, is_changed=True, reason=reason)
            return
        states = check.encoded_states(self.bytes_max)
        self.expected.add(line.name, is_changed=check.is_changed, reason=reason if check.is_changed else "")
        if not self._options.is_dry_run:
            kind, fingerprint = line.grain.kind, fingerprint_of(self._class_of(line.grain.kind))
            request = PutState(kind, line.grain.identity, states, check.removed, version, fingerprint, self._asked_by)
            data = msgspec.msgpack.encode(request)
            self._requests.write(len(data).to_bytes(_SIZE_BYTES) + data)
        elif check.is_changed and not reason:
            self._show(line.name, check.differences(masks=self._options.masks))


def _next_batch(items: Iterator[Item]) -> list[Item]:
    batch, size = list[Item](), 0
    while len(batch) < BATCH_SIZE and size < BATCH_BYTES_MAX and (item := next(items, None)) is not None:
        batch.append(item)
        size += item.size
    return batch


async def _send(address: Address, requests: IO[bytes], check: _FileCheck) -> Result:
    result, show_progress = check.skipped, progress_reporter(f"of {check.count:,} grains written or compared")
    async with observing(address) as observer:
        for kind in check.kinds:
            observer.check_hosted(kind)
        sender = EditSender(observer)
        for batch in _batches(requests, min(check.bytes_max, BATCH_BYTES_MAX)):
            try:
                replies = await sender.send(batch)
            except DbgrainsError as error:
                if not result.changed:
                    raise
                raise ClusterStateError(f"stopped after {result.changed:,} changes: {error}") from error
            for edit, reply in zip(batch, replies, strict=True):
                result.add(grain_name(edit.kind, edit.identity), is_changed=reply.is_changed, reason=reply.error)
            show_progress(result.changed + result.unchanged + result.skipped)
    return result


def _batches(requests: IO[bytes], bytes_max: int) -> Iterator[list[PutState]]:
    batch, total = list[PutState](), 0
    while size := int.from_bytes(requests.read(_SIZE_BYTES)):
        if len(batch) == WRITES_MAX or (batch and total + size > bytes_max):
            yield batch
            batch, total = [], 0
        batch.append(msgspec.msgpack.decode(requests.read(size), type=PutState))
        total += size
    if batch:
        yield batch
