"""Request context: small values that propagate with calls, such as a tenant, a request ID or a W3C `traceparent`.

    cluster = Cluster("shop", kinds=[Cart], extensions=[RequestContext()])      # in each process

    with request_values(tenant="acme"):
        await cluster.grain(Cart, "ada").add("tea")

    current_request().values["tenant"]                # in the method and everything it calls, on any member

The values are sent as request headers. Processes without the extension neither read nor forward them.
"""

import logging
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar, Token
from types import MappingProxyType
from typing import Any, Final

from dbgrains.actor.fence import with_headers
from dbgrains.actor.propagation import PREFIX, W3C_NAMES, carried_headers
from dbgrains.config import check_text
from dbgrains.errors import ConfigError
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.core.activation.methods.interceptor import Request
lazy from dbgrains.core.activation.methods.method_handler import Around
lazy from dbgrains.core.activation.typed_cell import TypedCell
lazy from dbgrains.core.grains.method import GrainMethod

VALUES_BYTES_MAX: Final = 8_192
"""Limit on the total size of names and values, which every call carries. W3C baggage has the same limit."""


VALUES_MAX: Final = 32
"""Limit on the number of values in a request context."""


class CurrentRequest:
    """The call that the current code is handling, with its request context."""

    __slots__ = ("_headers", "_propagated", "_values", "identity", "kind", "method")

    def __init__(self, headers: Headers, kind: str = "", identity: str = "", method: str = "") -> None:
        self._headers = headers
        self._propagated: Headers | None = None
        self._values: Mapping[str, str] | None = None
        self.kind = kind
        """The grain's kind. Outside grains, `kind`, `identity` and `method` are empty."""
        self.identity = identity
        """The grain's ID."""
        self.method = method
        """The name of the running method."""

    @property
    def values(self) -> Mapping[str, str]:
        """A read-only mapping of the request context's values."""
        if self._values is None:
            self._values = MappingProxyType({name.removeprefix(PREFIX): text for name, text in self.headers.items()})
        return self._values

    @property
    def headers(self) -> Headers:
        if self._propagated is None:
            self._propagated = carried_headers(self._headers) or {}
        return self._propagated

    @property
    def log_fields(self) -> dict[str, str]:
        """Log fields: the current grain and method, the trace ID, and the application's values."""
        fields = {name: text for name, text in self.values.items() if name not in W3C_NAMES}
        if self.kind:
            fields |= {"kind": self.kind, "identity": self.identity}
        if self.method:
            fields["method"] = self.method
        trace_id = _span_trace_id()
        if not trace_id:
            # A traceparent is "version-trace_id-span_id-flags".
            after_version = self.values.get("traceparent", "").partition("-")[2]
            trace_id = after_version.partition("-")[0]
        if trace_id:
            fields["trace_id"] = trace_id
        return fields

    def __repr__(self) -> str:
        where = f"{self.kind}/{self.identity:.80}.{self.method}" if self.kind else self.method or "outside of grains"
        return f"CurrentRequest({where}, {dict(self.values)})"


def _span_trace_id() -> str:
    """Return the current OpenTelemetry trace ID, or "" if there is none."""
    tracing = sys.modules.get("opentelemetry.trace")
    if tracing is None:
        return ""
    context = tracing.get_current_span().get_span_context()
    return f"{context.trace_id:032x}" if context.is_valid else ""


_NONE: Final = CurrentRequest({})
_CURRENT: Final = ContextVar("dbgrains_request", default=_NONE)


def current_request() -> CurrentRequest:
    """Return the call being handled. Outside grains, it holds only the values set by `request_values`."""
    return _CURRENT.get()


@contextmanager
def request_values(values: Mapping[str, str] | None = None, /, **more: str) -> Iterator[None]:
    """Add values to the request context of the calls made in this block.

    Pass a mapping for names that are not Python identifiers. The values propagate only in clusters with the
    `RequestContext` extension.

    Raises ConfigError if a value is not a string, or if the context would exceed 32 values or 8,192 bytes including the
    names.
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
    with _CURRENT.set(CurrentRequest(headers, current.kind, current.identity, current.method)):
        yield


def _header_name(name: object) -> str:
    name = check_text("request_values: a name", name)
    return name if name in W3C_NAMES else f"{PREFIX}{name}"


class RequestContext:
    """An extension that propagates the values of `request_values` with calls. Add it in every process.

    A process without the extension neither reads nor forwards the values. They also propagate to the activation that a
    call needs, `reenter_after` callbacks, messages, timers, reminders and topic subscribers. Reminders and recurring
    timers set in `on_started` get no values, because they do not belong to one caller.

    `traceparent`, `tracestate` and `baggage` are sent as headers of the same name. Other names get the prefix
    `context-`.
    """

    async def start(self, cluster: Cluster) -> None:
        """Do nothing: no setup is needed."""

    async def stop(self) -> None:
        """Do nothing."""

    def around_request(self, request: Request) -> Request:
        """Add the current values to the headers of each request."""

        def request_with_values(
            identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
        ) -> object:
            if propagated := _CURRENT.get().headers:
                # Existing headers take precedence, because the tracer's are newer.
                headers = with_headers(headers, {**propagated, **(headers or {})})
            return request(identity, kind, message, timeout, headers)

        return request_with_values

    def around_method(self, method: GrainMethod) -> Around:
        kind, name = method.kind, method.name

        def around(context: TypedCell, headers: Headers) -> AbstractContextManager[object]:
            return _Current(CurrentRequest(headers, kind, context.identity, name))

        return around

    def carry(self, headers: Headers) -> Headers:
        """Add the current values to `headers`. Existing headers take precedence, because the tracer's are newer."""
        propagated = _CURRENT.get().headers
        return {**propagated, **headers} if propagated else headers

    def around_message(self, context: Any, method: str, headers: Headers) -> AbstractContextManager[object]:
        kind, identity = getattr(context, "kind", ""), getattr(context, "identity", "")
        return _Current(CurrentRequest(headers, kind, identity, method))

    def around_step(self, _: Any, __: str) -> AbstractContextManager[object]:
        """Return a no-op context manager."""
        return nullcontext()

    def __repr__(self) -> str:
        return "RequestContext()"


class _Current:
    """Context manager that sets the current request."""

    __slots__ = ("_request", "_token")

    _token: Token[CurrentRequest]

    def __init__(self, request: CurrentRequest) -> None:
        self._request = request

    def __enter__(self) -> None:
        self._token = _CURRENT.set(self._request)

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._token)


class RequestFields(logging.Filter):
    """A filter for `logging` handlers that adds the current request's fields to each record.

    Each field becomes a record attribute, as JSON formatters expect. The `request` attribute always exists, and holds
    all fields as one string: `logging.Formatter("%(levelname)s %(message)s %(request)s")`.

    Add it with `handler.addFilter(RequestFields())`. `%(request)s` then expands to
    `tenant='acme' kind='order' identity='17' method='place'`, plus `trace_id` inside a trace. For structlog, use the
    processor `add_request_fields` from this module.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields, without overwriting existing attributes."""
        fields = _CURRENT.get().log_fields
        record.__dict__.setdefault("request", " ".join(f"{name}={value!r}" for name, value in fields.items()))
        for name, value in fields.items():
            record.__dict__.setdefault(name, value)
        return True


def add_request_fields(_: object, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Add the current request's fields to an event. Use it as a structlog processor."""
    for name, value in _CURRENT.get().log_fields.items():
        event.setdefault(name, value)
    return event
