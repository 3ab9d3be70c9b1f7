"""ClusterViews: the data of the dashboard's pages on members, topics and jobs, cached for all viewers of a cluster."""

import shlex
from functools import lru_cache, partial
from typing import Annotated, Final

import msgspec

from dbgrains.asgi.dashboard_workflows import WorkflowViews
from dbgrains.errors import ClusterStateError
from dbgrains.interfaces.state_index import INDEX_LABEL, lacks
from dbgrains.management.client.history import History
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.reminders import RemindersView, inspect_reminders
from dbgrains.management.client.shared_response import SharedResponse
from dbgrains.management.client.survey import Survey
from dbgrains.management.client.topics import inspect_topic
from dbgrains.management.member.messages import ASKED_ROWS_MAX, ReportActivity
from dbgrains.management.member.operator import FindIdentity, IdentityFound
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.state.search.index import ClassIndexes
from dbgrains.workflows.listing.search import workflow_names
lazy from dbgrains.cluster.cluster import Cluster

REMINDERS_FRESH_S: Final = 10.0
"""Cache TTL of the reminders view, which is expensive because it scans all queues."""

GRAIN_JOBS_MAX: Final = 100

SELECTIONS_MAX: Final = 16
"""Each selection has its own survey, which its viewers share."""

_LISTED: Final = ClassIndexes((), is_listed=True, has_single_state=False).all_versions
"""The version of the index that `listed=True` adds."""


class Selection(msgspec.Struct, frozen=True):
    """The query parameters that select a part of a long list."""

    find: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    rows: Annotated[int, msgspec.Meta(ge=1, le=ASKED_ROWS_MAX)] = 100


class ClusterViews:
    def __init__(self, cluster: Cluster, timeout_s: float) -> None:
        self.cluster = cluster
        self.inspector = Inspector(cluster, timeout_s)
        self.reminders = SharedResponse(partial(inspect_reminders, cluster), REMINDERS_FRESH_S)
        self.workflows = WorkflowViews(cluster, timeout_s)
        new_survey = partial(Survey, self.inspector, partial(workflow_names, cluster))
        self._survey, self._survey_of = new_survey(), lru_cache(SELECTIONS_MAX)(new_survey)
        self._history = History()

    async def overview(self) -> dict[str, object]:
        """The data of the front page. It waits only for the survey, so it also responds during a database outage."""
        checks = {"jobs": self.reminders, "workflow runs": self.workflows.problems}
        for check in checks.values():
            check.refresh()
        view = await self._survey.look()
        reminders = self.reminders.current or RemindersView([], [])
        unchecked = {name: check.error for name, check in checks.items() if check.current is None}
        if reminders.silent:
            unchecked["overdue jobs"] = f"no answer from {', '.join(reminders.silent)}"
        return {
            **msgspec.structs.asdict(view),
            "run_problems": self.workflows.problems.current,
            "failed_reminders": len(reminders.failed),
            "has_more_failed": reminders.has_more_failed,
            "job_problems": reminders.problems,
            "unchecked": unchecked,  # each with its error, or "" while the check is running
            "history": self._history.record(view, reminders.problems.backlog_age_s),
        }

    async def activity(self, selection: Selection) -> dict[str, object]:
        """The data of the pages on kinds and topics."""
        self.workflows.problems.refresh()
        view = await self._survey_of(ReportActivity(containing=selection.find, rows_max=selection.rows)).look()
        listed = [
            kind.name
            for kind in view.kinds
            if any(not lacks(member.labels.get(INDEX_LABEL + kind.name, ""), _LISTED) for member in view.members)
        ]
        return {**msgspec.structs.asdict(view), "run_problems": self.workflows.problems.current, "listed": listed}

    async def jobs(self, selection: Selection) -> dict[str, object]:
        found = (await self.reminders.get()).excerpt(selection.find, selection.rows)
        return {**found, "retry_command": self._command("reminders", "--retry-failed")}

    def jobs_of(self, kind: str, identity: str) -> dict[str, object]:
        """Uses only the cache, because a grain's page must also respond during a database outage."""
        if (known := self.reminders.current) is None:
            return {"rows": None, "error": self.reminders.error}
        rows = known.troubling(kind, identity)
        is_partial = known.has_more_failed or known.is_partial or len(rows) > GRAIN_JOBS_MAX
        return {"rows": rows[:GRAIN_JOBS_MAX], "is_partial": is_partial}

    async def topic(self, name: str, selection: Selection) -> dict[str, object]:
        command = self._command("topics", name)
        if not (await self.inspector.ask_any(FindIdentity(TOPIC_KIND, name), IdentityFound)).live:
            raise ClusterStateError(f"This topic is not active. Activate and inspect it with: {command}")
        return {**msgspec.structs.asdict(await inspect_topic(self.cluster, name, selection.find)), "command": command}

    def _command(self, *words: str) -> str:
        return shlex.join(("dbgrains", *words, "--cluster", self.cluster.name))
