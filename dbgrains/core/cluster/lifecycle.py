"""The life cycle of a cluster object: start, rejoin and shutdown.

    new -> starting -> running -> stopping -> stopped
                         |  ^
                         v  |
                      rejoining

Each transition runs in its own task, so cancelling a caller never leaves one half done.
"""

import asyncio
import traceback
from collections.abc import Callable, Generator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from dbgrains.actor.system import STOPPING
from dbgrains.concurrency.tasks import is_cancelled, new_task
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.cluster import debuggers
from dbgrains.core.cluster.extensions import ExtensionHost
from dbgrains.core.cluster.slow_shutdown import SLOW_SHUTDOWN_S, log_slow_shutdown
from dbgrains.errors import ClusterNotRunningError, DbgrainsError, StorageError, StorageUnavailableError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.util.backoff import Failures, RestartPolicy, backoff_s
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.garbage_collection.freezer import Freezer

REJOIN_PAUSE_MAX_S: Final = 30.0
"""Maximum backoff before a member that is blocked repeatedly rejoins."""

ATTEMPT_PAUSE_MAX_S: Final = 5.0
"""Maximum backoff between failed join attempts, unless earlier blocks have made it longer."""

log = get_logger(__name__)


class ClusterState(Enum):
    """The life cycle state of a cluster object."""

    NEW = "new"
    """The cluster has not been started."""
    STARTING = "starting"
    """This process is joining the cluster."""
    RUNNING = "running"
    """This process has joined, and can call grains."""
    REJOINING = "rejoining"
    """The cluster has blocked this process, which is joining with a new member ID."""
    STOPPING = "stopping"
    """This process is shutting down."""
    STOPPED = "stopped"
    """This process has left the cluster. The object cannot be started again."""


class StopReason(Enum):
    """The cause of a shutdown that the application did not request."""

    OPERATOR = auto()
    INCOMPATIBLE = auto()
    REJOIN_FAILED = auto()


@dataclass(frozen=True, slots=True)
class JoinedAgain:
    """Published on the event stream when this process has rejoined after the cluster blocked it.

    Its former activations are gone. Its other actors still exist, under PIDs with the new member ID.
    """

    member_id: str
    """The new member ID."""
    former_id: str
    """The member ID that was blocked."""
    reason: str
    """The reason for the block."""


@dataclass(frozen=True, slots=True)
class LeaveHandler:
    """Lets a web server finish its requests when an operator drains the member."""

    begin: Callable[[], None]
    """Should lead to `Cluster.shutdown`. If it does not, the shutdown starts after `within_s`."""
    within_s: float


