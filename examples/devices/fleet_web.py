"""Serve the live map, and simulate a fleet."""

import argparse
import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

import uvicorn
from city import CITY_KM, RESTRICTED_ZONE, TILE_KM, Area
from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import FileResponse
from fleet import new_cluster
from simulate import simulate
from viewer import watch

from dbgrains import asgi


def new_app(vehicles: int, *, client: bool = False) -> FastAPI:
    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[Mapping[str, Any]]:
        cluster = new_cluster(client=client)
        async with asgi.cluster_lifespan(cluster)(app) as state:
            simulation = asyncio.create_task(simulate(cluster, vehicles))
            try:
                yield state
            finally:
                simulation.cancel()
                with suppress(asyncio.CancelledError):
                    await simulation

    app = FastAPI(lifespan=lifespan)

    @app.get("/")
    async def page() -> FileResponse:
        return FileResponse(Path(__file__).with_name("page.html"))

    @app.get("/city")
    async def city() -> dict[str, float | Area]:
        return {"size": CITY_KM, "tile": TILE_KM, "zone": RESTRICTED_ZONE}

    @app.get("/updates")
    async def updates(request: Request, area: Annotated[Area, Depends()]) -> Response:
        return asgi.sse_response(request, watch(request.state.cluster, area))

    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--vehicles", type=int, default=1_000, help="vehicles to simulate (default: %(default)s)")
    parser.add_argument("--port", type=int, default=8000, help="port of the map (default: %(default)s)")
    parser.add_argument("--client", action="store_true", help="host no grains; needs DBGRAINS_REDIS and a member")
    options = parser.parse_args()
    if options.vehicles < 0:
        parser.error(f"--vehicles: got {options.vehicles}; expected 0 or more")
    uvicorn.run(new_app(options.vehicles, client=options.client), port=options.port, access_log=False)
