"""RunValues: decodes the values of a run by their annotations, because only those show what is secret."""

from contextlib import suppress
from typing import Any, Final

from dbgrains.core.grains.codec import TypedArguments, TypedValue
from dbgrains.serialization.field_options import hidden_dict_keys
from dbgrains.serialization.losses import has_untyped
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.references import in_name_of
from dbgrains.serialization.tree import node_of
from dbgrains.workflows.checks.declared_waits import UNKNOWN, declared_waits
from dbgrains.workflows.records import AttemptEnded, Entry, Record, Signal, Start
from dbgrains.workflows.signal_type import SignalType
from dbgrains.workflows.steps.call_step import CallStep
from dbgrains.workflows.steps.function_step import FunctionStep
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.workflows.names import RunName
lazy from dbgrains.workflows.runs.host import WorkflowHost

UNTYPED: Final = "(not shown: the current code has no matching type)"
"""Replaces a value whose secrets cannot be located."""


class RunValues:
    """A journal does not record the function of a step, so a replay finds it. That runs no step, and stores nothing.

    Call `of` and `close` outside of any task.
    """

    def __init__(self, host: WorkflowHost, cluster: CoreCluster, name: RunName, record: Record) -> None:
        self._host, self._cluster, self._parameters = host, cluster, record.parameters
        self._execution = host.offline_execution(cluster, name, record)
        self._execution.has_cancellation = True  # later entries may have one
        self._undelivered: list[Entry] = []
        """The replay goes only as far as the latest step that has a result."""
        self.hidden_keys: set[str] = set()
        """The secret fields of the TypedDicts in the values so far."""

    def of(self, entry: Entry) -> object:
        """The arguments by name, a signal's value or a step's result. Pass each entry of the journal, in order."""
        try:
            match entry.input:
                case Start(payload=payload) if payload:
                    return self._arguments(payload)
                case Signal(name=name, payload=payload) if payload:
                    return self._signal(name, payload)
                case AttemptEnded(outcome="done", payload=payload) as ended if payload:
                    return self._step_result(ended)
                case _:
                    return None
        except Exception:  # noqa: BLE001  a validator may raise anything
            return UNTYPED
        finally:
            self._undelivered.append(entry)

    def result(self, payload: bytes) -> object:
        with suppress(Exception):  # a validator may raise anything
            return self._result_of(self._host.method, payload) if payload else None
        return UNTYPED

    def close(self) -> None:
        self._execution.close()

    def _arguments(self, payload: bytes) -> object:
        codec = self._host.method.arguments
        assert isinstance(codec, TypedArguments)
        names = [parameter.name for parameter in codec.parameters]
        if any(old != new and old in names for old, new in zip(self._parameters, names, strict=False)):
            return UNTYPED  # the parameters have moved, so a secret may be in the position of a string
        for parameter in codec.parameters:
            self._add_hidden_keys(parameter.annotation)
        return dict(zip(self._parameters, codec.unpack_for(self._cluster, payload), strict=False))

    def _signal(self, name: str, payload: bytes) -> object:
        """The source has the type, also for a signal that no wait has read yet."""
        if name.startswith("dbgrains."):  # the library's own
            return None
        owner: type = self._host.kind._base
        waits = [wait for wait in declared_waits(self._host.function, owner) if wait.names.fullmatch(name)]
        types = [wait.value_type for wait in [known for known in waits if known.has_known_name] or waits]
        if not types or any(type_ is UNKNOWN or type_ != types[0] for type_ in types):
            return UNTYPED
        if has_untyped(node_of(types[0], is_stored=True)):  # the sender's class may have had a secret there
            return UNTYPED
        self._add_hidden_keys(types[0])
        return SignalType(name, types[0]).decode(payload, self._cluster)

    def _step_result(self, ended: AttemptEnded) -> object:
        for entry in self._undelivered:
            if entry.decision is not None and not self._execution.problem:  # any other would be a new input
                self._execution.deliver(entry, entry.at_us)
        self._undelivered.clear()
        match self._execution.action_of(ended.id):
            case FunctionStep() as step:
                codec = step.codec_of(ended)
                self.hidden_keys |= hidden_dict_keys(codec.node)
                return codec.decode(ended.payload, self._cluster)
            case CallStep() as call:
                return self._result_of(call.call_for("").message.method, ended.payload)
            case _:
                return UNTYPED

    def _result_of(self, method: GrainMethod, payload: bytes) -> object:
        if method.result is None:
            return UNTYPED
        if isinstance(method.result, TypedValue):
            self._add_hidden_keys(method.result.annotation)
        return as_shown(in_name_of, self._cluster, method.result.unpack, payload)

    def _add_hidden_keys(self, annotation: Any) -> None:
        self.hidden_keys |= hidden_dict_keys(node_of(annotation, is_stored=True))
