"""StateScan: checks the state of all grains, and has the outdated values rewritten."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from dbgrains.cli.backup.databases import ExportBackend
from dbgrains.cli.backup.scan import ScannedGrain, read_grains, scan_grains
from dbgrains.cli.commands.export_commands import progress_reporter
from dbgrains.cli.migrate.members import WRITES_MAX, EditSender
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.state_check import Goals, StateCheck
from dbgrains.migration.editing import fingerprint_of
from dbgrains.migration.rewrite import RewriteState
from dbgrains.migration.schemas.program import application_kinds
from dbgrains.migration.schemas.schema import Subject
from dbgrains.migration.schemas.type_changes import Change
from dbgrains.model.identity import ClusterIdentity, is_system_kind, key_form
from dbgrains.state.session import check_complete

KEYS_MAX: Final = 1000
"""Entries that are rewritten concurrently."""


class StateScan:
    """`goals` is None for a check. `sender` is None if the program has no members that a command can reach."""

    def __init__(self, check: ProgramCheck, goals: Goals | None = None, sender: EditSender | None = None) -> None:
        self._check, self._sender = check, sender
        self._erases = goals is not None and goals.erases
        self._classes: dict[str, type | None] = {
            name: kind.class_with_states for name, kind in application_kinds(check.program).items()
        }
        self._checks = {
            kind: StateCheck(check, kind, cls, None if cls is None else goals) for kind, cls in self._classes.items()
        }
        self._edits: list[RewriteState] = []
        self._keys = 0
        self.grains = self.writes = 0
        self.kinds: set[str] = set()
        """The kinds with stored state, apart from the library's own."""

    async def run(self, backend: ExportBackend) -> None:
        show_progress = progress_reporter("grains checked" if self._sender is None else "grains migrated")
        async for batch in scan_grains(backend, "", self._collections_of):
            for grain in batch:
                await self._visit(await self._with_unrecorded_collections(backend, grain))
                self.grains += 1
                show_progress(self.grains)
        await self._flush()

    def _collections_of(self, grain: ClusterIdentity) -> Collection[str] | None:
        if grain.kind in self._checks:
            return self._checks[grain.kind].collections
        if not is_system_kind(grain.kind) and grain.kind not in self._check.program.kinds:
            self.kinds.add(grain.kind)
            self._check.count_unhosted(grain)
        return None

    async def _with_unrecorded_collections(self, backend: ExportBackend, grain: ScannedGrain) -> ScannedGrain:
        """Read a grain again if it has a map that was removed from the code before any schema was recorded."""
        kind, identity = grain.identity.kind, grain.identity.identity
        check = self._checks[kind]
        if more := [one for one in grain.stored.maps if one not in grain.first_pages and check.may_have_declared(one)]:
            return next(
                iter(await read_grains(backend, {key_form(kind, identity): [*check.collections, *more]})), grain
            )
        return grain

    async def _visit(self, grain: ScannedGrain) -> None:
        identity, name = grain.identity, str(grain.identity)
        check = self._checks[identity.kind]
        self.kinds.add(identity.kind)
        check_complete(name, grain.stored)
        values, entries = check.values(name, grain.stored), dict[str, list[bytes]]()
        for collection in (
            one for one in grain.first_pages if one in check.collections or check.may_have_declared(one)
        ):
            offset = 0
            async for page in grain.pages(collection):
                if keys := check.entries(name, collection, page, offset):
                    if collection in entries:  # each page is its own write, so that calls can run in between
                        await self._add(identity, values, entries)
                        await self._flush()
                        values, entries = [], {}
                    entries[collection] = keys
                offset += len(page)
        if values or entries:
            await self._add(identity, values, entries)

    async def _add(self, grain: ClusterIdentity, values: list[str], entries: dict[str, list[bytes]]) -> None:
        fingerprint = fingerprint_of(self._classes[grain.kind])
        self._edits.append(RewriteState(grain.kind, grain.identity, values, entries, self._erases, fingerprint))
        self._keys += sum(map(len, entries.values()))
        if len(self._edits) >= WRITES_MAX or self._keys >= KEYS_MAX:
            await self._flush()

    async def _flush(self) -> None:
        edits, self._edits, self._keys = self._edits, [], 0
        if not edits:
            return
        if self._sender is None:
            raise ConfigError(
                "some values must be rewritten, but no command can reach the member of a cluster without a provider. "
                "Run the service without lookup=SingleNodeIdentityLookup() for the migration"
            )
        for edit, result in zip(edits, await self._sender.send(edits), strict=True):
            self.writes += result.is_changed
            failure = Change(
                "", "unwritten", f"it was not rewritten: {result.error}", "fix that, and repeat the command"
            )
            for state in (*edit.values, *edit.entries) if result.error else ():
                self._check.report.add(Subject("state", edit.kind, state), [failure], f"{edit.kind}/{edit.identity}")
