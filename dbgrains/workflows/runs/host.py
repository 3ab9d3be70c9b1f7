"""WorkflowHost: what the runs of one workflow share on a member: their code, their limits, and their memory."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Final, NamedTuple, cast, get_args

from dbgrains.actor.system import ActorSystem
from dbgrains.core.cluster.cluster import CoreCluster
from dbgrains.core.grains.contract import WorkflowDeclaration
from dbgrains.core.grains.contract_reader import defining_class
from dbgrains.core.grains.hooks import awaitable
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import FencedError, GrainError, IdentityRefusedError, Outcome
from dbgrains.jobs.queue.calls import names_of_parameters
from dbgrains.jobs.reminders.schedule import NEVER_US
from dbgrains.serialization.plain import as_stored
from dbgrains.serialization.references import in_name_of
from dbgrains.workflows.records import AttemptOutcome, EndState
from dbgrains.workflows.replay.code_digest import CodeDigest
from dbgrains.workflows.replay.execution import Execution, require_execution
from dbgrains.workflows.runs.member_limits import MemberLimits, WorkflowLimits
from dbgrains.workflows.runs.restart import NOT_RETURNED, Restart
from dbgrains.workflows.runs.running import RunningAttempts, is_active
from dbgrains.workflows.steps.call_step import checked_result
from dbgrains.workflows.steps.context import CONTEXT, WorkflowContext, WorkflowSelf
lazy from dbgrains.api.grain import GrainCell
lazy from dbgrains.core.grains.kind import GrainKind
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.workflows.method import BoundWorkflow
lazy from dbgrains.workflows.names import RunName
lazy from dbgrains.workflows.records import Record, StartRequest
lazy from dbgrains.workflows.replay.write_watch import WriteWatch

RESIDENT_MAX: Final = 3000
"""With more runs of a workflow in memory, those of a backlog leave it as soon as they wait or end."""

IDLE_S: Final = 10.0
"""A waiting run leaves memory after this time, unless its journal is long."""

LONG_ENTRIES: Final = 100
LONG_RUNS_MAX: Final = 200
STAY_PER_ENTRY_S: Final = 10.0
"""A run with a long journal stays for this time per entry. A polling loop would otherwise replay it for each step."""


def stay_s(record: Record) -> float:
    """The time without an input after which a waiting run leaves memory."""
    return record.entries * STAY_PER_ENTRY_S if record.entries >= LONG_ENTRIES else IDLE_S


class _OfflineCell(NamedTuple):
    """The part of a run's activation that its method uses. Only steps need the rest."""

    kind: str
    identity: str
    cluster: CoreCluster
    system: ActorSystem


