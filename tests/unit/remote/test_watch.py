"""Watching actors in other processes."""

import asyncio

import pytest
from structlog.testing import capture_logs

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.messages import Started, Terminated, TerminatedWhy
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.router import AddRoutee, GetRoutees, RemoveRoutee, RoundRobin, group, pool
from dbgrains.backends.memory.transport import MemoryTransport
from dbgrains.errors import UnreachableError
from dbgrains.remote.events import EndpointRejected, EndpointTerminated
from dbgrains.remote.handshake import Hello, Lane, joined_again
from tests.support.peers import Peer, Peers
from tests.support.waiting import until


def watcher(peer: Peer, target: PID, name: str = "watcher") -> tuple[PID, list[Terminated]]:
    """Spawn an actor that watches from its start, unwatches on request, and records its notifications."""
    learned: list[Terminated] = []

    def watch(context: ActorCell) -> None:
        if isinstance(context.message, Started):
            context.watch(target)
        elif isinstance(context.message, Terminated):
            learned.append(context.message)
        elif context.message == "enough":
            context.unwatch(target)

    return peer.spawn(name, watch), learned


def watches_of(peer: Peer) -> int:
    return sum(map(len, peer.remote._watches._watched.values()))


async def test_remote_watcher_is_notified(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await b.system.root.stop_and_wait(target)

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)]
    assert not a.remote._watches._watching


async def test_actor_can_be_stopped_remotely(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    await a.system.root.stop_and_wait(b.echo("one"), 5.0)
    await a.system.root.poison_and_wait(b.echo("two"), 5.0)

    assert b.system.registry.get("one") is None
    assert b.system.registry.get("two") is None


async def test_missing_actor_notifies_immediately(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")

    _, learned = watcher(a, b.pid("nobody"))

    await until(lambda: learned)
    assert learned == [Terminated(b.pid("nobody"), TerminatedWhy.NOT_FOUND)]


async def test_unwatch_stops_notifications(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()
    pid, learned = watcher(a, target)
    _, told = watcher(a, target, "other")
    await until(lambda: watches_of(b) == 2)

    a.system.root.send(pid, "enough")
    await until(lambda: watches_of(b) == 1)
    await b.system.root.stop_and_wait(target)

    await until(lambda: told)
    assert learned == []


async def test_pid_is_reported_as_watched(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    b.echo()
    target = PID(b.address, "echo")
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await b.system.root.stop_and_wait(b.pid("echo"))

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)]


async def test_fires_when_peer_leaves(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await b.remote.stop()

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.ADDRESS_TERMINATED)]


async def test_fires_when_peer_stays_unreachable(peers: Peers):
    a = await peers.start("a", unreachable_after_s=0.1, reconnect_min_s=0.01, reconnect_max_s=0.05)
    b = await peers.start("b", unreachable_after_s=0.1, reconnect_min_s=0.01, reconnect_max_s=0.05)
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)
    assert peers.network is not None

    peers.network.cut("a", "b")

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.ADDRESS_TERMINATED)]
    await until(lambda: watches_of(b) == 0)


async def test_fires_for_dead_incarnation(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    b.echo()

    _, learned = watcher(a, PID(b.address, "echo", "b.of-yesterday"))

    await until(lambda: learned)
    assert learned[0].why is TerminatedWhy.ADDRESS_TERMINATED


@pytest.mark.parametrize("by_address", [True, False], ids=["by address", "by member id"])
async def test_fires_when_address_is_reused(peers: Peers, by_address: bool):
    a, b = await peers.start("a", reconnect_min_s=0.01), await peers.start("b")
    echo = b.echo()
    target = PID(b.address, echo.id) if by_address else echo
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await b.remote.rejoin(Hello(member_id="b.second"))  # names no earlier incarnation

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.ADDRESS_TERMINATED)]


@pytest.mark.parametrize("round_", range(5))
async def test_survives_broken_streams(peers: Peers, round_: int):
    a = await peers.start("a", reconnect_min_s=0.001, reconnect_max_s=0.01)
    b = await peers.start("b", reconnect_min_s=0.001, reconnect_max_s=0.01)
    assert peers.network is not None
    targets = [b.echo(f"target {n}") for n in range(20)]
    learned = [watcher(a, target, f"watcher {n}")[1] for n, target in enumerate(targets)]

    for _ in range(round_ * 3):
        await asyncio.sleep(0)
    peers.network.break_streams("b")
    await until(lambda: watches_of(b) == 20)
    for n, target in enumerate(targets):
        b.system.root.stop(target)
        if n % 5 == round_:
            peers.network.break_streams("a")
        await asyncio.sleep(0)

    await until(lambda: all(learned))
    assert learned == [[Terminated(target, TerminatedWhy.STOPPED)] for target in targets]


