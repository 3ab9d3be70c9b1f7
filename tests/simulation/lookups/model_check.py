"""Every order of events in a small cluster, up to a number of events: `make orders`.

The storms and scenarios of the simulation try many orders. Here all of them are tried, for two or three members and one
grain; `lease_model` has the events. States are looked at in the order of their distance, and each one once, so the
first violation that is met has a trace with the fewest events.
"""

import argparse
import gc
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from itertools import product
from typing import Final

from msgspec import Struct

from tests.simulation.lookups.lease_model import (
    FAULTS,
    Snapshot,
    a_second_later,
    events,
    fingerprint,
    members_that_renew,
    replay,
    violation,
)
from tests.support.progress import say

RUNNING: Final = members_that_renew("a", "b")
"""The grain runs on `a`."""

TAKEN_OVER: Final = replay(
    RUNNING, "the database writes its data to the disk", "a stands still", "3 s pass", "b claims order/1"
)
"""`a` stands still, so `b` has been granted the grain. The data on the disk is from before."""

BACK: Final = replay(TAKEN_OVER, "a goes on", "1 s pass")
"""`a` has just renewed its lease, and has yet to ask about its activation."""

LATE: Final = replay(RUNNING, "a stands still", "1 s pass", "a goes on")
"""`a` has missed a renewal, and may still act."""

THREE: Final = members_that_renew("a", "b", "c")

STARTS: Final = {
    "the grain runs on a": RUNNING,
    "b has taken it over": TAKEN_OVER,
    "a is back": BACK,
    "a has missed a renewal": LATE,
    "three members": THREE,
}


class Walk(Struct, frozen=True):
    """What a walk has seen."""

    states: int
    violation: str = ""
    trace: tuple[str, ...] = ()
    """The events that lead to the violation."""


def walk(start: Snapshot, *, events_max: int, faults: Iterable[str] = (), faults_max: int = 1) -> Walk:
    """Visit every state that at most `events_max` events lead to, and stop at the first violation.

    Any time may pass before, between and after the events.
    """
    came_from: dict[int, tuple[int, str]] = {}
    """The state before each one that was seen, and the event between them."""

    def new_states(snapshot: Snapshot, before: int, event: str) -> Iterator[tuple[Snapshot, int]]:
        """This state and its successors as time passes, up to the first state that was already visited."""
        while (state := fingerprint(snapshot)) not in came_from:
            came_from[state] = before, event
            yield snapshot, state
            snapshot, before, event = a_second_later(snapshot), state, "1 s pass"

    with _without_garbage_collection():
        following: Iterable[tuple[Snapshot, int, str]] = [(start, 0, "")]
        for distance in range(events_max + 1):
            reached = []
            for after, before, event in following:
                for snapshot, state in new_states(after, before, event):
                    if broken := violation(snapshot):
                        return Walk(len(came_from), broken, _story(state, came_from))
                    if distance < events_max:
                        reached.append((snapshot, state))
            following = (
                (after, state, event)
                for snapshot, state in reached
                for event, after in events(snapshot, faults if snapshot.faults < faults_max else ())
            )
    return Walk(len(came_from))


def _story(state: int, came_from: dict[int, tuple[int, str]]) -> tuple[str, ...]:
    trace: list[str] = []
    seconds = 0
    while state:
        state, event = came_from[state]
        if event == "1 s pass":
            seconds += 1
            continue
        if seconds:
            trace.append(f"{seconds} s pass")
        if event:
            trace.append(event)
        seconds = 0
    return tuple(reversed(trace))


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """States refer to each other in no circle, and looking for one would take a third of the time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _measured(name: str, fault: str, events_max: int) -> tuple[Walk, float]:
    began = time.process_time()
    seen = walk(STARTS[name], events_max=events_max, faults=[fault])
    return seen, time.process_time() - began


def main() -> int:
    parser = argparse.ArgumentParser(prog="make orders", description=__doc__, allow_abbrev=False)
    parser.add_argument("--events", type=int, default=4, help="one more takes some six times as long (%(default)s)")
    options = parser.parse_args()
    states, found = 0, 0
    with ProcessPoolExecutor() as pool:
        walks = {pool.submit(_measured, *one, options.events): one for one in product(STARTS, FAULTS)}
        for done in as_completed(walks):
            seen, cpu_s = done.result()
            name, fault = walks[done]
            say(f"{name}, fault of the database: {fault}: {seen.states:,} states in {cpu_s:.0f} s")
            states += seen.states
            if seen.violation:
                found += 1
                say("\n".join([f"  {seen.violation}:", *(f"    {event}" for event in seen.trace)]))
    say(f"every order of {options.events} events: {states:,} states, {found} violations")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