class WorkflowHost:
    """What the runs of one workflow share on a member: their code, their limits, and their memory."""

    def __init__(
        self,
        kind: GrainKind,
        method: GrainMethod,
        function: Callable[..., Awaitable[object]],
        *,
        keep: timedelta,
        keep_failed: timedelta | None = None,
        steps_max: int | None = None,
        member: MemberLimits,
        deployment: str,
    ) -> None:
        self.kind, self.function, self.method = kind, function, method
        self._invoke = self._invoker_of(function)
        self._code = CodeDigest(kind._base, method.attribute)
        self._keep, self._keep_failed = keep, keep_failed
        self.deployment = deployment
        """Identifies this start of the member. A run that is blocked under another ID may find fixed code here."""
        self.started_us = NEVER_US
        """The time of that start, on the database's clock."""
        # Counters for metrics. No attempt ends as "rerun": that outcome only replaces a stored one later.
        self.ended_runs: dict[EndState, int] = dict.fromkeys(get_args(EndState), 0)
        self.ended_attempts: dict[AttemptOutcome, int] = {
            outcome: 0 for outcome in get_args(AttemptOutcome) if outcome != "rerun"
        }
        self.limits = WorkflowLimits(method.full_name, steps_max)
        self.member = member
        self.write_watch: WriteWatch | None = None
        self._running: dict[GrainCell, RunningAttempts] = {}
        self._long_runs: dict[GrainCell, float] = {}
        """The time when each run may leave memory, the least recently used first."""

    def new_execution(self, cell: GrainCell, record: Record) -> Execution:
        """Wrap the workflow's method in an execution for one run. No code runs until that gets its first input.

        The wrapper decodes the arguments and encodes the result. After a mistake it blocks the run until the code is
        fixed.
        """
        method, context = self.method, WorkflowContext(cell, self.kind)

        async def body(arguments: bytes) -> bytes | StartRequest:
            CONTEXT.set(context)
            execution = require_execution(method.full_name)  # a closure would make a reference cycle
            context._has_legacy_identities = not execution.patched("dbgrains.identities")
            present = names_of_parameters(method)
            # Arguments are stored by position, so a parameter may be renamed but not moved.
            if any(old != new and old in present for old, new in zip(record.parameters, present, strict=False)):
                await execution.block_forever(
                    f"it was started with the parameters {record.parameters}. Restore their order"
                )
            result = await as_stored(self._current_invoker(), WorkflowSelf(context), method.bytes_call(arguments))
            if isinstance(result, Restart):  # `return workflow.restart(...)`: encode the new arguments
                bound: BoundWorkflow[..., object] = getattr(context._own_reference(), method.attribute)
                return bound._request(result.args, result.kwargs)
            if execution.has_called_restart:  # but it has not returned that
                await execution.block_forever(NOT_RETURNED)
            if method.result is None:
                return b""
            payload = checked_result(method.result.pack(result))
            # Decode it as a trial. A result of the wrong type raises here, while a fix can still resume the run.
            in_name_of(context, method.result.unpack, payload)
            return payload

        replay = Execution(record.seed, body)
        replay.earlier_problem = record.problem
        replay.code, replay.accepted_entries = self._code, record.accepted_entries
        replay.write_watch = self.write_watch
        return replay

    def offline_execution(self, cluster: CoreCluster, name: RunName, record: Record) -> Execution:
        """An execution that only replays. Its steps' results come from the journal, so it needs no activation."""
        cell = cast("GrainCell", _OfflineCell(name.kind, name.identity, cluster, cluster.system))
        return self.new_execution(cell, record)

    def _invoker_of(self, function: Callable[..., object]) -> Callable[..., Awaitable[object]]:
        """A method has one invoker per form of call message. A run's arguments are stored, so they arrive as bytes."""
        return dict(self.method.invokers(function))[self.method.bytes_call]

    def _current_invoker(self) -> Callable[..., Awaitable[object]]:
        """The invoker of the function that the class has now, because a test may have replaced the workflow."""
        name = self.method.attribute
        defined = vars(defining_class(self.kind._base, name))[name]
        # `isinstance` would also accept a mock with a spec.
        function = defined._function if issubclass(type(defined), WorkflowDeclaration) else defined
        if function is self.function:
            return self._invoke
        if not callable(function):  # a GrainError fails the run, whereas another error would leave the test waiting
            raise GrainError(f"the replacement of {self.method.full_name} is not callable; patch it without autospec")
        return self._invoker_of(awaitable(function))

    def expiry_us(self, state: EndState, ended_us: int) -> int | None:
        """The time at which an ended run is deleted. None if it stays."""
        keep = self._keep_failed if state == "failed" else self._keep
        return None if keep is None else ended_us + keep // timedelta(microseconds=1)

    @property
    def shortest_keep_s(self) -> float:
        return min(self._keep, self._keep_failed or self._keep).total_seconds()

    async def check_identity(self, identity: str) -> None:
        """Raise IdentityRefusedError for a grain that must not exist."""
        verdict = self.kind.can_spawn is None or self.kind.can_spawn(identity)
        if not (await verdict if isinstance(verdict, Awaitable) else verdict):
            raise IdentityRefusedError(f"kind {self.kind.name!r} rejects the identity {identity!r:.80}")

    @asynccontextmanager
    async def replaying(self, cell: GrainCell, record: Record) -> AsyncIterator[None]:
        """Enclose the replay of a run, which may have to wait for others."""
        if self.limits.note_losses(record.losses):
            about = {"identity": cell.identity, "losses": record.losses}
            cell.system.summary.warning("resuming fewer runs at a time after repeated crashes", about, kind=cell.kind)
        was_active = is_active(cell)
        async with self.member.replaying(record.entries):
            if was_active and not is_active(cell):  # a shutdown must not wait for a backlog of replays
                text = f"{cell.describe()} is being deactivated. Retry the call"
                raise InvalidValue(FencedError(text, outcome=Outcome.NOT_STARTED))
            yield

    def update(self, cell: GrainCell, record: Record, attempts: RunningAttempts) -> None:
        """Called after each write of a run."""
        if attempts and record.ending is None:
            self._long_runs.pop(cell, None)
            self._running[cell] = attempts
            return
        self.release(cell)
        if record.state == "waiting" and record.entries >= LONG_ENTRIES:
            self._long_runs[cell] = cell.system.loop.time() + stay_s(record)
            if len(self._long_runs) > LONG_RUNS_MAX:
                del self._long_runs[next(iter(self._long_runs))]

    def release(self, cell: GrainCell) -> None:
        self.limits.new_runs.discard(cell)
        self._running.pop(cell, None)
        self._long_runs.pop(cell, None)

    def evict_if_crowded(self, cell: GrainCell) -> None:
        """Called after a run's job. Otherwise memory would grow with the speed at which a backlog is served."""
        if len(cell.hosted.active) > RESIDENT_MAX and cell not in self._running and cell not in self._long_runs:
            cell.deactivate()

    def check_runs(self, now: float) -> None:
        """Called periodically. Keeps the runs in memory that must stay, and returns surplus ones to the database."""
        self.limits.recover()
        is_stalled = self.limits.check_stalled(now)
        for cell in (*self._running, *(cell for cell, until in self._long_runs.items() if now < until)):
            cell.note_use()
        for position, (cell, attempts) in enumerate(list(self._running.items())):
            if position >= RESIDENT_MAX and attempts.is_evictable:
                cell.deactivate()
            attempts.unblock_others(is_stalled=is_stalled, has_waiting_grain=self.member.has_waiting_grain)
