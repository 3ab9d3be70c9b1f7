"""Checks stored work: the arguments of jobs, reminders and workflow runs, and messages. None of it is rewritten."""

import json
from collections.abc import Callable, Sequence
from functools import cache

import msgspec

from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.method import GrainMethod
from dbgrains.errors import ConfigError, UnknownMessageTypeError
from dbgrains.jobs.queue.calls import id_of, is_publish, names_of_parameters
from dbgrains.jobs.queue.rules import Plan, StoredCall
from dbgrains.jobs.queue.sending import job_call
from dbgrains.jobs.queue.store import StoredReminder
from dbgrains.jobs.reminders.methods import check_parameters
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.value_check import CheckedValue, RoundTrip, unreadable
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import MESSAGES, Role, Subject
from dbgrains.model.identity import from_key_form
from dbgrains.pubsub.codec import read_stored
from dbgrains.remote.serializer import JSON, split_wire_type
from dbgrains.serialization.plain import unpacked
from dbgrains.serialization.references import in_name_of


class WorkCheck:
    """Each `example` names the job, run or topic in the report."""

    def __init__(self, check: ProgramCheck) -> None:
        self._check = check
        self._serializers = internals(check.program).serializers
        self._successor_of = cache(self._find_successor)
        self.unknown_messages: set[str] = set()
        """The names of stored messages that the program has no class for. They may be for another program."""

    def check_entry(self, entry: StoredReminder) -> None:
        """Check a reminder or a job. A failed job counts too, because an operator can retry it."""
        plan, progress = entry.read()
        if not progress.over:
            self._check_plan(plan, entry.grain, str(id_of(entry.grain, entry.name, plan.call)))

    def check_call(self, kind: str, name: str, payload: bytes, parameters: Sequence[str], example: str) -> None:
        """Check the arguments of a job or a run. `parameters` are the names for which they were stored."""
        if (found := self._find_method(kind, name)) is None:
            return  # the check of workflows reports a missing method
        subject, method = found
        arguments = method.arguments
        assert isinstance(arguments, TypedArguments)

        def reload() -> bytes:
            job_call(method, StoredCall("", name, payload, tuple(parameters)))  # raises if a parameter has moved
            given = arguments.unpack_for(self._check.program, payload)
            omitted = [parameter.default for parameter in arguments.parameters[len(given) :]]
            return arguments.pack((*given, *omitted))

        checked = self._check_round_trip(subject, payload, reload, _parse_arguments)
        if tuple(parameters) == names_of_parameters(method):  # then it was stored after any change of their order
            checked = checked._replace(risks=[risk for risk in checked.risks if not _is_about_parameter_order(risk)])
        self._check.count(subject, checked, example)

    def check_retained(self, batch: bytes, topic: str) -> None:
        for wire_type, payload in read_stored(batch).payloads(self._serializers):
            self._check_message(wire_type, payload, topic)

    def count_renamed_field(self, workflow: str, warning: str, run_id: str) -> None:
        """Count the warning of a replay. The types of steps and signals are known only while the method runs."""
        kind, _, name = workflow.rpartition(".")
        subject = Subject(Role.WORKFLOW, kind, name)
        risk = Risk(subject, subject.path, Cause.RENAMED, warning, "read both names")
        if not self._check.acceptance.covers(risk):
            self._check.report.confirm([risk], run_id)

    def _check_plan(self, plan: Plan, grain: str, example: str) -> None:
        """A plan is a reminder or a call, and may have a failure handler and a successor, which are calls too."""
        if (call := plan.call) is None:
            self._check_reminder(from_key_form(grain).kind, plan.method, example)
        elif is_publish(call):
            wire_type, payload = msgspec.msgpack.decode(call.arguments, type=tuple[str, bytes])
            self._check_message(wire_type, payload, example)
        else:
            self.check_call(from_key_form(call.grain).kind, call.method, call.arguments, call.parameters, example)
        if (handler := plan.on_failure) is not None:
            self._check_plan(Plan(handler.method, call=handler), grain, example)
        if plan.successor is not None:
            self._check_plan(plan.successor.plan, grain, example)

    def _check_reminder(self, kind: str, name: str, example: str) -> None:
        """A reminder has no arguments, so its method must not have gained a required parameter."""
        if (found := self._find_method(kind, name)) is None:
            return
        subject, method = found
        try:
            check_parameters(method, "a reminder calls this method")
        except ConfigError as error:
            self._check.count(subject, CheckedValue([unreadable(subject, str(error))]), example)

    def _check_message(self, wire_type: str, payload: bytes, example: str) -> None:
        serializer, name = split_wire_type(wire_type)
        subject = Subject(Role.MESSAGE, MESSAGES, name)
        if self._check.review.layout_of(subject) is None:  # such as a Protobuf message, or one of a renamed class
            try:
                self._serializers.decoder(wire_type)
            except UnknownMessageTypeError:
                self._count_unknown_message(subject, example)
            return

        def reload() -> bytes:
            message = in_name_of(self._check.program, self._serializers.decoder(wire_type), payload)
            _, encoded = self._serializers.encode(message)
            return encoded

        checked = self._check_round_trip(subject, payload, reload, json.loads if serializer == JSON else unpacked)
        self._check.count(subject, checked, example)

    def _count_unknown_message(self, subject: Subject, example: str) -> None:
        if (successor := self._successor_of(subject)) is None:
            self.unknown_messages.add(subject.name)
            return
        consequence = f"its class seems to have been renamed to {successor.name}, so it is not delivered"
        advice = "keep the old class until these messages have expired"
        self._check.count(
            subject, CheckedValue([Risk(subject, subject.path, Cause.RENAMED, consequence, advice)]), example
        )

    def _find_successor(self, message: Subject) -> Subject | None:
        """A message class of the program with the type that is recorded for `message`."""
        if (current := self._check.review.schemas.get(MESSAGES)) is None:
            return None
        recorded = (entry.schema for entry in self._check.review.record.histories[MESSAGES].entries)
        digests = {schema.subject_digests.get(message) for schema in recorded}
        return next((subject for subject, digest in current.subject_digests.items() if digest in digests), None)

    def _check_round_trip(
        self, subject: Subject, payload: bytes, reload: Callable[[], bytes], parse: Callable[[bytes], object]
    ) -> CheckedValue:
        graph = self._check.review.schemas[subject.kind].graph_of(subject)
        return self._check.value_check_of(subject).check(RoundTrip(payload, reload, graph, parse))

    def _find_method(self, kind: str, name: str) -> tuple[Subject, GrainMethod] | None:
        """A method or workflow of the program whose parameters are described."""
        for subject in (Subject(Role.METHOD, kind, name), Subject(Role.WORKFLOW, kind, name)):
            if self._check.review.layout_of(subject) and (contract := self._check.program.kinds[kind].contract):
                return subject, contract.methods.get(name) or contract.workflows[name]
        return None


def _is_about_parameter_order(risk: Risk) -> bool:
    return risk.cause is Cause.REINTERPRETED and risk.path == risk.subject.path


def _parse_arguments(payload: bytes) -> object:
    return unpacked(payload) if payload else []
