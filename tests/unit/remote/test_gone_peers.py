"""The cache of unreachable peers: when its entries expire, and what clears them earlier."""

import pytest

from dbgrains.actor.pid import PID
from dbgrains.errors import NotHereError, UnreachableError
from dbgrains.remote.gone_peers import GONE_MAX, REPLACED_S, GonePeers
from dbgrains.remote.handshake import Hello
from tests.support.peers import Call, Peer, Peers

KEY = ("10.0.0.1:1", "a.1")


class Clock:
    """Time by hand."""

    def __init__(self) -> None:
        self.now = 0.0


@pytest.mark.parametrize(
    ("is_replaced", "kept_s", "error"), [(True, REPLACED_S, NotHereError), (False, 2.0, UnreachableError)]
)
def test_entries_expire(is_replaced: bool, kept_s: float, error: type[Exception]):
    clock = Clock()
    gone = GonePeers(lambda: clock.now)
    gone.add(KEY, "no answer", 2.0, is_replaced=is_replaced)

    clock.now = kept_s - 0.1
    with pytest.raises(error, match="no answer"):
        gone.check(KEY)
    clock.now = kept_s
    gone.check(KEY)

    assert len(gone) == 0


def test_entries_are_bounded():
    gone = GonePeers(lambda: 0.0)

    for number in range(GONE_MAX + 5):
        gone.add(("10.0.0.1:1", f"a.{number}"), "no answer", 2.0)

    assert len(gone) == GONE_MAX
    gone.check(("10.0.0.1:1", "a.4"))


@pytest.mark.parametrize(("was_blocked", "error"), [(True, UnreachableError), (False, NotHereError)])
async def test_rejoin_clears_block_either_way(peers: Peers, was_blocked, error):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    blocker, blocked = (b, a) if was_blocked else (a, b)
    blocker.remote.block_list.block(blocked.id, "it was paused")
    with pytest.raises(error, match="it was paused"):
        await a.ask(echo, "as the old one").answer()

    await a.remote.rejoin(Hello(member_id="a.second"))

    assert await a.ask(echo, "as the new one").answer() == "as the new one"


async def test_relisted_member_is_reachable(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    await a.ask(echo, "before").answer()

    a.remote.forget_member(b.id, "it has left the cluster")
    with pytest.raises(UnreachableError, match="it has left the cluster"):
        await a.ask(echo, "meanwhile").answer()
    a.remote.connect(b.address, b.id)

    assert await a.ask(echo, "listed again").answer() == "listed again"


async def test_inbound_connection_clears_entry(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    a.echo()
    echo = b.echo()
    a.remote.forget_member(b.id, "it has left the cluster")
    a.remote._endpoints._gone.add((b.address, b.id), "it has left the cluster", 60.0)

    await b.ask(a.pid("echo"), "I am here").answer()

    assert await a.ask(echo, "so you are").answer() == "so you are"


async def test_unblocked_member_is_reachable(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    await a.ask(echo, "before").answer()
    a.remote.block_list.block(b.id, "by hand")
    with pytest.raises(NotHereError, match="by hand"):
        await a.ask(echo, "meanwhile").answer()

    a.remote.block_list.clear(b.id)
    a.remote.connect(b.address, b.id)

    assert await a.ask(echo, "after").answer() == "after"


def probe(peer: Peer, target: PID, message: str) -> Call:
    call = Call()
    deadline = peer.system.clock.now() + 5.0
    peer.remote.post_probe(target.address, target.member_id, target.id, message, call, deadline)
    return call


async def test_probe_bypasses_cache(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    a.remote._endpoints._gone.add((b.address, b.id), "another one answered there", 60.0, is_replaced=True)
    with pytest.raises(NotHereError, match="another one answered there"):
        await a.ask(echo, "request").answer()

    assert await probe(a, echo, "probe").answer() == "probe"
    assert await a.ask(echo, "request").answer() == "request"


async def test_probe_skips_reconnect_backoff(peers: Peers):
    a = await peers.start("a", reconnect_min_s=0.001, reconnect_max_s=3600.0, unreachable_after_s=3600.0)
    b = await peers.start("b")
    echo = b.echo()
    assert peers.network is not None
    peers.network.cut("a", "b")
    with pytest.raises(UnreachableError):
        await probe(a, echo, "cut off").answer()
    endpoint = a.remote._endpoints.peers[b.address, b.id].system
    for _ in range(20):  # until the reconnect backoff is long
        with pytest.raises(UnreachableError):
            await probe(a, echo, "cut off").answer()
    peers.network.heal("a", "b")

    assert await probe(a, echo, "healed").answer() == "healed"
    assert a.remote._endpoints.peers[b.address, b.id].system is endpoint


async def test_probe_ignores_stale_refusal(peers: Peers):
    """
    Goal: a peer is not considered gone because its port once refused a connection.
    Method: the peer starts after a refused connection, and is probed again long before the next automatic reconnect.
    """
    a = await peers.start("a", reconnect_min_s=0.001, reconnect_max_s=3600.0, unreachable_after_s=3600.0)
    target = PID("127.0.0.1:7777", "echo", "b")
    for _ in range(20):
        with pytest.raises(UnreachableError) as caught:
            await probe(a, target, "too early").answer()
        assert caught.value.refused

    b = await peers.start("b", Hello(member_id="b"), port=7777)
    assert b.echo() == target

    assert await probe(a, target, "now").answer() == "now"
