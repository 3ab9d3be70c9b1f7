"""What identifies the call of a reminder or job: its id, its headers, and the turn that runs it. `sending` makes it."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeGuard
from urllib.parse import unquote

from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.errors import DbgrainsError, ReminderOutdatedError
from dbgrains.model.headers import OUTBOX_HEADER, REMINDER_HEADER, TIMEOUT_HEADER
from dbgrains.model.identity import TOPIC_KIND, ClusterIdentity, encoded, from_key_form
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.jobs.queue.rules import Plan, Progress, StoredCall
lazy from dbgrains.jobs.queue.store import ReminderStore, StoredReminder

FORGET: Final = "dbgrains.forget"
"""The name and method of the reminder that implements `forget_after`. No grain method can have this name."""

RUN_JOB: Final = "run"
"""The name of the job that advances a workflow run, and deletes it at its expiry."""

PUBLISH: Final = "dbgrains.publish"
"""The method of a job that `outbox.publish` stores. Its receiver is the topic."""

TOPIC_PREFIX: Final = f"{TOPIC_KIND}/"
"""The start of every topic in `key_form`."""

_ACKNOWLEDGED: Final = sentinel("_ACKNOWLEDGED")
"""Key in `Turn.extensions`."""


SKIPS_DUPLICATES: Final = "__dbgrains_skips_duplicates__"
"""An attribute of `@transaction` methods."""


class CallId(NamedTuple):
    """The id of a job."""

    grain: str
    """The grain with which the job is stored, in `key_form`."""
    number: str
    """A ULID. For a job with a key: the name of its entry, a dot and a ULID. A rerun of it adds a dot and a ULID."""

    @property
    def name(self) -> str:
        """The name of its entry."""
        return self.number.partition(".")[0]

    @property
    def has_key(self) -> bool:
        return "." in self.number

    @property
    def original(self) -> CallId:
        """The id that the application has. It also stands for the job's reruns: see `outbox/rerun`."""
        return CallId(self.grain, ".".join(self.number.split(".")[:2]))

    @property
    def moved_name(self) -> str:
        """The name of its entry once it has failed, and a later job has taken its key."""
        return self.original.number.replace(".", "-")

    def __str__(self) -> str:
        """The job id as text."""
        return f"{self.grain}/{self.number}"


def id_of(grain: str, name: str, call: StoredCall | None) -> CallId:
    """The id of the job that is stored as the entry `name` of `grain`."""
    number = "" if call is None or call.options is None else call.options.number
    return CallId(grain, f"{name}.{number}" if number else name)


class MethodMissingError(DbgrainsError):
    """This member's version of the grain class lacks the method. Another member's version may have it."""


def receiver_of(reminder: StoredReminder, plan: Plan) -> ClusterIdentity:
    """The grain that a reminder or job calls."""
    return from_key_form(reminder.grain if plan.call is None else plan.call.grain)


def is_publish(call: StoredCall | None) -> TypeGuard[StoredCall]:
    """A client's job is checked by the kind of its receiver, so a job for another kind must never publish."""
    return call is not None and call.method == PUBLISH and call.grain.startswith(TOPIC_PREFIX)


def skips_duplicates(cluster: CoreCluster, kind: str, method: str) -> bool:
    """True if this member has the method, and that method is applied only once."""
    cls = cluster.kinds[kind].class_with_states if kind in cluster.kinds else None
    return hasattr(getattr(cls, method, None), SKIPS_DUPLICATES)


def names_of_parameters(method: GrainMethod) -> tuple[str, ...]:
    """The names of a method's parameters. Empty for a protobuf method, whose request is self-describing."""
    arguments = method.arguments
    return arguments.names if isinstance(arguments, TypedArguments) else ()


def headers_for(reminder: StoredReminder, progress: Progress, call: StoredCall | None = None) -> dict[str, str]:
    if call is None:
        return {**progress.headers, REMINDER_HEADER: f"{reminder.version} {encoded(reminder.name)}"}
    job = id_of(reminder.grain, reminder.name, call)
    headers = {**progress.headers, OUTBOX_HEADER: f"{job.grain} {encoded(job.number)}"}
    if call.options is not None and call.options.timeout_s:
        headers[TIMEOUT_HEADER] = repr(call.options.timeout_s)
    return headers


def calling_reminder(context: ActivationView) -> tuple[str, int] | None:
    """The name and version of the reminder that called the running method, if any."""
    turn = context.current_turn()
    value = None if turn is None or turn.headers is None else turn.headers.get(REMINDER_HEADER)
    return None if value is None else parse_reminder_header(value)


def parse_reminder_header(header: str) -> tuple[str, int]:
    version, _, name = header.partition(" ")
    return unquote(name), int(version)


async def check_still_due(store: ReminderStore, grain: str, headers: Mapping[str, str]) -> None:
    """Raise ReminderOutdatedError if the reminder of a call was cancelled or set again since its queue read it."""
    name, version = parse_reminder_header(headers[REMINDER_HEADER])
    stored = await store.get(grain, name)
    if stored is None or stored.version != version:  # a new version gets its own call
        raise ReminderOutdatedError(
            f"reminder {name!r:.80} of {from_key_form(grain)} was cancelled or postponed, so this call did not run"
        )


def calling_outbox(context: ActivationView) -> CallId | None:
    """The job that has called the running method, if any."""
    turn = context.current_turn()
    return None if turn is None else job_of(turn.headers)


def running_job() -> CallId | None:
    """The job whose attempt the running code belongs to, if any."""
    turn = CURRENT_TURN.get()
    return None if turn is None or turn.is_over else job_of(turn.headers)


def job_of(headers: Mapping[str, str] | None) -> CallId | None:
    """The job that a call with these headers executes."""
    value = None if headers is None else headers.get(OUTBOX_HEADER)
    return None if value is None else parse_job_header(value)


def parse_job_header(value: str) -> CallId:
    grain, _, number = value.partition(" ")
    return CallId(grain, number)


def is_called_by_queue(grain: Any, function: Callable[..., Any]) -> bool:
    """True if a reminder or job called `function`, under any name that it has in its class."""
    turn = grain.context.current_turn()
    if turn is None or not turn.is_method or not is_queue_call(turn):
        return False
    if is_acknowledged(turn):  # an override or a decorator calls it once more: that is not a duplicate
        return False
    cls, methods = type(grain), grain.context.hosted.kind.contract.methods
    called = (attribute for attribute, method in methods.items() if method.name == turn.method)
    return any(is_method(cls, attribute, function) for attribute in called)


def is_method(cls: type, attribute: str, function: Callable[..., Any]) -> bool:
    """True if `function` is the method `attribute` of `cls` or one that it overrides, also under decorators."""
    if function.__name__ == attribute:
        return True
    forms = inspect.unwrap(function), inspect.unwrap(getattr(cls, function.__name__, function))
    return any(inspect.unwrap(vars(base)[attribute]) in forms for base in cls.__mro__ if attribute in vars(base))


def mark_acknowledged(turn: Turn) -> None:
    """Record that a transaction has stored the completion of the reminder or job that this turn runs."""
    turn.extensions = {**(turn.extensions or {}), _ACKNOWLEDGED: True}


def is_acknowledged(turn: Turn | None) -> bool:
    return turn is not None and _ACKNOWLEDGED in (turn.extensions or ())


def is_queue_call(turn: Turn) -> bool:
    """True if this turn runs a reminder call or a job."""
    return not (turn.headers or {}).keys().isdisjoint((OUTBOX_HEADER, REMINDER_HEADER))
