"""The grains of shop/market.proto: Stall, HTTPGate.

Written by protoc-gen-dbgrains. Do not edit: change the .proto, and generate again.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import ClassVar, Final

from dbgrains.api import generated as _grains
from google.protobuf import timestamp_pb2 as google_dot_protobuf_dot_timestamp__pb2
from google.protobuf import wrappers_pb2 as google_dot_protobuf_dot_wrappers__pb2

from . import goods_pb2 as shop_dot_goods__pb2
from . import market_pb2 as shop_dot_market__pb2


_STALL__OFFER: Final = _grains.rpc(
    "stall",
    "Offer",
    "offer",
    shop_dot_market__pb2.Offer,
    None,
)
_STALL__OFFERS: Final = _grains.rpc(
    "stall",
    "Offers",
    "offers",
    None,
    shop_dot_goods__pb2.Good,
    stream=True,
    readonly=True,
)
_STALL__IMPORT_: Final = _grains.rpc(
    "stall",
    "Import",
    "import_",
    shop_dot_goods__pb2.Good.Origin,
    shop_dot_goods__pb2.Good,
    reentrant=True,
    timeout_s=0.25,
)
_STALL__RING: Final = _grains.rpc(
    "stall",
    "Ring",
    "ring",
    google_dot_protobuf_dot_wrappers__pb2.StringValue,
    None,
    oneway=True,
)
_STALL__CLOSES_AT: Final = _grains.rpc(
    "stall",
    "ClosesAt",
    "closes_at",
    None,
    google_dot_protobuf_dot_timestamp__pb2.Timestamp,
)
_STALL__PRICE_OF_ANYTHING_THAT_HAS_A_VERY_LONG_NAME_INDEED: Final = _grains.rpc(
    "stall",
    "PriceOfAnythingThatHasAVeryLongNameIndeed",
    "price_of_anything_that_has_a_very_long_name_indeed",
    shop_dot_goods__pb2.Good.Origin,
    google_dot_protobuf_dot_timestamp__pb2.Timestamp,
)


class StallBase(_grains.ServiceBase):
    """A stall sells things.

    It says so in several lines, with \"\"\"quotes\"\"\" and a \\ backslash.
    """

    @abstractmethod
    async def offer(self, request: shop_dot_market__pb2.Offer) -> None:
        """Puts something on the table; "price" is in cents."""

    @_grains.not_overridden
    def offer_reenter(
        self,
        request: shop_dot_market__pb2.Offer,
        respond: Callable[[], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `offer` later: call `respond` or `on_error`, once."""
        raise NotImplementedError

    @abstractmethod
    def offers(self) -> AsyncIterator[shop_dot_goods__pb2.Good]:
        """rpc Offers"""

    @abstractmethod
    async def import_(self, request: shop_dot_goods__pb2.Good.Origin) -> shop_dot_goods__pb2.Good:
        """rpc Import"""

    @_grains.not_overridden
    def import__reenter(
        self,
        request: shop_dot_goods__pb2.Good.Origin,
        respond: Callable[[shop_dot_goods__pb2.Good], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `import_` later: call `respond` or `on_error`, once."""
        raise NotImplementedError

    @abstractmethod
    async def ring(self, request: google_dot_protobuf_dot_wrappers__pb2.StringValue) -> None:
        """rpc Ring"""

    @_grains.not_overridden
    def ring_reenter(
        self,
        request: google_dot_protobuf_dot_wrappers__pb2.StringValue,
        respond: Callable[[], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `ring` later: call `respond` or `on_error`, once."""
        raise NotImplementedError

    @abstractmethod
    async def closes_at(self) -> google_dot_protobuf_dot_timestamp__pb2.Timestamp:
        """When it closes today."""

    @_grains.not_overridden
    def closes_at_reenter(
        self,
        respond: Callable[[google_dot_protobuf_dot_timestamp__pb2.Timestamp], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `closes_at` later: call `respond` or `on_error`, once."""
        raise NotImplementedError

    @abstractmethod
    async def price_of_anything_that_has_a_very_long_name_indeed(
        self,
        request: shop_dot_goods__pb2.Good.Origin,
    ) -> google_dot_protobuf_dot_timestamp__pb2.Timestamp:
        """rpc PriceOfAnythingThatHasAVeryLongNameIndeed"""

    @_grains.not_overridden
    def price_of_anything_that_has_a_very_long_name_indeed_reenter(
        self,
        request: shop_dot_goods__pb2.Good.Origin,
        respond: Callable[[google_dot_protobuf_dot_timestamp__pb2.Timestamp], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `price_of_anything_that_has_a_very_long_name_indeed` later: call `respond` or
        `on_error`, once.
        """
        raise NotImplementedError


class StallActor(_grains.ServiceActor):
    """Hosts Stall grains: `StallActor.kind(...)` is for `kinds=`."""

    KIND = "stall"
    BASE = StallBase
    CONTRACT = _grains.contract(
        KIND,
        "Stall",
        _STALL__OFFER,
        _STALL__OFFERS,
        _STALL__IMPORT_,
        _STALL__RING,
        _STALL__CLOSES_AT,
        _STALL__PRICE_OF_ANYTHING_THAT_HAS_A_VERY_LONG_NAME_INDEED,
    )
    OPTIONS: ClassVar[dict[str, object]] = {"idle_timeout_s": 90.5, "call_chain_reentrancy": True}


class StallClient(_grains.ServiceClient):
    """Calls one Stall grain; made by `get_stall`."""

    __slots__ = ()
    CONTRACT = StallActor.CONTRACT

    def offer(self, request: shop_dot_market__pb2.Offer, *, timeout: _grains.Timeout = None) -> _grains.Call[None]:
        """Puts something on the table; "price" is in cents."""
        return self._call(_STALL__OFFER, (request,), timeout)

    def offers(self, *, timeout: _grains.Timeout = None) -> AsyncIterator[shop_dot_goods__pb2.Good]:
        """rpc Offers"""
        return self._stream(_STALL__OFFERS, (), timeout)

    def import_(
        self,
        request: shop_dot_goods__pb2.Good.Origin,
        *,
        timeout: _grains.Timeout = None,
    ) -> _grains.Call[shop_dot_goods__pb2.Good]:
        """rpc Import"""
        return self._call(_STALL__IMPORT_, (request,), timeout)

    def ring(
        self,
        request: google_dot_protobuf_dot_wrappers__pb2.StringValue,
        *,
        timeout: _grains.Timeout = None,
    ) -> _grains.Call[None]:
        """rpc Ring"""
        return self._call(_STALL__RING, (request,), timeout)

    def closes_at(
        self,
        *,
        timeout: _grains.Timeout = None,
    ) -> _grains.Call[google_dot_protobuf_dot_timestamp__pb2.Timestamp]:
        """When it closes today."""
        return self._call(_STALL__CLOSES_AT, (), timeout)

    def price_of_anything_that_has_a_very_long_name_indeed(
        self,
        request: shop_dot_goods__pb2.Good.Origin,
        *,
        timeout: _grains.Timeout = None,
    ) -> _grains.Call[google_dot_protobuf_dot_timestamp__pb2.Timestamp]:
        """rpc PriceOfAnythingThatHasAVeryLongNameIndeed"""
        return self._call(_STALL__PRICE_OF_ANYTHING_THAT_HAS_A_VERY_LONG_NAME_INDEED, (request,), timeout)


def get_stall(
    caller: _grains.Caller,
    identity: _grains.Identity,
    *,
    timeout: _grains.Timeout = None,
    idempotency_key: str | None = None,
) -> StallClient:
    """The Stall grain `identity`, called through a cluster or a context."""
    return StallClient(caller, identity, timeout=timeout, idempotency_key=idempotency_key)


_HTTP_GATE__GET_HTTP_STATUS: Final = _grains.rpc(
    "shop.market.HTTPGate",
    "GetHTTPStatus",
    "get_http_status",
    google_dot_protobuf_dot_wrappers__pb2.Int32Value,
    google_dot_protobuf_dot_wrappers__pb2.Int32Value,
)


class HTTPGateBase(_grains.ServiceBase):
    """Implement this class, and host it with HTTPGateActor."""

    @abstractmethod
    async def get_http_status(
        self,
        request: google_dot_protobuf_dot_wrappers__pb2.Int32Value,
    ) -> google_dot_protobuf_dot_wrappers__pb2.Int32Value:
        """rpc GetHTTPStatus"""

    @_grains.not_overridden
    def get_http_status_reenter(
        self,
        request: google_dot_protobuf_dot_wrappers__pb2.Int32Value,
        respond: Callable[[google_dot_protobuf_dot_wrappers__pb2.Int32Value], None],
        on_error: _grains.OnError,
    ) -> None:
        """Override this to answer `get_http_status` later: call `respond` or `on_error`, once."""
        raise NotImplementedError


class HTTPGateActor(_grains.ServiceActor):
    """Hosts HTTPGate grains: `HTTPGateActor.kind(...)` is for `kinds=`."""

    KIND = "shop.market.HTTPGate"
    BASE = HTTPGateBase
    CONTRACT = _grains.contract(
        KIND,
        "HTTPGate",
        _HTTP_GATE__GET_HTTP_STATUS,
    )


class HTTPGateClient(_grains.ServiceClient):
    """Calls one HTTPGate grain; made by `get_http_gate`."""

    __slots__ = ()
    CONTRACT = HTTPGateActor.CONTRACT

    def get_http_status(
        self,
        request: google_dot_protobuf_dot_wrappers__pb2.Int32Value,
        *,
        timeout: _grains.Timeout = None,
    ) -> _grains.Call[google_dot_protobuf_dot_wrappers__pb2.Int32Value]:
        """rpc GetHTTPStatus"""
        return self._call(_HTTP_GATE__GET_HTTP_STATUS, (request,), timeout)


def get_http_gate(
    caller: _grains.Caller,
    identity: _grains.Identity,
    *,
    timeout: _grains.Timeout = None,
    idempotency_key: str | None = None,
) -> HTTPGateClient:
    """The HTTPGate grain `identity`, called through a cluster or a context."""
    return HTTPGateClient(caller, identity, timeout=timeout, idempotency_key=idempotency_key)
