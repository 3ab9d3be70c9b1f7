"""Reminders, outboxes and persistent topics while members and Redis are killed, and while no process is running."""

import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from tests.long.chaos.deployment import Deployment
from tests.long.chaos.row import Outcome, Row
from tests.multiprocess.jobs import payments
from tests.multiprocess.jobs.reminders.campaign import TIMES, Night, calls_in
from tests.multiprocess.pubsub import persistent_orders

COUNT = 10_000
"""`make reminders` takes ten times as many."""

WINDOW_S = 40.0

TIMEOUT_S = 300.0

ACCOUNTS = 1_000


async def through_a_night(_: Deployment, seen: Outcome) -> None:
    with tempfile.TemporaryDirectory() as folder:
        night = Night(COUNT, WINDOW_S, Path(folder) / "calls")
        await night.run(timeout_s=TIMEOUT_S)
        seen.none_of("reminders lost, early, twice at once or counted twice", night.faults())
        seen.saw("calls that were repeated", f"{len(calls_in(night.log)) - COUNT * TIMES:,}")


def payments_on(store: str) -> Callable[[Deployment, Outcome], Awaitable[None]]:
    async def run(_: Deployment, seen: Outcome) -> None:
        seen.none_of("payments lost, doubled or miscounted", await payments.experiment(COUNT, ACCOUNTS, store))

    return run


async def orders_in_a_topic(_: Deployment, seen: Outcome) -> None:
    seen.none_of("accepted orders lost, or counted twice", await persistent_orders.experiment(COUNT))


ROWS = [
    Row(
        "R3",
        f"{COUNT:,} reminders: a member is killed, Redis is stopped, all members are away when they are due",
        "server only",
        through_a_night,
        needs_records=True,
    ),
    Row(
        "R4",
        f"{COUNT:,} payments by outbox: members are killed, stand still and are replaced, Redis stands still",
        "server only",
        payments_on("redis"),
        needs_records=True,
    ),
    Row(
        "R5",
        "the same on a Redis Cluster, whose nodes stand still",
        "server only",
        payments_on("cluster"),
        needs_records=True,
    ),
    Row(
        "R6",
        "the same with states and stored calls in PostgreSQL, which crashes while Redis stands still",
        "server only",
        payments_on("postgres"),
        needs_records=True,
    ),
    Row(
        "R7",
        f"{COUNT:,} orders in a kept topic: its member, that of a subscriber and Redis are each frozen and killed",
        "server only",
        orders_in_a_topic,
        needs_records=True,
    ),
]
