"""FunctionStep: a function as a step. It runs at least once."""

import asyncio
import inspect
import weakref
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import FunctionType, MethodType
from typing import Any, Final, cast
from uuid import UUID

import msgspec
from msgspec.structs import replace

from dbgrains.concurrency.tasks import is_cancelled
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.reference import GrainReference
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.errors.failure import is_exit_by_signal
from dbgrains.errors.failure_text import Placeholder
from dbgrains.extensions.django.hooks import STEP_TASK
from dbgrains.serialization.stable_digest import NORMALIZED_BYTES_MAX, stable_digest
from dbgrains.serialization.stand_ins import with_stand_ins
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.util.introspection import captured_values
from dbgrains.workflows.replay.execution import OutsideMethodError, require_execution
from dbgrains.workflows.replay.matching import Signature, digest_of
from dbgrains.workflows.steps.call_step import checked_result
from dbgrains.workflows.steps.context import CALL_ID, CONTEXT, OutsideGrainError, WorkflowContext, WorkflowSelf
from dbgrains.workflows.steps.step import check_renames
from dbgrains.workflows.steps.step_function import SCALARS, StepFunction
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.workflows.records import AttemptEnded
lazy from dbgrains.workflows.replay.attempt import Attempt, RetryPolicy

TIMEOUT_S: Final = 600.0
"""The default time limit for an attempt of an async function."""

_RETRY_HELP: Final = {"help": "by default, the run waits for hours of retries; see workflow.options(attempts=...)"}
_IMMUTABLE: Final = (str, bytes, int, float, Decimal, UUID, date, Enum)
_ATOMS: Final = frozenset({*_IMMUTABLE, bool, type(None)})
"""A step cannot change an argument of exactly such a type."""


class FunctionStep:
    """A function that `workflow.step` runs at least once, outside any grain. A workflow's `self` is only a stand-in
    (`WorkflowSelf`), so a private method of it runs on a temporary instance of the grain's class.
    """

    def __init__(
        self,
        context: WorkflowContext,
        name: str,
        call: partial[object],
        *,
        policy: RetryPolicy,
        timeout_s: float | None,
    ) -> None:
        """Raises ConfigError if the step could never succeed."""
        self._context, self._call, self._policy = context, call, policy
        self._what = f"step {name!r}"
        self._function = StepFunction(call, self._what)
        if require_execution(self._what).is_live:  # a recorded step does not run, so its arguments may be outdated
            self._function.check_arguments(self._what)
        if self._function.needs_thread and timeout_s is not None:
            raise ConfigError(f"{self._what} has a timeout, but a thread cannot be interrupted. Pass an async function")
        self._timeout_s = timeout_s or TIMEOUT_S
        self._codec = StateCodec(f"the result of {self._what}", self._function.result_type)
        self.signature = _signature_of(name, call)

    def codec_of(self, ended: AttemptEnded) -> StateCodec:
        return StateCodec(self._codec.what(), SCALARS[ended.scalar.encode()]) if ended.scalar else self._codec

    def decode(self, ended: AttemptEnded) -> Any:
        result, execution = self.codec_of(ended).decode(ended.payload, self._context), require_execution(self._what)
        if not execution.is_live:
            check_renames(execution, self.signature.name, ended.payload, result)
        return result

    async def run(self, attempt: Attempt) -> AttemptEnded:
        """Make one attempt, and return its outcome for the journal.

        It is `unsent` if the member has no valid lease, and is then tried again. It is `failed` if the function raises,
        and then the retry policy decides. It is `unusable` if only a change of the code can help, which blocks the run.
        """
        try:
            self._context._cell.check_fence()
        except DbgrainsError as error:
            return attempt.unsent(error)
        CONTEXT.set(self._context)
        CALL_ID.set(attempt.call_id)
        try:
            result = await self._call_function()
        except (OutsideGrainError, OutsideMethodError) as error:
            return attempt.unusable(error)
        except Exception as error:  # noqa: BLE001  the workflow gets it
            if isinstance(error, DbgrainsError) and not self._context._cell.may_act:
                return attempt.unsent(error)
            if self._function.is_refusal_of_arguments(error):
                return attempt.unusable(self._function.wrong_arguments(self._what, error))
            cell, about = self._context._cell, {"run": self._context._run.id, "step": self.signature.name}
            cell.system.summary.report_bug("workflow step failed", about | _RETRY_HELP, error, kind=cell.kind)
            return attempt.failed(error, self._policy)
        self._warn_of_changed_arguments()
        try:
            return self._done(attempt, result)
        except Exception as error:  # noqa: BLE001  a validator may raise anything
            return attempt.unusable(error)

    def _warn_of_changed_arguments(self) -> None:
        if _ATOMS.issuperset(map(type, (*self._call.args, *self._call.keywords.values()))):
            return
        cell, name = self._context._cell, self.signature.name
        arguments = _arguments_of(self._call)
        # Most arguments need no stand-ins, and then match without a second search for them.
        digests = (digest_of(_encoded(arguments, uses_stand_ins=uses)[0]) for uses in (False, True))
        if self.signature.digest not in digests:
            cell.system.summary.warning(
                "arguments changed during a workflow step. A replay restores only its result: return the new value",
                {"run": self._context._run.id, "step": name},
                kind=cell.kind,
            )

    def _done(self, attempt: Attempt, result: object) -> AttemptEnded:
        if self._function.result_type is Any and type(result) in SCALARS.values():
            payload = StateCodec(self._codec.what(), type(result)).encode(result)
            return replace(attempt.done(checked_result(payload)), scalar=type(result).__name__)
        return attempt.done(checked_result(self._codec.encode(result, self._context)))

    async def _call_function(self) -> object:
        """Call the function once. Errors that the step would misreport are translated."""
        try:
            function = self._call.func
            if not (isinstance(function, MethodType) and type(function.__self__) is WorkflowSelf):
                return await self._result_of(self._function)
            async with _Dependencies() as dependencies:  # as in `workflow.step(name, self._charge)`
                return await self._result_of(await self._bound(function, dependencies))
        except AttributeError as error:
            # The temporary instance lacks the grain's state, and whatever `on_started` sets. A retry cannot help.
            is_temporary = issubclass(type(error.obj), GrainBase) and vars(error.obj).get("context") is self._context
            if is_temporary:
                raise OutsideGrainError(f"self.{error.name}") from error
            raise
        except (asyncio.CancelledError, SystemExit) as error:
            if is_cancelled() or is_exit_by_signal(error):
                raise
            # The function has raised it itself, as `sys.exit()` does. That must fail only the attempt.
            raise RuntimeError(f"{self._what} raised {error!r}") from error

    async def _result_of(self, function: StepFunction) -> object:
        pending = await function.call()
        if not inspect.isawaitable(pending):
            return pending
        if (task := asyncio.current_task()) is not None:
            STEP_TASK.set(weakref.ref(task))
        limit = asyncio.timeout(self._timeout_s)
        try:
            async with limit:
                return await pending
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(
                    f"{self._what} was cancelled after its timeout of {self._timeout_s:g} s. "
                    "To allow more time, use workflow.options(timeout=...).step(...)"
                ) from None
            raise

    async def _bound(self, method: MethodType, dependencies: _Dependencies) -> StepFunction:
        """Bind a private method to a new instance from the factory of its kind."""
        context = cast("ActivationContext", self._context)
        made = self._context._kind.make(context)
        grain = made if isinstance(made, GrainBase) else await made(dependencies)
        grain.context = context
        # The factory may return a subclass, whose override applies, unless the method was reached through `super()`.
        is_named = getattr(method.__self__.__class__, method.__name__, None) is method.__func__
        bound = getattr(grain, method.__name__) if is_named else MethodType(method.__func__, grain)
        return StepFunction(partial(bound, *self._call.args, **self._call.keywords), self._what)


