"""The report on one grain: its running turns, where each is waiting, and its queued messages.

The report reads only what the activation tracks anyway. It adds no cost to calls, and takes the same time on a member
with a million grains.
"""

import linecache
import sysconfig
from collections.abc import Collection
from heapq import nsmallest
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final

from dbgrains.actor.cells.queries import is_in_turn, mailbox_headers, state_name
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ABANDONED, ReplyTo
from dbgrains.core.activation.pending_activation import Phase
from dbgrains.core.activation.turns.call_chain import calls_in
from dbgrains.core.activation.turns.queries import concurrent_turns, has_interleaved_turns, recorded_mailbox_turn
from dbgrains.core.grains.context import HoldGrain
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reference import GENERATED_FILE
from dbgrains.errors import MovedError
from dbgrains.errors.failure_text import text_of
from dbgrains.management.member.holds import TRANSACTION, Held, awaited_holds, blocks_no_call, grains_held_by, hold_of
from dbgrains.management.member.messages import (
    ROWS_MAX,
    ActivationReport,
    AwaitedRow,
    FrameRow,
    TurnReport,
    WaitingRow,
)
from dbgrains.model.identity import from_key_form
from dbgrains.util.stacks import await_stack
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.activation.pending_activation import PendingActivation

TURNS_MAX: Final = 20
AWAITED_MAX: Final = 20

FRAMES_MAX: Final = 25
CODE_MAX: Final = 200

_PACKAGE: Final = str(Path(__file__).parents[2])

