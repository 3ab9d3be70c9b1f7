"""CoreCluster: the part of `dbgrains.Cluster` that knows no capability and no backend.

It owns what outlives an incarnation: the actor system, the kinds, the plug-ins and the connections. Everything that
belongs to one membership is in a `Node`. `Lifecycle` decides when to join and leave; `_join` and `_leave` connect the
inherited call path to the current node.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

from dbgrains.actor.propagation import Propagation, Propagator
from dbgrains.config import ClusterConfig, RemoteConfig, check_flag, check_list, check_part, check_settings, described
from dbgrains.core.activation.methods.interceptor import Interceptor
from dbgrains.core.cluster.extensions import EXTENSION_SHARE, core_cluster
from dbgrains.core.cluster.lifecycle import ClusterState, JoinedAgain, OneTimeEvent, StopReason
from dbgrains.core.grains.kind import ClusterKind, HasClusterKind, kinds_by_name, message_classes
from dbgrains.core.grains.reference import GrainCalls
from dbgrains.core.messaging.client import MessagingClient
from dbgrains.core.messaging.grain_client import GrainRequests
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError, ConfigError, DbgrainsError
from dbgrains.interfaces.plugins import StrictLookup
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.methods.producer import prepare_kind
lazy from dbgrains.core.cluster.access import Access
lazy from dbgrains.core.cluster.internals import ClusterInternals
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.core.membership.block_list import ClusterBlockList
lazy from dbgrains.core.membership.gossip import Gossip
lazy from dbgrains.core.membership.member_list import MemberList
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.interfaces.plugins import ClusterProvider, ExtensionOf, IdentityLookup
lazy from dbgrains.interfaces.state_store import StateStore
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.model.topology import Member
lazy from dbgrains.remote.remote import Remote
lazy from dbgrains.remote.serializer import Serializers
lazy from dbgrains.remote.transport import Transport
lazy from dbgrains.remote.transport.health import Health


class CoreCluster(MessagingClient, GrainCalls):
    """Base class of `Cluster`, which documents the arguments. Capabilities are written against this class."""

    _grain_client: type[GrainRequests] = GrainRequests
    """The class of `context.cluster` in grains."""

    def __init__(
        self,
        name: str,
        *,
        kinds: Iterable[HasClusterKind],
        lookup: IdentityLookup,
        provider: ClusterProvider | None,
        remote: RemoteConfig | None,
        config: ClusterConfig,
        client: bool,
        extensions: Sequence[ExtensionOf[Any]],
        messages: Iterable[type],
        system: ActorSystem | None,
        transport: Transport | None,
    ) -> None:
        _check_plugins(lookup, provider, remote, transport, system)
        check_flag("client", client)
        messages = _checked_messages(messages)
        self.name = name
        """The name of the cluster."""
        self.config = config
        super().__init__(self.config.request_timeout_s)
        self.kinds: Mapping[str, ClusterKind] = kinds_by_name(kinds)
        self.lookup = lookup
        self.provider = provider
        self.extensions = extensions
        self.states: StateStore | None = None
        """The store for declared state, set by an extension. None selects the lookup's database, or memory."""
        self.joined = OneTimeEvent()
        """Await it to wait until this process has joined."""
        self.closing = OneTimeEvent()
        """Await it to wait until this process, or its web server, starts to shut down. Use it to end long-running
        responses such as event streams, which the server would otherwise wait for."""
        self.stopped = OneTimeEvent()
        """Await it to wait until this process has left the cluster, for any reason."""
        self.system = system or ActorSystem(name)
        """The actor system of this process. Subscribe to cluster events on its `event_stream`."""
        self.system.cluster = self
        self.system.waiting_lines.config = self.config.waiting_line
        self.access = Access(self.config.access, name)
        """Applies `ClusterConfig.access`. Code that serves callers checks their permissions with it."""
        self.access._operator_states = self.config.operator_states
        self.access._operator_drain = self.config.operator_drain
        self._is_client = client
        self._node: Node | None = None
        is_networked = remote is not None or transport is not None or provider is not None
        self._remote = self._new_remote(remote, transport) if is_networked else None
        self._check_client()
        serializers = Serializers() if self._remote is None else self._remote.serializers
        self._internals: ClusterInternals = ClusterInternals(self, serializers, owns_system=system is None)
        if self._remote is None and system is None:
            self.system.copy_for_wire = self._internals.message_check.checked_copy
        self.register_messages(*messages)
        for kind in self.kinds.values():
            serializers._register_on_demand(message_classes(kind))
        self.health = self._remote.health if self._remote is not None else Health()
        """The status that the standard gRPC health service reports: whether this process can take work."""
        self.gossip = Gossip(self.system, self.config, serializers)
        """Gossip between the members: their heartbeats, and custom keys."""
        self.block_list = ClusterBlockList(lambda: None if self._node is None else self._node.gossiper)
        """The members that were declared dead and blocked, with reasons. Can be changed."""

    def _new_remote(self, config: RemoteConfig | None, transport: Transport | None) -> Remote:
        has_policy = self.config.access is not None
        requires_certificates = config and config.tls and config.tls.require_peer_certificate
        if has_policy and transport is None and not requires_certificates:
            raise ConfigError(
                "access: an AccessPolicy goes by the names in certificates, and this cluster requires none; set "
                "RemoteConfig(tls=TlsConfig(...)) with require_peer_certificate=True, its default"
            )
        settings = (config or RemoteConfig()).for_lease(self.config.lease.ttl_s)
        remote = Remote(self.system, settings, transport, admission=self.access if has_policy else None)
        # A member whose gossip is too large for its links would declare all other members dead.
        limit, gossip_limit = remote.serializers.message_bytes_max, self.config.gossip.message_bytes_max
        if limit < 4 * gossip_limit:
            raise ConfigError(
                f"cluster {self.name!r}: RemoteConfig.message_bytes_max is {limit}; expected at least four "
                f"times GossipConfig.message_bytes_max ({gossip_limit}), so that gossip fits. Lower the latter."
            )
        return remote

    def _attach_extensions(self) -> None:
        """Finish construction. The subclass calls this once the attributes that extensions may use exist."""
        interceptors = [extension for extension in self.extensions if isinstance(extension, Interceptor)]
        for interceptor in reversed(interceptors):
            self._send_request = interceptor.around_request(self._send_request)  # type: ignore[method-assign]
        if propagators := [extension for extension in self.extensions if isinstance(extension, Propagator)]:
            self.system.propagation = Propagation(propagators)
        for extension in self.extensions:
            if (attach := getattr(extension, "attach", None)) is not None:
                added = kinds_by_name(attach(self) or ())
                self.kinds = kinds_by_name([*self.kinds.values(), *added.values()])
        self.kinds = {name: prepare_kind(kind, interceptors) for name, kind in self.kinds.items()}
        self._check_guarantees()
        for kind in self.kinds.values():
            if kind.contract is not None:
                self._use_contract(kind.contract)
        self.system.on_shutdown(self._internals.lifecycle.system_stops, ends_by_itself=True)

    def _stores_reminders(self) -> bool:
        """True if reminders have a store. Raises ConfigError if the extension is missing."""
        raise NotImplementedError

    def _check_client(self) -> None:
        if self._is_client and self._remote is None:
            raise ConfigError(f"cluster {self.name!r}: a client needs a provider that names the members")

    def _check_guarantees(self) -> None:
        """Reject kinds that must stay available, if the lookup suspends all grains during a database outage."""
        if not isinstance(self.lookup, StrictLookup) or not self.lookup.strict_only:
            return
        if rejected := sorted(kind.name for kind in self.kinds.values() if kind.guarantee != "strict"):
            raise ConfigError(
                f"cluster {self.name!r}: kind {rejected[0]!r} has guarantee='available', but with "
                f"{type(self.lookup).__name__} every grain is suspended while its member cannot renew its registration"
                "; expected guarantee='strict', or DbIdentityLookup(RedisIdentityStorage(url))"
            )

    # --- joining and leaving ------------------------------------------------------------------------------

    async def start_member(self) -> None:
        """Join and host the kinds. If a step fails, the earlier steps are undone and its error is raised.

        Prefer `async with`. Otherwise await `shutdown()` before `main()` returns, or `asyncio.run` cancels the running
        calls.
        """
        await self._start(is_client=False)

    async def start_client(self) -> None:
        """Join without hosting grains, for processes that only call. Opens no port."""
        await self._start(is_client=True)

    async def shutdown(self) -> None:
        """Leave gracefully: reject new activations, finish running turns, release the grains, stop the actor system.

        Grains get at most `shutdown_timeout_s`. A second call waits for the first, and cancelling the caller does not
        interrupt the shutdown. Called from a grain method, an extension or an `on_shutdown` callback, it returns
        immediately, because the shutdown waits for that code.

        Call it before `main()` returns, as `async with` does. `asyncio.run` then cancels all tasks, including running
        turns and lease renewals.
        """
        if (loop := self.system.loop_elsewhere) is not None:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.shutdown(), loop))
        else:
            await self._internals.lifecycle.shutdown()

    def prepare_to_leave(self) -> None:
        """Make health checks report that this process is about to leave, so that load balancers stop sending it work.

        From now on, `save_later` does not wait for its deadline. Until `shutdown`, the process still hosts grains, and
        makes and serves calls.
        """
        self._internals.lifecycle.prepare_to_leave()
        self._internals.start_pending_saves()

    async def joined_again(self) -> JoinedAgain:
        """Wait for the next time that this process rejoins. Raises ClusterNotRunningError if it stops instead.

        To see every rejoin, subscribe to `JoinedAgain` on the event stream.
        """
        return await self._internals.lifecycle.next_rejoin()

    async def __aenter__(self) -> Self:
        await self._start(is_client=self._is_client)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.shutdown()

    async def _start(self, *, is_client: bool) -> None:
        if self.state is not ClusterState.NEW:
            raise AlreadyStartedError(
                f"cluster {self.name!r} is {self.state.value}; one Cluster object starts once, make another one"
            )
        self._is_client = is_client
        self._check_client()
        if not is_client:
            for kind in self.kinds.values():
                kind.check_states(self)
        await self._internals.lifecycle.start()

    async def _join(self, former_ids: frozenset[str]) -> Node:
        """Join as a new incarnation, and hand it the calls that were held since the previous one was blocked."""
        node = self._node = Node(self, former_ids)
        node.plugins += [create(node) for create in self._internals.hooks.node_plugins]
        dispatcher = await node.start()
        before, self._dispatcher = self._dispatcher, dispatcher
        self._routes = dispatcher.routes
        self._hosted = node.activator.kinds
        if before is not None:
            before.resend_held_calls(dispatcher)
        return node

    async def _leave(self, *, graceful: bool) -> None:
        if graceful and self._dispatcher is not None:
            await self._dispatcher.wait_for_deferred_calls(self.config.shutdown_timeout_s * EXTENSION_SHARE)
        if self._node is not None:
            await self._node.stop(graceful=graceful)
        self._disable_fast_path()
        self._dispatcher = None

    def _disable_fast_path(self) -> None:
        """Send local calls through the dispatcher too, which holds or rejects them."""
        self._hosted = {}
        self._routes = {}

    def _reject_held_calls(self, error: DbgrainsError) -> None:
        """Fail the calls that wait for this process to rejoin, and later ones until it has."""
        if self._dispatcher is not None:
            self._dispatcher.fail_held_calls(error)

    def _dispatcher_while_joining(self) -> Dispatcher | None:
        """Peers can activate grains here before the join has ended. From then on, this process may make calls too."""
        node = self._node
        if node is None or self.state is not ClusterState.STARTING:
            return None
        has_grains = node.activator.count or any(hosted.started_count for hosted in node.activator.kinds.values())
        return node.dispatcher if has_grains else None

    # --- status -------------------------------------------------------------------------------------------

    @property
    def state(self) -> ClusterState:
        """The lifecycle state of this cluster object."""
        return self._internals.lifecycle.state

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which this cluster was started. Calls must come from this loop."""
        if self._internals.lifecycle.starting is None:
            raise self._not_running("loop")
        return self._internals.lifecycle.starting.get_loop()

    @property
    def is_leaving(self) -> bool:
        """True if this process is about to leave, is leaving, or has left."""
        return self._internals.lifecycle.leaves_soon or self.state in (ClusterState.STOPPING, ClusterState.STOPPED)

    @property
    def asked_to_leave(self) -> str:
        """The reason, if an operator told this process to leave. Otherwise empty."""
        return (
            self._internals.lifecycle.stop_description
            if self._internals.lifecycle.stop_reason is StopReason.OPERATOR
            else ""
        )

    @property
    def is_client(self) -> bool:
        """True if this process calls grains but hosts none."""
        return self._is_client

    @property
    def member(self) -> Member:
        """This process, as the other members see it."""
        return self._running_node("member").member

    @property
    def member_id(self) -> str:
        """The ID of the current incarnation."""
        return self.member.id

    @property
    def members(self) -> tuple[Member, ...]:
        """The live members as this process sees them, including itself unless it is a client."""
        return self.member_list.members

    @property
    def member_list(self) -> MemberList:
        """The membership as this process sees it."""
        return self._running_node("member_list").members

    @property
    def activation_count(self) -> int:
        """The number of activations on this member, including those that are starting or stopping."""
        return self._running_node("activation_count").activator.count

    def activations(self) -> list[ClusterIdentity]:
        """The identities that are active on this member, including those that are starting or stopping."""
        return [cell.cluster_identity for cell in self._running_node("activations").activator.cells()]

    def get_kinds(self) -> list[str]:
        """The names of the kinds that this member hosts."""
        return [] if self._is_client else sorted(self.kinds)

    @property
    def remote(self) -> Remote | None:
        """The connections to other processes, with their serializers. None if this cluster opens none."""
        return self._remote

    def register_messages(self, *types: type) -> None:
        """Make these types serializable between processes, each under its class name.

        All members and clients must register the same types. Protobuf messages, plain values and the classes in the
        annotation of a kind's `on_receive` need no registration. `remote.serializers` has more options.
        """
        if self._remote is None:  # it can pass on any object, so an unserializable class is not an error
            self._internals.serializers._register_on_demand(types)
        else:
            for cls in types:
                self._remote.serializers.register(cls)

    def _use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        aliases = self._internals.contracts.aliases.get(contract)
        if aliases is None:
            aliases = self._internals.contracts.add(contract, self._remote)
            if self._node is not None:
                self._node.contracts_changed()
        return aliases

    def _running_node(self, what: str) -> Node:
        if self._node is None:
            raise self._not_running(what)
        return self._node

    def _not_running(self, what: str) -> ClusterNotRunningError:
        remedy = {
            ClusterState.NEW: "Start it: await cluster.start_member(), or write `async with cluster:`.",
            ClusterState.STARTING: "Wait for it: await cluster.joined.",
            ClusterState.REJOINING: "It was blocked by the cluster; retry in a moment.",
        }.get(self.state, "Make another Cluster to join again.")
        return ClusterNotRunningError(f"{what}: cluster {self.name!r} is {self.state.value}. {remedy}")

    def __repr__(self) -> str:
        return f"Cluster({self.name!r}, {self.state.value}, kinds=[{', '.join(sorted(self.kinds))}])"


def _check_plugins(lookup: object, provider: object, remote: object, transport: object, system: object) -> None:
    check_part("lookup", lookup, "locate", "DbIdentityLookup(RedisIdentityStorage(url)) or SingleNodeIdentityLookup()")
    if provider is not None:
        check_part("provider", provider, "start", "RedisProvider(url)")
        if hasattr(provider, "locate") or hasattr(provider, "claim"):  # lookups and storages have `start` too
            raise ConfigError(f"provider: got {described(provider)}; expected an object such as RedisProvider(url)")
    if remote is not None:
        check_settings("remote", remote, RemoteConfig)
    if transport is not None:
        check_part("transport", transport, "connect", "MemoryNetwork().transport()")
    if system is not None and not isinstance(system, ActorSystem):
        raise ConfigError(f"system: got {described(system)}; expected an ActorSystem, or nothing to have one made")
    if system is not None and system.cluster is not None:
        raise ConfigError(f"system {system.name!r} belongs to cluster {core_cluster(system).name!r} already")


def _checked_messages(messages: object) -> tuple[type, ...]:
    found = tuple(check_list("messages", messages, "OrderPlaced"))
    for message in found:
        if not isinstance(message, type):
            raise ConfigError(f"messages: got {described(message)}; expected classes, such as messages=[OrderPlaced]")
    return found
