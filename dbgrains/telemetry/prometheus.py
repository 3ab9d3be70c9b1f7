"""Export metrics to Prometheus. Needs the `prometheus` extra.

`page` renders `/metrics` for `dbgrains.asgi.health_app`, and `MetricsServer` serves the metrics on a separate port. An
application with its own registry adds a collector instead:

    REGISTRY.register(ClusterCollector(cluster))
"""

import asyncio
from collections.abc import Iterator
from itertools import accumulate
from threading import Thread
from typing import Any
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from dbgrains.cluster.cluster import Cluster
from dbgrains.config import check_count, check_text
from dbgrains.errors import ConfigError
from dbgrains.telemetry import metrics
from dbgrains.telemetry.call_metrics import BOUNDS_S, DurationHistogram

_FAMILIES = {
    metrics.Type.COUNTER: CounterMetricFamily,
    metrics.Type.GAUGE: GaugeMetricFamily,
    metrics.Type.HISTOGRAM: HistogramMetricFamily,
}

_BOUNDS = [*map(str, BOUNDS_S), "+Inf"]


class ClusterCollector(Collector):
    """A collector for `prometheus_client` registries.

    Each metric has the labels `cluster` and `member`. `member` is the process's cluster address, which is stable across
    rejoins.
    """

    def __init__(self, *clusters: Cluster) -> None:
        """Pass all clusters of a process to one collector, because the text format allows each metric only once."""
        self._clusters = clusters

    def describe(self) -> list[Metric]:
        """Return nothing, because the available metrics depend on the cluster's components."""
        return []

    def collect(self) -> Iterator[Metric]:
        families: dict[str, Any] = {}
        for cluster in self._clusters:
            for metric, samples in metrics.read(cluster):
                names = list(samples[0][0])
                if metric.name not in families:
                    new = _FAMILIES[metric.type](metric.name, metric.meaning, labels=["cluster", "member", *names])
                    families[metric.name] = new
                family = families[metric.name]
                for labels, value in samples:
                    texts = [cluster.name, cluster.system.address, *(labels[name] for name in names)]
                    if isinstance(value, DurationHistogram):
                        counts = accumulate(value.counts)  # Prometheus buckets are cumulative
                        family.add_metric(texts, list(zip(_BOUNDS, counts, strict=True)), value.sum_s)
                    else:
                        family.add_metric(texts, value)
        yield from families.values()


def page(cluster: Cluster) -> bytes:
    """Render the metrics of one cluster in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(ClusterCollector(cluster))
    return generate_latest(registry)


class MetricsServer:
    """An extension that serves `/metrics` on a port, for members without a web server.

    ```python
    Cluster("shop", kinds=[Cart], extensions=[MetricsServer(host="0.0.0.0")])
    ```

    It listens on loopback by default. Each process on a machine needs its own port.
    """

    def __init__(self, port: int = 9464, *, host: str = "127.0.0.1") -> None:
        self.port = check_count("port", port, minimum=0, maximum=65_535)
        """The listening port. If it was 0, `start` replaces it with a free port."""
        self._host = check_text("host", host)
        self._serving: tuple[WSGIServer, Thread] | None = None

    async def start(self, cluster: Cluster) -> None:
        """Start listening. Raises ConfigError if the port cannot be bound."""
        registry = CollectorRegistry(auto_describe=False)
        registry.register(ClusterCollector(cluster))
        try:
            server, serving = start_http_server(self.port, self._host, registry)
        except OSError as error:
            raise ConfigError(
                f"MetricsServer: port {self.port} of {self._host!r}: {error}. Each process needs its own port; with "
                "`dbgrains run --workers`, use --health-port instead"
            ) from error
        self._serving, self.port = (server, serving), server.server_port

    async def stop(self) -> None:
        """Stop the server after its current request."""
        if self._serving is None:
            return
        server, serving = self._serving
        self._serving = None
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()

        def end() -> None:  # runs in a thread, because the current request needs the event loop
            server.shutdown()
            serving.join()
            server.server_close()
            loop.call_soon_threadsafe(ended.set)

        Thread(target=end, name="dbgrains metrics end", daemon=True).start()
        await ended.wait()

    def __repr__(self) -> str:
        return f"MetricsServer({self.port}, host={self._host!r})"
