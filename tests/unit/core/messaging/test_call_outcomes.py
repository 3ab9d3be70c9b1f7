"""The table of docs/design/calls.md: the caller's result, and whether the method runs, at each stage of a call.

Each stage is a function that delays a call for `HELD_S`. Half-way through, the deadline passes, the caller is
cancelled, or the connection is lost.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import Grain, Outcome, cancellable, idempotent, readonly
from dbgrains.errors import (
    ConnectionLostError,
    DbgrainsError,
    NoMemberForKindError,
    QueueTimeoutError,
    RequestTimeoutError,
)
from dbgrains.remote.deadline_timer import DeadlineTimer
from dbgrains.remote.link import LinkReply
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config, simulated_links

pytestmark = pytest.mark.slow

HELD_S = 1.0

runs: list[str] = []
hooks_s: dict[str, float] = {}


class Desk(Grain):
    async def on_started(self) -> None:
        await asyncio.sleep(hooks_s.get("start", 0))

    async def on_stopping(self) -> None:
        await asyncio.sleep(hooks_s.get("stop", 0))

    async def hold(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @readonly
    async def read(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        self.context.deactivate()

    async def work(self, seconds: float) -> None:
        await run(seconds)

    @idempotent
    async def repeatable_work(self, seconds: float) -> None:
        await run(seconds)

    @cancellable
    async def cancellable_work(self, seconds: float) -> None:
        await run(seconds)


class Unhosted(Grain):
    async def work(self, seconds: float) -> None:
        await run(seconds)


async def run(seconds: float) -> None:
    runs.append("is cut")
    await asyncio.sleep(seconds)
    runs[-1] = "runs"


class PlannedCall:
    """One member, a caller that is the member or a client, and the call that is to be made."""

    def __init__(self, sim: Simulation, caller: Any) -> None:
        self.sim = sim
        self.caller = caller
        self.cls: type[Grain] = Desk
        self.identity = "x"
        self.method = "work"
        self.work_s = 0.0

    async def begin(self, method: str, *arguments: float) -> None:
        """Make another call first. It may be lost with the connection."""
        call = getattr(self.caller.cluster.grain(Desk, "x", timeout=10), method)(*arguments)
        self.caller.spawn(heard_from(call))
        await self.sim.sleep(0.02)

    def later(self, act: Callable[[], object]) -> None:
        self.sim.timeline.after(HELD_S, act)

    def slow_network(self, latency_s: float) -> None:
        network, usual = self.sim.network, self.sim.network.latency_s
        network.latency_s = (latency_s, latency_s)
        self.later(lambda: setattr(network, "latency_s", usual))


async def lookup(plan: PlannedCall) -> None:
    dispatcher = plan.caller.cluster._dispatcher
    locate, dispatcher.locates_inline = dispatcher.lookup.locate, False

    async def slowly(*arguments: Any) -> Any:
        await asyncio.sleep(HELD_S)
        return await locate(*arguments)

    dispatcher.lookup.locate = slowly
    plan.identity = "new"


async def no_member(plan: PlannedCall) -> None:
    plan.cls = Unhosted


async def next_attempt(plan: PlannedCall) -> None:
    plan.sim.network.reject("client", "member")
    plan.later(lambda: plan.sim.network.accept("client", "member"))
    await plan.sim.sleep(0.02)


async def outbox(plan: PlannedCall) -> None:
    plan.sim.network.cut("client", "member")
    plan.sim.network.break_streams("client")
    plan.later(lambda: plan.sim.network.heal("client", "member"))
    await plan.sim.sleep(0.02)


async def line_of_outbox(plan: PlannedCall) -> None:
    await outbox(plan)
    for _ in range(STAGE.links.outbox_count_max):
        await plan.begin("hold", 0)


async def request_travels(plan: PlannedCall) -> None:
    plan.slow_network(HELD_S)


async def start(plan: PlannedCall) -> None:
    hooks_s["start"] = HELD_S
    plan.identity = "new"


async def stop(plan: PlannedCall) -> None:
    hooks_s["stop"] = HELD_S
    await plan.begin("close")


async def mailbox(plan: PlannedCall) -> None:
    await plan.begin("hold", HELD_S)


async def line_of_mailbox(plan: PlannedCall) -> None:
    await mailbox(plan)
    await plan.begin("hold", 0)


async def readers(plan: PlannedCall) -> None:
    await plan.begin("read", HELD_S)


async def turn(plan: PlannedCall) -> None:
    plan.work_s = HELD_S


async def turn_after_readers(plan: PlannedCall) -> None:
    await plan.begin("read", HELD_S / 4)
    await turn(plan)


async def repeatable_turn(plan: PlannedCall) -> None:
    plan.work_s, plan.method = HELD_S, "repeatable_work"


async def cancellable_turn(plan: PlannedCall) -> None:
    plan.work_s, plan.method = HELD_S, "cancellable_work"


async def answer_travels(plan: PlannedCall) -> None:
    plan.work_s = 0.1
    plan.sim.timeline.after(0.05, lambda: plan.slow_network(HELD_S))


Moment = Callable[[PlannedCall], Awaitable[None]]

NOT_STARTED = RequestTimeoutError, Outcome.NOT_STARTED
MAY_HAVE_RUN = RequestTimeoutError, Outcome.MAY_HAVE_RUN
QUEUE_FULL = QueueTimeoutError, Outcome.NOT_STARTED
NO_MEMBER = NoMemberForKindError, Outcome.NOT_STARTED
LOST = ConnectionLostError, Outcome.MAY_HAVE_RUN
ANSWER = "answer"

NEVER: list[str] = []
ONCE = ["runs"]
TWICE = ["runs", "runs"]
CUT = ["is cut"]

# Columns: the stage of the call, the caller, whether the call has an idempotency key; the caller's result at the
# deadline; the method's runs after a deadline or a cancellation; the result and the runs after a lost connection.
TABLE: list[tuple[Moment, str, bool, object, list[str], tuple[object, list[str]] | None]] = [
    (start, "member", False, NOT_STARTED, NEVER, None),
    (start, "member", True, NOT_STARTED, NEVER, None),
    (stop, "member", False, NOT_STARTED, NEVER, None),
    (line_of_mailbox, "member", False, QUEUE_FULL, NEVER, None),
    (line_of_mailbox, "member", True, QUEUE_FULL, NEVER, None),
    (mailbox, "member", False, NOT_STARTED, NEVER, None),
    (mailbox, "member", True, NOT_STARTED, NEVER, None),
    (readers, "member", False, NOT_STARTED, NEVER, None),
    (readers, "member", True, NOT_STARTED, NEVER, None),
    (turn, "member", False, MAY_HAVE_RUN, ONCE, None),
    (turn, "member", True, MAY_HAVE_RUN, ONCE, None),
    (turn_after_readers, "member", False, MAY_HAVE_RUN, ONCE, None),
    (turn_after_readers, "member", True, MAY_HAVE_RUN, ONCE, None),
    (cancellable_turn, "member", False, MAY_HAVE_RUN, CUT, None),
    (lookup, "client", False, NOT_STARTED, NEVER, (ANSWER, ONCE)),
    (no_member, "client", False, NO_MEMBER, NEVER, None),
    (next_attempt, "client", False, NOT_STARTED, NEVER, (ANSWER, ONCE)),
    (line_of_outbox, "client", False, QUEUE_FULL, NEVER, (ANSWER, ONCE)),
    (outbox, "client", False, NOT_STARTED, NEVER, (ANSWER, ONCE)),
    (request_travels, "client", False, MAY_HAVE_RUN, ONCE, (LOST, NEVER)),
    (start, "client", False, NOT_STARTED, NEVER, (LOST, NEVER)),
    (line_of_mailbox, "client", False, QUEUE_FULL, NEVER, (LOST, NEVER)),
    (line_of_mailbox, "client", True, QUEUE_FULL, NEVER, (ANSWER, ONCE)),
    (mailbox, "client", False, NOT_STARTED, NEVER, (LOST, NEVER)),
    (mailbox, "client", True, NOT_STARTED, NEVER, (ANSWER, ONCE)),
    (readers, "client", False, NOT_STARTED, NEVER, (LOST, NEVER)),
    (turn, "client", False, MAY_HAVE_RUN, ONCE, (LOST, ONCE)),
    (turn, "client", True, MAY_HAVE_RUN, ONCE, (ANSWER, ONCE)),
    (turn_after_readers, "client", False, MAY_HAVE_RUN, ONCE, (LOST, ONCE)),
    (turn_after_readers, "client", True, MAY_HAVE_RUN, ONCE, (ANSWER, ONCE)),
    (repeatable_turn, "client", False, MAY_HAVE_RUN, ONCE, (ANSWER, TWICE)),
    (cancellable_turn, "client", False, MAY_HAVE_RUN, CUT, (LOST, CUT)),
    (cancellable_turn, "client", True, MAY_HAVE_RUN, CUT, None),
    (answer_travels, "client", False, MAY_HAVE_RUN, ONCE, (LOST, ONCE)),
]

STAGE = Stage(
    kinds=lambda sim: [Desk],
    config=replace(simulated_config(), mailbox_count_max=1),
    links=replace(simulated_links(), outbox_count_max=4, handshake_timeout_s=5.0, unreachable_after_s=5.0),
)


async def heard_from(call: Awaitable[object]) -> object:
    try:
        await call
    except asyncio.CancelledError:
        return "cancelled"
    except DbgrainsError as error:
        return type(error), error.outcome
    return ANSWER


def outcome_of(moment: Moment, where: str, has_key: bool, event: str, seed: int) -> tuple[object, list[str]]:
    """Return the caller's result and the runs of the method."""

    async def scenario(sim: Simulation) -> object:
        await sim.open_database()
        member = await sim.add_member("member")
        plan = PlannedCall(sim, member if where == "member" else await sim.add_client("client"))
        await plan.caller.process.run(plan.caller.cluster.grain(Desk, "x").hold(0))
        await moment(plan)

        async def call() -> None:
            timeout_s, key = HELD_S / 2 if event == "deadline" else 10, "key" if has_key else None
            grain = plan.caller.cluster.grain(plan.cls, plan.identity, timeout=timeout_s, idempotency_key=key)
            await getattr(grain, plan.method)(plan.work_s)

        calling = plan.caller.spawn(heard_from(call()))
        await sim.sleep(HELD_S / 2)
        if event == "cancellation":
            plan.caller.process.loop.call_soon(calling.cancel)
        elif event == "lost connection":
            sim.network.break_streams("client")
        await sim.sleep(4 * HELD_S)
        return calling.result()

    runs.clear()
    hooks_s.clear()
    return Simulation(STAGE, seed=seed).run(scenario), runs


