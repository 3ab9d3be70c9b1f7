"""Many faults one after another, for as long as asked: a minute in the table, an hour and more with `--minutes`."""

import asyncio
import random
import signal
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from itertools import takewhile

from dbgrains.testing.member_process import MemberProcess
from tests.long.chaos.deployment import NODES, Deployment
from tests.long.chaos.judge import Call, Effect, double_activations, failures, lost_updates, recovery_s
from tests.long.chaos.member import now
from tests.long.chaos.proxy import Way
from tests.long.chaos.row import Outcome, Row
from tests.support.certificates import write


def rounds[T](deployment: Deployment, faults: list[T], draw: random.Random) -> Iterator[T]:
    """Faults in random order until the time is up, each at least once."""
    end = now() + 60 * deployment.minutes
    yield from draw.sample(faults, len(faults))
    while now() < end:
        yield from takewhile(lambda _: now() < end, draw.sample(faults, len(faults)))


# --- members with TLS -------------------------------------------------------------------------------------

ENDED_BY = {"killed": {-signal.SIGKILL}, "frozen": {-signal.SIGALRM}}
"""How a fault may end the process that it hits. The kernel ends one that stood still for longer than its lease."""


async def members_with_tls(deployment: Deployment, outcome: Outcome) -> None:
    """Members are hurt while connections to all of them break off during the handshake, at all moments."""
    assert deployment.authority is not None
    draw, seen, crashed = random.Random(59), Counter[str](), list[str]()
    ports = [str(deployment.port_of(node)) for node in NODES]
    async with await MemberProcess.start("tests.long.chaos.stranger", str(deployment.folder), *ports):
        for fault in rounds(deployment, ["killed", "frozen", "cut off", "renewed"], draw):
            node, seconds = draw.choice(NODES), draw.uniform(0.5, deployment.lease.ttl_s + 3)
            seen[fault] += 1
            match fault:
                case "killed":
                    deployment.members[node].kill()
                case "frozen":
                    deployment.members[node].pause()
                    await deployment.quiet(seconds)
                    deployment.members[node].resume()
                case "cut off":
                    for way in (Way.CUT, Way.OPEN):
                        deployment.redis[node].set(way)
                        deployment.doors[node].set(way)
                        await deployment.quiet(seconds if way is Way.CUT else 0.0)
                case _:
                    write(deployment.certificates, deployment.authority)
            healed = now()
            try:
                await deployment.answers(healed)
            except TimeoutError as error:
                raise TimeoutError(f"after {node} was {fault} for {seconds:.1f} s: {error}") from None
            for one in NODES:
                code = deployment.members[one].exit_code
                if code is None:
                    continue
                if one != node or code not in ENDED_BY.get(fault, set()):
                    crashed.append(f"{one} ended with {code} when {node} was {fault}")
                await deployment.restart(one)
    outcome.saw("faults", ", ".join(f"{count} × {fault}" for fault, count in seen.items()))
    outcome.none_of("processes that ended by themselves", crashed)


# --- Redis ------------------------------------------------------------------------------------------------


@dataclass
class Outage:
    """A fault of Redis, and when it was over."""

    fault: str
    began: float
    back: float
    settled: float
    """When all grains had answered again."""


async def _restarted(deployment: Deployment, seconds: float) -> None:
    """Restart Redis without data loss: a killed process has already written acknowledged data to its file."""
    await asyncio.to_thread(deployment.servers.kill)
    await deployment.quiet(seconds)
    await asyncio.to_thread(deployment.servers.start)


async def _frozen(deployment: Deployment, seconds: float) -> None:
    deployment.servers.pause()
    await deployment.quiet(seconds)
    deployment.servers.resume()


async def _emptied(deployment: Deployment, seconds: float) -> None:
    await asyncio.to_thread(deployment.servers.reply_to, "FLUSHALL")


async def _replaced(deployment: Deployment, seconds: float) -> None:
    """Start an empty server at the same address."""
    await asyncio.to_thread(deployment.servers.close)
    await deployment.quiet(seconds)
    await asyncio.to_thread(deployment.servers.start)


FAULTS: dict[str, Callable[[Deployment, float], Awaitable[None]]] = {
    "restarted": _restarted,
    "frozen": _frozen,
    "emptied": _emptied,
    "replaced": _replaced,
}
LOSES_ALL = ("emptied", "replaced")


