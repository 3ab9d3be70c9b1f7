"""Faults of Redis and of the connections to it: first a single server, then multi-server deployments."""

import asyncio
import contextlib
import random
import socket
from typing import Any

from redis.crc import key_slot

from dbgrains import Cluster, RequestError
from dbgrains.model.identity import key_form, shard_of
from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from dbgrains.testing.redis_server import RedisServer
from tests.long.chaos.deployment import NODES, Deployment
from tests.long.chaos.judge import failures, longest_s, lost_updates, owners, recovery_s
from tests.long.chaos.member import DATABASE, PULSE, SERVANT, Count, Increment, cluster_of, now, parser
from tests.long.chaos.proxy import Way
from tests.long.chaos.removal import Removal, remove
from tests.long.chaos.row import Outcome, Row
from tests.long.chaos.soaks import Outage, counted_twice, not_told
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.waiting import until


def server_of(deployment: Deployment) -> RedisServer:
    """The only server of the deployment."""
    server: RedisServer = deployment.servers
    return server


def undisturbed(deployment: Deployment, outcome: Outcome, since: float, what: str = "grains that run") -> None:
    """Pulses need no Redis for a turn: they must not have noticed."""
    pulses = deployment.of_kind("p")
    calls = deployment.calls()
    outcome.none_of(f"failed calls to {what}", failures(calls, since, now(), pulses))
    outcome.at_most(f"longest call to {what}", longest_s(calls, since, now(), pulses), 1.0)


def saving(deployment: Deployment, outcome: Outcome, since: float) -> None:
    """Counters save in each turn. No active counter may have been fenced as if another activation owned its record."""
    failed = failures(deployment.calls(), since, now(), deployment.of_kind("n"))
    outcome.none_of("saves that were fenced off", [call for call in failed if "StateFencedError" in call.outcome])


async def cut_one(deployment: Deployment, outcome: Outcome) -> None:
    node = deployment.busiest()  # one that was started a moment ago may have no grains yet
    hit, cut = deployment.owned_by(node), deployment.id_of(node)
    at = now()
    deployment.redis[node].set(Way.CUT)
    suspended_by = at + deployment.lease.ttl_s - deployment.lease.margin_s + 0.2
    await until(lambda: now() >= suspended_by, timeout=60)  # until then it may answer
    await deployment.answers(suspended_by)
    calls = [call for call in deployment.calls() if call.identity in hit]
    back_s = suspended_by - at + recovery_s(calls, suspended_by)
    outcome.at_most("its grains are back (p99)", back_s, deployment.lease.ttl_s + 1)
    late = [effect for effect in deployment.effects() if effect.member == cut and effect.at > suspended_by]
    outcome.none_of("effects of it after its soft fence", late)
    deployment.redis[node].set(Way.OPEN)
    await deployment.answers(now())
    outcome.at_most("a new grain on it after healing", await deployment.usable(node), 3)


async def cut_all_shortly(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    for node in NODES:
        deployment.redis[node].set(Way.CUT)
    await deployment.quiet(deployment.unnoticed_s)
    for node in NODES:
        deployment.redis[node].set(Way.OPEN)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)


async def cut_all_for_long(deployment: Deployment, outcome: Outcome) -> None:
    before = _tokens(deployment)
    at = now()
    for node in NODES:
        deployment.redis[node].set(Way.CUT)
    await deployment.quiet(deployment.lease.ttl_s + 3)
    fenced_from = at + deployment.lease.ttl_s - deployment.lease.margin_s + 0.2
    late = [effect for effect in deployment.effects() if effect.at > fenced_from]
    outcome.none_of("effects after the soft fence", late)
    for node in NODES:
        deployment.redis[node].set(Way.OPEN)
    healed = now()
    await deployment.answers(healed)
    _resumed(deployment, outcome, healed)
    lost = [identity for identity, token in _tokens(deployment).items() if token != before[identity]]
    outcome.none_of("grains that lost their state in memory", lost)


