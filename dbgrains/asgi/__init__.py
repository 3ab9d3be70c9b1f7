"""Run a cluster inside a web service: join and leave with it, report its health, call grains from endpoints.

    app = FastAPI(lifespan=cluster_lifespan(new_cluster))
    app.mount("/health", health_app())

    @app.post("/carts/{user}/items")
    async def add(sku: str, cart: Annotated[Cart, Depends(grain(Cart, "user"))]) -> int:
        return await cart.add(sku)

    lifespan         `cluster_lifespan`: joins when the application starts, and leaves when it ends
    shutdown         ends the process in order. The server keeps its signal handlers, and gets SIGTERM after this module
    health           `health_app`: probes for load balancers and process managers
    grains           `grain`: a grain as a parameter of an endpoint; status and body of the answer for each error
    disconnect       `while_connected`: a client that hangs up cancels what its request waits for
    sse              `sse_response`: a stream or a topic as server-sent events, sent by `event_stream`
    gateway_app      `gateway`: `POST /KIND/ID/METHOD` with JSON, described by `openapi`. `callers` limits what each
                     caller uses, and `event_stream` sends what methods yield
    dashboard_app    `dashboard`: pages with what `dbgrains.management` reports, protected by `dashboard_guard`;
                     their HTML, CSS and JavaScript are in `dashboard_page/`

`cluster_lifespan`, `health_app` and `dashboard` are plain ASGI and need no package; `grain` and `gateway` need FastAPI
(extra `web`).
"""

from __future__ import annotations

from dbgrains.asgi.dashboard_app import DashboardApp, dashboard
from dbgrains.asgi.disconnect import while_connected
from dbgrains.asgi.gateway_app import Gateway, gateway
from dbgrains.asgi.grains import grain, http_body, http_headers, http_status
from dbgrains.asgi.health import HealthApp, health_app
from dbgrains.asgi.lifespan import cluster_lifespan
from dbgrains.asgi.sse import sse_response

__all__ = [
    "DashboardApp",
    "Gateway",
    "HealthApp",
    "cluster_lifespan",
    "dashboard",
    "gateway",
    "grain",
    "health_app",
    "http_body",
    "http_headers",
    "http_status",
    "sse_response",
    "while_connected",
]
