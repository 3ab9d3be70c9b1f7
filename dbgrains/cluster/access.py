"""Access: whether a caller may do something, asked by all code that serves callers.

Servers for callers outside the cluster ask `Cluster.access.check(names, action, what)`. The links ask through
`Access.refusal` and `Access.guard`: once when a process connects, and then once for each name that a client sends
messages to. Services that answer some messages to all clients say so in `Process.right_for`.

The rules themselves are in `config/access`. A refusal tells the caller what it lacks, and the log names the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from dbgrains.actor.messages import Terminated, Unwatch, Watch
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.config import EVERY_KIND, AccessPolicy, Action, Names, Right, name_of
from dbgrains.errors import AccessDeniedError
from dbgrains.logger import get_logger
from dbgrains.messaging.relay import NAMESPACE as RELAY
from dbgrains.model.identity import from_key_form
from dbgrains.remote.authorization import Refusals
from dbgrains.remote.serializer import split_wire_type

if TYPE_CHECKING:
    from dbgrains.actor.process_registry import Finder
    from dbgrains.remote.handshake import Hello
    from dbgrains.remote.inbound import Inbound, Target
    from dbgrains.remote.serializer import Decode, WireType

GRAINS: Final = frozenset(("@grain", "@place", "@enter"))
"""Namespaces of grains, see `activator.serve_grain_names`."""

ENDS_ITS_RECEIVER: Final = ("dbgrains.Stop", "dbgrains.PoisonPill")
"""Types of messages that end the actor or grain that gets them."""

FORGETS_ITS_RECEIVER: Final = "dbgrains.operator.ForgetGrain"
"""Type of the message that removes what is stored for the grain that gets it."""

log = get_logger(__name__)


class Access:
    """Answers for one cluster whether callers may do something. Without a policy they may do everything."""

    def __init__(self, policy: AccessPolicy | None, cluster: str) -> None:
        self.policy = policy
        self._refusals = Refusals(log.bind(cluster=cluster))

    def check(self, who: Names, action: Action, what: str = "") -> None:
        """Raise AccessDeniedError if a caller with these names may not do it.

        `who` is one name or several: those in its certificate, or what your own authentication calls it. `what` is the
        kind for `Action.CALL`, and otherwise a word for the log, such as "drain".
        """
        if self.policy is not None and (reason := self._refusal(self.policy, who, action, what)) is not None:
            raise AccessDeniedError(reason)

    def allows(self, who: Names, action: Action, what: str = "") -> bool:
        """True if `check` would not raise. Nothing is logged: for pages that show only what their reader may do."""
        return self.policy is None or not self.policy.enforced or self.policy.allows(who, action, what)

    def refusal(self, names: Sequence[str], peer: Hello) -> str | None:
        """The reason why a process with these names may not connect as a member, or as a client; None if it may."""
        policy = self.policy
        if policy is None or (peer.is_client and policy.knows(names)):
            return None
        if not peer.is_client:
            return self._refusal(policy, names, Action.JOIN, peer.member_id)
        reason = f"{name_of(names)} may do nothing in this cluster: no setting of its AccessPolicy has one of its names"
        return self._refused(policy, names, reason)

    def guard(self, names: Sequence[str], peer: Hello, inbound: Inbound) -> ClientGuard | None:
        """The limits for a stream of this peer; None for a member, which may do everything."""
        if self.policy is None or not peer.is_client or self.policy.allows(names, Action.JOIN):
            return None
        return ClientGuard(self, names, inbound)

    def _refusal(self, policy: AccessPolicy, who: Names, action: Action, what: str) -> str | None:
        reason = policy.refusal(who, action, what)
        return None if reason is None else self._refused(policy, who, reason)

    def _refused(self, policy: AccessPolicy, who: Names, reason: str) -> str | None:
        if policy.enforced:
            self._refusals.add("access denied", name_of(who), reason)
            return reason
        self._refusals.add("access would be denied", name_of(who), reason)
        return None

    def __repr__(self) -> str:
        return f"Access({self.policy})"


class ClientGuard:
    """Lets a client reach what its names allow. Belongs to one stream."""

    def __init__(self, access: Access, names: Sequence[str], inbound: Inbound) -> None:
        self._access = access
        self._names = names
        self._inbound = inbound

    def target(self, name: str) -> Target:
        """The receiver for a name: the usual one for a grain that this client may call, otherwise one that refuses."""
        kind = kind_in(name)
        found = self._inbound.target(name)
        if kind is None:
            return name, partial(self._guarded, found[1])
        if (error := self._error(Right(Action.CALL, kind))) is None:
            return found
        refusing = _Refusing(error)
        return name, lambda: refusing

    def decoder(self, wire: WireType) -> Decode:
        """The decoder for a type of messages. A client that may call only some kinds must not end their grains."""
        access, names, name = self._access, self._names, split_wire_type(wire)[1]
        if name in ENDS_ITS_RECEIVER:
            may_send = access.allows(names, Action.OPERATE) or access.allows(names, Action.CALL, EVERY_KIND)
        else:
            may_send = name != FORGETS_ITS_RECEIVER or access.allows(names, Action.OPERATE)
        if not may_send:
            return self._refuse_to_end
        return self._inbound.serializers.decoder(wire)

    def _refuse_to_end(self, _: bytes) -> object:
        raise AccessDeniedError(
            f"{name_of(self._names)} may not end actors or grains, nor forget them: AccessPolicy.operators may"
        )

    def _guarded(self, find: Finder) -> Process | None:
        process = find()
        return None if process is None else _Guarded(process, self._error)

    def _error(self, right: Right) -> AccessDeniedError | None:
        try:
            self._access.check(self._names, *right)
        except AccessDeniedError as error:
            return error
        return None


class _Guarded(Process):
    """Receiver that decides about each message of a client: a service, or an actor that is no grain."""

    __slots__ = ("_error_of", "_process")

    def __init__(self, process: Process, error_of: Callable[[Right], AccessDeniedError | None]) -> None:
        self._process = process
        self._error_of = error_of

    def post_user(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        right = self._process.right_for(message)
        if right is None or (error := self._error_of(right)) is None:
            self._process.post_user(message, sender, headers, deadline)
        elif isinstance(sender, ReplyTo):
            sender.fail(error)

    def post_system(self, message: object) -> None:
        # Watching changes nothing, and the end of a client's actor concerns only those that watch it.
        if isinstance(message, Watch | Unwatch | Terminated) or self._error_of(Right(Action.OPERATE, "stop")) is None:
            self._process.post_system(message)


class _Refusing(Process):
    """Receiver that refuses everything a client sends to a grain."""

    __slots__ = ("_error",)

    def __init__(self, error: AccessDeniedError) -> None:
        self._error = error

    def post_user(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        if isinstance(sender, ReplyTo):
            sender.fail(self._error.again())

    def post_system(self, message: object) -> None:
        """Ignore the message."""


def kind_in(target: str) -> str | None:
    """The kind of the grain that a name stands for, also behind a relay; None if it is no grain's name."""
    namespace, _, rest = target.partition("/")
    if namespace == RELAY:
        namespace, _, rest = rest.partition("/")[2].partition("/")
    return from_key_form(rest).kind if namespace in GRAINS else None
