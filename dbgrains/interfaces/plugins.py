"""Interfaces of plug-ins: what a provider, lookup or extension implements, and what it may use of the cluster.

A `ClusterProvider` reports the members. An `IdentityLookup` knows where an identity may be active. Both get one
`ClusterServices` and nothing else: they never see the Cluster class. An `Extension` runs beside the grains, such as
`pubsub.Topics`, and gets the whole cluster.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar, runtime_checkable

import msgspec

from dbgrains.actor.fence import Gate
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member, Topology, View

if TYPE_CHECKING:
    import asyncio
    import random

    from dbgrains.config import ClusterConfig
    from dbgrains.errors import DbgrainsError
    from dbgrains.util.clock import Clock

ClusterT_contra = TypeVar("ClusterT_contra", contravariant=True)

Answer: TypeAlias = Callable[[Any, str | None], object]
"""Answers a message. The second argument is the id of the member that sent it, from its handshake; None for a client.
For a relayed message it is the id of the original sender."""


class Activation(Protocol):
    """A live activation on this member, as a lookup sees it."""

    @property
    def cluster_identity(self) -> ClusterIdentity: ...

    @property
    def token(self) -> int:
        """Fencing token of its grant; 0 where the lookup gives none."""

    @property
    def gate(self) -> Gate | None:
        """Permission to act. Identifies the lease (and shard) that the activation depends on."""

    def change_gate(self, gate: Gate) -> None:
        """Put the activation under another gate; wakes it if that gate is open and messages wait."""


class ClusterServices(Protocol):
    """Part of the cluster that a provider or lookup may read and change."""

    @property
    def cluster_name(self) -> str: ...

    @property
    def member(self) -> Member:
        """This process. A client has no kinds and an address of the form `client:<id>`."""

    @property
    def is_client(self) -> bool: ...

    @property
    def config(self) -> ClusterConfig: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def random(self) -> random.Random:
        """Seeded generator of the actor system: the only source of randomness."""

    @property
    def topology(self) -> Topology:
        """Members as known now."""

    def members_seen(self, members: Sequence[Member], view: int = 0) -> None:
        """Report the present list of live members, this process included when it is registered. Called by providers.

        An `OrderedProvider` adds the number of the list, which makes it a `View`, or 0 while it cannot guarantee the
        order.
        """

    def registered_until(self, boottime: float) -> None:
        """Promise that no view leaves this member out before `boottime`, in seconds of `clock.boottime`.

        Called by providers with leases.
        """

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        """Choose the member for a new activation by the strategy of the kind; None while no member hosts the kind.

        `avoid` holds ids that refused or failed during this request; they are chosen only if no other member is left.
        """

    @property
    def view(self) -> View:
        """Newest view. It has no place in a sequence if the provider is not an `OrderedProvider`."""

    @property
    def orders_views(self) -> bool:
        """True if all members see the same sequence of views. Always true without a provider: there is one member."""

    @property
    def uses_views(self) -> bool:
        """True if the lookup decides by views. An incarnation that was left out of a view must then not come back."""

    @property
    def registration(self) -> Gate | None:
        """Gate that is open while the lease of the provider on this member runs; None without such a lease."""

    def on_view(self, installed: Callable[[View], None]) -> None:
        """Call `installed` with each new view, before requests are placed by it, until this incarnation ends.

        A lookup that decides by views must call this when it starts. It switches two rules on: a member that leaves
        first tells the others that it hosts nothing more, and one that was left out of a view never comes back.
        """

    def on_block(self, blocked: Callable[[str], None]) -> None:
        """Call `blocked` with the id of each other incarnation that the members block, until this one ends."""

    @property
    def blocked(self) -> frozenset[str]:
        """Ids of the incarnations that the members have blocked."""

    async def is_reached_by(self, members: Sequence[Member]) -> bool:
        """True if `members` can connect to this process, so that it may join. Each of them is asked to try.

        One that can is enough, and members that don't answer are passed over: they may just be starting as well.
        Processes that still join count only if no other member answers. A process whose incarnation was lost needs more
        than half of them all, itself included, if the lookup decides by views.

        Raises UnreachableError if all that answer can't connect to it for some seconds, and HandshakeError if most of
        them refuse it because of its settings.
        """

    def expect_members(self, within_s: float) -> None:
        """Report that members which were there before may still find this one, within that time. Called by providers.

        It stops at the end of that time if those with other settings are more than the other members of its list.
        """

    def refresh_view(self) -> None:
        """Let the provider look for a newer view, if it can. Called when a peer knows one."""

    def serve(self, name: str, answer: Answer) -> None:
        """Answer questions that other processes `ask` under `name`. `answer` must not wait; its exceptions go to the
        caller."""

    async def ask(self, member: Member, name: str, message: object, timeout_s: float) -> Any:
        """Return the answer of the service `name` of `member`, through another member if needed. Raises RequestErrors.

        `message` is anything that can travel: text, numbers, lists and dicts of them, or a registered type. It may
        arrive twice. A member without an id stands for whichever process is at its address; HandshakeError tells why
        that process and this one don't fit together.
        """

    def say(self, key: str, value: object) -> None:
        """Gossip `value` under a key reserved for this package. All members receive it after some rounds."""

    def said(self, key: str) -> Sequence[object]:
        """Latest values of all members under `key`, this one included, and for a while those of members that left."""

    def activations(self) -> Iterable[Activation]:
        """Live activations of this member; a snapshot, safe to iterate across awaits."""

    def find_activation(self, identity: ClusterIdentity) -> Activation | None:
        """Return the live activation of `identity` on this member."""

    def is_activating(self, identity: ClusterIdentity) -> bool:
        """True if an activation of `identity` is being started here now."""

    def passivate(self, activation: Activation) -> None:
        """End an activation after its turn. Waiting and new requests ask for admission again."""

    def drop(self, activation: Activation, reason: str) -> None:
        """Stop an activation at once, because another member may have it now. Its record is not released; callers get
        an error."""

    def refuse_requests(self, gate: Gate, refusal: Callable[[], DbgrainsError]) -> None:
        """Answer requests for activations under `gate` with this error, waiting ones included, until the gate opens."""

    def notify(self, what: str, text: str) -> None:
        """Tell operators of an event in the life of this member, such as "lease lapsed", and a sentence about it."""

    def lost(self, reason: str) -> None:
        """Report that this incarnation is over for the cluster: its lease or its row is gone for good.

        All activations are dropped, and the process joins again as a new incarnation, or stops, as configured.
        """


class Granted(msgspec.Struct, frozen=True):
    """The identity may be activated here."""

    token: int
    """Fencing token, larger than that of any activation of the identity before."""

    gate: Gate | None
    """Gate under which the activation acts: it shuts before another member may get the identity. None if no other
    process ever can."""


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """Another incarnation owns the identity."""

    member_id: str
    address: str
    lease_left_s: float = field(default=0.0, compare=False)
    """Time for which no other member can get the identity; 0 when the lookup cannot say."""


@dataclass(frozen=True, slots=True)
class Later:
    """Refusal for now: no member may get the identity yet; ask again after `retry_after_s`."""

    retry_after_s: float
    reason: str
    sooner: asyncio.Future[None] | None = field(default=None, compare=False)
    """Ask again as soon as this is done."""

    at_most_s: float = field(default=0.0, compare=False)
    """Longest time until a member can get the identity; 0 when the lookup cannot say."""


Admission: TypeAlias = Granted | Elsewhere | Later


@dataclass(frozen=True, slots=True)
class Placement:
    """Record of an active identity. For display only: it may change at any moment."""

    member_id: str
    address: str
    token: int
    live: bool
    """True if the lease of the owner is running."""
    lease_age_s: float | None = field(default=None, compare=False)
    """Time since the owner renewed its lease; None when the lookup knows no leases, or none for this owner."""


class IdentityLookup(Protocol):
    """Finds activations, and decides which member may start one. One instance serves one cluster.

    It has two sides. `locate` runs on the side of the caller and names the member to ask. `admit` runs on that member
    when it has no activation, and grants the identity or names the real owner.
    """

    @property
    def settings(self) -> str:
        """Settings that must be equal on all members. The handshake compares them, so keep them short and readable."""

    async def start(self, services: ClusterServices) -> None:
        """Get ready to admit (member) or to locate (client). Raises an error if that is impossible."""

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
        """Return the member to ask for an identity whose place is unknown; None when no member hosts the kind."""

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Decide whether this member may start an activation of `identity` now. Called once at a time per identity.

        Grant it only when no other member runs it, and none that has an older list of members will start it. A member
        that has just become the right place must first learn that from the former one. docs/identity-lookups.md shows
        a short lookup that does so.

        Raises StorageUnavailableError when the storage cannot be asked.
        """

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Take back the grant with this `token`: its activation has stopped, or never started. Never raises when the
        storage is away."""

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        """Return the record of `identity`; activates nothing."""

    async def stop(self) -> None:
        """Release all that is still held. All activations have stopped before."""


class Asker(Protocol):
    """Receiver for one answer of a `BulkLookup`."""

    def admitted(self, admission: Admission) -> bool:
        """Take the answer. Returns False when it is not needed any more, so that a grant must be released. Does not
        raise."""

    def refused(self, error: DbgrainsError) -> None:
        """Take the error that was raised instead of an answer. Does not raise."""

    @property
    def is_waiting(self) -> bool:
        """True if the answer is still needed. Otherwise a question that was not sent yet may be refused."""


@runtime_checkable
class BulkLookup(IdentityLookup, Protocol):
    """A lookup that answers many requests at once, without a task or future for each."""

    def ask(self, identity: ClusterIdentity, asker: Asker) -> None:
        """Do as `admit`, but give the answer to `asker`, later or before this returns. Does not raise."""


@runtime_checkable
class BulkRelease(IdentityLookup, Protocol):
    """A lookup that takes many grants back at once, without a task or future for each."""

    def give_back(self, identity: ClusterIdentity, token: int, released: Callable[[], None]) -> None:
        """Do as `release`, and call `released` when it has ended, later or before this returns. Does not raise."""


@runtime_checkable
class StoredLookup(IdentityLookup, Protocol):
    """A lookup that grants activations only while a database answers: its own, or that of the provider.

    Health checks read its state.
    """

    @property
    def trouble(self) -> str:
        """Reason why new activations have to wait now; empty when they do not."""

    @property
    def has_opened(self) -> bool:
        """True if new activations could start at any time so far."""


@runtime_checkable
class StrictLookup(IdentityLookup, Protocol):
    """A lookup that always suspends grains while it is uncertain whether they may act."""

    strict_only: bool
    """True: kinds with guarantee="available" are refused when the cluster object is made."""


class ClusterProvider(Protocol):
    """Finds the other members. One instance serves one cluster.

    It reports by `services.members_seen` (the whole list, each time it may have changed) and, when the registration of
    this member is gone for good, by `services.lost`. A new member replaces an older one at its address. Registrations
    last as long as `services.config.lease` says. An entry that cannot be read is passed over, and a registry that
    cannot be asked is asked again: neither may end the renewals.
    """

    async def start(self, services: ClusterServices) -> None:
        """Register `services.member` (unless a client) and begin to report. Returns after the first report."""

    async def stop(self, *, graceful: bool) -> None:
        """Stop reporting. When graceful, also remove the registration, so that other members see it at once.

        Called after the activations of a member have ended.
        """


@runtime_checkable
class OrderedProvider(ClusterProvider, Protocol):
    """A provider whose lists are a sequence of views, the same one for every member.

    Each list it reports has a number. A larger number is a later list, and one number always stands for the same list,
    whichever member reports it. A change of what a member hosts is a new list. A member is left out of a list only when
    it has left, or when the time that it was given by `services.registered_until` is over.

    A member that the majority of the list has blocked (`services.blocked`) gets no more time. So its share goes
    to other members although it still reaches the provider. A process whose incarnation was lost joins the list again
    when `services.is_reached_by` its members.

    A list's number is the time at which it was made, in milliseconds since 1970, or one more than the last where that
    is larger. Fencing tokens are counted on from it, and must not reach those of the next list.
    """

    async def withdraw(self) -> None:
        """Tell the other members that `services.member` hosts nothing any more, and stay registered."""

    def refresh(self) -> None:
        """Look for a newer list now, without waiting."""


@runtime_checkable
class StoredProvider(ClusterProvider, Protocol):
    """A provider that reads its list from a database again and again. Health checks read its state."""

    @property
    def trouble(self) -> str:
        """Reason why the database did not answer the last time; empty when it did."""


class ExtensionOf(Protocol[ClusterT_contra]):
    """`dbgrains.Extension` for code below the public `Cluster`, which cannot name that class."""

    async def start(self, cluster: ClusterT_contra, /) -> None: ...

    async def stop(self) -> None: ...


class PubSub(Protocol):
    """Implementation of `cluster.publisher()`, `subscribe`, `unsubscribe` and `batching_producer`.

    `requests` is the caller: the cluster itself, or an activation, whose requests are refused when it may not act.
    """

    async def open(self) -> None:
        """Called each time before the cluster joins."""

    def publisher(self, requests: Any) -> Any: ...

    async def subscribe(
        self,
        requests: Any,
        topic: str,
        subscriber: Any,
        *,
        guarantee: Any,
        on_gap: Any,
        timeout: float | None,
        start: Any = None,
    ) -> Any: ...

    def messages(self, requests: Any, topic: str, *, after: Any, start: Any) -> Any: ...

    async def unsubscribe(self, requests: Any, topic: str, subscriber: Any, *, timeout: float | None) -> bool: ...

    def batching_producer(self, requests: Any, topic: str, config: Any) -> Any: ...

    def is_subscribed(self, local_id: str) -> bool:
        """True if an actor of this process is subscribed to a topic."""


def __getattr__(name: str) -> Any:
    """Keep `Extension`, and the `ClusterPart` of 0.1.0, importable from the module where releases defined them."""
    if name not in ("Extension", "ClusterPart"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    warnings.warn(f"{__name__}.{name} is dbgrains.Extension now", DeprecationWarning, stacklevel=2)
    return import_module("dbgrains").Extension
