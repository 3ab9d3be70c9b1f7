"""Export metrics to OpenTelemetry with `observe`. Needs the `otel` extra."""

from collections.abc import Callable, Iterable
from typing import Final
from weakref import WeakKeyDictionary

from opentelemetry.metrics import CallbackOptions, Meter, MeterProvider, Observation, get_meter

from dbgrains.cluster.cluster import Cluster
from dbgrains.telemetry import metrics
from dbgrains.telemetry.call_metrics import BOUNDS_S, CallMetrics, DurationHistogram, Listener
from dbgrains.telemetry.readers import Sample

RPC_SYSTEM: Final = "dbgrains"
"""Value of `rpc.system.name`."""

_OBSERVED: Final[WeakKeyDictionary[Cluster, list[MeterProvider | None]]] = WeakKeyDictionary()
"""The meter providers with which each cluster is already registered."""


def observe(cluster: Cluster, meter_provider: MeterProvider | None = None) -> None:
    """Register an instrument for each metric of `cluster`. `meter_provider` defaults to the global provider.

    Calling it again with the same cluster and provider has no effect.
    """
    providers = _OBSERVED.setdefault(cluster, [])
    if meter_provider in providers:
        return
    providers.append(meter_provider)
    meter = get_meter("dbgrains", meter_provider=meter_provider)
    for extension in cluster.extensions:
        if isinstance(extension, CallMetrics):
            extension.listeners.append(_recorder(cluster, meter))
    collection = _Collection(cluster)
    for metric in metrics.METRICS:
        if metric.type is metrics.Type.HISTOGRAM:
            continue
        name = metric.name.replace("_", ".", 1)
        callbacks = [collection.callback(metric)]
        if metric.type is metrics.Type.COUNTER:
            meter.create_observable_counter(name, callbacks, metric.unit, metric.meaning)
        else:
            meter.create_observable_gauge(name, callbacks, metric.unit, metric.meaning)


class _Collection:
    """Reads all metrics once per collection, although the SDK calls each instrument's callback separately."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._left: dict[str, list[Sample]] = {}
        """Samples of the current collection that have not been requested yet, by metric name."""

    def callback(self, metric: metrics.Metric) -> Callable[[CallbackOptions], Iterable[Observation]]:
        return lambda _: [
            Observation(value, {"dbgrains.cluster": self._cluster.name, **labels})
            for labels, value in self._samples(metric.name)
            if not isinstance(value, DurationHistogram)
        ]

    def _samples(self, name: str) -> list[Sample]:
        samples = self._left.pop(name, None)
        if samples is None:  # a new collection has started
            found = {metric.name: samples for metric, samples in metrics.read(self._cluster)}
            left = {metric.name: found.get(metric.name, []) for metric in metrics.METRICS}
            samples = left.pop(name)
            self._left = left
        return samples


def _recorder(cluster: Cluster, meter: Meter) -> Listener:
    """Return a listener that records call durations, following the semantic conventions for RPC."""
    durations = meter.create_histogram(
        "rpc.server.call.duration",
        "s",
        "Time that the methods of grains took",
        explicit_bucket_boundaries_advisory=BOUNDS_S,
    )
    common = {"rpc.system.name": RPC_SYSTEM, "dbgrains.cluster": cluster.name}

    def record(method: str, duration_s: float, error_type: str) -> None:
        failed = {"error.type": error_type} if error_type else {}
        durations.record(duration_s, {**common, "rpc.method": method, **failed})

    return record
