"""Searches the stored state of a kind for a value that a loss affects, before a member starts."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple

from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.full_state_store import FullStateStore
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Finding
from dbgrains.migration.checks.state_check import StateCheck
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.model.identity import from_key_form
from dbgrains.state.reader import StateReader

_CONCURRENCY: Final = 100


class SearchResult(NamedTuple):
    confirmed: list[Risk]
    has_seen_all: bool


class ValueSearch:
    """Tries the code on stored values, as `migrate --check` does."""

    def __init__(self, check: ProgramCheck, schemas: SchemaStore, states: FullStateStore) -> None:
        self._check, self._schemas, self._states = check, schemas, states

    async def run(self, risks: Collection[Risk], limit_s: float) -> SearchResult:
        with suppress(TimeoutError, DbgrainsError):  # for example without permission to SCAN
            async with asyncio.timeout(limit_s):
                for kind in sorted({risk.subject.kind for risk in risks}):
                    await self._search(kind, [risk for risk in risks if risk.subject.kind == kind])
            return SearchResult(self._confirmed(risks), has_seen_all=True)
        return SearchResult(self._confirmed(risks), has_seen_all=False)

    async def _search(self, kind: str, risks: list[Risk]) -> None:
        """Check the grains of a kind, until each of its `risks` is confirmed."""
        check = StateCheck(self._check, kind, None)
        collections = {risk.subject.name for risk in risks}.intersection(check.collection_names)
        async for names in self._schemas.grains(kind):
            for batch in batched(names, _CONCURRENCY, strict=False):
                readers = [StateReader(from_key_form(name), None, self._states) for name in batch]
                records = await asyncio.gather(*(reader.stored() for reader in readers))
                for reader, stored in zip(readers, records, strict=True):
                    if stored.has_data:
                        await _check_grain(check, reader, stored, collections)
                if self._confirmed(risks) == risks:
                    return

    def _confirmed(self, risks: Collection[Risk]) -> list[Risk]:
        findings = self._check.report.findings
        return [risk for risk in risks if any(_confirms(finding, risk) for finding in findings)]


async def _check_grain(check: StateCheck, reader: StateReader, stored: StoredValues, maps: Collection[str]) -> None:
    grain = str(reader.cluster_identity)
    check.check_values(grain, stored)
    for name in maps:
        offset = 0
        async for page in reader.pages(name):
            check.check_entries(grain, name, page, offset)
            offset += len(page)


def _confirms(finding: Finding, risk: Risk) -> bool:
    """A new type is a loss only for a value that loads as another. One that does not load stays stored."""
    if risk.may_convert:
        return finding.cause == Cause.CHANGED and finding.name.startswith(risk.path)
    return (finding.name, finding.cause) == (risk.path, risk.cause)
