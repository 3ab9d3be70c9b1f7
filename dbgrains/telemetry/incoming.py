"""Continue the trace of a caller outside the cluster, such as an HTTP client."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext

from dbgrains.telemetry.request_context import VALUES_BYTES_MAX, request_values


def incoming_trace(headers: Mapping[str, str]) -> AbstractContextManager[None]:
    """Make the calls in this block part of the trace in the W3C `headers`, if there is one.

    Other headers are ignored, as are headers that exceed the size limit of the request context. If the server's
    instrumentation has already started a span, that span stays current.
    """
    trace: dict[str, str] = {}
    left = VALUES_BYTES_MAX
    for name in ("traceparent", "tracestate", "baggage"):  # in order of priority
        value = headers.get(name)
        if value is None:
            continue
        size = len(name) + len(value.encode())
        if size <= left:
            trace[name] = value
            left -= size
    return _continue_trace(trace) if trace else nullcontext()


@contextmanager
def _continue_trace(trace: Mapping[str, str]) -> Iterator[None]:
    with request_values(trace):
        if "opentelemetry.trace" not in sys.modules:  # OpenTelemetry is not in use
            yield
            return
        from opentelemetry.context import attach, detach
        from opentelemetry.propagate import extract
        from opentelemetry.trace import get_current_span

        if get_current_span().get_span_context().is_valid:
            yield
            return
        token = attach(extract(trace))
        try:
            yield
        finally:
            detach(token)