async def redis_under_load(deployment: Deployment, outcome: Outcome) -> None:
    draw, outages, begun = random.Random(60), list[Outage](), now()
    longest, slowest = 0.0, ""
    for fault in rounds(deployment, list(FAULTS), draw):
        began, seconds = now(), draw.uniform(0.2, deployment.lease.ttl_s + 3)
        await FAULTS[fault](deployment, seconds)
        back = now()
        fresh_s = await deployment.fresh()
        await deployment.answers(back)
        took_s = max(fresh_s, recovery_s(deployment.calls(), back))
        if took_s > longest:
            longest, slowest = took_s, f"{fault}, away for {back - began:.1f} s"
        await deployment.quiet(1.0)  # for the calls by which the next fault is judged
        outages.append(Outage(fault, began, back, now()))
    counts = Counter(outage.fault for outage in outages)
    outcome.saw("faults", ", ".join(f"{count} × {fault}" for fault, count in counts.items()))
    allowed_s = deployment.lease.quarantine_s + 2 + deployment.pause_s  # an outage is seen to be over by the next call
    outcome.at_most(f"longest outage after Redis was back ({slowest})", longest, allowed_s)
    calls = [call for call in deployment.calls() if call.begun >= begun]
    outcome.none_of("tokens that fell", double_activations([one for one in deployment.effects() if one.at >= begun]))
    outcome.none_of("increments that were lost or counted twice", _miscounted(calls, outages, begun))
    outcome.none_of("grains that were not told of a loss", not_told(calls, outages, deployment.losses()))


def _miscounted(calls: list[Call], outages: list[Outage], begun: float) -> list[str]:
    """Lost and duplicate increments, checked separately for each period in which Redis lost no data."""
    losses = [outage for outage in outages if outage.fault in LOSES_ALL]
    starts, ends = [begun, *(loss.settled for loss in losses)], [*(loss.began for loss in losses), now()]
    found = []
    for start, end in zip(starts, ends, strict=True):
        known = [call for call in calls if call.begun >= start and call.ended < end]
        found += lost_updates(known) + counted_twice(known)
    return found


def counted_twice(calls: list[Call]) -> list[str]:
    """Counters that rose by more than their calls allow. Each call may add one, unless it reports having no effect."""
    by_identity: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        if call.identity.startswith("n"):
            by_identity[call.identity].append(call)
    found = []
    for identity, asked in by_identity.items():
        acknowledged = [call for call in asked if call.ok]
        if not acknowledged:
            continue
        first = min(acknowledged, key=lambda call: call.value)
        last = max(acknowledged, key=lambda call: call.value)
        # Calls in flight at the start of this period are not in `asked`, but may have been applied during it.
        possible = [call for call in asked if call.begun <= last.ended and not call.had_no_effect]
        if last.value - first.value + 1 > len(possible) + CALLERS:
            found.append(f"{identity}: {first.value} to {last.value} by {len(possible)} calls")
    return found


CALLERS = 2
"""Clients that call one grain, each of them once at a time."""


def not_told(calls: list[Call], outages: list[Outage], told: list[Effect]) -> list[str]:
    """Activations that had saved before a loss and saved after it, and were not recreated in between.

    A counter that another error restarts around the loss is exempt, because it loads whatever is stored.
    """
    found = []
    for loss in outages:
        if loss.fault not in LOSES_ALL:
            continue
        heard = {(one.identity, one.token) for one in told if loss.began < one.at < loss.settled}
        last = {call.identity: call for call in calls if call.ended < loss.began}
        around = [*last.values(), *failures(calls, loss.began, loss.settled)]
        failed = {call.identity for call in around if not call.ok and "StateLostError" not in call.outcome}
        counters = [call for call in calls if call.ok and call.identity.startswith("n") and call.identity not in failed]
        before = {(call.identity, call.token) for call in counters if call.ended < loss.began}
        after = {(call.identity, call.token) for call in counters if loss.back < call.begun < loss.settled}
        found += [
            f"{identity} under {token} when Redis was {loss.fault}"
            for identity, token in sorted((before & after) - heard)
        ]
    return found


ROWS = [
    Row(
        "S1",
        "members with TLS are killed, frozen and cut off, and connections to them break off",
        "tls",
        members_with_tls,
    ),
    Row(
        "S2",
        "Redis is restarted, frozen, emptied and replaced",
        "redis with a file",
        redis_under_load,
        keeps_state=False,
    ),
]
