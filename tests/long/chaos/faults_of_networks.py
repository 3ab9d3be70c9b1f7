"""Network faults: partitions and degraded links between members.

Each member has its own network namespace, and faults are packet filter rules in it. Redis and the clients are outside.
"""

import contextlib
from collections.abc import Iterable

from dbgrains import RequestError
from dbgrains.testing.redis_server import RedisServer
from tests.long.chaos.deployment import NODES, Deployment
from tests.long.chaos.judge import failures, longest_s, p99_s, recovery_s
from tests.long.chaos.member import SERVANT, Ask, now
from tests.long.chaos.row import Outcome, Row
from tests.support.waiting import until

GIVEN_UP_S = 16.0
"""Until members have agreed that one is gone, and its lease has run out."""

LONG_S = 60.0
LOSS = 0.3
RESETS_S = 10.0
HALF_OPEN_BYTES = 40_000


def server_of(deployment: Deployment) -> RedisServer:
    """The only server of the deployment."""
    server: RedisServer = deployment.servers
    return server


async def cut_from_all_but_redis(deployment: Deployment, outcome: Outcome) -> None:
    hit, cut = deployment.owned_by("b"), deployment.id_of("b")
    await deployment.network.split(["b"], [node for node in NODES if node != "b"])
    await _cut_from_clients(deployment, "b")
    at = now()
    await until(lambda: cut in deployment.blocked(), timeout=60)
    outcome.at_most("it was blocked", now() - at, 8)
    await deployment.answers(at)
    calls = deployment.calls()
    outcome.at_most(
        "its grains are back (p99)", recovery_s([call for call in calls if call.identity in hit], at), GIVEN_UP_S
    )
    others = deployment.of_kind("p") - hit
    outcome.none_of("failed calls of other members' grains", failures(calls, at, now(), others))
    late = [effect for effect in deployment.effects() if effect.member == cut and effect.at > at + GIVEN_UP_S]
    outcome.none_of("effects of that incarnation from then on", late)
    await deployment.network.heal()
    healed = now()
    await deployment.usable("b")
    outcome.at_most("it is a member again after healing", now() - healed, 10)
    await deployment.answers(now())


async def _cut_from_clients(deployment: Deployment, node: str) -> None:
    """Nothing but Redis reaches the node from outside the networks of the members."""
    port, host = str(server_of(deployment).port), deployment.network.host
    await deployment.network.rule(node, "INPUT", "-s", host, "-p", "tcp", "!", "--sport", port, "-j", "DROP")
    await deployment.network.rule(node, "OUTPUT", "-d", host, "-p", "tcp", "!", "--dport", port, "-j", "DROP")


async def one_way_cut(deployment: Deployment, outcome: Outcome) -> None:
    before = _ids(deployment)
    at = now()
    await deployment.network.rule("a", "OUTPUT", "-d", deployment.network.address("b"), "-j", "DROP")
    await deployment.quiet(LONG_S)
    blocked = await _blocked(deployment, before.values())
    outcome.is_so("no member was blocked", not blocked, _listed(blocked))
    calls = [call for call in deployment.calls() if at <= call.begun]
    well = 100 * sum(call.ok for call in calls) / max(1, len(calls))
    outcome.is_so("calls of clients, who reach both: at least 99 % answered", well >= 99, f"{well:.2f} %")
    identity = deployment.servant_on("b")
    outcome.saw("a call from the one to a grain on the other", await _asked(deployment, "a", identity))
    await deployment.network.heal()
    healed = now()
    while await _asked(deployment, "a", identity) != "answered":
        if now() > healed + 30:
            break
    outcome.at_most("such a call is answered after healing", now() - healed, 5)
    await deployment.answers(now())


async def _asked(deployment: Deployment, node: str, identity: str) -> str:
    try:
        await deployment.client.request(deployment.servant_on(node), SERVANT, Ask(identity), timeout=10)
    except RequestError as error:
        return getattr(error, "type_name", type(error).__name__)
    return "answered"


async def split(deployment: Deployment, outcome: Outcome) -> None:
    """The clients are on the larger side: whoever reaches both sides would carry news between them."""
    minority = ("a", "b")
    before = {deployment.id_of(node) for node in minority}
    hit = set().union(*(deployment.owned_by(node) for node in minority))
    await deployment.network.split(minority, [node for node in NODES if node not in minority])
    for node in minority:
        await _cut_from_clients(deployment, node)
    at = now()
    await until(lambda: before <= deployment.blocked(), timeout=60)
    outcome.at_most("the smaller side was blocked", now() - at, 30)
    await deployment.answers(at)
    calls = deployment.calls()
    outcome.at_most("its grains are back (p99)", recovery_s([call for call in calls if call.identity in hit], at), 30)
    others = deployment.of_kind("p") - hit
    outcome.none_of("failed calls of the other side's grains", failures(calls, at, now(), others))
    await deployment.network.heal()
    for node in minority:
        await deployment.usable(node)
    await deployment.answers(now())


