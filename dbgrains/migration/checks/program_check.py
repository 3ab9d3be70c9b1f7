"""ProgramCheck: what the checks of state and of stored work share during one scan."""

from collections.abc import Iterable

from dbgrains.migration.checks.report import Report
from dbgrains.migration.checks.value_check import CheckedValue, ValueCheck
from dbgrains.migration.schemas.acceptance import NOTHING_ACCEPTED, Acceptance
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.renamed_kinds import renamed_kind
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Subject
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.core.cluster.cluster import CoreCluster


class ProgramCheck:
    def __init__(self, program: CoreCluster, review: ProgramReview, acceptance: Acceptance = NOTHING_ACCEPTED) -> None:
        self.program, self.review, self.acceptance = program, review, acceptance
        self.report = Report()
        self._value_checks: dict[Subject, ValueCheck] = {}

    @property
    def open_risks(self) -> list[Risk]:
        """The risks of the recorded edits that are not accepted."""
        return [risk for risk in self.review.risks if not self.acceptance.covers(risk)]

    def value_check_of(self, subject: Subject) -> ValueCheck:
        if subject not in self._value_checks:
            self._value_checks[subject] = ValueCheck(subject, self.review)
        return self._value_checks[subject]

    def without_accepted(self, checked: CheckedValue) -> CheckedValue:
        """A value that does not load stays a finding, even if its path is accepted."""
        risks = [risk for risk in checked.risks if risk.cause is Cause.UNREADABLE or not self.acceptance.covers(risk)]
        return checked._replace(risks=risks) if checked.risks else checked

    def count(self, subject: Subject, checked: CheckedValue, example: str) -> None:
        """Add one stored value to the report. `example` names the grain, job or topic that has it."""
        unaccepted, report = self.without_accepted(checked), self.report
        report.totals[subject] += 1
        report.outdated[subject] += unaccepted.is_outdated
        if unaccepted.risks:
            report.confirm(unaccepted.risks, example)
        # The report suggests erasing removed fields. With a finding, they may be the only copy of renamed ones.
        if unaccepted.removed and subject.role is Role.STATE and not unaccepted.has_finding:
            report.removed.update(unaccepted.removed)

    def count_unhosted(self, grain: ClusterIdentity) -> None:
        """Count a grain whose kind the program lacks, if its class seems to have been renamed."""
        if (successor := self.review.record.renamed_kinds.get(grain.kind)) in self.review.schemas:
            risk = renamed_kind(grain.kind, successor)
            self.count(risk.subject, CheckedValue([risk]), str(grain))

    def report_deployment_risks(self, refusals: Iterable[Risk]) -> None:
        """After a scan that precedes a deployment, add what no stored value has shown."""
        confirmed = {(finding.name, finding.cause) for finding in self.report.findings}
        for risk in refusals:  # a member does not see the values, and old members may still store more
            if not self.acceptance.covers(risk) and (risk.path, risk.cause) not in confirmed:
                finding = self.report.add(risk)
                if risk.cause is not Cause.NEW_KEY:
                    finding.consequence += (
                        ". No value is affected so far, but members do not start until it is accepted"
                    )
        for risk in self.open_risks:
            if risk.cause is Cause.NEW_KEY:  # it is about future writes and calls
                self.report.add(risk)
            elif risk.subject.role is Role.STATE and not self.report.totals[risk.subject]:
                self.report.notes.add(
                    f"{risk.path}  nothing is stored in this database. In another: {risk.consequence}"
                )
        self.report.notes.update(note for review in self.review.by_kind.values() for note in review.notes())
