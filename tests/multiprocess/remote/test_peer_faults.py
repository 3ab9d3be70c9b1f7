"""Remoting with a peer process that is killed, paused or shut down gracefully."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trustme

from dbgrains.actor.pid import PID
from dbgrains.errors import ConnectionLostError, Outcome, RequestError, UnreachableError
from dbgrains.remote.events import EndpointTerminated
from dbgrains.remote.transport.addresses import split
from dbgrains.testing.member_process import MemberProcess
from tests.support.certificates import break_off, tls, write
from tests.support.peers import Peer, Peers
from tests.support.waiting import until

pytestmark = pytest.mark.multiprocess


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    async with AsyncExitStack() as stack:
        yield Peers(stack, None)


@pytest.fixture
async def process() -> AsyncIterator[MemberProcess]:
    async with await MemberProcess.start("tests.multiprocess.remote.peer") as process:
        yield process


def pid(process: MemberProcess, name: str) -> PID:
    return PID(process.announcement["address"], name, process.announcement["member_id"])


async def test_peer_crash_fails_requests_fast(peers: Peers, process: MemberProcess):
    here = await peers.start("here", unreachable_after_s=0.5)
    assert await here.ask(pid(process, "echo"), "hello").answer() == "hello"
    running = [here.ask(pid(process, "keep"), number, timeout=60.0) for number in range(100)]
    assert await here.ask(pid(process, "echo"), "they are there").answer() == "they are there"

    process.kill()
    killed_at = asyncio.get_running_loop().time()

    for call in running:
        with pytest.raises(ConnectionLostError) as lost:
            await call.answer()
        assert lost.value.outcome is Outcome.MAY_HAVE_RUN
        assert call.ends == 1
    assert asyncio.get_running_loop().time() - killed_at < 2.0
    with pytest.raises(UnreachableError) as refused:
        await here.ask(pid(process, "echo"), "q").answer()
    assert refused.value.outcome is Outcome.NOT_STARTED
    await until(lambda: any(isinstance(event, EndpointTerminated) for event in here.events))


async def test_paused_peer_is_detected_and_reconnected(peers: Peers, process: MemberProcess):
    here = await peers.start("here")
    assert await here.ask(pid(process, "echo"), "hello").answer() == "hello"

    process.pause()
    paused_at = asyncio.get_running_loop().time()
    call = here.ask(pid(process, "echo"), "q", timeout=60.0)

    with pytest.raises(ConnectionLostError):
        await call.answer()
    assert asyncio.get_running_loop().time() - paused_at < 6.0
    process.resume()
    assert await until(lambda: _answers(here, pid(process, "echo")), timeout=10.0)


async def _answers(peer: Peer, target: PID) -> bool:
    try:
        return bool(await peer.ask(target, "again").answer() == "again")
    except RequestError:
        return False


async def test_graceful_exit_is_announced_and_quiet(peers: Peers, process: MemberProcess):
    here = await peers.start("here")
    calls = [here.ask(pid(process, "echo"), number) for number in range(1_000)]
    assert [await call.answer() for call in calls] == list(range(1_000))

    assert await process.terminate() == 0

    await until(lambda: here.events and isinstance(here.events[-1], EndpointTerminated))
    assert process.output == ""


async def test_tls_peer_survives_aborted_connections(peers: Peers, tmp_path: Path, seed: int):
    """Goal: a client that can reach the port can't crash the process with bad connections.

    Method: connections are aborted at every stage of the handshake, while certificates are renewed.
    """
    authority = trustme.CA()
    theirs, mine = tls(tmp_path, authority, "theirs"), tls(tmp_path, authority, "mine")
    files = theirs.certificate_path, theirs.key_path, theirs.ca_path
    async with await MemberProcess.start("tests.multiprocess.remote.peer", *files) as process:
        host, port = split(process.announcement["address"])
        breaking = [asyncio.create_task(break_off(host, port, mine, random.Random(seed + n))) for n in range(8)]
        here = await peers.start("here", tls=mine)
        until_s = asyncio.get_running_loop().time() + 3.0
        while asyncio.get_running_loop().time() < until_s:
            assert await here.ask(pid(process, "echo"), "hello").answer() == "hello"
            write(theirs, authority)
        for one in breaking:
            one.cancel()
        await asyncio.gather(*breaking, return_exceptions=True)

        assert await here.ask(pid(process, "echo"), "still there").answer() == "still there"
        assert process.exit_code is None
