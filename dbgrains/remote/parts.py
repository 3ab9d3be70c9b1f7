"""RemoteParts: what endpoints, the acceptor and probes need to open a stream."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count

from dbgrains.actor.system import ActorSystem
from dbgrains.config import RemoteConfig
from dbgrains.remote.authorization import Admission
from dbgrains.remote.handshake import Hello, Lane
from dbgrains.remote.inbound import Inbound
from dbgrains.remote.link import Link
from dbgrains.remote.transport import Transport
from dbgrains.remote.verified_peers import VerifiedPeers


@dataclass(frozen=True, slots=True)
class RemoteParts:
    """The objects that all endpoints of one `Remote` share."""

    system: ActorSystem
    config: RemoteConfig
    transport: Transport
    inbound: Inbound
    hello: Callable[[Lane, str], Hello]
    """Returns this process's hello, given the lane and the expected member ID."""

    admission: Admission | None = None

    new_id: Callable[[], int] = field(default_factory=lambda: count(1).__next__)
    """Returns increasing request IDs, unique in this process."""

    streams: Iterator[int] = field(default_factory=lambda: count(1))
    """Yields `Hello.number`."""

    links: dict[Link, None] = field(default_factory=dict)
    """All open links, in both directions."""

    verified: VerifiedPeers = field(default_factory=VerifiedPeers)
