"""Concurrency and rate limits for the callers of a gateway, so that one caller cannot starve the others.

A caller is identified by its authenticated names, or else by its IP address.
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
"""Maximum number of callers with a token bucket. The least recently seen caller is evicted first."""

NETWORK_BITS: Final = 64
"""Host bits dropped from an IPv6 address, because one client usually controls a whole /64."""


NO_NAME: Final = ""
"""Prefix of address keys, so that a name that looks like an address cannot collide with one."""


class Callers:
    """Enforces the global concurrency limit, and each caller's concurrency and rate limits."""

    def __init__(self, calls_max: int, calls_per_caller_max: int | None, calls_per_s_max: float | None) -> None:
        self._calls_max = check_count("gateway: calls_max", calls_max)
        self._calls_per_caller_max = (
            calls_max - calls_max // 10
            if calls_per_caller_max is None
            else check_count("gateway: calls_per_caller_max", calls_per_caller_max)
        )
        self._per_s = None if calls_per_s_max is None else check_positive("gateway: calls_per_s_max", calls_per_s_max)
        self._buckets: OrderedDict[Caller, TokenBucket] = OrderedDict()
        self._open_requests: Counter[Caller] = Counter()
        """Open requests per caller, including those whose body is still being received."""
        self._running = 0
        self._decode_locks: WeakValueDictionary[Caller, asyncio.Lock] = WeakValueDictionary()

    def decode_lock(self, caller: Caller) -> asyncio.Lock:
        """Return the caller's lock for decoding large arguments. All callers share one thread, one job each."""
        lock = self._decode_locks.get(caller)
        if lock is None:
            lock = self._decode_locks[caller] = asyncio.Lock()
        return lock

    @contextmanager
    def admit(self, caller: Caller) -> Iterator[None]:
        """Count a request against its caller's limits while it is open. Raise `Refused` if a limit is reached."""
        self._check_capacity()
        if self._open_requests[caller] >= self._calls_per_caller_max:
            raise Refused(
                HTTPStatus.TOO_MANY_REQUESTS,
                f"{self._open_requests[caller]} of your calls are running, which is the limit; nothing was started",
                headers={"Retry-After": "1"},
            )
        self._check_rate(caller)
        self._open_requests[caller] += 1
        try:
            yield
        finally:
            self._open_requests[caller] -= 1
            if not self._open_requests[caller]:
                del self._open_requests[caller]

    @contextmanager
    def slot(self) -> Iterator[None]:
        """Hold a global slot. Enter this after the body has been received, so that slow senders occupy no slots."""
        self._check_capacity()
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1

    def _check_capacity(self) -> None:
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
                f"the rate limit is {self._per_s:g} calls per second; nothing was started",
                headers={"Retry-After": str(max(1, math.ceil(bucket.wait_s(now))))},
            )


def caller_of(request: Request, names: Caller) -> Caller:
    """Return the key that identifies a request's caller: its names, or else its network address."""
    if names:
        return names
    host = request.client.host if request.client else ""
    if ":" not in host:  # not IPv6
        return NO_NAME, host
    try:
        address = ip_address(host)
    except ValueError:  # not an IP address
        return NO_NAME, host
    if isinstance(address, IPv6Address) and address.ipv4_mapped is None:
        return NO_NAME, f"{IPv6Address(int(address) >> NETWORK_BITS << NETWORK_BITS)}/{NETWORK_BITS}"
    return NO_NAME, host
