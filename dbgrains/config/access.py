"""The access policy: the permissions of members and callers, by the names in their TLS certificates.

`AccessPolicy.refusal` makes the decision, without I/O. Code that serves callers should use `Cluster.access` instead,
which also logs denials, and allows everything if there is no policy.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from dbgrains.config.checks import check_flag, check_list, check_text, described, names_its_settings
from dbgrains.errors import ConfigError

EVERY_KIND: Final = "*"
"""In `AccessPolicy.callers`, matches all kinds, and actors other than grains."""

NAMES_SHOWN: Final = 5
"""Limit on the names of a caller in an error message. A certificate can have hundreds."""

type Names = str | Iterable[str] | None
"""The names in a caller's certificate, or None for an anonymous caller. The permissions of all names are combined."""


class Action(Enum):
    """An operation that `AccessPolicy` can permit."""

    JOIN = "join"
    """Join the cluster as a member. This implies all other permissions."""

    CALL = "call"
    """Call the grains of a kind."""

    LOOK = "look"
    """Inspect members and grains: their location, activity and queues."""

    OPERATE = "operate"
    """Drain a member, deactivate a grain, retry a failed reminder, or read, change and delete grain state."""


class Right(NamedTuple):
    """A permission: an action and its target."""

    action: Action
    what: str = ""
    """The kind for `Action.CALL`."""


@names_its_settings
@dataclass(frozen=True, kw_only=True)
class AccessPolicy:
    """The permissions of members and callers, by the names in their certificates. Names are DNS names, IP addresses,
    email addresses, and URIs such as `spiffe://shop/web`. `*` in a name or kind is a wildcard. A certificate with
    several names has the permissions of all of them.

    A process without any permission gets a `HandshakeError` when it connects. Every client can read the members'
    addresses and the method signatures of all kinds. A denied message to a PID becomes a dead letter on its member.
    """

    members: Sequence[str] = ()
    """Names that may join as members. Members have all permissions, because their grains call other grains.
    A login name matches only an entry without a wildcard.
    """

    callers: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The kinds that each name may call: `{"web.shop": ["cart", "order"]}`. Topics have the kind `dbgrains.topic`. The
    kind "*" allows calling all kinds, and sending messages to other actors.

    A kind includes storing and cancelling its jobs, and using its workflows; `order.fulfil` allows only that workflow.
    A request needs permission for every grain that it names, including a job's `on_failure` and a reply address.
    `dbgrains.topic` allows reading dead letters, subscribing any grain and unsubscribing any subscriber, but not
    calling a grain's methods.
    """

    viewers: Sequence[str] = ()
    """Names that may inspect members and grains."""

    operators: Sequence[str] = ()
    """Names that may inspect members and grains, read and change state, add `values=` to their searches, and read
    topics. They may also drain members, deactivate and delete grains, retry and remove jobs and reminders, rebuild
    indexes, redeliver dead letters, and control workflow runs, but not start them.
    """

    enforced: bool = True
    """If False, violations are logged but allowed. Use this to try out a new policy."""

    def __post_init__(self) -> None:
        for setting in ("members", "viewers", "operators"):
            _check_patterns(f"access.{setting}", getattr(self, setting), "*.members.shop")
        if not isinstance(self.callers, Mapping):
            raise ConfigError(
                f"access.callers: got {described(self.callers)}; expected kinds by name, such as "
                "{'web.shop': ['cart', 'order']}"
            )
        _check_patterns("access.callers", tuple(self.callers), "web.shop")
        for name, kinds in self.callers.items():
            _check_patterns(f"access.callers[{name!r}]", kinds, "cart")
        check_flag("access.enforced", self.enforced)

    def allows(self, who: Names, action: Action, what: str = "") -> bool:
        """True if a caller with these names may perform `action`. `what` is the kind for `Action.CALL`."""
        names = listed(who)
        if _any_matches(self.members, names):
            return True
        match action:
            case Action.JOIN:
                return False
            case Action.CALL:
                return any(_matches(kind, what) for kind in self._kinds_of(names))
            case Action.LOOK:
                return _any_matches(self.viewers, names) or _any_matches(self.operators, names)
            case Action.OPERATE:
                return _any_matches(self.operators, names)

    def knows(self, who: Names) -> bool:
        """True if a caller with these names has any permission."""
        names = listed(who)
        return bool(self._kinds_of(names)) or self.allows(names, Action.LOOK)

    def refusal(self, who: Names, action: Action, what: str = "") -> str | None:
        """Return a message that names the missing permission, or None if the caller may perform `action`.

        `what` is the kind for `Action.CALL`. For other actions, it only describes the request in the message.
        """
        names = listed(who)
        if self.allows(names, action, what):
            return None
        caller = name_of(names)
        match action:
            case Action.JOIN:
                return f"{caller} may not be a member: AccessPolicy.members has none of its names"
            case Action.CALL:
                own = ", ".join(map(repr, self._kinds_of(names))) or "none"
                wanted = "actors other than grains" if what == EVERY_KIND else f"kind {what!r:.200}"
                return f"{caller} may not call {wanted}, only: {own}. AccessPolicy.callers must give it {what!r:.200}"
            case Action.LOOK:
                return f"{caller} may not look{_at(what)}: AccessPolicy.viewers and .operators have none of its names"
            case Action.OPERATE:
                return f"{caller} may not operate{_at(what)}: AccessPolicy.operators has none of its names"

    @cached_property
    def _for_logins(self) -> AccessPolicy:
        """This policy without the wildcards in `members`. Users choose their names, such as `eve@x.members.shop`."""
        exact = [name for name in self.members if "*" not in name]
        return self if len(exact) == len(self.members) else replace(self, members=exact)

    def _kinds_of(self, names: Sequence[str]) -> list[str]:
        found = (kinds for pattern, kinds in self.callers.items() if _any_matches((pattern,), names))
        return [kind for kinds in found for kind in kinds]


def listed(who: Names) -> tuple[str, ...]:
    """Normalize a caller's names to a tuple."""
    if who is None or isinstance(who, str):
        return (who,) if who else ()
    return tuple(check_text("a name of the caller", name) for name in check_list("names of the caller", who, "'ada'"))


def name_of(who: Names) -> str:
    """Format a caller's names for a message."""
    names = listed(who)
    if not names:
        return "a caller without a name"
    more = f" and {len(names) - NAMES_SHOWN} more names" if len(names) > NAMES_SHOWN else ""
    return ", ".join(f"{name!r:.200}" for name in names[:NAMES_SHOWN]) + more


def _at(what: str) -> str:
    return f" ({what:.200})" if what else ""


def _check_patterns(name: str, patterns: object, example: str) -> None:
    for pattern in check_list(name, patterns, repr(example)):
        if not check_text(name, pattern).strip():
            raise ConfigError(f"{name}: got {pattern!r}; expected a name such as {example!r}")


def _any_matches(patterns: Sequence[str], names: Sequence[str]) -> bool:
    return any(_matches(pattern, name) for pattern in patterns for name in names)


def _matches(pattern: str, name: str) -> bool:
    return pattern == name or ("*" in pattern and _compiled(pattern).fullmatch(name) is not None)


@lru_cache(maxsize=1024)
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(".*".join(map(re.escape, pattern.split("*"))), re.DOTALL)
