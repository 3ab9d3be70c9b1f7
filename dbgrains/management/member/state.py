"""The report on one grain's declared state, as JSON of a bounded size.

The grain is neither activated nor called, so the report also works for a grain that is stuck in a turn.
"""

from typing import Final

from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.management.member.json_form import JsonForm
from dbgrains.management.member.messages import StateReport, StateRow, StoredReport
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.grains.context import StateSeen

CHARACTERS_MAX: Final = 60_000
"""The size limit of a report, divided equally among the grain's state fields."""


async def report_state(hosted: HostedKind, identity: str, system: ActorSystem) -> StateReport:
    cell = hosted.cell(identity)
    grain = None if cell is None else grain_in(cell)
    cls = hosted.kind.class_with_states if grain is None else type(grain)
    loader = getattr(cls, "__dbgrains_states__", None)
    if loader is None:
        return StateReport(is_in_memory=cell is not None)
    seen = await loader.look(cls, grain, ClusterIdentity(hosted.name, identity), system)
    characters = CHARACTERS_MAX // max(1, len(seen.states))
    return StateReport(seen.are_in_memory, [_row(state, characters) for state in seen.states])


async def report_stored(hosted: HostedKind, identity: str, system: ActorSystem) -> StoredReport:
    cls = hosted.kind.class_with_states
    loader = None if cls is None else cls.__dbgrains_states__
    return StoredReport(loader is not None and await loader.is_stored(ClusterIdentity(hosted.name, identity), system))


def _row(state: StateSeen, characters: int) -> StateRow:
    form = JsonForm(characters, hides_secrets=True, hidden_keys=state.hidden_keys, has_exact_reader=True)
    value = form.of(state.value)
    shortened = "An ellipsis (…) marks what was truncated." if form.is_shortened else ""
    return StateRow(state.name, value, " ".join(filter(None, (form.of(state.note), shortened))))
