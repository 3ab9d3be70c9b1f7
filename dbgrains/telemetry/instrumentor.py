"""Auto-instrumentation: `opentelemetry-instrument program.py`.

That command discovers `DbgrainsInstrumentor` through its entry point.
"""

from functools import wraps
from typing import Any, cast

lazy from opentelemetry.metrics import MeterProvider
lazy from opentelemetry.trace import TracerProvider

from dbgrains.cluster.cluster import Cluster
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.telemetry.opentelemetry import observe
from dbgrains.telemetry.tracing import Tracing


class DbgrainsInstrumentor:
    """Adds `Tracing` and `CallMetrics` to every cluster created afterwards, unless it already has them."""

    _original: Any = None
    """The original `Cluster.__init__`, or None if it is not patched. Class-level, because the patch is global."""

    def instrument(
        self, *, tracer_provider: TracerProvider | None = None, meter_provider: MeterProvider | None = None, **_: object
    ) -> None:
        """Patch `Cluster`. The providers default to the global OpenTelemetry providers."""
        if DbgrainsInstrumentor._original is not None:
            return
        original = DbgrainsInstrumentor._original = Cluster.__init__

        @wraps(original)
        def init(cluster: Cluster, *args: Any, extensions: Any = (), **options: Any) -> None:
            if isinstance(extensions, list | tuple):  # let `Cluster` reject other types
                if not any(isinstance(extension, Tracing) for extension in extensions):
                    extensions = [Tracing(tracer_provider), *extensions]
                if not any(isinstance(extension, CallMetrics) for extension in extensions):
                    extensions = [*extensions, CallMetrics()]
            original(cluster, *args, extensions=extensions, **options)
            observe(cluster, meter_provider)

        Cluster.__init__ = cast(Any, init)  # type: ignore[method-assign]

    def uninstrument(self, **_: object) -> None:
        """Remove the patch. Existing clusters stay instrumented."""
        if DbgrainsInstrumentor._original is not None:
            Cluster.__init__ = DbgrainsInstrumentor._original  # type: ignore[method-assign]
            DbgrainsInstrumentor._original = None
