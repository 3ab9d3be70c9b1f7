"""The lifespan of an application that is part of a cluster: `FastAPI(lifespan=cluster_lifespan(cluster))`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from typing import Any, Final

from dbgrains.api.cluster import Cluster
from dbgrains.asgi.shutdown import ServerShutdown, sigterm_postponed
from dbgrains.asgi.workers import warning_of_isolated_workers
from dbgrains.config import check_positive, described
from dbgrains.errors import ConfigError

Lifespan = Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any]]]

STATE_KEY: Final = "cluster"
"""Name of the cluster in the state of requests: `request.state.cluster`."""


def cluster_lifespan(cluster: Cluster | Callable[[], Cluster], *, lame_duck_s: float = 0.0) -> Lifespan:
    """Make the `lifespan=` of an application: the cluster joins before the first request, and leaves after the last.

    A cluster starts once, and so does the application that is given one. With a function that makes a cluster the
    application can start any number of times, as in tests.

    A `Cluster(..., client=True)` joins as a client. With `lame_duck_s` SIGTERM first only turns `/readyz` to 503, and
    reaches the server that much later: long enough for a load balancer to notice and to send its requests elsewhere. A
    server that stops listening at once would refuse those that are on their way. A second SIGTERM is not delayed.

    When the cluster has stopped by itself, or an operator told it to leave, the server gets SIGTERM from here: it
    finishes its requests and ends, so that another process can take its place.
    """
    if isinstance(cluster, type) or not (isinstance(cluster, Cluster) or callable(cluster)):
        raise ConfigError(
            f"cluster_lifespan: got {described(cluster)}; expected a Cluster, or a function that makes one"
        )
    if lame_duck_s != 0:
        check_positive("lame_duck_s", lame_duck_s, maximum=3600)

    @asynccontextmanager
    async def lifespan(_: Any) -> AsyncIterator[Mapping[str, Any]]:
        made = cluster if isinstance(cluster, Cluster) else cluster()
        if not isinstance(made, Cluster):
            raise ConfigError(f"cluster_lifespan: its function returned {described(made)}; expected a Cluster")
        with warning_of_isolated_workers(made), ExitStack() as until_left:
            async with made:
                try:
                    with ServerShutdown(made, lame_duck_s):
                        yield {STATE_KEY: made}
                finally:
                    until_left.enter_context(sigterm_postponed())

    return lifespan


def cluster_of(scope: Mapping[str, Any]) -> Cluster:
    """The cluster of the application that received a request. ConfigError when none was started."""
    found = scope.get("state", {}).get(STATE_KEY)
    if not isinstance(found, Cluster):
        raise ConfigError(
            "no cluster was started for this application. Its lifespan does that, lifespan=cluster_lifespan(cluster): "
            "in a test it runs within `with TestClient(app)`, and a server runs only the lifespan of the outermost "
            "application, not of one that is mounted"
        )
    return found
