"""Decides which losses keep a member from starting, and how much evidence of affected data each needs.

What the record says about running and rolled-back schemas decides who may start unchecked. It never shows that a value
does not exist. Only the database can.
"""

from collections.abc import Iterator
from enum import Enum, IntEnum, auto
from functools import cache

from dbgrains.migration.schemas.history import History, Recorded
from dbgrains.migration.schemas.review import Review
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Schema


class Start(Enum):
    """What a member's start means for one of its kinds."""

    FIRST = auto()
    """No member has started with this schema."""
    RETURN = auto()
    """The schema was rolled back, or was a canary that has stopped. The earlier code may have stored anything since."""
    UNCLEAR = auto()
    """A restart or a return, as after starts of 0.11.0, which does not record what runs."""
    RESTART = auto()
    """The schema is running, or this is a rollback to it."""


class Refusal(IntEnum):
    """When a loss is refused, from the most lenient rule to the strictest. A kind without grains never is."""

    IF_FOUND = auto()
    """If a search finds an affected value."""
    UNLESS_DISPROVED = auto()
    """Unless a search sees all values in time, and none is affected."""
    ALWAYS = auto()


def start_of(history: History, schema: Schema) -> Start:
    """Call it before the start is added to the `history`."""
    if (own := history.find(schema)) is None:
        return Start.FIRST
    if history.is_running(own):
        return Start.RESTART
    if own.is_rolled_back:
        return Start.RETURN if history.running else Start.UNCLEAR
    is_rollback = any(map(history.is_running, history.after(own)))
    was_admitted_as_empty = any(entry.had_no_state for entry in history.before(own))
    return Start.UNCLEAR if was_admitted_as_empty and not is_rollback else Start.RESTART


def losses_at(start: Start, review: Review, previous: History, schema: Schema) -> Iterator[tuple[Risk, Refusal]]:
    """The losses that may refuse a start with `schema`. `previous` is its history from before that start."""
    if start is Start.RESTART:
        return
    own, deployed = previous.find(schema), previous.deployed

    @cache
    def deployed_reviews() -> list[Review]:
        return [Review(previous, entry.schema) for entry in deployed]

    def is_inherited(risk: Risk, entry: Recorded) -> bool:
        """True if all deployed code has this risk to the values of `entry` too."""
        return bool(deployed) and all(
            risk.id in {loss.id for loss in its.losses_of(entry.schema)} for its in deployed_reviews()
        )

    # For the schemas after its own, the return of a finished deployment is a rollback.
    for entry in previous.others(schema) if own is None or own.is_canary else previous.before(own):
        for risk in review.losses_of(entry.schema):
            if start is Start.UNCLEAR or is_inherited(risk, entry):
                # Code with this risk has run, so the values may be its own. Only some causes can tell them apart.
                if _shows_in_values(risk):
                    yield risk, Refusal.IF_FOUND
            elif entry in deployed and (start is Start.FIRST or risk.cause is Cause.NEW_KEY):
                yield risk, Refusal.ALWAYS  # that code may store an affected value at any moment
            else:
                yield risk, Refusal.UNLESS_DISPROVED if risk.subject.role is Role.STATE else Refusal.ALWAYS


def _shows_in_values(risk: Risk) -> bool:
    """True if code with this risk stores no value that would confirm it, such as one under the old name."""
    is_visible = risk.may_convert or risk.cause in (Cause.RENAMED, Cause.UPGRADE, Cause.TRUNCATED)
    return is_visible and risk.subject.role is Role.STATE
