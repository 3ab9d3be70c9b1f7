"""What a request reaches besides its receiver, such as the failure handler of a job.

A request that names a grain or an actor yields it from its method `__dbgrains_reaches__`: as a `Call`, a `Read` or a
PID. Under an access policy, `cluster/client_guard` permits the request only if the client may reach all of them itself.
"""

from typing import NamedTuple

from dbgrains.model.identity import ClusterIdentity


class Call(NamedTuple):
    """A call of a grain's method, now or later."""

    grain: ClusterIdentity
    method: str
    arguments: bytes | None
    """In their wire format. None if the request has them in another format."""


class Read(NamedTuple):
    """A query about a kind. It is open to the kind's callers, and to viewers or, `with_values`, to operators."""

    kind: str
    with_values: bool