def rows(chosen: Callable[[Any], object] = bool) -> Any:
    table = [row for row in TABLE if chosen(row)]
    names = [f"{moment.__name__} of a {where}{' with a key' * has_key}" for moment, where, has_key, *_ in table]
    return pytest.mark.parametrize("row", table, ids=names)


@rows()
def test_timeout_reports_call_progress(row: Any, seed: int) -> None:
    moment, where, has_key, heard, ran, _ = row

    assert outcome_of(moment, where, has_key, "deadline", seed) == (heard, ran)


@rows()
def test_cancellation_acts_like_timeout(row: Any, seed: int) -> None:
    moment, where, has_key, _, ran, _ = row

    assert outcome_of(moment, where, has_key, "cancellation", seed) == ("cancelled", ran)


@rows(lambda row: row[-1])
def test_disconnect_fails_only_sent_non_idempotent_calls(row: Any, seed: int) -> None:
    moment, where, has_key, _, _, expected = row

    assert outcome_of(moment, where, has_key, "lost connection", seed) == expected


def test_request_finished_without_turn_leaks_nothing(seed: int) -> None:
    async def scenario(sim: Simulation) -> list[object]:
        await sim.open_database()
        member, client = await sim.add_member("member"), await sim.add_client("client")
        await client.process.run(client.cluster.get("x", "desk", 60))
        waits = [wait for bucket in member.cluster.system.pending.buckets.values() for wait in bucket]
        owners = [getattr(wait._callback, "__self__", None) for wait in waits if isinstance(wait, DeadlineTimer)]
        return [owner for owner in owners if isinstance(owner, LinkReply)]

    hooks_s.update(start=HELD_S)

    assert Simulation(STAGE, seed=seed).run(scenario) == []
