"""ClientGuard: the check that every message of a restricted client passes on a member. Start with `_check`.

A message is permitted if the client may reach everything that it names:

    its receiver        a grain by its kind; a service or plain actor by its `Process.right_for`
    its envelope        the reply address, and the job that its headers name
    its content         a watcher, and whatever its `__dbgrains_reaches__` yields (see `model/reach`)

tests/integration/core/cluster/test_access_table.py has the result of every request for every role.
"""

import re
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Final

import msgspec

from dbgrains.actor.messages import Terminated, Unwatch, Watch
from dbgrains.actor.pid import PID
from dbgrains.config import EVERY_KIND, Action, name_of
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.messaging.relay import NAMESPACE as RELAY
from dbgrains.errors import AccessDeniedError, ClusterStateError, DbgrainsError
from dbgrains.interfaces.state_index import FindGrains
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import OUTBOX_HEADER, PUBLISHER_HEADER, REMINDER_HEADER
from dbgrains.model.identity import GROUP_KIND, LIMIT_KIND, ClusterIdentity, encoded, from_key_form
from dbgrains.model.reach import Call, Read
from dbgrains.remote.serializer import GRAIN, EncodedMessage, split_wire_type
lazy from dbgrains.actor.process import Process
lazy from dbgrains.config import AccessPolicy
lazy from dbgrains.core.cluster.access import Access
lazy from dbgrains.remote.frame import Extras
lazy from dbgrains.remote.serializer import Decode, Serializers, WireType

GRAINS: Final = frozenset(("@grain", "@place", "@enter"))
"""The process namespaces that address grains; see `serve_grain_names`."""

SERVICE_NAME: Final = re.compile(r"@|\$\D")
"""Matches `$operator` or `@lookup`, but not the generated name of an actor, such as `$17`."""

JOB_HEADERS: Final = frozenset((OUTBOX_HEADER, PUBLISHER_HEADER, REMINDER_HEADER))
"""They name a stored job or reminder of any grain, which the receiver's transaction would complete."""

STOP_MESSAGES: Final = ("dbgrains.Stop", "dbgrains.PoisonPill")
"""Message types that stop the receiving actor or grain."""

FORGET_MESSAGE: Final = "dbgrains.operator.ForgetGrain"
"""The message type that deletes the receiving grain's stored data."""

EDIT_MESSAGE_PREFIX: Final = "dbgrains.edit."
"""The start of the message types that change the receiving grain's stored state."""

ACROSS_MESSAGE_PREFIX: Final = "dbgrains.across."
"""The start of the message types of transactions across grains, which carry raw writes and fencing tokens."""

SUBSCRIBE_MESSAGES: Final = ("dbgrains.ChangeSubscription", "dbgrains.SubscribeFrom")
"""Message types that name a subscriber. A relay without topics cannot decode them, and so cannot check them."""

RUN_READS: Final = {"status": False, "history": False, "result": True, "history_with_values": True}
"""The methods that read a workflow's run, and whether they return the application's values."""

RUN_COMMANDS: Final = frozenset(("signal", "cancel", "terminate", "retry", "retry_failed", "delete"))
"""The methods that control a run."""

RUN_STARTS: Final = frozenset(("start", "start_and_wait"))
"""The methods that start a run. All methods outside these three groups are for members: runs notify each other."""

DECISIONS_CACHED: Final = 256

log = get_logger(__name__)


