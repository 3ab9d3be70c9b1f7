"""The exception hierarchy.

Every error has two attributes. `outcome` reports whether the requested work ran, and so whether a retry could run it
twice. `retryable` reports whether the same call may succeed later. A retry is both safe and worthwhile if
`error.retryable and error.outcome is not Outcome.MAY_HAVE_RUN`. An error of a method that ran is retryable only if the
method is repeatable, or had no side effects that dbgrains can see.

    DbgrainsError
    ├── ConfigError                          invalid setting or argument (also a ValueError)
    │   ├── InvalidIdentityError             invalid kind, identity or name
    │   │   └── InvalidTopicError            invalid topic name
    │   └── NameTakenError                   an actor with that name is alive
    ├── ClusterStateError                    the cluster's current state does not allow the call
    │   ├── ClusterNotRunningError           not started, shutting down or stopped
    │   ├── AlreadyStartedError              started twice
    │   └── WrongLoopError                   called from another event loop (also a RuntimeError)
    ├── StoppedError                         a stopped actor or actor system cannot spawn
    ├── ProducerStoppedError                 the batching producer was closed, or stopped after an error
    ├── RequestError                         a request to an actor or grain failed
    │   ├── RequestTimeoutError              no response by the deadline (also a TimeoutError)
    │   ├── RequestCancelledError            cancelled before it started, or the system stopped
    │   ├── NoMemberForKindError             no live member hosts the kind
    │   ├── IdentityRefusedError             the kind's `can_spawn` rejected the identity
    │   ├── AccessDeniedError                the access policy does not permit the request
    │   ├── NotHereError                     the actor or activation is not on that member
    │   ├── MovedError                       the activation is on another member
    │   ├── OverloadedError                  a queue is full, or load is shed; see `retry_after_s`
    │   │   ├── QueueTimeoutError            it stayed full until the deadline (also a RequestTimeoutError)
    │   │   ├── TopicOverloadedError         the topic's backlog is full
    │   │   └── ProducerQueueFullError       the batching producer's queue is full
    │   ├── UnreachableError                 the request could not be sent
    │   ├── ConnectionLostError              the connection broke while the request was in flight
    │   ├── FencedError                      the activation lost its lease during the request
    │   ├── ActivationFailedError            the grain's constructor or `on_started` failed
    │   ├── ActorFailedError                 the handler raised an exception
    │   │   └── GrainError                   a grain method raised an exception; see `code` and `details`
    │   │       ├── CallAbandonedError       a `@cancellable` method was cancelled without side effects
    │   │       ├── ReminderOutdatedError    a duplicate or obsolete reminder call
    │   │       └── NonRetryableError        raised by background work to fail permanently
    │   ├── CallCycleError                   the call would deadlock
    │   ├── StreamLostError                  the stream's grain was deactivated, or the stream expired
    │   ├── DeliveryFailedError              some subscribers did not handle a published batch
    │   ├── NoReplyError                     the handler returned without responding
    │   └── MessageError                     a message cannot be sent or read
    │       ├── UnknownMessageTypeError      its type is not registered
    │       ├── SerializationError           encoding or decoding failed
    │       └── MessageTooLargeError         it exceeds the size limit
    ├── WorkflowBlockedError                 a run cannot continue with the deployed code
    ├── HandshakeError                       two processes are incompatible
    ├── StorageError                         a database or a provider's registry failed
    │   ├── StorageUnavailableError          unreachable, slow or failing over (also a RequestError)
    │   ├── StorageConfigError               reachable but misconfigured (also a ConfigError)
    │   │   └── StorageAuthError             the credentials were rejected
    │   └── StorageCorruptError              a dbgrains key holds unexpected data
    └── StateError                           a state write was rejected, and nothing was written
        ├── StateConflictError               the stored version is not the expected one
        │   └── StateLostError               the database has lost an acknowledged write
        ├── StateFencedError                 the activation no longer owns the grain
        └── TransactionAbortedError          a transaction across grains has deadlocked, lost a grain or run out of time
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from enum import Enum
from typing import Any, Self


class Outcome(Enum):
    """The execution status of a failed request: whether it ran, as far as that is known."""

    NOT_STARTED = "not_started"
    """The work did not start, so a retry cannot run it twice. `retryable` reports whether a retry can succeed."""

    MAY_HAVE_RUN = "may_have_run"
    """The work may have run, may be running, or may never run. Retry only if it is idempotent."""

    RAN = "ran"
    """The work ran, and either failed or produced no response."""

    REJECTED = "rejected"
    """The request was deliberately rejected. A retry will be rejected too, until the policy or the request changes."""


class DbgrainsError(Exception):
    """The base class of all dbgrains errors.

    `outcome` reports whether the requested work ran. `retryable` reports whether the same call may succeed later.
    """

    outcome: Outcome = Outcome.NOT_STARTED
    """The execution status of the requested work: whether it ran, as far as that is known."""
    retryable: bool = False
    """True if the same call may succeed later. Check `outcome` before you retry a call that is not idempotent."""

    def again(self) -> Self:
        """Return a copy to raise in another caller. Raising one instance repeatedly would grow its traceback."""
        new = type(self).__new__(type(self), *self.args)
        new.args = self.args  # a TimeoutError leaves them to `__init__`
        new.__dict__.update(self.__dict__)
        new.__cause__ = self.__cause__
        return new


class ConfigError(DbgrainsError, ValueError):
    """A setting or argument is invalid. The message names it, its value and the expected values."""

    _is_transient = False
    """True if the cause may be an outage, so that a restart can help."""


class InvalidIdentityError(ConfigError):
    """A kind, identity, cluster name or actor name is invalid. The message states the rule that it violates."""


class InvalidTopicError(InvalidIdentityError):
    """A topic name is empty, too long, or contains braces or control characters. Nothing was sent."""


class NameTakenError(ConfigError):
    """`spawn_named` found a live actor with that name. Choose another name, or wait until that actor has stopped."""


class ClusterStateError(DbgrainsError):
    """The cluster's current state does not allow this call."""


