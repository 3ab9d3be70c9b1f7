"""Restarts: a run continues in a new *round*, whose journal replaces the old one in a single write.

The inputs that the old round has not consumed precede the new `Start`, so they are queued before the method runs.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Final, NoReturn

from msgspec.structs import replace

from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.workflows.records import NO_ENTRIES, Decision, Entry, KeyGeneration, Start, StartRequest
from dbgrains.workflows.replay.execution import Execution, require_execution
from dbgrains.workflows.runs.store import Change, RunStore

KEYS_MIN: Final = 1000
KEEP_KEYS_US: Final = 3600 * SECOND_US
"""A restart forgets the key of an input only after this time, and after `KEYS_MIN` later inputs."""

NOT_RETURNED: Final = "the method did not return its restart. Write `return workflow.restart(...)`, without `await`"


@dataclass(frozen=True, slots=True)
class Restart:
    """The result of `workflow.restart`. It is not an exception, because `except BaseException` would compensate."""

    args: tuple[object, ...]
    kwargs: dict[str, object]

    def __await__(self) -> Generator[object, None, NoReturn]:
        return require_execution("workflow.restart").block_forever(NOT_RETURNED).__await__()


def next_round(store: RunStore, last: Change, execution: Execution, request: StartRequest) -> Change:
    """Return the write that restarts a run with new arguments. It is stored instead of `last`, the round's last write.

    The record keeps the hashes of the original arguments, so that a retry of the original start still finds this run.
    """
    record = last.record
    now_us = max(store.now_us, record.updated_us)
    record = replace(record, entries=0, journal_bytes=0, exempt=NO_ENTRIES, accepted_entries=0)  # an empty journal
    record = replace(record, is_running=True, timer_us=None, losses=0)  # due now, with no crashes counted
    record = replace(
        record,
        seed=store.reminders.new_number(),  # gives the steps of the new round their own idempotency keys
        parameters=request.parameters,
        keys=_after_round(record.keys, execution.keyed_inputs, now_us),  # may prune old deduplication keys
    )
    change = Change(record, input_key=last.input_key, replaces_journal=True)
    for carried in execution.take_unconsumed():
        # The method has not started at this point, so its recorded response to the input is empty.
        change.append(Entry(now_us, carried, Decision(now_us, is_exact=True)))
    # The start has no recorded response, so the next replay runs the method, as after a crash.
    change.append(Entry(now_us, Start(payload=request.arguments)))
    return change


def _after_round(keys: KeyGeneration, added: int, now_us: int) -> KeyGeneration:
    if keys.size + added >= KEYS_MIN and now_us - keys.since_us >= KEEP_KEYS_US:
        return KeyGeneration(keys.number + 1, since_us=now_us)
    return replace(keys, size=keys.size + added)
