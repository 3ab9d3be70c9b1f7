"""Enforcement of a cluster's `AccessPolicy`.

Servers for external callers call `Cluster.access.check(names, action, what)`. Links call `Access.rejection` once when a
peer connects, and pass each message of a client to its `Access.guard`, which is in `client_guard`.

The rules are in `config/access`. A denial tells the caller which permission it lacks, and the log names the caller.
"""

from collections.abc import Callable, Sequence

from dbgrains.config import AccessPolicy, Action, Names, name_of
from dbgrains.core.cluster.client_guard import ClientGuard
from dbgrains.errors import AccessDeniedError
from dbgrains.logs.logger import get_logger
from dbgrains.remote.authorization import RejectionLog
lazy from dbgrains.remote.handshake import Hello
lazy from dbgrains.remote.serializer import Serializers

log = get_logger(__name__)


class Access:
    """Checks the permissions of callers for one cluster. Without a policy, everything is allowed."""

    def __init__(self, policy: AccessPolicy | None, cluster: str) -> None:
        self.policy = policy
        self._rejections = RejectionLog(log.bind(cluster=cluster))
        self._has_warned = False
        self._is_workflow: Callable[[str], bool] = lambda kind: False
        """True for the kind of a workflow's runs. The name does not tell, because any kind may contain a dot."""
        self._operator_states = self._operator_drain = True
        """The settings of these names in the `ClusterConfig`."""

    def check(self, who: Names, action: Action, what: str = "", *, is_login: bool = False) -> None:
        """Raise AccessDeniedError if a caller with these names lacks the permission.

        `who` is one name or several: the names in the caller's certificate, or its name in your own authentication.
        For the latter pass `is_login=True`, so that it cannot match a wildcard in `AccessPolicy.members`.
        `what` is the kind for `Action.CALL`, and otherwise a word for the log, such as "drain".
        """
        policy = self._login_policy() if is_login else self.policy
        if policy is not None and (reason := self._rejection(policy, who, action, what)) is not None:
            raise AccessDeniedError(reason)

    def allows(self, who: Names, action: Action, what: str = "", *, is_login: bool = False) -> bool:
        """True if `check` would not raise. Logs no denial, so a page can use it to hide what its user may not do."""
        policy = self._login_policy() if is_login else self.policy
        return policy is None or not policy.enforced or policy.allows(who, action, what)

    def _login_policy(self) -> AccessPolicy | None:
        """The policy for login names. Warns once if there is none, because the members' policy never sees them."""
        if self.policy is not None:
            return self.policy._for_logins
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "this process has no access policy for its users",
                help="whoever `login`, `caller` or `authenticate` does not reject is admitted, whatever the policy of "
                "other processes says. Reject users in that function, or pass ClusterConfig(access=...) here too",
            )
        return None

    def rejection(self, names: Sequence[str], peer: Hello) -> str | None:
        """The reason why a peer with these names may not connect as a member or client. None if it may."""
        policy = self.policy
        if policy is None or (peer.is_client and policy.knows(names)):
            return None
        if not peer.is_client:
            return self._rejection(policy, names, Action.JOIN, peer.member_id)
        reason = f"{name_of(names)} has no permissions in this cluster: its AccessPolicy lists none of its names"
        return self._rejected(policy, names, reason)

    def guard(self, names: Sequence[str], peer: Hello, serializers: Serializers) -> ClientGuard | None:
        """The filter for the messages of this peer's stream. None for a member, which may do everything."""
        if self.policy is None or not peer.is_client or self.policy.allows(names, Action.JOIN):
            return None
        return ClientGuard(self, self.policy, names, peer.address, serializers)

    def _rejection(self, policy: AccessPolicy, who: Names, action: Action, what: str) -> str | None:
        reason = policy.refusal(who, action, what)
        return None if reason is None else self._rejected(policy, who, reason)

    def _rejected(self, policy: AccessPolicy, who: Names, reason: str) -> str | None:
        if policy.enforced:
            self._rejections.add("access denied", name_of(who), reason)
            return reason
        self._rejections.add("access would be denied", name_of(who), reason)
        return None
