"""The ways in which capabilities and users' extensions plug into a cluster that does not import them.

* `ExtensionHost` runs the life cycle methods of the objects in `Cluster(extensions=...)`.
* `Hooks` are the extension points that a capability registers callbacks with, through `internals(cluster)`.
* A `Slot` stores a capability's object on a cluster, and finds it again with its type.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Any, Final

from dbgrains.actor.process import Process
from dbgrains.concurrency.tasks import ends_task
from dbgrains.core.activation.protocols import AroundJob, BeforeReminder
from dbgrains.errors import ConfigError
from dbgrains.errors.failure_text import failure_fields, repr_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.membership.member_list import TopologyChanged
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.interfaces.plugins import ExtensionOf

EXTENSION_SHARE: Final = 0.25
"""Fraction of `shutdown_timeout_s` that each extension gets to stop, and that queued calls get to start."""


log = get_logger(__name__)


def core_cluster(system: ActorSystem) -> CoreCluster:
    """The cluster of a system that has one, such as the system of a grain."""
    cluster: CoreCluster = system.cluster
    return cluster


@dataclass(slots=True)
class Hooks:
    """Callbacks of capabilities. Each list is called in order."""

    node_plugins: "list[Callable[[Node], NodePlugin]]" = field(default_factory=list)  # quoted, so `Node` stays lazy
    """Called with each new incarnation before it starts."""

    services: dict[str, Process] = field(default_factory=dict)
    """Processes that a member registers under these names from its start to its shutdown, even while it rejoins."""

    on_open: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Awaited on each join, after the lookup has started and before the first grain can activate. Grains may activate
    before extensions have started, so the stores that they need are opened here."""

    on_close: list[Callable[[], Awaitable[object]]] = field(default_factory=list)
    """Awaited at shutdown, after the extensions have detached and before the connections close."""

    pinned: list[Callable[[str], bool]] = field(default_factory=list)
    """Predicates on the local ID of an activation. True means that rebalancing must not move it."""

    around_job: AroundJob | None = None
    before_reminder: BeforeReminder | None = None

    turn_context: Callable[[], Context] = copy_context
    """Called by the task that starts the cluster, for the context variables that all turns inherit."""

    labels: list[Callable[[], dict[str, str]]] = field(default_factory=list)
    """Called on each join, for labels that this member advertises."""


class NodePlugin:
    """Base class for the part of a capability that lives as long as one incarnation."""

    def start(self, dispatcher: Dispatcher) -> None:
        """Called when the node can serve calls, before other members know of it."""

    async def introduce(self) -> None:
        """Called when the other members have accepted this one. The application waits for it."""

    def joined(self) -> None:
        """Called when the node has joined the cluster."""

    def topology_changed(self, change: TopologyChanged) -> None:
        """Called before the node reacts to the change."""

    def contracts_changed(self) -> None:
        """Called when the contracts that this process uses, or those of the members, may have changed."""

    async def stop(self) -> None:
        """Called when the node has left, even if it never started."""


@dataclass(frozen=True, eq=False)
class Slot[T]:
    """A typed key for an object of which a cluster has at most one, such as its reminders."""

    name: str
    missing: str = ""
    """Rest of the error message for a cluster that has none."""

    def get(self, cluster: CoreCluster) -> T | None:
        found: T | None = cluster._internals.slots.get(self)
        return found

    def require(self, cluster: CoreCluster) -> T:
        found = self.get(cluster)
        if found is None:
            raise ConfigError(f"cluster {cluster.name!r} has no {self.name}; {self.missing}")
        return found

    def for_system(self, system: ActorSystem) -> T:
        """The object of the cluster that `system` belongs to. Raises ConfigError if it has none."""
        return self.require(system.cluster)

    def fill(self, cluster: CoreCluster, value: T) -> None:
        if self in cluster._internals.slots:
            raise ConfigError(f"cluster {cluster.name!r} has {self.name} already; pass only one extension for them")
        cluster._internals.slots[self] = value


class ExtensionHost:
    """Starts extensions in order and stops them in reverse. A failure to stop is logged, and the shutdown continues."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._started: list[ExtensionOf[Any]] = []

    def register_services(self) -> None:
        cluster = self._cluster
        if cluster.remote is not None and not cluster.is_client:
            for name, service in cluster._internals.hooks.services.items():
                cluster.system.registry.add(name, service)

    async def start(self) -> None:
        for extension in self._cluster.extensions:
            self._started.append(extension)  # also stopped if its start fails halfway
            await extension.start(self._cluster)

    async def stop(self) -> None:
        await self._call(self._started, "stop", "extension failed to stop")

    async def drained(self) -> None:
        await self._call(self._started, "drained", "extension failed to send the last messages")

    async def detach(self) -> None:
        await self._call(self._cluster.extensions, "detach", "extension failed to detach")
        for close in self._cluster._internals.hooks.on_close:
            await close()
        for name in self._cluster._internals.hooks.services:
            self._cluster.system.registry.remove(name)

    async def _call(self, extensions: Sequence[object], method: str, failed: str) -> None:
        """Call `method` on each extension that has it, in reverse order. `failed` is the log event for an error."""
        name = self._cluster.name
        limit_s = self._cluster.config.shutdown_timeout_s * EXTENSION_SHARE
        for extension in reversed(extensions):
            if (call := getattr(extension, method, None)) is None:
                continue
            try:
                async with asyncio.timeout(limit_s):
                    await call()
            except TimeoutError:
                log.warning("stopping took too long", cluster=name, what=repr_of(extension), budget_s=limit_s)
            except BaseException as error:
                if ends_task(error):
                    raise
                log.error(failed, cluster=name, extension=repr_of(extension), **failure_fields(error))
