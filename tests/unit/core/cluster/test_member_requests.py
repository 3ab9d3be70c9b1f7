"""Requests to an unresponsive member fall back to a relay."""

import random
from collections.abc import Callable

import pytest

from dbgrains.core.messaging.relay import RETRY_DIRECT_S, MemberRequests
from dbgrains.errors import NotHereError, RequestError, RequestTimeoutError, SerializationError, UnreachableError
from dbgrains.model.topology import Member

ME, PEER, THIRD, FOURTH = (Member(f"{name}.1", f"{name}:1") for name in ("me", "peer", "third", "fourth"))


class Network:
    """Network in which only the relays in `open` answer. Others fail with `error`; a silent one uses all the time."""

    def __init__(self) -> None:
        self.now = 0.0
        self.open: set[Member | None] = {None}
        self.error: Callable[[], RequestError] = lambda: UnreachableError("no connection")
        self.takes_s = 0.0
        self.ways: list[Member | None] = []
        self.asking = MemberRequests(ME.id, self.send, lambda: self.now, random.Random(1))

    async def send(self, member: Member, relay: Member | None, name: str, message: object, timeout_s: float) -> str:
        assert (member, name, message) == (PEER, "@lookup", "?")
        self.ways.append(relay)
        if relay in self.open:
            return "answer"
        self.now += min(self.takes_s, timeout_s)
        raise self.error()

    async def ask(self, *members: Member) -> str:
        """Ask one question. `ways` then has the ways that it took."""
        self.ways.clear()
        answer: str = await self.asking.ask(PEER, "@lookup", "?", 1.0, (ME, PEER, *members))
        return answer


async def test_responsive_member_is_called_directly():
    network = Network()

    assert await network.ask(THIRD) == "answer"

    assert network.ways == [None]


async def test_connection_failure_relays_immediately():
    network = Network()
    network.open = {THIRD}

    assert await network.ask(THIRD) == "answer"

    assert network.ways == [None, THIRD]
    assert network.now == 0.0


async def test_timeout_makes_next_request_use_relay():
    network = Network()
    network.open, network.takes_s, network.error = {THIRD}, 9.0, lambda: RequestTimeoutError("silence")

    with pytest.raises(RequestTimeoutError):
        await network.ask(THIRD)

    assert network.now == 1.0  # no longer than the timeout
    assert await network.ask(THIRD) == "answer"
    assert network.ways == [THIRD]


async def test_direct_route_is_retried_periodically():
    network = Network()
    network.open = {THIRD}
    await network.ask(THIRD)
    await network.ask(THIRD)
    assert network.ways == [THIRD]

    network.now += RETRY_DIRECT_S
    await network.ask(THIRD)
    assert network.ways == [None, THIRD]

    network.now += RETRY_DIRECT_S
    network.open = {None}
    await network.ask(THIRD)
    await network.ask(THIRD)
    assert network.ways == [None]


async def test_unsupported_relay_is_replaced():
    """The relay fails as a member of an older release does, which has no relay service by that name."""
    network = Network()
    network.open = {FOURTH}
    network.error = lambda: UnreachableError("no connection") if network.ways[-1] is None else NotHereError("@relay")

    for _ in range(20):
        try:
            assert await network.ask(THIRD, FOURTH) == "answer"
            break
        except RequestError:
            continue

    assert network.ways[-1] == FOURTH
    await network.ask(THIRD, FOURTH)
    assert network.ways == [FOURTH]


@pytest.mark.parametrize("error", [NotHereError("not served"), SerializationError("unknown")])
async def test_response_of_target_is_final(error: RequestError):
    network = Network()
    network.open, network.error = set(), lambda: error

    with pytest.raises(type(error)):
        await network.ask(THIRD)

    assert network.ways == [None]


async def test_two_members_have_no_relay():
    network = Network()
    network.open = set()

    with pytest.raises(UnreachableError):
        await network.ask()

    assert network.ways == [None]


@pytest.mark.parametrize("of_relay", [NotHereError("relays to members only"), UnreachableError("dead", refused=True)])
async def test_relay_error_is_not_blamed_on_target(of_relay: RequestError):
    network, direct = Network(), UnreachableError("no connection")
    network.open, network.error = set(), lambda: direct if network.ways[-1] is None else of_relay

    with pytest.raises(RequestError) as raised:
        await network.ask(THIRD)

    assert network.ways == [None, THIRD]
    assert raised.value is direct
