"""The members' part in a migration: they must run the checked code, and they make the writes."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import TYPE_CHECKING, Final, TypeVar

from dbgrains.actor.pid import PID
from dbgrains.cli.observer import Address, Observer, observing
from dbgrains.cli.options import who_asks
from dbgrains.errors import ClusterStateError, DbgrainsError, Outcome
from dbgrains.migration.put import PutState
from dbgrains.migration.rewrite import RewriteState
from dbgrains.migration.service import (
    EDIT_TIMEOUT_S,
    MIGRATION_SERVICE,
    DescribeSchemas,
    EditResult,
    EditStates,
    SchemaReport,
    StatesEdited,
)

if TYPE_CHECKING:
    from dbgrains.migration.checks.program_check import ProgramCheck
    from dbgrains.model.topology import Member

WRITES_MAX: Final = 100
"""Grains that are written concurrently. A call waits for at most this many."""

RETRY_FOR_S: Final = 90.0
"""Longer than it takes to replace a crashed member, or to end a quarantine."""

RETRY_S: Final = 0.5

T = TypeVar("T")


async def ask(observer: Observer, member: Member, request: object, reply: type[T], *, extra_s: float = 0.0) -> T:
    service = PID(member.address, MIGRATION_SERVICE, member.id)
    found = await observer.cluster.system.root.request_async(service, request, observer.timeout_s + extra_s)
    assert isinstance(found, reply)
    return found


@asynccontextmanager
async def members_with_code(address: Address, check: ProgramCheck) -> AsyncIterator[EditSender | None]:
    """Check the members' code before and after the block, since a rollback may store data of an old schema again."""
    if check.program.provider is None:
        yield None
        return
    async with observing(address) as observer:
        await _check_same_code(observer, check)
        yield EditSender(observer)
        await _check_same_code(observer, check)


async def _check_same_code(observer: Observer, check: ProgramCheck) -> None:
    """Raise ClusterStateError if a member has other schemas than the program, for the kinds that they share."""
    request = DescribeSchemas(sorted(check.record.settings))
    own = {(*subject, schema.digest) for subject, schema in check.schemas.items()}
    for member in observer.members:
        if (report := await _ask_unless_gone(observer, member, request)) is None:
            continue
        shared = {one[:3] for one in own} & {one[:3] for one in report.digests}
        kinds = member.kinds & check.program.kinds.keys()
        differing = {
            one[1:3] for one in own.symmetric_difference(report.digests) if one[1] in kinds or one[:3] in shared
        }
        if names := sorted(".".join(filter(None, one)) for one in differing):
            raise ClusterStateError(
                f"member {member.id} runs different code than --program, for {', '.join(names[:5])}. Finish the "
                "deployment first. If a default comes from a setting, name it with --accept-setting"
            )


async def _ask_unless_gone(observer: Observer, member: Member, request: DescribeSchemas) -> SchemaReport | None:
    """A crashed member stays listed for some seconds."""
    until = observer.cluster.system.now() + RETRY_FOR_S
    while any(one.id == member.id for one in observer.members):
        try:
            return await ask(observer, member, request, SchemaReport)
        except DbgrainsError as error:
            if not _is_transient(error) or observer.cluster.system.now() > until:
                raise
        await asyncio.sleep(RETRY_S)
    return None


class EditSender:
    """Sends edits through the hosts of their kinds in turn, and retries those that an outage has failed."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._turns = count()

    async def send(self, edits: Sequence[RewriteState | PutState]) -> list[EditResult]:
        """Returns their results in order. Raises ClusterStateError if an outage lasts."""
        results: dict[int, EditResult] = {}
        until = self._observer.cluster.system.now() + RETRY_FOR_S
        left = list(range(len(edits)))
        for kind in {edit.kind for edit in edits}:
            self._observer.check_hosted(kind)
        while True:
            by_kind = defaultdict[str, list[int]](list)
            for position in left:
                by_kind[edits[position].kind].append(position)
            for kind, positions in by_kind.items():
                results.update(zip(positions, await self._try(kind, [edits[at] for at in positions]), strict=True))
            if not (left := [position for position in left if results[position].is_transient]):
                return [results[position] for position in range(len(edits))]
            if self._observer.cluster.system.now() > until:
                raise ClusterStateError(f"{results[left[0]].error}. Repeat the command when that is fixed")
            await asyncio.sleep(RETRY_S)

    async def _try(self, kind: str, edits: list[RewriteState | PutState]) -> list[EditResult]:
        failure = f"no member hosts kind {kind!r}"
        if hosts := [member for member in self._observer.members if kind in member.kinds]:
            host, request = hosts[next(self._turns) % len(hosts)], EditStates(edits, who_asks())
            try:
                return (await ask(self._observer, host, request, StatesEdited, extra_s=EDIT_TIMEOUT_S)).results
            except DbgrainsError as error:
                if not _is_transient(error):
                    raise
                failure = str(error)
        return [EditResult(error=failure, is_transient=True)] * len(edits)


def _is_transient(error: DbgrainsError) -> bool:
    return error.retryable or error.outcome is Outcome.MAY_HAVE_RUN