class ClusterNotRunningError(ClusterStateError):
    """The cluster has not been started, is shutting down, or has stopped. Start it, or use another member."""


class AlreadyStartedError(ClusterStateError):
    """`start_member` or `start_client` was called twice. A `Cluster` object can be started only once."""


class WrongLoopError(ClusterStateError, RuntimeError):
    """A cluster was used from a different event loop, such as in another thread or a second `asyncio.run`. Nothing was
    sent.

    From another thread, use `asyncio.run_coroutine_threadsafe(grain.method(), cluster.loop).result()`.
    """


class StoppedError(DbgrainsError):
    """An actor cannot be spawned, because its parent or the actor system is stopping or has stopped."""


class ProducerStoppedError(DbgrainsError):
    """A batching producer has stopped. New messages and unpublished ones fail with this error.

    Either the producer was closed, or a failed batch stopped it, as in a long outage. That batch's error is then the
    `__cause__`. `outcome` is MAY_HAVE_RUN for a message that was in flight, because the topic may have accepted it.
    """

    def __init__(self, message: str, *, outcome: Outcome = Outcome.NOT_STARTED) -> None:
        super().__init__(message)
        self.outcome = outcome


class RequestError(DbgrainsError):
    """A request to an actor or grain failed. `outcome` reports whether it may have run."""

    def __init__(self, message: str, *, outcome: Outcome | None = None) -> None:
        super().__init__(message)
        if outcome is not None:
            self.outcome = outcome


class RequestTimeoutError(RequestError, TimeoutError):
    """No response arrived in time. `outcome` is MAY_HAVE_RUN, unless the request is known not to have started."""

    outcome = Outcome.MAY_HAVE_RUN
    retryable = True


class RequestCancelledError(RequestError):
    """The request was cancelled before its turn started, or the actor system stopped while it was waiting.

    It also means that the actor stopped or restarted before its `reenter_after` callback could respond. In that case,
    or if a stopping process interrupted the method, `outcome` is MAY_HAVE_RUN.
    """

    retryable = True


