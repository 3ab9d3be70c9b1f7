"""Finds the kinds that have a grain with a given identity, without activating any."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Literal, TypeAlias, get_args

import msgspec

from dbgrains.core.membership.releases import all_run
from dbgrains.errors import DbgrainsError
from dbgrains.management.member.messages import ReportStored, StoredReport
from dbgrains.management.member.operator import FindIdentity, IdentityFound
from dbgrains.model.identity import check_name

if TYPE_CHECKING:
    from dbgrains.management.client.inspector import Inspector

Presence: TypeAlias = Literal["active", "stored", "unknown", "absent"]


class Match(msgspec.Struct, frozen=True):
    kind: str
    presence: Presence


async def search_grains(inspector: Inspector, kinds: Iterable[str], identity: str) -> list[Match]:
    """One match per kind, starting with the grains that exist."""
    check_name("identity", identity)
    matches = await asyncio.gather(*(_match(inspector, kind, identity) for kind in kinds))
    return sorted(matches, key=lambda match: (get_args(Presence).index(match.presence), match.kind))


async def _match(inspector: Inspector, kind: str, identity: str) -> Match:
    with suppress(DbgrainsError):  # an outage, or a custom store that only activations can read
        if (await inspector.ask_any(FindIdentity(kind, identity), IdentityFound)).live:
            return Match(kind, "active")
        if hosts := [member for member in inspector.members if kind in member.kinds and all_run([member], (0, 7))]:
            report = await inspector.ask_any(ReportStored(kind, identity), StoredReport, among=hosts)
            return Match(kind, "stored" if report.is_stored else "absent")
    return Match(kind, "unknown")
