"""Checks stored work: the arguments of jobs, reminders and workflow runs, and messages. None of it is rewritten."""

from __future__ import annotations

import json
from collections.abc import Sequence

import msgspec

from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.method import GrainMethod
from dbgrains.errors import ConfigError, UnknownMessageTypeError
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.value_check import Verdict, unreadable
from dbgrains.migration.schemas.schema import Subject
from dbgrains.migration.schemas.type_changes import Change
from dbgrains.model.identity import from_key_form
from dbgrains.pubsub.codec import read_stored
from dbgrains.reminders.calls import id_of, is_publish, names_of_parameters
from dbgrains.reminders.rules import Plan, StoredCall
from dbgrains.reminders.sending import check_parameters, job_call
from dbgrains.reminders.store import StoredReminder
from dbgrains.remote.serializer import JSON, split_wire_type
from dbgrains.serialization.plain import unpacked
from dbgrains.serialization.references import in_name_of


class WorkCheck:
    def __init__(self, check: ProgramCheck) -> None:
        self._check = check
        self._serializers = internals(check.program).serializers
        self.unknown_messages: set[str] = set()
        """The names of stored messages that the program has no class for. They may be for another program."""

    def entry(self, entry: StoredReminder) -> None:
        """Check a reminder or a job. A failed job counts too, because an operator can retry it."""
        plan, progress = entry.read()
        if not progress.over:
            self._plan(plan, entry.grain, str(id_of(entry.grain, entry.name, plan.call)))

    def _plan(self, plan: Plan, grain: str, example: str) -> None:
        if (call := plan.call) is None:
            self._reminder(from_key_form(grain).kind, plan.method, example)
        elif is_publish(call):
            self.message(*msgspec.msgpack.decode(call.arguments, type=tuple[str, bytes]), example)
        else:
            self.call(from_key_form(call.grain).kind, call.method, call.arguments, call.parameters, example)
        if (handler := plan.on_failure) is not None:
            self._plan(Plan(handler.method, call=handler), grain, example)
        if plan.successor is not None:
            self._plan(plan.successor.plan, grain, example)

    def _reminder(self, kind: str, name: str, example: str) -> None:
        if (found := self._method(kind, name)) is not None:
            try:
                check_parameters(found[1], "a reminder calls this method")
            except ConfigError as error:
                self._check.count(found[0], Verdict([unreadable(error, b"", _parse_arguments)]), example)

    def call(self, kind: str, name: str, payload: bytes, parameters: Sequence[str], example: str) -> None:
        """Check the arguments of a job or a run. `parameters` are the names for which they were stored."""
        if (found := self._method(kind, name)) is None:
            return  # the check of workflows reports a missing method
        subject, method = found
        arguments = method.arguments
        assert isinstance(arguments, TypedArguments)

        def reload() -> bytes:
            job_call(method, StoredCall("", name, payload, tuple(parameters)))  # raises if a parameter has moved
            given = arguments.unpack_for(self._check.program, payload)
            return arguments.pack((*given, *(one.default for one in arguments.parameters[len(given) :])))

        verdict = self._check.of(subject).check(self._check.schemas[subject].type, payload, reload, _parse_arguments)
        if tuple(parameters) == names_of_parameters(method):  # then it was stored after any change of their order
            verdict = verdict._replace(damage=[one for one in verdict.damage if one[:2] != ("", "reinterpreted")])
        self._check.count(subject, verdict, example)

    def retained(self, batch: bytes, topic: str) -> None:
        for wire, payload in read_stored(batch).payloads(self._serializers):
            self.message(wire, payload, topic)

    def message(self, wire: str, payload: bytes, example: str) -> None:
        serializer, name = split_wire_type(wire)
        subject = Subject("message", "", name)
        if subject not in self._check.schemas:
            try:
                self._serializers.decoder(wire)
            except UnknownMessageTypeError:
                self._unknown_message(subject, example)
            return

        def reload() -> bytes:
            return self._serializers.encode(in_name_of(self._check.program, self._serializers.decoder(wire), payload))[
                1
            ]

        current, parse = self._check.schemas[subject].type, json.loads if serializer == JSON else unpacked
        self._check.count(subject, self._check.of(subject).check(current, payload, reload, parse), example)

    def _unknown_message(self, subject: Subject, example: str) -> None:
        check = self._check
        recorded = [one.schema.type for one in check.record.of(subject)]
        same = [one for one, schema in check.schemas.items() if one.role == "message" and schema.type in recorded]
        if not same:
            self.unknown_messages.add(subject.name)
            return
        consequence = f"its class seems to have been renamed to {same[0]}, so it is not delivered"
        change = Change("", "renamed", consequence, "keep the old class until these messages have expired")
        check.count(subject, Verdict(check.of(subject).unless_accepted(change)), example)

    def renamed_in_journal(self, workflow: str, warning: str, run_id: str) -> None:
        """Count a replay's warning. The types of steps and signals are known only while the method runs."""
        kind, _, name = workflow.rpartition(".")
        subject, change = Subject("workflow", kind, name), Change("", "renamed", warning, "read both names")
        self._check.report.add(subject, self._check.of(subject).unless_accepted(change), run_id)

    def _method(self, kind: str, name: str) -> tuple[Subject, GrainMethod] | None:
        for subject in (Subject("method", kind, name), Subject("workflow", kind, name)):
            if subject in self._check.schemas and (contract := self._check.program.kinds[kind].contract) is not None:
                return subject, contract.methods.get(name) or contract.workflows[name]
        return None


def _parse_arguments(payload: bytes) -> object:
    return unpacked(payload) if payload else []
