"""Checks that all members run the code that a migration has tried on the data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from dbgrains.cli.migrate.edit_sender import RETRY_FOR_S, RETRY_S, ask, is_transient
from dbgrains.cli.observer import Observer
from dbgrains.errors import ClusterStateError, DbgrainsError
from dbgrains.migration.schemas.edits import edits_of
from dbgrains.migration.schemas.old_record import OldRecord
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.schema import Role, Schema, Subject
from dbgrains.migration.service import DescribeSchemas, SchemaReport

if TYPE_CHECKING:
    from dbgrains.model.topology import Member

SUBJECTS_NAMED_MAX: Final = 5


class MemberCheck:
    def __init__(self, observer: Observer, review: ProgramReview) -> None:
        self._observer, self._review = observer, review
        self.has_old_members = False
        """True once a member of 0.8.0 has replied."""

    async def run(self) -> None:
        """Raise ClusterStateError if a member has another schema than the program, for a kind that both have."""
        for member in self._observer.members:
            if differing := sorted({subject.path for subject in await self._differences_of(member)}):
                raise ClusterStateError(
                    f"member {member.id} runs different code than --program, for "
                    f"{', '.join(differing[:SUBJECTS_NAMED_MAX])}. Finish the deployment first. If a default comes "
                    "from a setting, name it with --accept-setting"
                )

    async def _differences_of(self, member: Member) -> list[Subject]:
        """The states, methods and messages that `member` lacks, adds or defines otherwise than the program does."""
        if (report := await self._report_of(member)) is None:
            return []
        digests = {Subject(Role(role), kind, name): digest for role, kind, name, digest in report.digests}
        old_record = self._review.record.old_record if report.has_old_digests else None
        differing: list[Subject] = []
        for kind, own in self._review.schemas.items():
            theirs = {subject: digest for subject, digest in digests.items() if subject.kind == kind}
            if kind in member.kinds:
                on_one_side_only = own.layouts.keys() ^ theirs.keys()
                differing += on_one_side_only - self._review.failures.keys()  # those could not be described here
            differing += _edited(own, theirs, old_record)
        return differing

    async def _report_of(self, member: Member) -> SchemaReport | None:
        """The digests of a member's schemas, or None if it has left.

        The digests of 0.8.0 are useful only as keys of its record, so such a member is asked again without settings.
        """
        report = await self._ask_unless_gone(member, DescribeSchemas(sorted(self._review.record.settings)))
        if report is None or not report.has_old_digests:
            return report
        self.has_old_members = True
        return await self._ask_unless_gone(member, DescribeSchemas())

    async def _ask_unless_gone(self, member: Member, request: DescribeSchemas) -> SchemaReport | None:
        """A crashed member stays listed for some seconds, so retry until it replies or is no longer listed."""
        now = self._observer.cluster.system.now
        give_up_at = now() + RETRY_FOR_S
        while any(one.id == member.id for one in self._observer.members):
            try:
                return await ask(self._observer, member, request, SchemaReport)
            except DbgrainsError as error:
                if not is_transient(error) or now() > give_up_at:
                    raise
            await asyncio.sleep(RETRY_S)
        return None


def _edited(own: Schema, digests: dict[Subject, str], old_record: OldRecord | None) -> Iterator[Subject]:
    """The subjects that a member with these `digests` has too, but with another layout."""
    shared = own.layouts.keys() & digests.keys()
    if old_record is None:
        yield from (subject for subject in shared if own.subject_digests[subject] != digests[subject])
        return
    # A member of 0.8.0 computes other digests, so its layouts are looked up in its record, and compared.
    theirs = old_record.schema_with(own.kind, digests.values())
    edited = edits_of(own, theirs).keys() | edits_of(theirs, own).keys()
    yield from (subject for subject in shared if subject in edited or subject not in theirs.layouts)