async def test_client_can_watch(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b", unreachable_after_s=0.1)
    target = b.echo()
    _, learned = watcher(client, target)
    await until(lambda: watches_of(b) == 1)

    await b.system.root.stop_and_wait(target)
    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)]

    other = b.echo("other")
    watcher(client, other, "again")
    await until(lambda: watches_of(b) == 1)
    await client.system.shutdown()
    await until(lambda: watches_of(b) == 0)


async def join_again(peer: Peer, member_id: str) -> None:
    """Rejoin as a new incarnation, and name the previous one in the handshake."""
    await peer.remote.rejoin(Hello(member_id=member_id, blocked={peer.id: joined_again(member_id)}))


async def test_survives_watcher_rejoin(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await join_again(a, "a.second")
    await until(lambda: (a.address, "a.second") in b.remote._watches._watched)
    assert learned == []
    await b.system.root.stop_and_wait(target)

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)]


@pytest.mark.parametrize("named", [True, False])
async def test_survives_target_rejoin(peers: Peers, named: bool):
    a, b = await peers.start("a", reconnect_min_s=0.01), await peers.start("b")
    b.echo()
    target = PID(b.address, "echo", b.id if named else "")
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    await join_again(b, "b.second")
    await until(lambda: watches_of(b) == 1)
    assert learned == []
    await b.system.root.stop_and_wait(b.pid("echo"))

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)], "the name by which it was watched"
    assert not a.remote._watches._watching


async def test_waits_for_blocked_member_to_rejoin(peers: Peers):
    """
    Goal: an actor is not reported as terminated because its process is between two incarnations.
    Method: the watching side blocks the other side, which detects that and rejoins only after several probes.
    """
    a, b = await peers.start("a", reconnect_min_s=0.01, reconnect_max_s=0.01), await peers.start("b")
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    a.remote.block_list.block(b.id, "it lost its registration")
    await until(lambda: b.remote.statistics.handshakes_refused > 3)
    assert learned == []
    await join_again(b, "b.second")
    await until(lambda: watches_of(b) == 1)
    a.system.root.send(a.pid("watcher"), "enough")

    await until(lambda: watches_of(b) == 0)
    assert not a.remote._watches._watching
    assert learned == []


@pytest.mark.gate
async def test_fires_if_blocked_member_never_rejoins(peers: Peers):
    a, b = await peers.start("a", unreachable_after_s=0.2, reconnect_min_s=0.01), await peers.start("b")
    target = b.echo()
    _, learned = watcher(a, target)
    await until(lambda: watches_of(b) == 1)

    a.remote.block_list.block(b.id, "by hand")

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.ADDRESS_TERMINATED)]
    assert not a.remote._watches._watching