class NoMemberForKindError(RequestError):
    """No live member hosts the kind. The message lists the live members and the kinds that they host."""

    retryable = True


class IdentityRefusedError(RequestError):
    """The kind's `can_spawn` predicate rejected this identity."""

    outcome = Outcome.REJECTED


class AccessDeniedError(RequestError):
    """The cluster's `AccessPolicy` does not permit the request. The message names the caller and the permission."""

    outcome = Outcome.REJECTED


class NotHereError(RequestError):
    """The addressed actor or activation is not on that member. The request did not run."""

    retryable = True


class MovedError(RequestError):
    """The activation is on another member: `member_id` at `address`. Grain calls follow this redirect automatically.

    `lease_left_s` is the remaining time of that member's lease, or 0 if unknown. If the member is dead, the grain
    cannot be reactivated before then.
    """

    retryable = True

    def __init__(self, message: str, *, member_id: str, address: str, lease_left_s: float = 0.0) -> None:
        super().__init__(message)
        self.member_id = member_id
        self.address = address
        self.lease_left_s = lease_left_s


class OverloadedError(RequestError):
    """The request did not start, because its receiver is overloaded.

    A mailbox or send queue is full, an activation limit was reached, or the member is shedding load.

    `retry_after_s` suggests a backoff. If `is_final` is true, dbgrains does not retry the call automatically, because
    it has already waited or must not wait.
    """

    retryable = True
    is_final = False

    def __init__(self, message: str, *, retry_after_s: float = 0.05, is_final: bool = False) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        if is_final:
            self.is_final = True


class QueueTimeoutError(OverloadedError, RequestTimeoutError):
    """A call waited `waited_s` for space in a full queue, until its deadline. It did not start."""

    outcome = Outcome.NOT_STARTED
    is_final = True

    def __init__(self, message: str, *, retry_after_s: float = 1.0, waited_s: float = 0.0) -> None:
        super().__init__(message, retry_after_s=retry_after_s)
        self.waited_s = waited_s


class TopicOverloadedError(OverloadedError):
    """All of the topic's subscribers are lagging, or its mailbox is full. Nothing was accepted; retry later."""


class ProducerQueueFullError(OverloadedError):
    """`produce` found the producer's queue full. Use `produce_wait` to wait for space, or drop the message."""


class UnreachableError(RequestError):
    """The member could not be reached, so the request was not sent.

    `refused` is true if the connection was refused. That shows that no process is listening, which a timeout does not.
    """

    retryable = True

    def __init__(self, message: str, *, refused: bool = False) -> None:
        super().__init__(message)
        self.refused = refused


class ConnectionLostError(RequestError):
    """The connection broke while the request was in flight. The request may have run."""

    outcome = Outcome.MAY_HAVE_RUN
    retryable = True


class FencedError(RequestError):
    """The activation lost its lease while handling the request, so its response was withheld. It may have run."""

    outcome = Outcome.MAY_HAVE_RUN
    retryable = True


class ActivationFailedError(RequestError):
    """The grain could not be activated, because its constructor or `on_started` failed, or its stored state could not
    be read. The request did not run.

    If the cause was a StorageUnavailableError, the caller gets that retryable error instead.
    """


