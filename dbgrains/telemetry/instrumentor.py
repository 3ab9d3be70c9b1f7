"""Traces and metrics without a line of code: `opentelemetry-instrument program.py`.

That command finds `DbgrainsInstrumentor` by its entry point, as it finds those of web frameworks and database drivers.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any, cast

from dbgrains.api.cluster import Cluster
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.telemetry.opentelemetry import observe
from dbgrains.telemetry.tracing import Tracing

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider


class DbgrainsInstrumentor:
    """Gives each cluster that is made from now on `Tracing` and `CallMetrics`, unless it has them."""

    _original: Any = None
    """`Cluster.__init__` as it was; None while nothing is instrumented. Shared, as `Cluster` is."""

    def instrument(
        self, *, tracer_provider: TracerProvider | None = None, meter_provider: MeterProvider | None = None, **_: object
    ) -> None:
        """Begin. The providers are those that the process has configured, unless others are given."""
        if DbgrainsInstrumentor._original is not None:
            return
        original = DbgrainsInstrumentor._original = Cluster.__init__

        @wraps(original)
        def init(cluster: Cluster, *args: Any, extensions: Any = (), **options: Any) -> None:
            if isinstance(extensions, list | tuple):  # `Cluster` refuses anything else better
                if not any(isinstance(extension, Tracing) for extension in extensions):
                    extensions = [Tracing(tracer_provider), *extensions]
                if not any(isinstance(extension, CallMetrics) for extension in extensions):
                    extensions = [*extensions, CallMetrics()]
            original(cluster, *args, extensions=extensions, **options)
            observe(cluster, meter_provider)

        Cluster.__init__ = cast(Any, init)  # type: ignore[method-assign]

    def uninstrument(self, **_: object) -> None:
        """End; clusters that were made meanwhile go on as they are."""
        if DbgrainsInstrumentor._original is not None:
            Cluster.__init__ = DbgrainsInstrumentor._original  # type: ignore[method-assign]
            DbgrainsInstrumentor._original = None
