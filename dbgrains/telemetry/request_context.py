"""Request context: small values that travel with calls, such as a tenant, a request's id, or a W3C `traceparent`.

    cluster = Cluster("shop", kinds=[Cart], extensions=[RequestContext()])      # in each process

    with request_values(tenant="acme"):
        await cluster.grain(Cart, "ada").add("tea")

    current_request().values["tenant"]                # in the method, and in those that it calls, on any member

They are headers of requests. Processes without the extension ignore them, and don't pass them on.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar, Token
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from dbgrains.actor.fence import with_headers
from dbgrains.actor.propagation import PREFIX, W3C_NAMES, carried_headers
from dbgrains.config import check_text
from dbgrains.errors import ConfigError

if TYPE_CHECKING:
    from dbgrains.activation.activation import TypedCell
    from dbgrains.activation.interceptor import Around, Request
    from dbgrains.actor.process import Headers
    from dbgrains.api.cluster import Cluster
    from dbgrains.grains.method import GrainMethod

VALUES_BYTES_MAX: Final = 8_192
"""Bytes of all names and values together; each call carries them. W3C's baggage has the same limit."""


VALUES_MAX: Final = 32
"""Values in one request context; each call carries all of them."""


class CurrentRequest:
    """The call for which the running code works, with the values that it came with."""

    __slots__ = ("_headers", "_own", "_values", "identity", "kind", "method")

    def __init__(self, headers: Headers, kind: str = "", identity: str = "", method: str = "") -> None:
        self._headers = headers
        self._own: Headers | None = None
        self._values: Mapping[str, str] | None = None
        self.kind = kind
        """Kind of the grain; empty outside of grains, as the next two."""
        self.identity = identity
        self.method = method

    @property
    def values(self) -> Mapping[str, str]:
        """The values, by name; cannot be changed."""
        if self._values is None:
            self._values = MappingProxyType({name.removeprefix(PREFIX): text for name, text in self.headers.items()})
        return self._values

    @property
    def headers(self) -> Headers:
        if self._own is None:
            self._own = carried_headers(self._headers) or {}
        return self._own

    @property
    def log_fields(self) -> dict[str, str]:
        """Fields for log lines: where the code runs, the trace's id, and the application's values."""
        fields = {name: text for name, text in self.values.items() if name not in W3C_NAMES}
        if self.kind:
            fields |= {"kind": self.kind, "identity": self.identity}
        if self.method:
            fields["method"] = self.method
        if trace_id := _span_trace_id() or self.values.get("traceparent", "").partition("-")[2].partition("-")[0]:
            fields["trace_id"] = trace_id
        return fields

    def __repr__(self) -> str:
        where = f"{self.kind}/{self.identity:.80}.{self.method}" if self.kind else self.method or "outside of grains"
        return f"CurrentRequest({where}, {dict(self.values)})"


def _span_trace_id() -> str:
    """The id of the trace to which the running code belongs, if the process traces with OpenTelemetry."""
    tracing = sys.modules.get("opentelemetry.trace")
    if tracing is None:
        return ""
    context = tracing.get_current_span().get_span_context()
    return f"{context.trace_id:032x}" if context.is_valid else ""


_NONE: Final = CurrentRequest({})
_CURRENT: Final = ContextVar("dbgrains_request", default=_NONE)


def current_request() -> CurrentRequest:
    """Return the call for which the running code works. Outside of grains: the values set by `request_values`."""
    return _CURRENT.get()


@contextmanager
def request_values(values: Mapping[str, str] | None = None, /, **more: str) -> Iterator[None]:
    """Let the calls that are made in this block carry these values, besides those that the code runs with already.

    A mapping is for names that are no Python names. Calls find nothing of this in a cluster without `RequestContext`.
    """
    current = _CURRENT.get()
    more = {**(values or {}), **more}
    added = {_header_name(name): check_text(f"request_values: {name}", value) for name, value in more.items()}
    headers = {**current.headers, **added}
    size = sum(len(name.removeprefix(PREFIX).encode()) + len(value.encode()) for name, value in headers.items())
    if size > VALUES_BYTES_MAX or len(headers) > VALUES_MAX:
        names = ", ".join(sorted(current.values.keys() | more.keys()))
        raise ConfigError(
            f"request_values: {len(headers)} values ({names:.200}) with {size} bytes; expected at most {VALUES_MAX} "
            f"with {VALUES_BYTES_MAX} bytes, because each call carries them. Send more as arguments"
        )
    token = _CURRENT.set(CurrentRequest(headers, current.kind, current.identity, current.method))
    try:
        yield
    finally:
        _CURRENT.reset(token)


def _header_name(name: object) -> str:
    name = check_text("request_values: a name", name)
    return name if name in W3C_NAMES else f"{PREFIX}{name}"


class RequestContext:
    """Extension that lets the values of `request_values` travel with calls. Each process needs one."""

    async def start(self, cluster: Cluster) -> None:
        """Do nothing: it works from the first call on."""

    async def stop(self) -> None:
        """Do nothing."""

    def around_request(self, request: Request) -> Request:
        """Add the current values to the headers of each request."""

        def request_with_values(
            identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
        ) -> Any:
            if own := _CURRENT.get().headers:
                # A header that is there already is newer: a tracer has put it there.
                headers = with_headers(headers, {**own, **(headers or {})})
            return request(identity, kind, message, timeout, headers)

        return request_with_values

    def around_method(self, method: GrainMethod) -> Around:
        kind, name = method.kind, method.name

        def around(context: TypedCell, headers: Headers) -> AbstractContextManager[object]:
            return _Current(CurrentRequest(headers, kind, context.identity, name))

        return around

    def carry(self, headers: Headers) -> Headers:
        """Add the current values, but for a header that is there already: a tracer's is newer."""
        own = _CURRENT.get().headers
        return {**own, **headers} if own else headers

    def around_message(self, context: Any, method: str, headers: Headers) -> AbstractContextManager[object]:
        kind, identity = getattr(context, "kind", ""), getattr(context, "identity", "")
        return _Current(CurrentRequest(headers, kind, identity, method))

    def around_step(self, _: Any, __: str) -> AbstractContextManager[object]:
        """Change nothing."""
        return nullcontext()

    def __repr__(self) -> str:
        return "RequestContext()"


class _Current:
    """Context manager that makes a request the current one."""

    __slots__ = ("_request", "_token")

    _token: Token[CurrentRequest]

    def __init__(self, request: CurrentRequest) -> None:
        self._request = request

    def __enter__(self) -> None:
        self._token = _CURRENT.set(self._request)

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._token)


class RequestFields(logging.Filter):
    """Filter for the handlers of `logging` that adds the fields of the current request to each record.

    Each is an attribute of its own, as formatters for JSON expect it. `request` has them all as text, and always
    exists: `logging.Formatter("%(levelname)s %(message)s %(request)s")`.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields; a record keeps what it has."""
        fields = _CURRENT.get().log_fields
        record.__dict__.setdefault("request", " ".join(f"{name}={value!r}" for name, value in fields.items()))
        for name, value in fields.items():
            record.__dict__.setdefault(name, value)
        return True


def add_request_fields(_: object, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Add the fields of the current request to an event; a processor for structlog."""
    for name, value in _CURRENT.get().log_fields.items():
        event.setdefault(name, value)
    return event
