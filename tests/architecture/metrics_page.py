"""Generates docs/reference/metrics.md from the catalog in `dbgrains/telemetry/metrics.py`."""

from dbgrains.telemetry.metrics import METRICS, Type
from tests.architecture.source import ROOT

PAGE = ROOT / "docs" / "reference" / "metrics.md"

INTRODUCTION = """# Metrics

<!-- Generated from dbgrains/telemetry/metrics.py by `make docs`. -->

[Observability](../operations/observability.md#metrics) shows how to serve these metrics, and links to alert rules and a
Grafana dashboard. Each process reports its own values, so aggregate them in your queries. In Prometheus, every metric
also has the labels `cluster` and `member`, and counters have the suffix `_total`.

Values are read on each scrape. If a process's event loop does not respond within 2 seconds, the scrape contains only
`dbgrains_event_loop_lag_seconds`. The `dbgrains_jobs_*` values come from the previous scrape, and are refreshed at most
every 15 seconds. They are lower bounds if a reminder queue has more than 256 failed or 1,024 due entries.

## All metrics

| Metric | Type | Description | Alert when |
|---|---|---|---|
"""

EXPORTERS = """
The `outcome` of a call is `ok`, `error` or `cancelled`. A `GrainError` with its own code or `keep_class` is an `error`
here and in traces, although the dashboard counts it separately. This query returns the calls per second of each method:

```promql
sum by (kind, method) (rate(dbgrains_call_duration_seconds_count[1m]))
```

## Using an existing Prometheus registry

If your application already serves metrics, register a collector. Pass it all clusters of the process.

```python
from prometheus_client import REGISTRY

from dbgrains import Cluster
from dbgrains.telemetry.prometheus import ClusterCollector

cluster = Cluster("shop")
REGISTRY.register(ClusterCollector(cluster))
```

## Exporting to OpenTelemetry

With the `otel` extra, `observe` registers the metrics with the process's meter provider:

```python
from dbgrains.telemetry.opentelemetry import observe

observe(cluster)
```

The names start with `dbgrains.` instead of `dbgrains_`. Call durations follow the RPC semantic conventions: the
histogram is `rpc.server.call.duration`, with the attributes `rpc.method` and `error.type`.
"""


def render() -> str:
    """The page as it should be."""
    rows = (
        f"| `{metric.name}`{metric.labels and f'<br>by {metric.labels}'} "
        f"| {metric.type.value} | {metric.meaning} | {metric.alert} |\n"
        for metric in METRICS
    )
    return INTRODUCTION + "".join(rows) + EXPORTERS


def names() -> set[str]:
    """The names as Prometheus shows them."""
    endings = {Type.COUNTER: ["_total"], Type.GAUGE: [""], Type.HISTOGRAM: ["_bucket", "_count", "_sum"]}
    return {metric.name + ending for metric in METRICS for ending in endings[metric.type]}


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
