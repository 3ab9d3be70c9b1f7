"""Tie a cluster to the ASGI lifespan: `FastAPI(lifespan=cluster_lifespan(cluster))`."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from datetime import timedelta
from typing import Any, Final

from dbgrains.asgi.shutdown import ServerShutdown, sigterm_postponed
from dbgrains.asgi.workers import warning_of_isolated_workers
from dbgrains.cluster.cluster import Cluster
from dbgrains.config import check_positive, described
from dbgrains.config.durations import in_seconds
from dbgrains.errors import ConfigError

Lifespan = Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any]]]

STATE_KEY: Final = "cluster"
"""Key of the cluster in the request state: `request.state.cluster`."""


def cluster_lifespan(cluster: Cluster | Callable[[], Cluster], *, lame_duck_s: float | timedelta = 0.0) -> Lifespan:
    """Create a `lifespan=` that joins the cluster before the first request and leaves it after the last.

    Pass a `Cluster`, or a function that creates one. A `Cluster` can start only once, so pass a function if the
    application starts repeatedly, as it does in tests. `Cluster(..., client=True)` joins as a client.

    With `lame_duck_s`, SIGTERM makes `/readyz` return 503 immediately, and reaches the server that many seconds later.
    This gives a load balancer time to stop routing requests before the server stops listening. A second SIGTERM is not
    delayed, but is ignored within two seconds of the first.

    If the cluster stops unexpectedly or an operator drains it, the server receives SIGTERM. It finishes its requests
    and exits, so that the process manager can replace it.
    """
    if isinstance(cluster, type) or not (isinstance(cluster, Cluster) or callable(cluster)):
        raise ConfigError(
            f"cluster_lifespan: got {described(cluster)}; expected a Cluster, or a function that makes one"
        )
    delay_s = in_seconds(lame_duck_s)
    if delay_s != 0:
        check_positive("lame_duck_s", delay_s, maximum=3600)

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[Mapping[str, Any]]:
        made = cluster if isinstance(cluster, Cluster) else cluster()
        if not isinstance(made, Cluster):
            raise ConfigError(f"cluster_lifespan: its function returned {described(made)}; expected a Cluster")
        with warning_of_isolated_workers(made), ExitStack() as until_left:
            async with made:
                try:
                    with ServerShutdown(made, delay_s):
                        yield {STATE_KEY: made}
                finally:
                    # SIGTERM must not kill the worker while the cluster leaves, so this outlasts `async with made`.
                    until_left.enter_context(sigterm_postponed())

    return lifespan


def cluster_of(scope: Mapping[str, Any]) -> Cluster:
    """Return the cluster from an ASGI scope. Raises ConfigError if the lifespan has not started one."""
    found = scope.get("state", {}).get(STATE_KEY)
    if not isinstance(found, Cluster):
        raise ConfigError(
            "no cluster was started for this application. Its lifespan does that, lifespan=cluster_lifespan(cluster): "
            "in a test it runs within `with TestClient(app)`, and a server runs only the lifespan of the outermost "
            "application, not of one that is mounted"
        )
    return found