def _resumed(deployment: Deployment, outcome: Outcome, healed: float) -> None:
    calls = deployment.calls()
    pulses = [call for call in calls if call.identity.startswith("p")]
    outcome.at_most("grains go on after healing (p99)", recovery_s(pulses, healed), 3)
    # Their turns need Redis, so they failed during the outage. Failed grains restart with increasing backoff.
    if counters := [call for call in calls if call.identity.startswith("n")]:
        outcome.at_most("grains whose turns had failed meanwhile (p99)", recovery_s(counters, healed), 8)


def _tokens(deployment: Deployment) -> dict[str, int]:
    pulses = deployment.of_kind("p")
    return {call.identity: call.token for call in deployment.calls() if call.ok and call.identity in pulses}


async def killed_and_restarted(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    await asyncio.to_thread(lambda: server_of(deployment).restart(crash=True))
    outcome.at_most("new grains are granted", await deployment.fresh(), deployment.lease.quarantine_s + 1.5)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)
    saving(deployment, outcome, at)


def _records(deployment: Deployment) -> set[str]:
    keys = server_of(deployment).reply_to("KEYS", f"*{deployment.name}:0*:A:*")
    return {key.rpartition(":A:")[2] for key in keys if "/p" in key and "usage" not in key}


async def restarted_empty(deployment: Deployment, outcome: Outcome) -> None:
    before, at = _records(deployment), now()
    await asyncio.to_thread(lambda: server_of(deployment).restart(crash=True))
    outcome.at_most("new grains are granted", await deployment.fresh(), deployment.lease.quarantine_s + 1.5)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)
    saving(deployment, outcome, at)
    outcome.none_of("records that were not restored", sorted(before - _records(deployment)))


async def flushed(deployment: Deployment, outcome: Outcome) -> None:
    before, at = _records(deployment), now()
    server_of(deployment).reply_to("FLUSHALL")
    emptied = now()
    outcome.at_most("new grains are granted", await deployment.fresh(), deployment.lease.quarantine_s + 1.5)
    await deployment.answers(now())
    calls, loss = deployment.calls(), Outage("emptied", began=at, back=emptied, settled=now())
    outcome.none_of("grains that were not told of the loss", not_told(calls, [loss], deployment.losses()))
    later = [call for call in calls if call.begun > emptied]
    outcome.none_of("later increments that were lost or counted twice", lost_updates(later) + counted_twice(later))
    undisturbed(deployment, outcome, at)
    saving(deployment, outcome, at)
    outcome.none_of("records that were not restored", sorted(before - _records(deployment)))


