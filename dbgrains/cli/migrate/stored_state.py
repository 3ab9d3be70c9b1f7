"""StateScan: checks the state of all grains, and has the outdated values rewritten."""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Final

from dbgrains.backup.databases import ExportBackend
from dbgrains.backup.scan import ScannedGrain, read_grains, scan_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.cli.migrate.edit_sender import WRITES_MAX, EditSender
from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.state_check import MigrationFlags, StateCheck
from dbgrains.migration.rewrite import RewriteState
from dbgrains.migration.schemas.program import application_kinds
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Subject
from dbgrains.model.identity import ClusterIdentity, is_system_kind, key_form
from dbgrains.state.access.declared import fingerprint_of
from dbgrains.state.session import check_complete

KEYS_MAX: Final = 1000
"""Entries that are rewritten concurrently."""

_SEND_S: Final = 0.001

_ALL_KINDS: Final = ""


class StateScan:
    """Reads all grains from the database, and asks the members to rewrite those that are outdated."""

    def __init__(
        self,
        check: ProgramCheck,
        flags: MigrationFlags | None = None,
        sender: EditSender | None = None,
        *,
        is_dry_run: bool = False,
    ) -> None:
        """Without `flags`, it only checks. With `is_dry_run`, it counts the writes of a migration, but sends none.

        `sender` is None if the program has no members that a command can reach.
        """
        self._check, self._sender, self._is_dry_run = check, sender, is_dry_run
        self._erases = flags is not None and flags.erases
        self._state_checks = {kind: StateCheck(check, kind, flags) for kind in application_kinds(check.program)}
        self._unsent: list[RewriteState] = []
        self._unsent_key_count = 0
        """The map entries and list items in those edits."""
        self._writing: asyncio.Task[None] | None = None
        """The request that the members work on while the scan goes on."""
        self.grains = self.writes = 0
        self.stored_kinds: set[str] = set()
        """The kinds with stored state, apart from the library's own."""

    async def run(self, backend: ExportBackend) -> None:
        """Check every grain, and wait for the last writes. The members write one batch while the next is checked."""
        show_progress = progress_reporter("grains checked" if self._sender is None else "grains migrated")
        try:
            async for batch in scan_grains(backend, _ALL_KINDS, self._collections_to_read):
                for grain in batch:
                    await self._visit(await self._with_unrecorded_collections(backend, grain))
                    self.grains += 1
                    show_progress(self.grains)
            await self._send()
            await self._wait_for_writes()
        finally:
            if self._writing is not None:  # the scan has failed while a batch was being written
                self._writing.cancel()

    def _collections_to_read(self, grain: ClusterIdentity) -> Collection[str] | None:
        """None skips a grain that the program cannot check. If it is an application's, it is still counted."""
        if grain.kind in self._state_checks:
            return self._state_checks[grain.kind].collection_names
        if not is_system_kind(grain.kind) and grain.kind not in self._check.program.kinds:
            self.stored_kinds.add(grain.kind)
            self._check.count_unhosted(grain)
        return None

    async def _with_unrecorded_collections(self, backend: ExportBackend, grain: ScannedGrain) -> ScannedGrain:
        """Read a grain again if it has a map that was removed from the code before any schema was recorded."""
        check = self._state_checks[grain.identity.kind]
        unread = [name for name in grain.stored.maps if name not in grain.first_pages and check.is_state(name)]
        if not unread:
            return grain
        key = key_form(grain.identity.kind, grain.identity.identity)
        found = await read_grains(backend, {key: [*check.collection_names, *unread]})
        return found[0] if found else grain  # it may have been deleted meanwhile

    async def _visit(self, grain: ScannedGrain) -> None:
        """Check a grain, and rewrite it with as few writes as possible, but with at most one page of a map in each."""
        self.stored_kinds.add(grain.identity.kind)
        check_complete(str(grain.identity), grain.stored)
        values = self._state_checks[grain.identity.kind].check_values(str(grain.identity), grain.stored)
        entries: dict[str, list[bytes]] = {}
        async for name, keys in self._keys_to_write(grain):
            is_later_page = name in entries
            if is_later_page:  # write the previous page of this map first, so that the grain's calls run in between
                await self._add(grain.identity, values, entries)
                await self._send()
                values, entries = [], {}
            entries[name] = keys
        if values or entries:
            await self._add(grain.identity, values, entries)

    async def _keys_to_write(self, grain: ScannedGrain) -> AsyncIterator[tuple[str, list[bytes]]]:
        """Check the maps and lists of a grain, and yield the keys to write for each page that has any."""
        check = self._state_checks[grain.identity.kind]
        for name in filter(check.is_state, grain.first_pages):
            offset = 0
            async for page in grain.pages(name):
                if keys := check.check_entries(str(grain.identity), name, page, offset):
                    yield name, keys
                offset += len(page)

    async def _add(self, grain: ClusterIdentity, values: list[str], entries: dict[str, list[bytes]]) -> None:
        """Add the rewrite of a grain's `values` and map `entries` to the next batch, and send that if it is full."""
        cls: type | None = self._check.program.kinds[grain.kind].class_with_states
        fingerprint = fingerprint_of(cls)
        self._unsent.append(RewriteState(grain.kind, grain.identity, values, entries, self._erases, fingerprint))
        self._unsent_key_count += sum(map(len, entries.values()))
        if len(self._unsent) >= WRITES_MAX or self._unsent_key_count >= KEYS_MAX:
            await self._send()

    async def _send(self) -> None:
        """Start the request for the unsent edits, after the previous one has ended."""
        edits, self._unsent, self._unsent_key_count = self._unsent, [], 0
        if not edits or self._is_dry_run:
            return
        if self._sender is None:
            raise ConfigError(
                "some values must be rewritten, but no command can reach the member of a cluster without a provider. "
                "Run the service without lookup=SingleNodeIdentityLookup() for the migration"
            )
        await self._wait_for_writes()
        self._writing = new_task(self._write(self._sender, edits), name="dbgrains migrate")
        await asyncio.sleep(_SEND_S)  # let the request leave before the scan occupies the event loop again

    async def _wait_for_writes(self) -> None:
        if (writing := self._writing) is not None:
            await writing
            self._writing = None

    async def _write(self, sender: EditSender, edits: list[RewriteState]) -> None:
        """Send a batch, count its writes, and report the edits that have failed."""
        for edit, result in zip(edits, await sender.send(edits), strict=True):
            self.writes += result.is_changed
            if result.error:
                self._report_failure(edit, result.error)

    def _report_failure(self, edit: RewriteState, error: str) -> None:
        for name in (*edit.values, *edit.entries):
            subject, consequence = Subject(Role.STATE, edit.kind, name), f"it was not rewritten: {error}"
            risk = Risk(subject, subject.path, Cause.UNWRITTEN, consequence, "fix that, and repeat the command")
            self._check.report.confirm([risk], f"{edit.kind}/{edit.identity}")