class OneTimeEvent:
    """An event that happens once. Any number of tasks can await it, any number of times."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self._error: BaseException | None = None

    def reach(self, error: BaseException | None = None) -> None:
        """Wake the waiters, raising `error` in them if it is given. Calls after the first are ignored."""
        if not self._event.is_set():
            self._error = error
            self._event.set()

    @property
    def is_reached(self) -> bool:
        return self._event.is_set() and self._error is None

    def __await__(self) -> Generator[Any]:
        yield from self._event.wait().__await__()
        if self._error is not None:
            raise self._error


class Lifecycle:
    """The state machine of one cluster object. Start, rejoin and shutdown each run in their own task. There is only one
    shutdown, and it cancels and awaits the other two before it undoes their work.
    """

    def __init__(self, cluster: CoreCluster, *, owns_system: bool) -> None:
        self.state = ClusterState.NEW
        self.stop_reason: StopReason | None = None
        self.stop_description = ""
        self.shutdown_began_at: float | None = None
        self.leaves_soon = False
        self.leave_handler: LeaveHandler | None = None
        self.freezer: Freezer | None = None
        """Set by `dbgrains.run`, which owns the process. It outlasts the member's incarnations."""
        self.starting: asyncio.Task[None] | None = None
        self._rejoining: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._cluster = cluster
        self._extensions = ExtensionHost(cluster)
        self._owns_system = owns_system
        self._losses = Failures()
        self._former_ids: frozenset[str] = frozenset()
        self._next_rejoin: asyncio.Future[JoinedAgain] | None = None

    def _enter(self, state: ClusterState) -> None:
        self.state = state
        self._cluster.health.set_serving(state is ClusterState.RUNNING and not self.leaves_soon)

    # --- start --------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Join and start the extensions. On failure, shut down and raise the error."""
        cluster = self._cluster
        cluster._internals.hooks.turn_context().run(cluster.system.begin_here)
        self._enter(ClusterState.STARTING)
        self.starting = new_task(self._start(), name="dbgrains cluster start")
        try:
            await asyncio.shield(self.starting)  # only the shutdown may cancel that task, because it also cleans up
        except BaseException as error:  # the start failed, our caller was cancelled, or another task began a shutdown
            was_already_stopping = self._stopping is not None
            if isinstance(error, Exception):
                cluster.joined.reach(error)  # other tasks that wait for the join get the error too
            await cluster.shutdown()
            if was_already_stopping and self.starting.cancelled() and not is_cancelled():
                # The shutdown has cancelled the start, but our caller was not cancelled and must not think so.
                await cluster.joined  # raises ClusterNotRunningError
            if isinstance(error, Exception):
                log.debug("start failed", cluster=cluster.name, stack="".join(traceback.format_exception(error)))
            _drop_internal_traceback(error)
            raise

    async def _start(self) -> None:
        self._extensions.register_services()
        node = await self._cluster._join(self._former_ids)
        await self._extensions.start()
        if self.state is ClusterState.STARTING:
            self._enter(ClusterState.RUNNING)
        self._cluster.joined.reach()
        if node.lost_reason is not None:  # blocked while the extensions were starting
            self.lost(node.lost_reason)

    # --- shutdown -----------------------------------------------------------------------------------------

    @property
    def leaves_within_s(self) -> float:
        """The maximum time between an operator's drain command and the end of the shutdown."""
        handler_s = 0.0 if self.leave_handler is None else self.leave_handler.within_s
        return handler_s + self._cluster.config.shutdown_timeout_s

    def on_leave_command(self, begin: Callable[[], None], within_s: float) -> None:
        """Let an operator's drain command call `begin`, and delay the shutdown by up to `within_s`."""
        self.leave_handler = LeaveHandler(begin, within_s)

    def _record_stop_reason(self, reason: StopReason, description: str) -> None:
        if self.stop_reason is None:
            self.stop_reason, self.stop_description = reason, description

    def prepare_to_leave(self) -> None:
        self.leaves_soon = True
        self._enter(self.state)

    def leave_by_command(self, reason: str) -> None:
        """Obey an operator: shut down, or give the application's leave handler time to do so."""
        self._record_stop_reason(StopReason.OPERATOR, reason)
        if self.leave_handler is None:
            self.begin_shutdown()
        else:
            asyncio.get_running_loop().call_later(self.leave_handler.within_s, self.begin_shutdown)
            self.leave_handler.begin()

    def incompatible(self, reason: str) -> None:
        """Shut down, because older members reject the settings or the version of this process."""
        log.error(
            "member stops, it does not fit the others",
            cluster=self._cluster.name,
            reason=reason,
            help="its settings or dbgrains version are incompatible with the running members. Correct them and restart",
        )
        self._record_stop_reason(StopReason.INCOMPATIBLE, reason)
        self.begin_shutdown()

    async def system_stops(self) -> None:
        if self.state not in (ClusterState.NEW, ClusterState.STOPPED):
            await self._cluster.shutdown()

    async def shutdown(self) -> None:
        """Start the shutdown and wait for it, unless it waits for the caller: that would deadlock."""
        stopping = self.begin_shutdown()
        system = self._cluster.system
        turn = CURRENT_TURN.get()
        in_turn = turn is not None and not turn.is_over and turn.cell.system is system
        in_shutdown = self._cluster in STOPPING.get()
        if not (in_turn or in_shutdown or system.workers.is_worker(asyncio.current_task())):
            await asyncio.shield(stopping)

    def begin_shutdown(self, *, graceful: bool = True) -> asyncio.Task[None]:
        """Return the shutdown task, starting it on the first call."""
        system = self._cluster.system
        if system.is_inherited:
            system.check_loop()
        if self._stopping is None:
            system.leave_closed_loop()
            self.shutdown_began_at = system.clock.now()
            self._stopping = new_task(self._shutdown(graceful=graceful), name="dbgrains cluster shutdown")
        return self._stopping

    async def _shutdown(self, *, graceful: bool) -> None:
        """Stop from the outside in: extensions may still call grains, and leaving the cluster needs the network."""
        cluster, remote = self._cluster, self._cluster.remote
        # Code that this task runs may call `shutdown()` too. This marks it, so that it does not wait for itself.
        STOPPING.set(STOPPING.get() | {cluster})
        cluster.closing.reach()
        self._enter(ClusterState.STOPPING)
        cluster._reject_held_calls(cluster._not_running("request"))
        if remote is not None:
            remote.resume()  # `asyncio.run` may have cancelled the connections' tasks, which leaving needs
        step = "join"

        def log_wait() -> None:
            if (node := cluster._internals.node) is not None:
                log_slow_shutdown(node.activator, node.leaving.running_step or step, node.log_fields)

        slow = asyncio.get_running_loop().call_later(SLOW_SHUTDOWN_S, log_wait)
        try:
            for joining in (self.starting, self._rejoining):
                if joining is not None and not joining.done():
                    joining.cancel()
                    await asyncio.wait((joining,))
            step = "extensions"
            await self._extensions.stop()
            step = "deferred calls"
            await cluster._leave(graceful=graceful)
            step = "extensions"
            await self._extensions.detach()
            if remote is not None:
                step = "connections"
                await remote.stop()
        finally:
            slow.cancel()
            self._enter(ClusterState.STOPPED)
            cluster.joined.reach(ClusterNotRunningError(f"cluster {cluster.name!r} was stopped before it had joined"))
            cluster.stopped.reach()
            if self._next_rejoin is not None:
                self._next_rejoin.cancel()
        if self._owns_system and not cluster.system.is_stopping:
            await cluster.system.shutdown()

    async def drained(self) -> None:
        """Let extensions flush what the deactivated grains left behind, unless this process is going to rejoin."""
        if self.state is ClusterState.STOPPING:
            await self._extensions.drained()

    # --- rejoin -------------------------------------------------------------------------------------------

    def lost(self, reason: str) -> None:
        """The incarnation was blocked, or its lease is gone: rejoin as a new one, or shut down."""
        if self.state is ClusterState.RUNNING:
            self._enter(ClusterState.REJOINING)
            self._cluster._disable_fast_path()
            self._rejoining = new_task(self._rejoin(reason), name="dbgrains rejoin")
            self._rejoining.add_done_callback(self._rejoin_ended)

    async def _rejoin(self, reason: str) -> None:
        """Replace the lost node, with backoff. If this returns without having joined, `_rejoin_ended` shuts down.

        Recent blocks lengthen the first pause, and `rejoins_max` limits them. `rejoin_attempts_max` limits the
        attempts for this block, except those that fail because the database is down.
        """
        cluster, config, system = self._cluster, self._cluster.config, self._cluster.system
        former_id = cluster.member_id
        policy = RestartPolicy(config.rejoins_max, config.rejoin_window_s)
        if debuggers.was_used.is_set():  # each long stop at a breakpoint gets the member blocked
            self._losses = Failures()
        may_rejoin, self._losses = policy.after_failure(self._losses, system.clock.now())
        earlier_evictions = len(self._losses) - 1
        first_s = backoff_s(earlier_evictions, first_s=config.rejoin_pause_s, max_s=REJOIN_PAUSE_MAX_S)
        max_s = max(first_s, ATTEMPT_PAUSE_MAX_S)
        attempt = rejections = 0
        is_database_down = False
        while config.rejoin and may_rejoin and rejections < config.rejoin_attempts_max:
            await cluster._running_node("rejoin").stop(graceful=False)
            # The next incarnation blocks all former IDs. Omit that of an attempt that failed at the database: no member
            # has seen it, and an outage produces thousands.
            if not is_database_down:
                self._former_ids |= {cluster.member_id}
            random = system.random.random()
            await asyncio.sleep(backoff_s(attempt, first_s=first_s, max_s=max_s, jitter=0.5, random=random))
            attempt += 1
            try:
                await cluster._join(self._former_ids)
            except Exception as error:  # noqa: BLE001  the next attempt may succeed, whatever the error
                log.warning("rejoin attempt failed", cluster=cluster.name, attempt=attempt, error=str(error))
                is_database_down = isinstance(error, StorageError)
                if is_database_down:
                    text = f"nothing was run: this process was blocked and cannot rejoin without its database ({error})"
                    cluster._reject_held_calls(StorageUnavailableError(text, retry_after_s=ATTEMPT_PAUSE_MAX_S))
                else:
                    rejections += 1
            else:
                self._rejoined(JoinedAgain(cluster.member_id, former_id, reason))
                return
        if config.rejoin:
            self._record_stop_reason(StopReason.REJOIN_FAILED, reason)
        log.error("evicted member stops", cluster=cluster.name, reason=reason, recent_losses=len(self._losses))

    def _rejoined(self, event: JoinedAgain) -> None:
        self._enter(ClusterState.RUNNING)
        log.info("joined again", cluster=self._cluster.name, member=event.member_id, reason=event.reason)
        waiting, self._next_rejoin = self._next_rejoin, None
        if waiting is not None:
            waiting.set_result(event)
        self._cluster.system.event_stream.publish(event)

    def _rejoin_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("rejoin failed", cluster=self._cluster.name, **failure_fields(error))
        # If the new incarnation was blocked before this callback ran, a newer task is rejoining already.
        if self.state is ClusterState.REJOINING and task is self._rejoining:
            self.begin_shutdown()

    async def next_rejoin(self) -> JoinedAgain:
        if self.state is not ClusterState.STOPPED:
            if self._next_rejoin is None:
                self._next_rejoin = asyncio.get_running_loop().create_future()
            waiting = self._next_rejoin
            await asyncio.wait((waiting,))  # with a plain await, a cancelled caller would cancel the shared future
            if not waiting.cancelled():
                return waiting.result()
        raise self._cluster._not_running("joined_again")


def _drop_internal_traceback(error: BaseException) -> None:
    """Drop the traceback of a dbgrains error that passed through no application code, such as a custom extension.

    Python then prints only the line that started the cluster and the message, which says how to fix the problem.
    """
    frames = traceback.walk_tb(error.__traceback__)
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame, _ in frames}
    if isinstance(error, DbgrainsError) and packages <= {"dbgrains", "asyncio", "contextlib"}:
        error.__traceback__ = None
