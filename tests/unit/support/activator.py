"""An `Activator` without a cluster around it."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from dbgrains import ActorSystem, ClusterConfig, ClusterKind, Props
from dbgrains.actor.future import Future
from dbgrains.core.activation.activator import Activator
from dbgrains.core.messaging.grain_client import GrainMessaging
from dbgrains.interfaces.plugins import Granted
from dbgrains.model.identity import ClusterIdentity


class GrantingLookup:
    """A lookup that grants every activation immediately."""

    settings = "lookup=test"

    async def start(self, services: Any) -> None: ...

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> None: ...

    async def admit(self, identity: ClusterIdentity) -> Granted:
        return Granted(1, None)

    async def release(self, identity: ClusterIdentity, token: int) -> None: ...

    async def find(self, identity: ClusterIdentity) -> None: ...

    async def stop(self) -> None: ...


class GrainHost:
    """Hosts the kinds "user" and "order", whose grains record and echo each message."""

    def __init__(self, system: ActorSystem, lookup: Any, config: ClusterConfig) -> None:
        self.system = system
        self.lookup = lookup
        self.log: list[tuple[object, int]] = []
        """The messages received, each with the fencing token of its activation."""
        self.answered_at: dict[object, float] = {}
        self.on_call: Callable[[object], object] = lambda _: None
        self.loop = asyncio.get_running_loop()
        kinds = [ClusterKind(name, Props.from_function(self._receive)) for name in ("user", "order")]
        requests: Any = SimpleNamespace(_is_backing_off=lambda kind, identity: False)
        self.activator = Activator(system, config, kinds, lookup, GrainMessaging(system, config, requests))

    def call(self, identity: str, message: int | None = None, *, kind: str = "user", timeout: float = 60.0) -> Future:
        """Post a request. Its message defaults to the identity."""
        future = Future(self.system, timeout=timeout)
        sent = identity if message is None else message
        self.activator.post_request(kind, identity, sent, future, None, self.system.now() + timeout)
        return future

    def answered(self) -> int:
        """The number of distinct messages that grains have received."""
        return len(self.answered_at)

    async def stop(self) -> None:
        self.activator.close("the test is over")
        await self.activator.cancel_tasks()
        await self.system.shutdown()

    def _receive(self, context: Any) -> object:
        if not isinstance(context.message, int | str):
            return None
        self.log.append((context.message, context.token))
        self.answered_at.setdefault(context.message, self.loop.time())
        self.on_call(context.message)
        return context.message
