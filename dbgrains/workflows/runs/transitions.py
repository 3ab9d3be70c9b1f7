"""Computes the next `Record` of a run. Nothing here does I/O; `driver` stores the results.

A workflow's code may kill its process, and would then kill each member that resumes the run. A dying process cannot
record that, so `Record.losses` is incremented before the code runs, and reset when the run makes progress. A *loss*
is thus an activation that ran the code and ended abruptly without progress, which is taken for a crash.
"""

from collections.abc import Mapping
from math import inf
from random import Random
from typing import Final

from msgspec.structs import replace

from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.util.backoff import backoff_s
from dbgrains.util.visible_text import escape_surrogates
from dbgrains.workflows.records import Record, Ticket

LOSSES_MAX: Final = 4
PAUSE_S: Final = 60.0


def must_pause(record: Record) -> bool:
    """True if members keep crashing while they execute the run. After each pause, the run gets one more try."""
    return record.losses >= LOSSES_MAX and record.paused_until_us is None


def paused(record: Record, now_us: int, random: Random) -> Record:
    """Pause for 60 to 90 seconds after four crashes in a row, and twice as long after each further crash."""
    pause_us = backoff_s(record.losses - LOSSES_MAX, first_s=PAUSE_S, max_s=inf) * SECOND_US
    return replace(record, paused_until_us=now_us + round(pause_us * random.uniform(1, 1.5)))


def replaying(record: Record) -> Record:
    """Lift any block or pause before a replay, and count one crash in advance, in case the replay causes one."""
    # A blocked or paused run may have unhandled inputs. As a running run, it has a job that resumes it after a crash.
    is_running = record.state != "waiting"
    return replace(record, losses=record.losses + 1, paused_until_us=None, problem="", is_running=is_running)


def running(record: Record, *, has_progressed: bool) -> Record:
    """Count one crash in advance, because a step may kill the process. Progress clears the earlier crashes."""
    return replace(record, is_running=True, losses=1 if has_progressed else max(record.losses, 1))


def survived(record: Record) -> Record:
    """Take back the crash that was counted in advance, because the activation ends gracefully."""
    return replace(record, losses=max(0, record.losses - 1))


def waiting(record: Record) -> Record:
    return replace(record, is_running=False, losses=0)


def blocked(record: Record, problem: str, deployment: str) -> Record:
    return replace(record, problem=escape_surrogates(problem), blocked_in=deployment, losses=0)


def granted(record: Record, ticket: Ticket) -> Record:
    tickets = (replace(held, is_granted=True) if held.id == ticket.id else held for held in record.tickets)
    return replace(record, tickets=tuple(tickets))


def passed_on(record: Record, slots: Mapping[str, Ticket]) -> Record:
    """Replace the tickets whose slots have passed to other signals, and drop the queued tickets of those signals."""
    ids = {ticket.id for ticket in slots.values()}
    others = (ticket for ticket in record.tickets if ticket.id not in ids and ticket.signal not in slots)
    return replace(record, tickets=(*others, *slots.values()))


def without_queued_tickets(record: Record) -> Record:
    """A run that cannot advance leaves the queues of limits, or it would take their slots. It regains its positions."""
    return replace(record, tickets=tuple(ticket for ticket in record.tickets if ticket.is_granted))


def unblocked(record: Record) -> Record:
    """For a run that has diverged, this accepts other arguments for the steps so far, in all later replays too."""
    accepted = record.entries if record.has_diverged else record.accepted_entries
    return replace(record, problem="", is_running=True, losses=0, paused_until_us=None, accepted_entries=accepted)
