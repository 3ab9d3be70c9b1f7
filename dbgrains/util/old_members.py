"""Keeps the methods and attributes of earlier releases working, with a DeprecationWarning.

When you rename or hide a member that a release had, add it to `OLD_MEMBERS`, and decorate its class with
`with_old_members`. Type checkers, the API reference and an object's `dir()` do not show these members.
"""

from __future__ import annotations

import warnings
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from operator import attrgetter
from pkgutil import resolve_name
from types import MethodType
from typing import Final, TypeVar, cast

C = TypeVar("C", bound=type)


class OldMember:
    """A descriptor for a deprecated member. A `__getattr__` on the class would slow down all its other attributes.

    `source` is the attribute path that has the value now. `use` names the public replacement. `keywords` maps a
    method's old parameter names to the new ones. There is no `__set__`, so a subclass can use the name for an attribute
    of its own.
    """

    def __init__(self, source: str, *, use: str = "", **keywords: str) -> None:
        self._source = source
        self._successor = f"`{use}`" if use else "internal"
        self.keywords = keywords

    def install(self, cls: type, name: str) -> None:
        self._warning = f"`{cls.__name__}.{name}` is {self._successor} now"
        setattr(cls, name, self)

    def _read(self, instance: object) -> object:
        return attrgetter(self._source)(instance)

    def __get__(self, instance: object, owner: type | None = None) -> object:
        if instance is None:
            return self
        warnings.warn(self._warning, DeprecationWarning, stacklevel=2)
        return self._bind(instance)

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        """Call an old method through its class. `mock.create_autospec` also looks there for what is callable."""
        warnings.warn(self._warning, DeprecationWarning, stacklevel=2)
        method = cast("Callable[..., object]", self._bind(args[0]))
        return method(*args[1:], **kwargs)

    def _bind(self, instance: object) -> object:
        member = self._read(instance)
        if not self.keywords or not callable(member):
            return member

        @wraps(member)
        def call(*args: object, **kwargs: object) -> object:
            return member(*args, **_renamed(kwargs, self.keywords))

        return call


class OldProperty(OldMember):
    """A property that is now an internal function of the object. `source` is `module:name`, within dbgrains."""

    def _read(self, instance: object) -> object:
        return resolve_name(f"dbgrains.{self._source}")(instance)


class OldMethod(OldMember):
    """Like `OldProperty`, for a method. The function takes the object as its first argument."""

    def _read(self, instance: object) -> object:
        return MethodType(resolve_name(f"dbgrains.{self._source}"), instance)


class OldKeywords:
    """The old parameter names of an async method that has kept its own name, each given as `old="new"`."""

    def __init__(self, **keywords: str) -> None:
        self.keywords = keywords

    def install(self, cls: type, name: str) -> None:
        method: Callable[..., Awaitable[object]] = vars(cls)[name]

        @wraps(method)
        async def call(*args: object, **kwargs: object) -> object:
            for old in kwargs.keys() & self.keywords.keys():
                warning = f"{cls.__name__}.{name}: `{old}` is `{self.keywords[old]}` now"
                warnings.warn(warning, DeprecationWarning, stacklevel=2)
            return await method(*args, **_renamed(kwargs, self.keywords))

        setattr(cls, name, call)


def _renamed(arguments: Mapping[str, object], keywords: Mapping[str, str]) -> dict[str, object]:
    for old, new in keywords.items():
        if old in arguments and new in arguments:
            raise TypeError(f"got both {old}= and {new}=; pass only {new}=")
    return {keywords.get(name, name): value for name, value in arguments.items()}


