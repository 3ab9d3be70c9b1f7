"""Finds the grains with a given identity without activating them, and lists their workflow runs."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, Literal, get_args
from urllib.parse import unquote

import msgspec

from dbgrains.errors import AccessDeniedError, DbgrainsError, InvalidIdentityError
from dbgrains.management.member.messages import ReportStored, StoredReport
from dbgrains.management.member.operator import FindIdentity, IdentityFound
from dbgrains.model.identity import check_name, is_system_kind
from dbgrains.workflows.listing.search import workflow_names
from dbgrains.workflows.names import RunName
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import ListRuns, RunRow
lazy from dbgrains.management.client.inspector import Inspector

Presence = Literal["active", "stored", "runs", "unknown", "absent"]

RUNS_SHOWN: Final = 5


class GrainRuns(msgspec.Struct, frozen=True):
    rows: list[RunRow]
    with_more: list[str]
    """The workflows of which the grain has more runs."""


class Match(msgspec.Struct, frozen=True):
    kind: str
    identity: str
    presence: Presence
    runs: GrainRuns | None


async def search(inspector: Inspector, text: str) -> dict[str, object]:
    """An identity may contain slashes. So `user/7` is both an identity, and the name of a grain if `user` is a kind.

    Spaces around the text are ignored, unless a grain has them in its identity.
    """
    hosted = {kind for member in inspector.members for kind in member.kinds}
    workflows = workflow_names(inspector.cluster)
    kinds = [kind for kind in hosted.difference(workflows) if not is_system_kind(kind)]
    prefix, slash, identity = text.partition("/")
    kind = unquote(prefix)
    is_name = bool(slash) and kind in hosted
    if (trimmed := text.strip()) and trimmed != text:
        is_exact = await _exists(inspector, kinds, text) or (is_name and await _exists(inspector, [kind], identity))
        if not is_exact:
            return await search(inspector, trimmed) | {"trimmed": trimmed}
    if not is_name:
        return {"matches": await _matches(inspector, kinds, text)}
    page = "run" if kind in workflows else "grain"
    with suppress(InvalidIdentityError):  # too long for an identity
        if others := [match for match in await _matches(inspector, kinds, text) if match.presence != "absent"]:
            return {"matches": [await _match(inspector, kind, identity), *others], "first_page": page}
    return {"redirect": page}


async def _exists(inspector: Inspector, kinds: Iterable[str], identity: str) -> bool:
    with suppress(InvalidIdentityError):
        return any(match.presence not in ("unknown", "absent") for match in await _matches(inspector, kinds, identity))
    return False


async def _matches(inspector: Inspector, kinds: Iterable[str], identity: str) -> list[Match]:
    """One match per kind, starting with the grains that exist."""
    check_name("identity", identity)
    matches = await asyncio.gather(*(_match(inspector, kind, identity) for kind in kinds))
    return sorted(matches, key=lambda match: (get_args(Presence).index(match.presence), match.kind))


async def runs_of_grain(inspector: Inspector, kind: str, identity: str) -> GrainRuns | None:
    """Up to `RUNS_SHOWN` runs of each of the grain's workflows, or None if they cannot be read."""
    runs = RunInspector(inspector.cluster, inspector.timeout_s)
    workflows = [name for name in runs.workflows() if RunName(name, "").owner_kind == kind]
    try:
        async with asyncio.timeout(inspector.timeout_s):
            pages = [await runs.page(ListRuns(name, identity=identity, count=RUNS_SHOWN)) for name in workflows]
    except DbgrainsError, TimeoutError:
        return None
    with_more = [name for name, page in zip(workflows, pages, strict=True) if page.next]
    return GrainRuns([row for page in pages for row in page.runs], with_more)


async def _match(inspector: Inspector, kind: str, identity: str) -> Match:
    presence, runs = await asyncio.gather(
        _presence(inspector, kind, identity), runs_of_grain(inspector, kind, identity)
    )
    if presence in ("active", "stored"):
        return Match(kind, identity, presence, runs)
    if runs is None:
        return Match(kind, identity, "unknown", runs)
    return Match(kind, identity, "runs" if runs.rows else presence, runs)


async def _presence(inspector: Inspector, kind: str, identity: str) -> Presence:
    try:
        if (await inspector.ask_any(FindIdentity(kind, identity), IdentityFound)).live:
            return "active"
        if hosts := [member for member in inspector.members if kind in member.kinds]:
            report = await inspector.ask_any(ReportStored(kind, identity), StoredReport, among=hosts)
            return "stored" if report.is_stored else "absent"
    except AccessDeniedError:
        raise
    except DbgrainsError:  # an outage, or a custom store that only activations can read
        pass
    return "unknown"
