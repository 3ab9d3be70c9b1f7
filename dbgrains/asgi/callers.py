"""Callers of a gateway, and what each of them may use: places for calls that run, and calls that begin in a second.

A caller is known by its names, or else by its address. So none can take all places, or all time, from the others.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from ipaddress import IPv6Address, ip_address
from typing import TYPE_CHECKING, Final, TypeAlias
from weakref import WeakValueDictionary

from dbgrains.asgi.refusal import Refused
from dbgrains.config import check_count, check_positive
from dbgrains.util.rate_limit import TokenBucket

if TYPE_CHECKING:
    from starlette.requests import Request

Caller: TypeAlias = tuple[str, ...]

RATES_MAX: Final = 10_000
"""Callers whose rates are remembered. The one that was not heard of for longest is forgotten first."""

NETWORK_BITS: Final = 64
"""Part of an IPv6 address that tells callers apart: who has one address there has all that begin with it."""


NO_NAME: Final = ""
"""Stands before an address, so that a caller whose name looks like one is told apart from it."""


class Callers:
    """Counts the calls of each caller, those that run and those that begin."""

    def __init__(self, calls_max: int, calls_per_caller_max: int | None, calls_per_s_max: float | None) -> None:
        self._calls_max = check_count("gateway: calls_max", calls_max)
        self._calls_per_caller_max = (
            calls_max - calls_max // 10
            if calls_per_caller_max is None
            else check_count("gateway: calls_per_caller_max", calls_per_caller_max)
        )
        self._per_s = None if calls_per_s_max is None else check_positive("gateway: calls_per_s_max", calls_per_s_max)
        self._buckets: OrderedDict[Caller, TokenBucket] = OrderedDict()
        self._asking: Counter[Caller] = Counter()
        """Calls of each caller, also those whose arguments are still on their way."""
        self._running = 0
        self._turns: WeakValueDictionary[Caller, asyncio.Lock] = WeakValueDictionary()

    def turn_to_read(self, caller: Caller) -> asyncio.Lock:
        """The lock for large arguments of a caller. All callers share one thread for these, so each has one there."""
        turn = self._turns.get(caller)
        if turn is None:
            turn = self._turns[caller] = asyncio.Lock()
        return turn

    @contextmanager
    def asks(self, caller: Caller) -> Iterator[None]:
        """Count a request of a caller from its beginning to its end. Refuses one too many."""
        self._check_room()
        if self._asking[caller] >= self._calls_per_caller_max:
            raise Refused(
                HTTPStatus.TOO_MANY_REQUESTS,
                f"{self._asking[caller]} of your calls are running, as many as you may have; nothing was started",
                headers={"Retry-After": "1"},
            )
        self._check_rate(caller)
        self._asking[caller] += 1
        try:
            yield
        finally:
            self._asking[caller] -= 1
            if not self._asking[caller]:
                del self._asking[caller]

    @contextmanager
    def runs(self) -> Iterator[None]:
        """Take a place for a call whose arguments are there: slow senders take none from others."""
        self._check_room()
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1

    def _check_room(self) -> None:
        if self._running >= self._calls_max:
            raise Refused(
                HTTPStatus.SERVICE_UNAVAILABLE,
                f"{self._running} calls are running, as many as this gateway allows; nothing was started",
                headers={"Retry-After": "1"},
            )

    def _check_rate(self, caller: Caller) -> None:
        if self._per_s is None:
            return
        bucket = self._buckets.get(caller)
        if bucket is None:
            bucket = self._buckets[caller] = TokenBucket(self._per_s, max(1, math.ceil(self._per_s)))
            if len(self._buckets) > RATES_MAX:
                self._buckets.popitem(last=False)
        self._buckets.move_to_end(caller)
        now = time.monotonic()
        if not bucket.take(now):
            raise Refused(
                HTTPStatus.TOO_MANY_REQUESTS,
                f"you may begin {self._per_s:g} calls a second; nothing was started",
                headers={"Retry-After": str(max(1, math.ceil(bucket.wait_s(now))))},
            )


def caller_of(request: Request, names: Caller) -> Caller:
    """The caller of a request: its names, or else the network of its address."""
    if names:
        return names
    host = request.client.host if request.client else ""
    try:
        address = ip_address(host)
    except ValueError:  # a socket without addresses
        return NO_NAME, host
    if isinstance(address, IPv6Address) and address.ipv4_mapped is None:
        return NO_NAME, f"{IPv6Address(int(address) >> NETWORK_BITS << NETWORK_BITS)}/{NETWORK_BITS}"
    return NO_NAME, host
