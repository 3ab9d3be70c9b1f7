"""Member faults: killed, stopped, blocked, restarted."""

import asyncio
import signal

from dbgrains import RequestError
from tests.long.chaos.deployment import NODES, Deployment
from tests.long.chaos.judge import failures, longest_s, recovery_s
from tests.long.chaos.member import SERVANT, Block, now
from tests.long.chaos.row import Outcome, Row


async def killed(deployment: Deployment, outcome: Outcome) -> None:
    hit = deployment.owned_by("a")
    at = now()
    deployment.members["a"].kill()
    await deployment.answers(at)
    calls = deployment.calls()
    recovered_s = recovery_s([call for call in calls if call.identity in hit], at)
    outcome.at_most("its grains are back (p99)", recovered_s, deployment.lease.ttl_s + 1)
    others = set(deployment.identities) - hit
    outcome.none_of("failed calls of other members' grains", failures(calls, at, at + recovered_s, others))
    outcome.at_most("longest call of those", longest_s(calls, at, at + recovered_s, others), 1.0)
    await deployment.restart("a")


async def left(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    deployment.members["b"].send_signal(signal.SIGTERM)
    code = await deployment.members["b"].wait(20)
    outcome.at_most("gone", now() - at, 15)
    outcome.is_so("exit code 0", code == 0, str(code))
    await deployment.answers(at)
    outcome.none_of("failed calls", failures(deployment.calls(), at, now()))
    await deployment.start("b")


async def rolled(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    for node in NODES:
        deployment.members[node].send_signal(signal.SIGTERM)
        await deployment.restart(node)
    await deployment.answers(now())
    calls = [call for call in deployment.calls() if call.ended >= at]
    failed = failures(calls, at, now())
    outcome.at_most("failed calls", 100 * len(failed) / max(1, len(calls)), 0.1, "%")
    tokens = {(call.identity, call.token) for call in calls if call.ok}
    moves = max(sum(identity == one for one, _ in tokens) - 1 for identity in deployment.identities)
    outcome.at_most("moves of one grain", moves, len(NODES), "times")


async def killed_beside_a_survivor(deployment: Deployment, outcome: Outcome) -> None:
    hit = deployment.owned_by("a")
    at = now()
    deployment.members["a"].kill()
    await deployment.answers(at)
    recovered_s = recovery_s([call for call in deployment.calls() if call.identity in hit], at)
    outcome.at_most("its grains are back (p99)", recovered_s, 1.5)
    await deployment.restart("a")


async def all_killed(deployment: Deployment, outcome: Outcome) -> None:
    for node in NODES:
        deployment.members[node].kill()
    await asyncio.gather(*(deployment.restart(node) for node in NODES))
    at = now()
    await deployment.answers(at)
    outcome.at_most(
        "everything is back after their start", recovery_s(deployment.calls(), at), deployment.lease.quarantine_s + 2
    )


async def stopped_for_a_moment(deployment: Deployment, outcome: Outcome) -> None:
    before = deployment.id_of("c")
    hit = deployment.owned_by("c")
    at = now()
    deployment.members["c"].pause()
    await deployment.quiet(1.0)
    deployment.members["c"].resume()
    await deployment.answers(now())
    calls = deployment.calls()
    # Check only pulses: a save that was in flight when its process was paused has missed its own deadline.
    pulses = deployment.of_kind("p")
    outcome.none_of("failed calls", failures(calls, at, now(), pulses))
    outcome.at_most("longest call", longest_s(calls, at, now(), pulses), 1.5)
    moved = {call.identity for call in calls if call.ok and call.begun > at and call.member != before} & hit
    outcome.none_of("moved grains", sorted(moved))


async def stopped_for_long(deployment: Deployment, outcome: Outcome) -> None:
    node = deployment.busiest()  # the previous row restarted all members, and the first to start may host every grain
    hit = deployment.owned_by(node)
    at = now()
    deployment.members[node].pause()
    await deployment.answers(at)
    outcome.at_most(
        "its grains are back (p99)",
        recovery_s([call for call in deployment.calls() if call.identity in hit], at),
        deployment.lease.ttl_s + 1,
    )
    resumed_at, stopped = now(), deployment.id_of(node)
    deployment.members[node].resume()
    code = await deployment.members[node].wait(5)
    outcome.is_so("ended by the kernel", code == -signal.SIGALRM, f"exit code {code}")
    outcome.at_most("after it was continued", now() - resumed_at, 0.5)
    late = [effect for effect in deployment.effects() if effect.member == stopped and effect.at > resumed_at]
    outcome.none_of("effects of it from then on", late)
    await deployment.restart(node)


async def blocked(deployment: Deployment, outcome: Outcome) -> None:
    async def block(seconds: float) -> None:
        try:
            await deployment.client.request("e/block", SERVANT, Block(seconds), timeout=30)
        except RequestError:
            return

    await block(0.5)
    outcome.is_so("a member whose loop is blocked for 0.5 s lives", deployment.members["e"].exit_code is None)
    at = now()
    blocking = asyncio.create_task(block(60))
    code = await deployment.members["e"].wait(20)
    took_s = now() - at
    outcome.is_so("after longer it is ended by the kernel", code == -signal.SIGALRM, f"exit code {code}")
    outcome.at_most("before its lease ends", took_s, deployment.lease.ttl_s - 0.4)
    await deployment.answers(at)
    outcome.at_most("its grains are back (p99)", recovery_s(deployment.calls(), at), deployment.lease.ttl_s + 1)
    await deployment.restart("e")
    await asyncio.gather(blocking, return_exceptions=True)


ROWS = [
    Row("1", "a member is killed", "redis", killed),
    Row("4", "a member leaves (SIGTERM)", "redis", left),
    Row("7", "rolling restart of all five", "redis", rolled),
    Row(
        "8",
        "a member is killed, others live on its host (process lock)",
        "locks",
        killed_beside_a_survivor,
        needs_records=True,
    ),
    Row("9", "all members are killed and started again", "redis", all_killed, keeps_state=True),
    Row("10", "a member is frozen for 1 s", "redis", stopped_for_a_moment),
    Row("11", "a member is frozen until its grains have moved", "redis", stopped_for_long),
    Row("12", "a turn blocks the event loop", "redis", blocked, needs_places=True),
]