class ActorFailedError(RequestError):
    """The handler raised an exception. `type_name` and `text` describe the original, which may be in another process.

    Within one process, the original is also the `__cause__`. If it was a transient dbgrains error, such as
    StorageUnavailableError, this error is `retryable` too. If the original had an unknown outcome, as an unacknowledged
    write does, `outcome` is MAY_HAVE_RUN and `retryable` is false.
    """

    outcome = Outcome.RAN
    retry_after_s: float = 0.0
    """The backoff that the original error suggested, or 0."""
    _is_driver_error = False
    """True if `type_name` is a database driver's class that counts as a StorageUnavailableError, such as a deadlock."""

    def __init__(self, message: str, *, type_name: str, text: str) -> None:
        super().__init__(message)
        self.type_name = type_name
        """The class name of the original exception."""
        self.text = text
        raised = self.raised
        self.retryable = type(self).retryable or (raised is not None and raised.retryable)

    @property
    def raised(self) -> type[DbgrainsError] | None:
        """The dbgrains error class that the handler raised, or None for any other exception."""
        found = StorageUnavailableError if self._is_driver_error else globals().get(self.type_name)
        return found if isinstance(found, type) and issubclass(found, DbgrainsError) else None

    def follow(self, original: BaseException) -> Self:
        """Set `outcome`, `retryable` and `retry_after_s` according to the `original` exception, and return self."""
        if not isinstance(original, DbgrainsError):
            self.retryable = False  # even if its class name matches one of ours
        elif original.outcome is Outcome.MAY_HAVE_RUN:
            self.leave_open()
        elif not original.retryable:
            self.retryable = False
        elif wait_s := getattr(original, "retry_after_s", 0.0):
            self.retry_after_s = wait_s
        return self

    def forbid_retry(self) -> None:
        """Mark the error as not retryable, because the call had side effects that a retry would repeat."""
        self.retryable, self.retry_after_s = False, 0.0

    def leave_open(self) -> None:
        """Mark the outcome as unknown and the error as not retryable."""
        self.outcome = Outcome.MAY_HAVE_RUN
        self.retryable = False


class GrainError(ActorFailedError):
    """A grain method raised an exception. The grain stays active.

    Raise it in a method to return a structured error. `code` is a machine-readable string, and `details` is a dict of
    plain values (None, bool, int, float, str, bytes, and lists and dicts of them). Any other exception reaches the
    caller as a GrainError with the code "failed", and with the original's `type_name` and `text`. `traceback` is the
    original's formatted traceback, if the kind was registered with `tracebacks=True`.

    Give a `code` to an error that HTTP clients should handle: they then get the status 422. Without one, the error
    counts as a bug, and they get 500.

    An error with a code is final for the call's idempotency key. If it means "not yet", set `retryable = True` on its
    class. A duplicate then runs again, and callers see the flag unless the method had side effects.

    A subclass can set `code` for all its instances. With `class BankError(GrainError, keep_class=True)`, that class and
    its subclasses reach Python callers as the nearest class that they have imported, with their serializable
    attributes. Otherwise callers receive a plain GrainError, with the subclass's name in `type_name`.
    """

    code: str = "failed"
    _keeps_class: bool | None = None
    """None if the application has made no choice."""
    _class_record = b""
    """The original class and its attributes, if this process lacks that class."""

    def __init_subclass__(cls, *, keep_class: bool | None = None, **options: object) -> None:
        super().__init_subclass__(**options)
        if keep_class is not None:
            if type(keep_class) is not bool:
                raise ConfigError(f"{cls.__qualname__}: keep_class: got {keep_class!r:.80}; expected True or False")
            cls._keeps_class = keep_class

    def __new__(cls, *args: object, **_: object) -> Self:
        # As with any exception, a subclass may have an `__init__` that doesn't call the one below.
        error = super().__new__(cls, *args)
        error.type_name = cls.__name__
        error.text = ""
        error.details = {}
        error.traceback = None
        return error

    def __init__(
        self,
        message: str = "",
        *,
        code: str | None = None,
        details: Mapping[str, Any] | None = None,
        type_name: str | None = None,
        text: str | None = None,
        traceback: str | None = None,
    ) -> None:
        code = self.code if code is None else code
        super().__init__(
            message or code, type_name=type_name or type(self).__name__, text=message if text is None else text
        )
        self.code = code
        """A machine-readable error code for callers to branch on."""
        self.details: dict[str, Any] = dict(details or {})
        """Structured data that is sent to the caller with the error."""
        self.traceback = traceback

    def again(self) -> Self:
        new = self._copy_with_attributes() if self._keeps_class else super().again()
        with suppress(Exception):  # a plain actor may give details that can't be copied
            new.details = deepcopy(self.details)
        return new

    def _copy_with_attributes(self) -> Self:
        """The application's class may have slots, mutable attributes, and a `__new__` with other parameters."""
        new = GrainError.__new__(type(self))
        new.args, new.__cause__ = self.args, self.__cause__
        state: Any = object.__getstate__(self)
        with suppress(Exception):  # only the original can have attributes that cannot be copied
            state = deepcopy(state)
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        vars(new).update(attributes)
        for name, value in slots.items():
            object.__setattr__(new, name, value)
        return new