class ClientGuard:
    """Restricts one stream of a client, whose own actors are at `address`, to what its names allow."""

    def __init__(
        self, access: Access, policy: AccessPolicy, names: Sequence[str], address: str, serializers: Serializers
    ) -> None:
        self._access = access
        self._names = tuple(names)
        self._address = address
        self._serializers = serializers
        self._is_enforced = policy.enforced
        self._allows = lru_cache(DECISIONS_CACHED)(partial(policy.allows, self._names))

    def decoder(self, wire: WireType) -> Decode:
        """The decoder for a message type. A client that may call only some kinds must not stop their grains."""
        _, type_name = split_wire_type(wire)
        if type_name in STOP_MESSAGES:
            may_send = self._allows(Action.OPERATE) or self._allows(Action.CALL, EVERY_KIND)
        elif type_name == FORGET_MESSAGE or type_name.startswith(EDIT_MESSAGE_PREFIX):
            may_send = self._allows(Action.OPERATE)
        elif type_name.startswith(ACROSS_MESSAGE_PREFIX):
            return partial(self._decode_for_member, self._serializers.decoder(wire))
        else:
            may_send = True
        return self._serializers.decoder(wire) if may_send or not self._is_enforced else self._deny_message

    def _decode_for_member(self, decode: Decode, payload: bytes) -> object:
        self._require(Action.JOIN)
        return decode(payload)

    def _deny_message(self, _: bytes) -> object:
        raise AccessDeniedError(
            f"{name_of(self._names)} may not stop actors or grains, or delete their data; AccessPolicy.operators may"
        )

    def denial(self, target: str, process: Process | None, message: object, extras: Extras) -> DbgrainsError | None:
        """See `Guard.denial`."""
        try:
            self._check(target, process, message, extras)
        except (AccessDeniedError, ClusterStateError) as error:
            return error
        return None

    def _check(self, target: str, process: Process | None, message: object, extras: Extras) -> None:
        """Raise unless the client may reach the message's receiver, and everything else that the message names."""
        headers, sender, is_system = extras
        if sender is not None:
            self._check_address(sender)
        if headers and not JOB_HEADERS.isdisjoint(headers):  # they could complete another grain's job
            self._require(Action.JOIN)

        grain = _grain_in(target)
        if is_system:
            self._check_system_message(grain, message)
        elif grain is not None:
            self._check_grain_message(grain, message)
        elif process is not None:
            self._check_service_message(process, message)
        # Otherwise the receiver does not exist, and the message will not be delivered.

        # Some messages make the member call, read or send to something else on the client's behalf. Their class lists
        # those targets, and the client needs permission for each.
        if (reaches := getattr(type(message), "__dbgrains_reaches__", None)) is not None:
            for reached in reaches(message):
                if isinstance(reached, Call):
                    self._check_call(reached)
                elif isinstance(reached, Read):
                    self._check_read(reached)
                else:
                    self._check_address(reached)

    # --- receivers ---

    def _check_system_message(self, grain: ClusterIdentity | None, message: object) -> None:
        if isinstance(message, Terminated):  # it is delivered only to a receiver that watches `who`
            self._check_address(message.who)
            return
        if grain is not None:
            self._require_caller(grain.kind)
        if isinstance(message, Watch | Unwatch):
            self._check_address(message.watcher)
        elif grain is None:
            self._require(Action.OPERATE, "stop")

    def _check_grain_message(self, grain: ClusterIdentity, message: object) -> None:
        name = split_wire_type(message.wire)[1] if isinstance(message, EncodedMessage) else ""
        if name in SUBSCRIBE_MESSAGES or name.startswith(ACROSS_MESSAGE_PREFIX):
            self._require(Action.JOIN)
        if self._access._is_workflow(grain.kind) and (call := _call_in(grain, message)) is not None:
            self._check_run_call(call)
        else:
            self._require_caller(grain.kind)

    def _check_service_message(self, process: Process, message: object) -> None:
        if isinstance(message, FindGrains) and not message.is_within_index:
            self._require(Action.JOIN)  # the range may have the entries of other kinds
        elif isinstance(message, FindGrains) and self._access._is_workflow(message.kind):
            self._check_read(Read(message.kind, with_values=False))
        elif (right := process.right_for(message)) is not None:
            if right.action is Action.CALL:
                self._require_caller(right.what)
            else:
                self._require(*right)

    # --- what a message names ---

    def _check_address(self, pid: PID) -> None:
        """The member would send to `pid` with its own permissions, so the client needs those of a direct message."""
        if pid.address == self._address:
            return
        if (grain := _grain_in(pid.id)) is not None:
            self._require_caller(grain.kind)
        elif SERVICE_NAME.match(pid.id):
            self._require(Action.JOIN)
        else:
            self._require(Action.CALL, EVERY_KIND)

    def _check_call(self, call: Call) -> None:
        kind = call.grain.kind
        if self._access._is_workflow(kind):
            self._check_run_call(call)
        elif self._access._is_workflow(workflow := f"{kind}.{call.method}"):
            self._require_caller(workflow)
        else:
            self._require_caller(kind)

    def _check_run_call(self, call: Call) -> None:
        """Raise unless the client may call this method of a workflow's run."""
        workflow = call.grain.kind
        if call.method in RUN_READS:
            self._check_read(Read(workflow, with_values=RUN_READS[call.method]))
        elif call.method in RUN_COMMANDS:
            if not self._is_caller(workflow):
                self._check_operator_command(call)
        else:
            self._require_caller(workflow)
            # Anything but a plain start is a message between runs, or makes the new run call another one. Only
            # members may send those, and permission to join is what makes a process a member.
            is_plain_start = call.method in RUN_STARTS and _starts_without_parent(call.arguments)
            if not is_plain_start:
                self._require(Action.JOIN)

    def _check_operator_command(self, call: Call) -> None:
        """Let an operator control a run whose workflow it may not call, and log that for auditing."""
        workflow = call.grain.kind
        self._require(Action.OPERATE, workflow)
        if self._is_enforced and not self._access._operator_drain:
            raise ClusterStateError("this member takes no commands: ClusterConfig.operator_drain is off")
        run_id, asked_by = f"{encoded(workflow)}/{call.grain.identity}", name_of(self._names)
        log.warning("workflow command from an operator", run=run_id, command=call.method, asked_by=asked_by)

    def _check_read(self, read: Read) -> None:
        if self._is_caller(read.kind):
            return
        self._require(Action.OPERATE if read.with_values else Action.LOOK, read.kind)
        if read.with_values and self._is_enforced and not self._access._operator_states:
            raise ClusterStateError("this member shows no values: ClusterConfig.operator_states is off")

    # --- permissions ---

    def _is_caller(self, kind: str) -> bool:
        """The callers of a kind may also use its workflows."""
        return self._allows(Action.CALL, kind) or (
            self._access._is_workflow(kind) and self._allows(Action.CALL, kind.rpartition(".")[0])
        )

    def _require_caller(self, kind: str) -> None:
        if kind in (LIMIT_KIND, GROUP_KIND):
            self._require(Action.JOIN)
        elif not self._is_caller(kind):
            self._require(Action.CALL, kind)

    def _require(self, action: Action, what: str = "") -> None:
        if not self._allows(action, what):
            self._access.check(self._names, action, what)  # logs, and raises if the policy is enforced


