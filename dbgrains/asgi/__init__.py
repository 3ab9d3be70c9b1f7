"""Run a cluster inside an ASGI service: lifespan, health checks, and grain calls from endpoints.

    app = FastAPI(lifespan=cluster_lifespan(new_cluster))
    app.mount("/health", health_app())

    @app.post("/carts/{user}/items")
    async def add(sku: str, cart: Annotated[Cart, Depends(grain(Cart, "user"))]) -> int:
        return await cart.add(sku)

Modules:

    lifespan         `cluster_lifespan`: joins at application startup and leaves at shutdown
    shutdown         graceful shutdown: intercepts SIGTERM, then forwards it to the server
    health           `health_app`: probes for load balancers and process managers
    grains           `grain`: a FastAPI dependency
    http_errors      the HTTP status, headers and body for each error
    disconnect       `while_connected`: cancels a call when the client disconnects
    sse              `sse_response`: a stream or topic as server-sent events, sent by `event_stream`
    gateway_app      `gateway`: `POST /KIND/ID/METHOD` with JSON. `openapi` describes it, `callers` limits each caller
    dashboard_app    `dashboard`: a web UI for `dbgrains.management`, protected by `dashboard_guard`.
                     Its HTML, CSS and JavaScript are in `dashboard_page/`

Requests and responses are Starlette's, so the applications work in any ASGI framework. `grain` is for FastAPI.
"""

from dbgrains.asgi.dashboard_app import DashboardApp, dashboard
from dbgrains.asgi.disconnect import while_connected
from dbgrains.asgi.gateway_app import Gateway, gateway
from dbgrains.asgi.grains import grain
from dbgrains.asgi.health import HealthApp, health_app
from dbgrains.asgi.http_errors import http_body, http_headers, http_status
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