class CallAbandonedError(GrainError):
    """A `@cancellable` method was cancelled by its caller before it had saved or sent anything.

    Only a later call with the same idempotency key can receive this error. Retrying that call runs the method again.
    """

    retryable = True


class ReminderOutdatedError(GrainError):
    """A reminder call could not be acknowledged, because it is a duplicate or the reminder was rescheduled or
    cancelled.

    Nothing was written. Let this error propagate out of the method.
    """

    code = "reminder_outdated"


class NonRetryableError(GrainError):
    """Raise this in a job, a reminder or a subscribed grain's `on_receive` to fail it without further attempts.

    An exception group that holds nothing else has the same effect. Other processes recognize this error by its `code`,
    which is therefore fixed.
    """

    code = "non_retryable"

    def __init__(self, message: str = "", *, details: Mapping[str, Any] | None = None) -> None:
        super().__init__(message, code=NonRetryableError.code, details=details)


class CallCycleError(RequestError):
    """The call would deadlock: its target is busy with a turn that is, directly or indirectly, waiting for this call.

    `chain` lists the calls, oldest first. Pass the data as an argument instead of calling back, make the called method
    `@reentrant`, or register the kind with `call_chain_reentrancy=True`. `@readonly` helps only if the waiting method
    is `@readonly` too.
    """

    def __init__(self, message: str, *, chain: Iterable[str] = ()) -> None:
        super().__init__(message)
        self.chain = tuple(chain)


class StreamLostError(RequestError):
    """A stream ended early, because its grain was deactivated or the consumer requested no items for too long.

    The items so far are valid.
    """

    outcome = Outcome.MAY_HAVE_RUN
    retryable = True


class DeliveryFailedError(RequestError):
    """A batching producer with `wait_for="delivered"` published a batch that some subscribers did not handle.

    `result` lists the subscribers, the messages and the reasons. Republishing the batch sends it to all subscribers
    again.
    """

    outcome = Outcome.RAN

    def __init__(self, message: str, *, result: PublishResult) -> None:
        super().__init__(message)
        self.result = result


@dataclass(frozen=True, slots=True)
class DeliveryFailure:
    """The messages of one publish that one subscriber failed to handle, or did not handle in time."""

    subscriber: str
    """The subscriber's stored name: `grain:<kind>/<identity>` or `pid:...`."""

    sequence: int
    """The sequence number of the first failed message."""

    count: int
    """The number of failed messages."""

    error_type: str
    """The class name of the error."""
    text: str
    """The error message."""
    overdue: int = 0
    """The number of these messages that timed out but are still queued for a stuck at-most-once subscriber."""


@dataclass(frozen=True, slots=True)
class PublishResult:
    """The result of one publish."""

    topic: str
    """The name of the topic."""
    epoch: int
    """The activation of the topic that accepted the messages. Sequence numbers are consecutive within an epoch."""
    sequence: int
    """The sequence number of the first message. The following messages are numbered consecutively."""

    accepted: int
    """The number of messages that the topic accepted. It is 0 if a grain published while the topic was unavailable, for
    example after a crash of its member. The messages are then buffered and sent later, and have no sequence numbers
    yet.
    """

    subscribers: int
    """The number of subscribers at the time of the publish."""

    refused: tuple[tuple[int, MessageError], ...] = ()
    """The messages that could not be serialized and were not sent, each as its index in the batch and its error."""

    failures: tuple[DeliveryFailure, ...] = ()
    """With `wait_for="delivered"`, the first failed deliveries."""

    failed: int = 0
    """With `wait_for="delivered"`, the number of subscribers that did not handle all messages."""