async def split_with_redis_on_the_smaller_side(deployment: Deployment, outcome: Outcome) -> None:
    """The clients are where Redis is."""
    minority, majority = ("a", "b"), ("c", "d", "e")
    hit = set().union(*(deployment.owned_by(node) for node in majority))
    fenced = {deployment.id_of(node) for node in majority}
    await deployment.network.split(minority, majority)
    for node in majority:
        await deployment.network.drop(node, deployment.network.host)
    at = now()
    fenced_from = at + deployment.lease.ttl_s - deployment.lease.margin_s + 0.2
    await until(lambda: now() >= fenced_from, timeout=60)  # until then the larger side may answer
    await deployment.answers(fenced_from)
    calls = deployment.calls()
    back_s = fenced_from - at + recovery_s([call for call in calls if call.identity in hit], fenced_from)
    outcome.at_most("the larger side's grains are back on the smaller (p99)", back_s, GIVEN_UP_S)
    late = [effect for effect in deployment.effects() if effect.member in fenced and effect.at > fenced_from]
    outcome.none_of("effects of the larger side after its soft fence", late)
    others = deployment.of_kind("p") - hit
    outcome.none_of("failed calls of the smaller side's grains", failures(calls, at, now(), others))
    await deployment.network.heal()
    await deployment.agreed()  # the larger side may have blocked the smaller one, which finds out only now
    await deployment.answers(now())


async def lossy(deployment: Deployment, outcome: Outcome) -> None:
    before = _ids(deployment)
    at = now()
    for node in NODES:
        await deployment.network.rule(
            node, "INPUT", "-m", "statistic", "--mode", "random", "--probability", str(LOSS), "-j", "DROP"
        )
    await deployment.quiet(LONG_S)
    blocked = await _blocked(deployment, before.values())
    outcome.is_so("no member was blocked", not blocked, _listed(blocked))
    calls = deployment.calls()
    outcome.at_most("calls to grains that run (p99)", p99_s(calls, at, now(), deployment.of_kind("p")), 3)
    outcome.saw("packets lost", f"{await deployment.network.hit():,}")
    await deployment.network.heal()
    healed = now()
    await deployment.answers(healed)
    outcome.at_most("everything answers after healing (p99)", recovery_s(deployment.calls(), healed), 5)


async def reset(deployment: Deployment, outcome: Outcome) -> None:
    """Between members, and between them and the clients."""
    before = _ids(deployment)
    at, port = now(), str(server_of(deployment).port)
    for node in NODES:
        await deployment.network.rule(
            node, "INPUT", "-p", "tcp", "!", "--sport", port,
            "-m", "statistic", "--mode", "random", "--probability", "0.5", "-j", "REJECT", "--reject-with", "tcp-reset",
        )  # fmt: skip
    await deployment.quiet(RESETS_S)
    outcome.saw("resets", f"{await deployment.network.hit():,}")
    await deployment.network.heal()
    healed = now()
    await deployment.answers(healed)
    calls = deployment.calls()
    outcome.at_most("grains answer after it (p99)", recovery_s(calls, healed), 2)
    blocked = await _blocked(deployment, before.values())  # a dead process answers with a reset, too
    outcome.saw("members blocked", str(len(blocked)))
    outcome.at_most("longest call", longest_s(calls, at, now()), 20.5)
    outcome.is_so("calls were answered meanwhile", any(call.ok and at < call.ended < healed for call in calls))


async def half_open(deployment: Deployment, outcome: Outcome) -> None:
    """Connections to a member fall silent when they have carried so much; new ones are as good as ever."""
    hit = deployment.owned_by("c") & deployment.of_kind("p")
    before = _ids(deployment)
    at = now()
    for chain in ("INPUT", "OUTPUT"):
        await deployment.network.rule(
            "c", chain, "-p", "tcp", "-m", "connbytes", "--connbytes", f"{HALF_OPEN_BYTES}:",
            "--connbytes-dir", "both", "--connbytes-mode", "bytes", "-j", "DROP",
        )  # fmt: skip
    await deployment.quiet(LONG_S / 3)
    hits = await deployment.network.hit()
    outcome.is_so("packets were lost", hits > 0, f"{hits:,}")
    await deployment.network.heal()
    await deployment.answers(now())
    calls = deployment.calls()
    outcome.at_most("longest call to its grains", longest_s(calls, at, now(), hit), 4)
    blocked = await _blocked(deployment, before.values())
    outcome.is_so("no member was blocked", not blocked, _listed(blocked))


def _ids(deployment: Deployment) -> dict[str, str]:
    return {node: deployment.id_of(node) for node in deployment.members}


async def _blocked(deployment: Deployment, ids: Iterable[str]) -> dict[str, str]:
    """The given incarnations that are blocked or were abandoned by their own processes, and which of the two."""
    found = dict.fromkeys(deployment.blocked() & set(ids), "blocked")
    for node in NODES:
        with contextlib.suppress(RequestError):
            used = await deployment.usage(node)
            if used.member.startswith(f"{node}."):  # not where the lookup has the grain on another one
                left = (id_ for id_ in ids if id_.startswith(f"{node}.") and id_ != used.member)
                found |= dict.fromkeys(left, f"its process went on as {used.member}")
    return found


def _listed(blocked: dict[str, str]) -> str:
    return "; ".join(f"{id_}: {why}" for id_, why in blocked.items())


ROWS = [
    Row("17", "a member can reach only Redis", "network", cut_from_all_but_redis),
    Row("20", f"packets from one member to another are dropped for {LONG_S:g} s", "network", one_way_cut),
    Row("21", "the members are split 2 | 3, all reach Redis", "network", split),
    Row("22", "the same, and only the 2 reach Redis and the clients", "network", split_with_redis_on_the_smaller_side),
    Row("23", f"{LOSS:.0%} of all packets to members are dropped for {LONG_S:g} s", "network", lossy),
    Row(
        "24",
        f"half of all packets to members (not Redis') are answered by a reset, for {RESETS_S:g} s",
        "network",
        reset,
    ),
    Row("25", f"connections to a member fall silent after {HALF_OPEN_BYTES:,} bytes", "network", half_open),
]