async def flushed_while_one_is_cut(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    deployment.redis["c"].set(Way.CUT)
    await deployment.quiet(deployment.lease.ttl_s / 2)
    server_of(deployment).reply_to("FLUSHALL")
    await deployment.answers(at)
    outcome.at_most("all grains are back (p99)", recovery_s(deployment.calls(), at), deployment.lease.quarantine_s * 2)
    deployment.redis["c"].set(Way.OPEN)
    await deployment.answers(now())


async def stalled_shortly(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    server_of(deployment).pause()
    await deployment.quiet(deployment.unnoticed_s)
    server_of(deployment).resume()
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)


async def stalled_for_long(deployment: Deployment, outcome: Outcome) -> None:
    before = _tokens(deployment)
    server_of(deployment).pause()
    await deployment.quiet(deployment.lease.ttl_s + 3)
    server_of(deployment).resume()
    healed = now()
    await deployment.answers(healed)
    _resumed(deployment, outcome, healed)
    lost = [identity for identity, token in _tokens(deployment).items() if token != before[identity]]
    outcome.none_of("grains that lost their state in memory", lost)


async def clients_paused(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    for mode in ("ALL", "WRITE"):
        server_of(deployment).reply_to("CLIENT", "PAUSE", str(round(deployment.unnoticed_s * 1000)), mode)
        await deployment.quiet(deployment.unnoticed_s + 1)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)


async def busy_with_a_foreign_script(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    server = server_of(deployment)
    server.reply_to("CONFIG", "SET", "busy-reply-threshold", "50")
    with socket.create_connection(("127.0.0.1", server.port)) as foreign:
        foreign.sendall(b"*3\r\n$4\r\nEVAL\r\n$17\r\nwhile true do end\r\n$1\r\n0\r\n")
        await deployment.quiet(deployment.unnoticed_s)
        server.reply_to("SCRIPT", "KILL")
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)


async def refuses_writes(deployment: Deployment, outcome: Outcome) -> None:
    server = server_of(deployment)
    causes = [
        ("full memory", ("maxmemory", "1"), ("maxmemory", "0")),
        ("no replicas", ("min-replicas-to-write", "1"), ("min-replicas-to-write", "0")),
    ]
    for what, broken, whole in causes:
        at = now()
        server.reply_to("CONFIG", "SET", *broken)
        refused = await _is_refused(deployment)
        await deployment.quiet(deployment.unnoticed_s / 2)
        server.reply_to("CONFIG", "SET", *whole)
        await deployment.answers(now())
        if what == "full memory":
            outcome.is_so(f"new grains start ({what})", not refused)
        elif deployment.lookup == DATABASE:  # others write nothing down for a grain
            outcome.is_so(f"new grains are refused ({what})", refused)
        undisturbed(deployment, outcome, at, f"grains that run ({what})")


async def _is_refused(deployment: Deployment) -> bool:
    with contextlib.suppress(RequestError):
        await deployment.client.request(f"p-{now()}", PULSE, Increment(), timeout=0.7)
        return False
    return True


async def replies_lost(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    for node in NODES:
        deployment.redis[node].set(Way.LOSING_REPLIES)
    await deployment.quiet(6)
    for node in NODES:
        deployment.redis[node].set(Way.OPEN)
    healed = now()
    await deployment.answers(healed)
    outcome.at_most("everything goes on after healing (p99)", recovery_s(deployment.calls(), healed), 3)
    outcome.is_so("calls were answered meanwhile", any(c.ok and at < c.ended < healed for c in deployment.calls()))


async def commands_late(deployment: Deployment, outcome: Outcome) -> None:
    at = now()
    deployment.redis["d"].set(Way.HOLDING)
    await deployment.quiet(deployment.lease.ttl_s + 2)
    deployment.redis["d"].set(Way.OPEN)
    await deployment.answers(now())
    outcome.at_most("all grains are back (p99)", recovery_s(deployment.calls(), at), deployment.lease.ttl_s + 4)


async def callers_cancelled(deployment: Deployment, outcome: Outcome) -> None:
    server, draw = server_of(deployment), random.Random(50)

    async def storm(number: int) -> None:
        for _ in range(60):
            call = asyncio.create_task(
                deployment.client.request(f"p-storm-{draw.randrange(200)}", PULSE, Increment(), timeout=5)
            )
            await asyncio.sleep(draw.random() * 0.004)
            if draw.random() < 0.5:
                call.cancel()
            await asyncio.gather(call, return_exceptions=True)

    await asyncio.gather(*(storm(number) for number in range(20)))  # members connect when they first have to
    before = int(_info(server, "clients", "connected_clients"))
    await asyncio.gather(*(storm(number) for number in range(20)))
    await deployment.answers(now())
    after = int(_info(server, "clients", "connected_clients"))
    outcome.at_most("connections to Redis more than before", after - before, 5, "")


def _info(server: RedisServer, section: str, field: str) -> str:
    lines = server.reply_to("INFO", section).splitlines()
    return next(line for line in lines if line.startswith(f"{field}:")).partition(":")[2]


async def deleted_by_hand(deployment: Deployment, outcome: Outcome) -> None:
    victims = sorted(deployment.of_kind("p"))[:3]
    before = _tokens(deployment)
    at = now()
    for identity in victims:
        server_of(deployment).reply_to("DEL", f"{{dg:{deployment.name}:0}}:A:{PULSE}/{identity}")
    while any(_tokens(deployment)[identity] == before[identity] for identity in victims) and now() < at + 90:
        await asyncio.sleep(0.5)
    outcome.at_most("the grains were dropped", now() - at, 62)


async def wrong_type(deployment: Deployment, outcome: Outcome) -> None:
    """Something else is where the leases were, until somebody deletes it."""
    server, key = server_of(deployment), deployment.registrations
    before = {node: deployment.id_of(node) for node in NODES}
    server.reply_to("DEL", key)
    server.reply_to("SET", key, "not ours")
    at = now()
    fenced_from = at + deployment.lease.ttl_s - deployment.lease.margin_s + 0.2
    await until(lambda: now() >= fenced_from, timeout=60)
    sent = int(_info(server, "stats", "total_commands_processed"))
    await deployment.quiet(CORRUPT_S)
    per_s = (int(_info(server, "stats", "total_commands_processed")) - sent) / CORRUPT_S
    said = [line for node in NODES for line in deployment.members[node].output.splitlines() if key in line]
    outcome.is_so("the log names key and types", any("expected a hash" in line or "hashes" in line for line in said))
    late = [effect for effect in deployment.effects() if effect.at > fenced_from]
    outcome.none_of("effects after the soft fence", late)
    outcome.at_most("commands sent meanwhile, by all processes", per_s, COMMANDS_PER_S, "per s")
    outcome.is_so("no process ended", all(deployment.members[node].exit_code is None for node in NODES))
    server.reply_to("DEL", key)
    healed = now()
    await deployment.answers(healed)
    outcome.at_most(
        "all are back when it is deleted (p99)", recovery_s(deployment.calls(), healed), deployment.lease.ttl_s * 3
    )
    outcome.saw("incarnations that went on", f"{sum(deployment.id_of(node) == before[node] for node in NODES)} of 5")


CORRUPT_S = 5.0
COMMANDS_PER_S = 500.0
"""Five members try to renew five times a second each, and ask for the list of members; commands in scripts count."""


async def start_with_other_settings(deployment: Deployment) -> str:
    """The error of a member that the others reject; empty if they let it join."""
    arguments = deployment.arguments("other")
    arguments[arguments.index("--lease") + 1] = "failover"
    try:
        async with await MemberProcess.start("tests.long.chaos.member", *arguments, ready_timeout_s=60):
            return ""
    except ProcessFailedError as error:
        return str(error)


async def mixed_settings(deployment: Deployment, outcome: Outcome) -> None:
    said = await start_with_other_settings(deployment)
    outcome.is_so("refused, with both values", "ttl=45" in said and f"ttl={deployment.lease.ttl_s:g}" in said)


async def two_clusters(deployment: Deployment, outcome: Outcome) -> None:
    arguments = deployment.arguments("alone")
    arguments[arguments.index("--cluster") + 1] = f"{deployment.name}-2"
    arguments[arguments.index("--trace") + 1] = str(deployment.folder / "effects of another cluster")
    other: Cluster = cluster_of(parser().parse_args(arguments))
    async with other:
        identity = sorted(deployment.of_kind("p"))[0]
        count = await other.request(identity, PULSE, Increment(), timeout=30)
        outcome.is_so("the same identity is another grain there", count.member == other.member_id)
        outcome.is_so("members do not see each other", len(other.member_list.members) == 1)


# --- several servers --------------------------------------------------------------------------------------


async def promoted_with_lost_writes(deployment: Deployment, outcome: Outcome) -> None:
    servers: SentinelServers = deployment.servers
    before = servers.primary()
    at = now()
    await asyncio.to_thread(servers.cut_replication)
    await deployment.quiet(0.3)  # grants and saves of this time are lost with the primary
    before.kill()
    await asyncio.to_thread(servers.wait_for_promotion, before)
    promoted_s = now() - at
    outcome.at_most(
        "new grains are granted", promoted_s + await deployment.fresh(), promoted_s + deployment.lease.quarantine_s + 2
    )
    await deployment.answers(now())
    if promoted_s < deployment.unnoticed_s - deployment.lease.left_after_break_s():  # see docs/explanation/leases.md
        undisturbed(deployment, outcome, at)
    # A counter whose record was lost with the primary needs a new grant.
    outcome.at_most("longest call", longest_s(deployment.calls(), at, now()), deployment.lease.quarantine_s + 7)
    await _recorded(deployment, outcome, {})


async def _recorded(deployment: Deployment, outcome: Outcome, servants: dict[str, Count]) -> None:
    """Check that members restore the grants that were never replicated to the new primary."""
    if deployment.lookup != DATABASE:
        return
    healed, pulses, primary = now(), deployment.of_kind("p"), deployment.servers.primary()
    while True:
        named = {(SERVANT, identity): count.member for identity, count in servants.items()}
        named |= {(PULSE, name): member for name, member in owners(deployment.calls(), now()).items() if name in pulses}
        strays = [name for (kind, name), member in named.items() if deployment.record_of(kind, name, primary) != member]
        if not strays or now() > healed + 10:
            break
        await asyncio.sleep(0.5)
    outcome.none_of("grains without a record of theirs", strays)


BEHIND = ("a", "b")
"""The nodes that go on with the old primary, because they don't hear from the Sentinels."""


class Ahead:
    """Places everything on members that follow the new primary."""

    def choose(self, request: Any) -> Any:
        """One of the hosts."""
        ahead = [host for host in request.hosts if host.id.partition(".")[0] not in BEHIND]
        return (ahead or request.hosts)[0]


async def _followed(deployment: Deployment, primary: RedisServer) -> None:
    """Wait until the members that discover the new primary renew their leases there."""

    def leases() -> list[str]:
        return [
            primary.reply_to("HGET", deployment.registrations, deployment.id_of(node)) for node in NODES[len(BEHIND) :]
        ]

    before = leases()
    await until(lambda: not set(before) & set(leases()))


async def two_primaries(deployment: Deployment, outcome: Outcome) -> None:
    """Grains that the old primary grants are wanted on the new one's side as well, where nobody knows of them."""
    servers: SentinelServers = deployment.servers
    split_s = deployment.lease.quarantine_s - deployment.lease.ttl_s  # a replaced primary may serve for so long
    arguments = parser().parse_args(deployment.arguments("ahead"))
    async with cluster_of(arguments, client=True, servants=Ahead()) as ahead:
        at = now()
        for node in BEHIND:
            deployment.redis[node].set(Way.CUT)
        before = await asyncio.to_thread(servers.split)
        promoted = now()
        await _followed(deployment, servers.primary())
        granted = {
            name: await deployment.client.request(name, SERVANT, Increment(), timeout=1)
            for name in (f"{node}/split-{number}" for node in BEHIND for number in range(5))
        }
        outcome.at_most("the old primary has granted grains that the new one does not know", now() - promoted, split_s)
        wanted = [asyncio.create_task(ahead.request(name, SERVANT, Increment(), timeout=30)) for name in granted]
        await until(lambda: now() >= promoted + split_s, timeout=split_s + 10)
        if deployment.lookup == DATABASE:  # other lookups find active grains regardless of the data in Redis
            outcome.none_of("grants of the same by the new one meanwhile", [task for task in wanted if task.done()])
        before.kill()
        for node in BEHIND:
            deployment.redis[node].set(Way.OPEN)
        found = dict(zip(granted, await asyncio.gather(*wanted), strict=True))
        outcome.none_of("grains that were granted twice", [name for name in granted if found[name] != granted[name]])
    await deployment.fresh()
    # It closes when the first member gets there: they ask the Sentinels once a second.
    outcome.at_most("new grains are granted", now() - promoted, deployment.lease.quarantine_s + 3)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)
    await _recorded(deployment, outcome, granted)


async def a_primary_of_many_killed(deployment: Deployment, outcome: Outcome) -> None:
    servers: ClusterServers = deployment.servers
    victim = servers.servers[0]
    mine = range(16384 // 3)
    at = now()
    victim.kill()
    await asyncio.to_thread(servers.wait_for_promotion, mine[0], victim)
    promoted_s = now() - at
    await deployment.answers(at)
    calls = deployment.calls()
    pulses = [call for call in calls if call.identity.startswith("p")]
    outcome.at_most("grains that run answer (p99)", recovery_s(pulses, at), promoted_s + 3)
    # Where a save failed or a record was lost, the next activation waits out the quarantine.
    outcome.at_most("all grains answer (p99)", recovery_s(calls, at), promoted_s + deployment.lease.quarantine_s + 3)
    elsewhere = {identity for identity in deployment.of_kind("p") if not _is_at(servers, deployment, identity, victim)}
    outcome.none_of("failed calls to grains of other shards", failures(calls, at, now(), elsewhere))
    outcome.at_most("longest of those", longest_s(calls, at, now(), elsewhere), 1.0)


def _is_at(servers: ClusterServers, deployment: Deployment, identity: str, server: RedisServer) -> bool:
    slot = key_slot(f"{{dg:{deployment.name}:{shard_of(key_form(PULSE, identity), 64)}}}:M".encode())
    return slot < 16384 // 3 and server is servers.servers[0]


async def resharded(deployment: Deployment, outcome: Outcome) -> None:
    servers: ClusterServers = deployment.servers
    at = now()
    target = servers.servers[2]
    slots = [key_slot(f"{{dg:{deployment.name}:{shard}}}:M".encode()) for shard in range(64)]
    for slot in slots[:16]:
        if servers.server_of(slot) is not target:
            await asyncio.to_thread(servers.move_slot, slot, target)
    await deployment.answers(now())
    undisturbed(deployment, outcome, at)


async def removed_million(deployment: Deployment, outcome: Outcome) -> None:
    _removed(outcome, await remove(server_of(deployment), 1_000_000), 1_000_000)


async def removed_from_a_shrunken_set(deployment: Deployment, outcome: Outcome) -> None:
    _removed(outcome, await remove(server_of(deployment), 200, shrunk_from=1_000_000), 200)


def _removed(outcome: Outcome, removal: Removal, records: int) -> None:
    outcome.at_most("longest command (99.9 %), in processor time of Redis", removal.longest_ms, 5, "ms")
    outcome.is_so("all removed", removal.swept == records, f"{removal.swept:,}")
    outcome.none_of("keys left", removal.left)


ROWS = [
    Row("18", "a member is cut off from Redis", "redis", cut_one),
    Row("19a", "all members are cut off from Redis briefly", "redis", cut_all_shortly),
    Row("19b", "all members are cut off for longer than their leases", "redis", cut_all_for_long),
    Row(
        "36",
        "Redis is killed and restarted with its file",
        "redis with a file",
        killed_and_restarted,
        keeps_state=False,
    ),
    Row("37", "Redis is restarted empty", "redis", restarted_empty, keeps_state=False),
    Row("38", "FLUSHALL", "redis", flushed, keeps_state=False),
    Row("39", "FLUSHALL while a member is cut off", "redis", flushed_while_one_is_cut, keeps_state=False),
    Row("40", "a replica is promoted while the primary serves on", "sentinel", two_primaries, keeps_state=False),
    Row(
        "41",
        "a replica is promoted without the newest writes",
        "sentinel",
        promoted_with_lost_writes,
        keeps_state=False,
    ),
    Row(
        "42",
        "one primary of a Redis Cluster is killed",
        "redis cluster",
        a_primary_of_many_killed,
        keeps_state=False,
        new_tasks=15,  # three clients for the new primary; those for the old one stay, because the URL names it
    ),
    Row("43", "slots move to another node", "redis cluster", resharded),
    Row("44a", "Redis is frozen briefly", "redis", stalled_shortly),
    Row("44b", "Redis is frozen for longer than the leases", "redis", stalled_for_long),
    Row("45", "CLIENT PAUSE", "redis", clients_paused),
    Row("46", "Redis is busy with another client's script", "redis", busy_with_a_foreign_script),
    Row("47", "Redis refuses writes (memory, replicas)", "redis", refuses_writes),
    Row("48", "one reply of Redis in five is lost", "redis", replies_lost),
    Row("49", "commands arrive long after their sender gave up", "redis", commands_late),
    Row("50", "half of all callers are cancelled", "redis", callers_cancelled),
    Row("51", "records are deleted by hand", "redis", deleted_by_hand, needs_records=True),
    Row("52", "a dbgrains key has the wrong type", "redis", wrong_type, keeps_state=False),
    Row("R1", "a dead member's 1 M records are removed", "server only", removed_million, needs_records=True),
    Row(
        "R2",
        "200 are left of a set of 1 M, and removed",
        "server only",
        removed_from_a_shrunken_set,
        needs_records=True,
    ),
    Row("57", "two clusters on one Redis", "redis", two_clusters),
    Row("58", "a member with other settings", "redis", mixed_settings),
]
