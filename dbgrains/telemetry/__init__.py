"""Metrics, tracing and request context.

    metrics          the catalog: each metric's name, description and unit
    readers          reads their values from a cluster
    prometheus       exports the metrics as a Prometheus page or collector
    worker_metrics   merges the Prometheus pages of a web server's workers
    opentelemetry    exports the metrics as OpenTelemetry instruments
    call_metrics     call durations by kind, method and outcome
    tracing          OpenTelemetry spans for calls; `incoming` continues external traces
    instrumentor     auto-instrumentation with `opentelemetry-instrument`
    request_context  values that propagate with calls, and their log fields

Start with `metrics`. Most metrics are read at scrape time, from counters that dbgrains maintains anyway.
`call_metrics`, `tracing` and `request_context` intercept every call, so they are extensions and cost nothing unless
enabled.
"""