def _grain_in(target: str) -> ClusterIdentity | None:
    """The grain that a process name addresses, directly or through a relay. None for other names."""
    namespace, _, rest = target.partition("/")
    if namespace == RELAY:
        _member_id, _, relayed_target = rest.partition("/")
        namespace, _, rest = relayed_target.partition("/")
    return from_key_form(rest) if namespace in GRAINS else None


def _call_in(grain: ClusterIdentity, message: object) -> Call | None:
    """The method call that a message is, if any. A relay that lacks the kind has only its encoded form."""
    if isinstance(message, CallMessage):
        return Call(grain, message.method.attribute, message.method.payload_of(message))
    if isinstance(message, EncodedMessage):
        serializer, name = split_wire_type(message.wire)
        if serializer == GRAIN:
            return Call(grain, name.rpartition("/")[2], message.payload)
    return None


class _Parent(msgspec.Struct):
    """The fields of a workflow's `StartRequest` with which one run starts another."""

    parent: str = ""
    watcher: object = None


def _starts_without_parent(arguments: bytes | None) -> bool:
    """True if the arguments of a run's start name no other run, which the new run would call."""
    try:
        return msgspec.msgpack.decode(arguments or b"", type=tuple[_Parent]) == (_Parent(),)
    except msgspec.DecodeError, ValueError, RecursionError:
        return False