async def test_new_member_watches_unseen_client(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")
    b.remote.joined()
    target = client.echo()
    _, learned = watcher(b, target)

    client.remote.connect(b.address, b.id)
    await until(lambda: learned or watches_of(client))
    await client.system.root.stop_and_wait(target)

    await until(lambda: learned)
    assert learned == [Terminated(target, TerminatedWhy.STOPPED)]


@pytest.mark.parametrize("ends_meanwhile", [False, True])
async def test_survives_one_sided_disconnect(peers, monkeypatch, ends_meanwhile):
    a, b = await peers.start("a"), await peers.start("b", unreachable_after_s=0.05, reconnect_min_s=0.02)
    given_up = []
    b.system.event_stream.subscribe(EndpointTerminated, given_up.append)
    target = b.echo()

    async def refuse(address: str) -> None:
        raise UnreachableError(f"{address} cannot be reached: a firewall")

    with monkeypatch.context() as firewall:
        firewall.setattr(b.remote._endpoints.parts.transport, "connect", refuse)
        _, learned = watcher(a, target)
        if ends_meanwhile:
            await b.system.root.stop_and_wait(target)
        await until(lambda: len(given_up) > 1)
    await b.system.root.stop_and_wait(target)

    await until(lambda: learned)
    assert [end.who for end in learned] == [target]


@pytest.mark.parametrize("unwatches", [False, True])
async def test_process_exit_spares_successor(peers: Peers, unwatches):
    a, b = await peers.start("a"), await peers.start("b")
    new = b.echo()
    old = PID(new.address, new.id, "b.before")
    learned = []

    def watch_both(context: ActorCell) -> None:
        if isinstance(context.message, Started):
            context.watch(old)
            context.watch(new)
            if unwatches:
                context.unwatch(old)
        elif isinstance(context.message, Terminated):
            learned.append(context.message.who)

    a.spawn("watcher", watch_both)
    router = a.system.root.spawn(group([old, new], RoundRobin()))

    async def has_only_the_new_one() -> bool:
        return (await a.system.root.request_async(router, GetRoutees())).pids == (new,)

    await until(has_only_the_new_one)
    await until(lambda: watches_of(b) == 2)
    await b.system.root.stop_and_wait(new)

    await until(lambda: new in learned)
    assert learned == ([new] if unwatches else [old, new])


async def test_pool_spares_remote_namesake_of_child(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    props = pool(Props.from_function(lambda context: "alive", messages_only=True), 1, RoundRobin())
    here, there = (peer.system.root.spawn_named(props, "workers") for peer in (a, b))
    [foreign] = (await b.system.root.request_async(there, GetRoutees())).pids

    await a.system.root.request_async(here, AddRoutee(foreign))
    await a.system.root.request_async(here, RemoveRoutee(foreign))

    assert await a.system.root.request_async(foreign, "still there?") == "alive"


@pytest.mark.parametrize("unwatches_the_old", [False, True])
async def test_fires_under_both_member_ids(peers: Peers, unwatches_the_old):
    a, b = await peers.start("a", reconnect_min_s=0.01), await peers.start("b")
    old = b.echo()
    router = a.system.root.spawn(group([old], RoundRobin()))
    await until(lambda: watches_of(b) == 1)
    await b.remote.rejoin(Hello(member_id="b.second", blocked={old.member_id: joined_again("b.second")}))
    await until(lambda: watches_of(b) == 1)
    new = PID(old.address, old.id, "b.second")
    await a.system.root.request_async(router, AddRoutee(new))
    if unwatches_the_old:
        await a.system.root.request_async(router, RemoveRoutee(old))

    await a.system.root.stop_and_wait(new)

    async def is_empty() -> bool:
        return not (await a.system.root.request_async(router, GetRoutees())).pids

    await until(is_empty)


async def test_resent_termination_spares_successor(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    target, learned = b.echo(), []

    def watch(context: ActorCell) -> str:
        if isinstance(context.message, Terminated):
            learned.append(context.message)
        elif context.message == "watch":
            context.watch(target)
        return "ok"

    pid = a.spawn("watcher", watch)
    await a.system.root.request_async(pid, "watch")
    await until(lambda: watches_of(b) and b.remote.is_connected(a.address, a.id, Lane.SYSTEM))
    endpoint = b.remote._endpoints.peers[a.address, a.id].system
    endpoint.link._connection.deliver = lambda frame: None  # the acknowledgement is lost
    await b.system.root.stop_and_wait(target)
    await until(lambda: learned)
    b.echo()
    await a.system.root.request_async(pid, "watch")

    peers.network.break_streams("b")
    await until(lambda: not endpoint.send_queue.calls)
    await a.system.root.request_async(pid, "settle")

    assert len(learned) == 1


async def test_keeps_idle_client_stream_open(peers: Peers):
    client, b = await peers.start_client("c1"), await peers.start("b")
    target = b.echo()
    client.remote.connect(b.address, b.id)
    await until(lambda: client.remote.is_connected(b.address, b.id, Lane.SYSTEM))
    _, learned = watcher(client, PID(b.address, target.id))
    await until(lambda: watches_of(b))
    for _ in range(2):
        client.remote._endpoints._idle_timer.cancel()
        client.remote._endpoints._check_idle()

    await b.system.root.stop_and_wait(target)

    await until(lambda: learned)


async def test_first_watch_lets_leaving_peer_drain(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b", drain_timeout_s=10)
    senders, refusals = [], []
    a.system.event_stream.subscribe(EndpointRejected, refusals.append)
    target = b.spawn("slow", lambda context: senders.append(context.sender) if context.message == "work" else None)
    call = a.ask(target, "work")
    await until(lambda: senders)
    stopping = asyncio.create_task(b.remote.stop())

    _, learned = watcher(a, target)
    await until(lambda: refusals)
    senders[0].reply("done")

    assert await call.answer() == "done"
    await stopping
    await until(lambda: learned)


@pytest.mark.slow
async def test_rejected_watch_stream_keeps_active_peer(peers, monkeypatch):
    a = await peers.start("a", unreachable_after_s=0.5, reconnect_min_s=0.02, reconnect_max_s=0.05)
    b = await peers.start("b")
    target, attempts = b.echo(), []
    await a.ask(target, "first").answer()

    async def times_out(*_):
        attempts.append(a.system.now())
        raise UnreachableError("no answer to the handshake")

    monkeypatch.setattr(MemoryTransport, "connect", times_out)
    _, learned = watcher(a, target)
    await until(lambda: learned or (attempts and attempts[-1] - attempts[0] > 0.7))
    monkeypatch.undo()

    assert learned == []
    await until(lambda: watches_of(b) == 1)


async def test_watch_overflow_warns(peers: Peers):
    a, b = await peers.start("a", outbox_count_max=2), await peers.start("b")

    with capture_logs() as logs:
        learned = [watcher(a, b.echo(f"echo{number}"), f"watcher{number}")[1] for number in range(3)]
        await until(lambda: all(learned))

    assert any("too many watches" in line["event"] for line in logs)
