"""ClusterViews: the data of the dashboard's pages on members, topics and jobs, cached for all viewers of a cluster."""

import asyncio
import shlex
from collections import Counter
from collections.abc import Sequence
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
from dbgrains.util.text_filter import contains
from dbgrains.workflows.listing.search import workflow_names
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.model.dead_letter_summary import DeadLetterSummary
lazy from dbgrains.model.topology import Member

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
            "last_hosts": _last_hosts(self.inspector.members),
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
        letters = [row for row in view.dead_letters if contains(row.topic, selection.find)]
        return {
            **msgspec.structs.asdict(view),
            **self._dead_letters(letters, is_filtered=bool(selection.find)),
            "run_problems": self.workflows.problems.current,
            "listed": listed,
        }

    async def jobs(self, selection: Selection) -> dict[str, object]:
        found = (await self.reminders.get()).excerpt(selection.find, selection.rows)
        narrowing = ("--containing", selection.find) if selection.find else ()
        # A terminal may interpret a pasted control character, even within quotes.
        command = self._command("reminders", "--retry-failed", *narrowing) if selection.find.isprintable() else ""
        return {**found, "retry_command": command}

    def jobs_of(self, kind: str, identity: str) -> dict[str, object]:
        """Uses only the cache, because a grain's page must also respond during a database outage."""
        if (known := self.reminders.current) is None:
            return {"rows": None, "error": self.reminders.error}
        rows = known.troubling(kind, identity)
        is_partial = known.has_more_failed or known.is_partial or len(rows) > GRAIN_JOBS_MAX
        return {"rows": rows[:GRAIN_JOBS_MAX], "is_partial": is_partial}

    async def topic(self, name: str, selection: Selection) -> dict[str, object]:
        if not (await self.inspector.ask_any(FindIdentity(TOPIC_KIND, name), IdentityFound)).live:
            command = self._topics_command(name)
            raise ClusterStateError(f"This topic is not active. Activate and inspect it with: {command}")
        view, survey = await asyncio.gather(inspect_topic(self.cluster, name, selection.find), self._survey.look())
        return {
            **msgspec.structs.asdict(view),
            **self._dead_letters([row for row in survey.dead_letters if row.topic == name], is_filtered=True),
            "command": self._topics_command(name, "--from", "first"),
        }

    def _dead_letters(self, rows: list[DeadLetterSummary], *, is_filtered: bool) -> dict[str, object]:
        """The rows, and the commands that list the dead letters of their topics."""
        if is_filtered:
            commands = [self._topics_command(topic, "--dead-letters") for topic in sorted({row.topic for row in rows})]
        else:
            commands = [self._command("topics", "--dead-letters")]
        return {"dead_letters": rows, "dead_letters_command": "\n".join(commands)}

    def _topics_command(self, topic: str, *options: str) -> str:
        if topic.startswith("-"):  # it must not be parsed as an option
            return f"{self._command('topics', *options)} -- {shlex.quote(topic)}"
        return self._command("topics", topic, *options)

    def _command(self, *words: str) -> str:
        return shlex.join(("dbgrains", *words, "--cluster", self.cluster.name))


def _last_hosts(members: Sequence[Member]) -> list[str]:
    """The IDs of the members that refuse to drain, because no other member hosts one of their kinds."""
    hosts = Counter(kind for member in members for kind in member.kinds)
    return [member.id for member in members if any(hosts[kind] == 1 for kind in member.kinds)]
