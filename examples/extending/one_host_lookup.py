"""An identity lookup that places all grains of a kind on the first member that hosts the kind.

    Cluster(..., provider=ConsulProvider(), lookup=OneHostLookup())

Before each activation, the host confirms that no other member runs the grain or has an older membership view. When the
host changes, the previous one deactivates its grains. The provider must be an `OrderedProvider`.
"""

import asyncio

from dbgrains import ClusterIdentity, ClusterServices, Member, RequestError
from dbgrains.interfaces.plugins import Admission, Elsewhere, Granted, Later, Placement
from dbgrains.model.topology import View


class OneHostLookup:
    settings = "lookup=one-host"  # must be equal on all members
    strict_only = True

    async def start(self, services: ClusterServices) -> None:
        self.services, self.token = services, 0
        if not services.is_client:
            services.serve("one-host/free", self.is_free)
            services.serve("one-host/token", self.token_of)
            services.on_view(self.changed)

    async def stop(self) -> None: ...

    def host_of(self, kind: str) -> Member | None:
        return next(iter(self.services.view.topology.hosting(kind)), None)

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
        return self.host_of(identity.kind)

    async def admit(self, identity: ClusterIdentity) -> Admission:
        services, view, host = self.services, self.services.view, self.host_of(identity.kind)
        if host is None:
            return Later(0.1, f"no member hosts {identity.kind}")
        if host.id != services.member.id:
            return Elsewhere(host.id, host.address)
        request = [identity.kind, identity.identity, view.number]
        others = (services.ask(member, "one-host/free", request, 1.0) for member in view.others(host.id))
        try:
            replies = await asyncio.gather(*others)
        except RequestError as error:
            return Later(0.1, f"a member did not confirm that the grain is free: {error}")
        if services.view is not view or not all(replies):
            return Later(0.02, "the grain is moving")
        self.token = max(self.token + 1, view.number << 20)  # increases across hosts too
        return Granted(self.token, services.registration)

    async def release(self, identity: ClusterIdentity, token: int) -> None: ...

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        host = self.host_of(identity.kind)
        if host is None:
            return None
        token = await self.services.ask(host, "one-host/token", [identity.kind, identity.identity], 1.0)
        return Placement(host.id, host.address, token, live=True) if token else None

    def changed(self, view: View) -> None:
        for activation in self.services.activations():
            host = self.host_of(activation.cluster_identity.kind)
            if host is not None and host.id != self.services.member.id:
                self.services.passivate(activation)

    def is_free(self, request: list, sender: str | None) -> bool:
        kind, name, number = request
        host, identity = self.host_of(kind), ClusterIdentity(kind, name)
        if self.services.view.number < number:
            self.services.refresh_view()
            return False
        runs = self.services.find_activation(identity) is not None or self.services.is_activating(identity)
        return host is not None and host.id == sender and not runs

    def token_of(self, request: list, sender: str | None) -> int:
        activation = self.services.find_activation(ClusterIdentity(*request))
        return 0 if activation is None else activation.token
