"""`self` and `self.context` in a workflow, which runs outside its grain."""

import inspect
from collections.abc import Mapping
from contextvars import ContextVar
from datetime import timedelta
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

from dbgrains.core.grains.equality import equals_references
from dbgrains.core.grains.identity import Identity
from dbgrains.core.grains.reference import GrainCalls, GrainClient, GrainReference
from dbgrains.errors import ConfigError, MessageError
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.serialization.plain import as_stored
from dbgrains.serialization.references import in_name_of
from dbgrains.workflows.names import RunName
from dbgrains.workflows.replay.attempt import NO_RETRIES
from dbgrains.workflows.replay.execution import require_execution, running_execution
from dbgrains.workflows.replay.matching import Signature, digest_of
from dbgrains.workflows.signal_value import without_zones_of_signal
from dbgrains.workflows.steps.call_step import Call, CallStep
from dbgrains.workflows.steps.step import check_renames, run_step
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.api.grain import Grain, GrainCell, GrainCluster
lazy from dbgrains.core.grains.context import TypedGrain
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.kind import GrainKind
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod
lazy from dbgrains.core.grains.streams import StreamChannel
lazy from dbgrains.interfaces.state_index import FindGrains, FoundGrains, ReadValues, ValuesRead
lazy from dbgrains.workflows.records import AttemptEnded

CONTEXT: Final = ContextVar["WorkflowContext"]("dbgrains_workflow")
"""Set in a workflow's method and in its function steps."""

CALL_ID: Final = ContextVar[str]("dbgrains_call_id")
"""Set in a function step."""

CALL_POLICY: Final = ContextVar("dbgrains_call_policy", default=NO_RETRIES)
"""The retry policy of a grain call. `workflow.step` sets it around the method that it is given."""


class OutsideGrainError(ConfigError, AttributeError):
    """A workflow or its step uses something that only the grain has. A retry cannot help, so it blocks the run."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"a workflow runs outside its grain, so it cannot use `{what}`. For state, call a public method. For "
            "dependencies and `context.cluster`, pass a private method to `workflow.step`"
        )


class WorkflowContext(GrainCalls):
    """`self.context` in a workflow. Calls through its grain references are *steps*: the run's journal records their
    results, and a replay gets those without calling again. Inside a function step they are ordinary calls.
    """

    def __init__(self, cell: GrainCell, kind: GrainKind) -> None:
        """`cell` is the activation of the run."""
        self._cell, self._kind = cell, kind
        self._run = RunName(cell.kind, cell.identity)
        self.kind, self.identity = self._run.owner_kind, self._run.owner_identity
        self.cluster_identity = ClusterIdentity(self.kind, self.identity)
        self.system = cell.system
        self._has_legacy_identities = False
        """True without the patch `dbgrains.identities`. Then identities are strings, and `self` equals no reference."""

    def grain[G: TypedGrain](
        self,
        cls: type[G],
        identity: Identity,
        *,
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> G:
        if self._has_legacy_identities and running_execution() is not None:
            check_name("identity", identity)  # the journal may have the steps of this error's handler
        return super().grain(cls, identity, timeout=timeout, idempotency_key=idempotency_key)

    @property
    def cluster(self) -> GrainCluster:
        if running_execution() is not None:
            raise OutsideGrainError("self.context.cluster")
        return self._cell.cluster

    def _own_reference(self) -> GrainClient:
        return cast("GrainClient", self.grain(cast("type[Grain]", self._kind._base), self.identity))

    def _use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        return self._cell.cluster._use_contract(contract)

    def _stream_channel(self) -> StreamChannel:
        return self.cluster._stream_channel()

    async def _find_entries(self, search: FindGrains) -> FoundGrains:
        return await self.cluster._find_entries(search)

    async def _read_values(self, request: ReadValues) -> ValuesRead:
        return await self.cluster._read_values(request)

    async def _send_request(
        self,
        identity: str,
        kind: str,
        message: CallMessage,
        timeout: float | None = None,
        headers: Headers | None = None,
    ) -> object:
        """Call a grain: directly inside a step's function, and as a recorded step in the workflow's method."""
        if CALL_ID.get(None) is not None:  # inside a step's function
            return await self.cluster._send_request(identity, kind, message, timeout, headers)
        execution = require_execution(f"this reference to {kind}/{identity}")
        method = message.method
        # A mistake suspends the method here until its code is fixed. An exception would trigger its compensation.
        if method.is_stream:
            await execution.block_forever(f"{method.full_name} is a stream. Read it inside a `workflow.step`")
        try:
            payload = method.payload_of(message)
            if execution.is_live:
                method.arguments.check(payload)
            else:
                as_stored(method.arguments.check, payload)
        except MessageError as error:
            await execution.block_forever(str(error))

        def reply_in(ended: AttemptEnded) -> object:
            if method.result is None:
                return method.accepted
            result = in_name_of(self, method.result.unpack, ended.payload)
            if not execution.is_live:
                check_renames(execution, method.full_name, ended.payload, result)
            return as_stored(method.reply, result)

        in_order, stable = method.arguments.normalized(without_zones_of_signal(method, payload))
        step = CallStep(
            cell=self._cell,
            # A replay finds the recorded step by this name and either hash of the arguments. The stable one still
            # matches after their class has gained a field with a default.
            signature=Signature(f"{kind}/{identity}.{method.name}", "call", digest_of(in_order), stable),
            call_for=lambda _: Call(identity, message),
            policy=CALL_POLICY.get(),
            key=(headers or {}).get(IDEMPOTENCY_HEADER),
        )
        return await run_step(execution, step, reply_in)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            raise OutsideGrainError(f"self.context.{name}")


class WorkflowSelf:
    """A reference to the grain, which also has the private methods and upper-case constants of its class.

    Any other class attribute might be a default that `__init__` replaces.
    """

    def __init__(self, context: WorkflowContext) -> None:
        vars(self).update(
            context=context, _dbgrains_class=context._kind._base, _dbgrains_grain=context._own_reference()
        )

    if not TYPE_CHECKING:
        __class__ = property(lambda self: self._dbgrains_class)  # for `super()` and `isinstance`

    def __eq__(self, other: object) -> bool:
        if self.context._has_legacy_identities or not equals_references(self._dbgrains_class):
            return NotImplemented
        return other == self._dbgrains_grain if isinstance(other, GrainReference) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._dbgrains_grain)

    def __getattr__(self, name: str) -> Any:
        cls, reference = self._dbgrains_class, self._dbgrains_grain
        if not name.startswith("_") and hasattr(reference, name):
            member = getattr(reference, name)
            if name in reference._contract.workflows:
                member._is_of_self = True  # each access creates a `BoundWorkflow`
            return member
        found = inspect.getattr_static(cls, name, None)
        if name.startswith("_") and inspect.isfunction(found):
            return MethodType(found, self)
        is_constant = name.isupper() and hasattr(cls, name) and not hasattr(found, "__get__")
        if is_constant or isinstance(found, staticmethod | classmethod):
            return getattr(cls, name)
        raise OutsideGrainError(f"self.{name}")

    def __setattr__(self, name: str, value: object) -> None:
        raise OutsideGrainError(f"self.{name}")