_LIBRARIES: Final = (_PACKAGE, *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")

_PHASES: Final = {
    Phase.CLAIMING: "waiting for its grant",
    Phase.STARTING: "starting",
    **dict.fromkeys((Phase.DRAINING, Phase.STOPPING, Phase.RELEASING, Phase.FENCED), "stopping"),
}


def report_activation(hosted: HostedKind | None, identity: str, now: float, storage: str) -> ActivationReport:
    """Describe a grain on this member, whether it is active, being activated or absent."""
    cell = None if hosted is None else hosted.cell(identity)
    pending = None if hosted is None else hosted.pending.get(identity)
    failure = None if hosted is None else hosted.recent_failure(identity, now)
    if isinstance(failure, MovedError):  # it has migrated, not failed
        failure = None
    # A message can wait in three places: for the activation (`parked`), in the mailbox, or for space in a full mailbox
    # (`mailbox.line`). The last are counted, but not listed.
    parked = [] if pending is None else list(pending.parked)
    if cell is None:
        return ActivationReport(
            state="not here" if pending is None else _PHASES[pending.phase],
            waiting=[_waiting_row(item, "", now) for item in parked[:ROWS_MAX]],
            waiting_count=len(parked),
            failure="" if failure is None else text_of(failure),
            storage=storage,
        )
    fence, mailbox = cell.fence, cell.box
    waiting = list(islice(chain(mailbox or (), parked), ROWS_MAX))
    waiting_for_space = 0 if mailbox is None or mailbox.line is None else len(mailbox.line)
    return ActivationReport(
        state=_state_of(cell, pending),
        token=cell.token,
        may_act_s=None if fence is None else max(0.0, fence.valid_until - fence.boottime()),
        age_s=max(0.0, now - cell.created_at),
        idle_s=max(0.0, now - cell.idle_since) if cell.is_idle else 0.0,
        turns=_turns_of(cell, now),
        waiting=[_waiting_row(item, cell.name_of(item[0]), now) for item in waiting],
        waiting_count=waiting_count(cell) + len(parked) + waiting_for_space,
        failure="" if failure is None else text_of(failure),
        storage=storage,
    )


def waiting_count(cell: GrainCell) -> int:
    return 0 if cell.box is None else len(cell.box)


def turn_name(cell: GrainCell) -> str:
    """The name of the running mailbox turn: its method, its hook, or the type of its message."""
    return cell.name_of(cell.message)


def awaited_by(cell: GrainCell) -> AwaitedRow | None:
    """The latest call to another grain that the mailbox turn is awaiting."""
    return last_awaited(_mailbox_calls(cell))


def last_awaited(calls: dict[int, object] | None) -> AwaitedRow | None:
    """The latest of these calls, if its receiver is a grain."""
    row = _awaited_row(next(reversed(calls.values()))) if calls else None
    return row if row is not None and row.kind else None


def _mailbox_calls(cell: GrainCell) -> dict[int, object] | None:
    turn = recorded_mailbox_turn(cell)
    return None if turn is None else turn.calls


def _state_of(cell: GrainCell, pending: PendingActivation | None) -> str:
    state = state_name(cell)
    if pending is not None and state != "stopping":
        return _PHASES[pending.phase]
    return "running" if state == "idle" and has_interleaved_turns(cell) else state


def _turns_of(cell: GrainCell, now: float) -> list[TurnReport]:
    found = []
    workers = cell.system.workers
    turns = concurrent_turns(cell)
    held = hold_of(cell)
    if held is not None:
        found += _turns_of_hold(cell, held, now)
    elif is_in_turn(cell):
        found.append(
            TurnReport(
                method=turn_name(cell),
                runs_for_s=max(0.0, now - cell.last_used),
                callers=list(calls_in(mailbox_headers(cell))),
                awaits=_awaited(_mailbox_calls(cell)),
                stack=_stack_of(workers.awaited_by(cell)),
            )
        )
    if turns is not None:
        # Reentrant turns block no other call, so they are the first to be left out.
        others = (turn for turn in turns.interleaved if held is None or turn not in held.calls)
        shown = nsmallest(TURNS_MAX, others, key=lambda turn: (blocks_no_call(turn), turn.began_at))
        for turn in shown:
            found.append(
                TurnReport(
                    method=turn.method,
                    runs_for_s=max(0.0, now - turn.began_at),
                    callers=list(calls_in(turn.headers)),
                    awaits=[*_awaited(turn.calls), *awaited_holds(turn)],
                    stack=_stack_of(workers.awaited_by(turn)),
                    is_reentrant=blocks_no_call(turn),
                    holds=grains_held_by(turn),
                )
            )
    return found


def _turns_of_hold(cell: GrainCell, held: Held, now: float) -> list[TurnReport]:
    """A row for each call that runs in the hold, or else one for the hold. A grain's own calls are in its stack."""
    if held.is_own:
        return []
    holders = held.holders[:AWAITED_MAX]
    if not held.calls:
        return [TurnReport(TRANSACTION, max(0.0, now - cell.last_used), held_by=holders)]
    stack = _stack_of(cell.system.workers.awaited_by(cell))
    if all(frame.is_library for frame in stack):  # the calls of a shared hold run in tasks of their own
        stack = []
    calls = held.calls[:TURNS_MAX]
    return [TurnReport(turn.method, max(0.0, now - turn.began_at), stack=stack, held_by=holders) for turn in calls]


def _awaited(calls: dict[int, object] | None) -> list[AwaitedRow]:
    return [] if calls is None else [_awaited_row(receiver) for receiver in islice(calls.values(), AWAITED_MAX)]


def _awaited_row(receiver: Any) -> AwaitedRow:
    if isinstance(receiver, PID):
        namespace, _, key = receiver.id.partition("/")
        if namespace != "@grain" or key.count("/") != 1:
            return AwaitedRow("", str(receiver))
        name = from_key_form(key)
        return AwaitedRow(name.kind, name.identity)
    kind, identity, message, *_ = receiver
    return AwaitedRow(str(kind), str(identity), _name_of(message))


def _name_of(message: object) -> str:
    if message is None:
        return ""
    return message.method.name if isinstance(message, CallMessage) else type(message).__name__


def _waiting_row(item: Queued, method: str, now: float) -> WaitingRow:
    message, sender, headers, deadline = item
    until = sender.waits_until if isinstance(sender, ReplyTo) else deadline
    callers: Collection[str] = calls_in(headers)
    if until is None:
        gives_up_in_s = None
    elif until == ABANDONED:
        gives_up_in_s = 0.0
    else:
        gives_up_in_s = max(0.0, until - now)
    if isinstance(message, HoldGrain):
        method, callers = TRANSACTION, [str(owner)] if (owner := getattr(message, "owner", None)) else ()
    return WaitingRow(
        method=method or _name_of(message),
        caller=list(callers)[-1] if callers else "",
        gives_up_in_s=gives_up_in_s,
    )


def _stack_of(awaited: object) -> list[FrameRow]:
    """The frames of a suspended coroutine, innermost last, without the frames that dbgrains wraps around each turn."""
    frames = list(await_stack(awaited))
    while frames and frames[0].file.startswith(_PACKAGE):
        del frames[0]
    return [
        FrameRow(file, line, function, linecache.getline(file, line).strip()[:CODE_MAX], file.startswith(_LIBRARIES))
        for file, line, function in frames[-FRAMES_MAX:]
        if not file.startswith(GENERATED_FILE)
    ]