class _Dependencies(AsyncExitStack):
    """The context managers of a factory. They are exited when the attempt ends."""

    async def enter_in_own_task(self, manager: AbstractAsyncContextManager[object]) -> object:
        return await self.enter_async_context(manager)  # each attempt already has its own task


def _signature_of(name: str, call: partial[object]) -> Signature:
    """Describe a step's call, so that a replay can find it in the journal, which stores only hashes of the arguments.

    In `step("pay", charge, client, 25)`, only 25 is data that can be hashed. The `id`s of `charge` and `client` are
    collected in `opaque` during the encoding. They are never stored, and only reveal concurrent steps that differ
    although their hashes are equal. The variables that a lambda captures get a separate hash.
    """
    function = call.func
    opaque = [id(function.__self__), id(function.__func__)] if isinstance(function, MethodType) else [id(function)]
    arguments = _arguments_of(call)
    payload, opaque_arguments = _encoded(arguments)
    opaque += opaque_arguments
    # A replay accepts either hash. The stable one still matches after a class has gained a field with a default.
    stable = stable_digest(arguments, opaque=set(opaque)) if len(payload) <= NORMALIZED_BYTES_MAX else b""
    return Signature(name, "function", digest_of(payload), stable, tuple(opaque), _closure_digest(function))


def _arguments_of(call: partial[object]) -> list[object]:
    return [*call.args, *(call.keywords[key] for key in sorted(call.keywords))]


def _encoded(arguments: list[object], *, uses_stand_ins: bool = True) -> tuple[bytes, list[int]]:
    """The bytes of the data in a step's arguments, and the `id` of each object that is not data."""
    opaque: list[int] = []

    def as_data(value: Any) -> object:
        if isinstance(value, GrainReference):
            return str(value.cluster_identity)
        if isinstance(value, PurePath | Placeholder):
            return str(value)
        if hasattr(type(value), "model_dump"):  # a default, such as a new UUID, may differ in each replay
            return value.model_dump(exclude_unset=True)
        opaque.append(id(value))
        return None

    def encode(value: object) -> bytes:
        for order in ("deterministic", None):  # only string keys can be sorted
            with suppress(Exception):  # the application's serializers may raise anything
                data = with_stand_ins(value) if uses_stand_ins else value
                return msgspec.msgpack.encode(data, enc_hook=as_data, order=order)
        opaque.append(id(value))
        return b""

    return b"".join(map(encode, arguments)), opaque


def _closure_digest(function: object) -> bytes:
    """Hash the immutable values that a lambda or a nested function captures. They serve as its arguments.

    The hash does not match steps with their results, so it is acceptable to miss a change, such as two swapped values.
    """
    if not isinstance(function, FunctionType) or "<locals>" not in function.__qualname__:
        return b""
    values = [*(function.__defaults__ or ()), *captured_values(function).values()]
    encoded = []
    for value in values:
        with suppress(Exception):  # a subclass or a huge number may have no encoding
            if issubclass(type(value), _IMMUTABLE):
                encoded.append(msgspec.msgpack.encode(value))
    return digest_of(b"".join(sorted(encoded))) if encoded else b""  # renaming a variable reorders the cells
