"""Fakes for tests of the dispatcher: a lookup that names members, and a remote that keeps outgoing requests."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace

from dbgrains import (
    ActorSystem,
    ClusterConfig,
    ClusterNotRunningError,
    Grain,
    Member,
    OverloadedError,
    UnreachableError,
    idempotent,
    readonly,
)
from dbgrains.core.membership.member_list import MemberList
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.client import MessagingClient
from dbgrains.core.messaging.dispatcher import Dispatcher
from dbgrains.core.messaging.location_cache import LocationCache

ME, A, B = (Member(name, f"{name}:1", frozenset({"user"})) for name in ("me.0", "a.0", "b.0"))
CONFIG = ClusterConfig(retry_min_s=0.001, retry_max_s=0.01)


@dataclass
class Sent:
    """An outgoing attempt of a call."""

    member_id: str
    target: str
    call: ClusterCall

    @property
    def message(self) -> object:
        return self.call.message


class FakeRemote:
    def __init__(self) -> None:
        self.sent: list[Sent] = []
        self.cancelled: list[int] = []
        self.dead: set[str] = set()
        self.is_full = False
        self.new_id = itertools.count(1).__next__

    def endpoint(self, address, member_id) -> None:
        """No connection is open: each request goes through `post_request`."""

    def post_request(self, address, member_id, target, message, call, deadline, headers) -> int:
        if member_id in self.dead:
            call.fail(UnreachableError(f"{member_id} is dead"))
            return 0
        if self.is_full:
            call.fail(OverloadedError("the mailbox is full"))
            return 0
        self.sent.append(Sent(member_id, target, call))
        return self.new_id()

    def cancel_request(self, address, member_id, request_id) -> None:
        self.cancelled.append(request_id)

    def expire_request(self, address, member_id, request_id) -> None:
        """Keep the request: the call itself ends."""

    def take(self) -> list[Sent]:
        taken, self.sent = self.sent, []
        return taken


class FakeLookup:
    """Names the first member outside of `avoid`."""

    def __init__(self) -> None:
        self.members = [A, B]
        self.asked = 0

    async def locate(self, identity, avoid) -> Member | None:
        self.asked += 1
        return next((m for m in self.members if m.id not in avoid), self.members[0] if self.members else None)


class SlowLookup(FakeLookup):
    async def locate(self, identity, avoid) -> Member | None:
        await asyncio.sleep(0)
        return await super().locate(identity, avoid)


class NobodyHere:
    """Activator without activations."""

    kinds = MappingProxyType({})
    outbound = SimpleNamespace(one_way_calls=SimpleNamespace(has_no_caller=lambda name, headers: False))

    starts_during_drain = False

    def has(self, kind, identity) -> bool:
        return False

    def withdraw(self, kind, identity, call) -> None:
        return None


class Till(Grain, kind="user"):
    """Grain with methods for typed calls."""

    async def pay(self) -> None: ...

    @idempotent
    async def close(self) -> None: ...

    @readonly
    async def total(self) -> int:
        return 0


def call_of(method: str) -> object:
    """Return the message of a call of one method."""
    return Till.contract().methods[method].call(())


class Caller(MessagingClient):
    """Calling side alone, which remembers `user/1` on b.0."""

    def __init__(self) -> None:
        super().__init__(request_timeout_s=5.0)
        self.sent = FakeRemote()
        self.actors = self.system = ActorSystem("test")
        self.cache = LocationCache(100, 60.0, self.actors.clock.now)
        self._dispatcher = self.dispatcher = Dispatcher(
            self.actors, ME, CONFIG, lookup=FakeLookup(), cache=self.cache,
            members=MemberList(self.actors.clock.now, lambda change: None),
            activator=NobodyHere(), remote=self.sent,
        )  # fmt: skip
        self._routes = self.dispatcher.routes
        self.cache.put("user", "1", "b:1", "b.0")

    def ask(self, message: object, timeout: float = 5.0) -> asyncio.Task[object]:
        return asyncio.ensure_future(self.request("1", "user", message, timeout))


@asynccontextmanager
async def running(caller: Caller) -> AsyncIterator[Caller]:
    """Caller that is closed after the test."""
    try:
        yield caller
    finally:
        await caller.dispatcher.close(ClusterNotRunningError("the end"))
        await caller.actors.shutdown()
