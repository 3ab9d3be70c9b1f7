"""The interfaces through which activations send calls. `dbgrains.messaging.grain_client` implements them."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.catalog import Activator
    from dbgrains.actor.process import Headers, Sender
    from dbgrains.grains.context import TypedGrain

G = TypeVar("G", bound="TypedGrain")


class ActivationClient(Protocol):
    """The part of `context.cluster` that the activation itself uses."""

    def grain(
        self, cls: type[G], identity: str, *, timeout: float | None = None, idempotency_key: str | None = None
    ) -> G: ...

    def request(
        self, identity: str, kind: str, message: object, timeout: float | None = None
    ) -> Coroutine[Any, Any, Any]: ...

    def own_outbox(self) -> object: ...

    async def _forget_inactive(self, cls: type | None, headers: Headers | None, *, if_unused: bool) -> None:
        """Delete the grain's stored data without running its code."""


class OnewayBuffer(Protocol):
    """The one-way calls that this member buffers for receivers that are unreachable or full."""

    def holds_back(self, caller: tuple[str, str]) -> bool: ...

    def has_no_caller(self, name: tuple[str, str], headers: Headers, /) -> bool: ...

    async def close(self, timeout_s: float, /) -> None: ...


class Outbound(Protocol):
    """The sending side of a member."""

    @property
    def one_way_calls(self) -> OnewayBuffer: ...

    def client_of(self, cell: GrainCell, activator: Activator) -> ActivationClient:
        """Return `context.cluster` for an activation."""

    def resend(self, kind: str, identity: str, message: object, headers: Headers) -> None:
        """Send an accepted one-way call to the grain's next activation."""

    def buffered_kinds(self) -> set[str]:
        """The kinds of the grains for which one-way calls are buffered."""

    def is_from_draining_turn(self, sender: Sender) -> bool:
        """Whether a turn on this member made the request while the member was draining."""
