"""The permissions that a Redis user needs for one cluster."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

type Version = tuple[int, int]

OLDEST: Final[Version] = (6, 2)
NEWEST: Final[Version] = (7, 2)
"""The newest version with rules of its own: later versions use the same rules."""

ACL_COMMANDS: Final = (
    "+eval +evalsha +eval_ro +evalsha_ro +hget +hmget +hgetall +hkeys +hset +hdel +hincrby +hexists +hlen +exists "
    "+type +del +unlink +persist +pexpire +sadd +srem +scard +scan +hscan +sscan +time +info +ping +hello +auth "
    "+select +wait +asking +cluster|nodes +cluster|slots +client|setname +client|setinfo +zadd +zrem +zscore +zrank "
    "+zcount +zrange +zrangebyscore +zrangebylex +zrevrangebylex +zlexcount +xadd +xdel +xlen +xrange +xrevrange +pttl"
)
"""The commands that the stores and the provider run, inside or outside scripts."""

_SINCE: Final[Mapping[str, Version]] = MappingProxyType(
    {"+eval_ro": (7, 0), "+evalsha_ro": (7, 0), "+client|setinfo": (7, 2)}
)
"""The version that introduced a command. Older servers reject ACL rules for unknown commands."""


def acl_rules(cluster: str, version: Version = NEWEST) -> str:
    """Return the ACL rules that `cluster` needs, for ACL SETUSER or an ACL file."""
    # The `{` is unclosed because the hash tag continues after the cluster name: `{dg:shop:T:news}`.
    return known_to(version, f"~{{dg:{cluster}:* ~dg:{cluster}:cfg resetchannels -@all {ACL_COMMANDS}")


def known_to(version: Version, rules: str) -> str:
    """Drop the rules that a server of this version rejects."""
    return " ".join(rule for rule in rules.split(" ") if _SINCE.get(rule, OLDEST) <= version)


def grant_hint(cluster: str, username: str | None) -> str:
    """The command that grants these permissions, for an error text."""
    return (
        f"ACL SETUSER {username or 'USER'} {acl_rules(cluster)} (only for members, export and import, because it "
        "bypasses an access policy. Clients read only the member list: see docs/operations/security.md)"
    )