OLD_MEMBERS: Final[Mapping[str, Mapping[str, OldMember | OldKeywords]]] = {
    "ActorCell": {
        "escalate_failure": OldMember("_supervisor.escalate_failure"),
        "fail_pill_request": OldMethod("actor.cells.rejection:fail_pill_request"),
        "has_dependents": OldProperty("actor.cells.queries:has_dependents"),
        "now": OldMember("system.clock.now", use="system.clock.now"),
        "random": OldMember("system.random", use="system.random"),
        "restart_children": OldMember("_supervisor.restart_children"),
        "resume_children": OldMember("_supervisor.resume_children"),
        "run_later": OldMethod("actor.cells.urgent:run_later"),
        "stop_children": OldMember("_supervisor.stop_children"),
        "waits_for_worker": OldProperty("actor.cells.queries:waits_for_worker"),
    },
    "Cluster": {
        "abandon": OldMember("_internals.abandon"),
        "begin_request": OldMember("_begin_request"),
        "forget_place": OldMember("_internals.forget_location"),
        "gave_up": OldMember("_internals.lifecycle.has_failed_to_rejoin"),
        "hosted_kinds": OldMember("_internals.hosted_kinds"),
        "hosting_hints": OldMember("_internals.hosting_hints"),
        "is_away": OldMember("_is_backing_off"),
        "leaves_within_s": OldMember("_internals.lifecycle.leaves_within_s"),
        "misfit": OldMember("_internals.lifecycle.incompatibility"),
        "on_leave_command": OldMember("_internals.lifecycle.on_leave_command"),
        "other_versions": OldMember("_internals.other_versions"),
        "pid_cache_statistics": OldMember("_internals.pid_cache_statistics"),
        "send_request": OldMember("_send_request", use="request"),
        "shutdown_began_at": OldMember("_internals.lifecycle.shutdown_began_at"),
    },
    "DbIdentityLookup": {"confirm": OldKeywords(gate="fence")},
    "Declaration": {"attribute": OldMember("_attribute"), "types": OldMember("_types")},
    "Fence": {
        "refusal": OldMember("rejection", use="rejection"),
        "refuse_requests": OldMember("reject_requests", use="reject_requests", refusal="rejection"),
    },
    "GrainCell": {
        "accept_buffered": OldMethod("core.activation.one_way:accept_buffered"),
        "change_gate": OldMember("change_fence", use="change_fence", gate="fence"),
        "check_gate": OldMember("check_fence", use="check_fence"),
        "cycle_error": OldMethod("core.activation.turns.deadlock:deadlock_error"),
        "gate": OldMember("fence", use="fence"),
        "has_follow_ups": OldProperty("core.activation.lifecycle.pending_work:has_follow_ups"),
        "has_interleaved_methods": OldProperty("core.activation.lifecycle.pending_work:has_interleaved_methods"),
        "has_oneway_calls": OldProperty("core.activation.lifecycle.pending_work:has_oneway_calls"),
        "is_draining_methods": OldProperty("core.activation.lifecycle.pending_work:is_draining_methods"),
        "mailbox_waits_for": OldMethod("core.activation.turns.deadlock:mailbox_waits_for"),
        "waits_for": OldMethod("core.activation.turns.deadlock:any_turn_waits_for"),
    },
    "GrainCluster": {
        "request_apart": OldMember("_request_detached"),
        "send_request": OldMember("_send_request", use="request"),
        "tell": OldMember("_send_oneway"),
    },
    "Node": {"refuse_requests": OldMember("reject_requests", use="reject_requests", gate="fence", refusal="rejection")},
    "Reminders": {
        "call_timeout_s": OldMember("_call_timeout_s"),
        "calls_max": OldMember("_calls_max"),
        "cancel_job": OldMember("_attached.cancel_job", use="cluster.outbox.cancel"),
        "cluster": OldMember("_attached.cluster"),
        "job_status": OldMember("_attached.job_status", use="cluster.outbox.status"),
        "of": OldMember("_attached.of", use="Grain.reminders"),
        "outbox": OldMember("_attached.outbox", use="cluster.outbox"),
        "outbox_of": OldMember("_attached.outbox_of", use="context.outbox"),
    },
    "SavedValue": {"has_unsaved_changes": OldMember("_memory.has_unsaved_changes"), "name": OldMember("_memory.name")},
    "StateReader": {"gate": OldMember("fence", use="fence")},
    "Topics": {
        "publish_waiting": OldMember("_publish_waiting"),
        "topics_of_functions": OldMember("_topics_of_functions"),
    },
}


def with_old_members(cls: C) -> C:
    """Add the members that `OLD_MEMBERS` lists under the name of this class."""
    for name, member in OLD_MEMBERS[cls.__name__].items():
        member.install(cls, name)
    if "__dir__" not in vars(cls):
        cls.__dir__ = _current_names  # type: ignore[method-assign, assignment]
    return cls


def _current_names(self: object) -> list[str]:
    return [name for name in object.__dir__(self) if not isinstance(getattr(type(self), name, None), OldMember)]