class NoReplyError(RequestError):
    """The handler returned without calling `respond` or keeping the sender, so no response can arrive."""

    outcome = Outcome.RAN


class MessageError(RequestError):
    """A message could not be sent or read. The connection and other messages are unaffected.

    If the message is a method's result, `outcome` is RAN.
    """

    by_receiver: bool = False
    """True if the message arrived, but the receiving process could not read it."""


class UnknownMessageTypeError(MessageError):
    """The sender has no serializer for the message's type, or the receiver has not registered the type's name."""


class SerializationError(MessageError):
    """A value could not be serialized, or the received bytes are not a valid value of their declared type.

    If that value is a call's result, the method has run, and the outcome is `RAN`.
    """


class MessageTooLargeError(MessageError):
    """The serialized message exceeds `RemoteConfig.message_bytes_max`. Nothing was sent."""


class WorkflowBlockedError(DbgrainsError):
    """A run cannot continue with the deployed code. It has not ended: a newer deployment or `retry()` resumes it."""

    outcome = Outcome.MAY_HAVE_RUN


class HandshakeError(DbgrainsError):
    """A handshake was rejected because of a mismatch in cluster name, member id, protocol version or settings."""


class StorageError(DbgrainsError):
    """An operation on a database, or on a cluster provider's registry, failed."""


class StorageUnavailableError(StorageError, RequestError):
    """The database is unreachable, slow or failing over. `retry_after_s` suggests a backoff.

    Active grains keep running until their lease expires; new activations cannot start. After a write, `outcome` is
    MAY_HAVE_RUN if the write may have been applied.
    """

    retryable = True
    is_newer_state = False
    """True if the database is available, but a newer version of the application saved the state."""
    was_sent = True
    """False if the operation is known not to have reached the database."""
    _driver_type_name = ""
    """The `type_name` that the grain's caller gets instead of this class's name, if any."""
    _retry_until = 0.0
    """The event loop's time until which the outage is short: see `core/activation/short_outage`."""

    def __init__(self, message: str, *, retry_after_s: float = 0.5) -> None:
        RequestError.__init__(self, message)
        self.retry_after_s = retry_after_s

    def mark_as_write(self) -> None:
        """Record that the operation was a write, which may have been applied if it was sent."""
        if self.was_sent:
            self.outcome = Outcome.MAY_HAVE_RUN


class StorageConfigError(StorageError, ConfigError):
    """The server is reachable but unusable, for example because of its version, role, ACL or `maxmemory-policy`.
    The message explains what to change.
    """


class StorageAuthError(StorageConfigError):
    """The server rejected the credentials. After startup, the error is also a retryable StorageUnavailableError."""


class StorageCorruptError(StorageError):
    """A dbgrains key holds an unexpected type or value, or a workflow's journal is damaged. The message names it."""


class StateError(DbgrainsError):
    """A write of grain state was rejected. Nothing was written."""


class StateConflictError(StateError):
    """The stored version of the state is not the one that this activation last read or wrote."""


class StateLostError(StateConflictError):
    """The database has lost an acknowledged write, for example in a flush or failover.

    `found` is the stored version, or 0 if nothing is stored. It is older than `known`, this activation's version. A
    grain with declared state is recreated from the stored data.
    """

    retryable = True

    def __init__(self, message: str, *, found: int, known: int) -> None:
        super().__init__(message)
        self.found = found
        self.known = known


class TransactionAbortedError(StateError):
    """A transaction across grains has deadlocked, lost one of its grains, or run out of time. Nothing was written.

    A call with an idempotency key is retried automatically.
    """

    retryable = True


class StateFencedError(StateError):
    """The write was fenced: the lease has expired, or another activation owns the grain. Let this error propagate."""
