"""Seats of concerts, sold to many buyers at once: a concert is a grain.

    uvicorn booking:app                                           # one process; everything is in memory
    DBGRAINS_REDIS=redis://localhost:6379 uvicorn booking:app     # as many as you like, with --port 8001, 8002 ...

docs/operations/deployment.md runs it in containers.

A seat is held for 15 minutes. If it isn't paid by then, a reminder frees it, even after all processes have been
restarted. Browsers show each change immediately. Changes are published through the outbox, so they commit with
the seat. Set DBGRAINS_POSTGRES to store the data in PostgreSQL, with or without Redis.
"""

import asyncio
import json
import logging
import os
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from importlib.util import find_spec
from ipaddress import IPv6Network
from pathlib import Path
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, JSONResponse, StreamingResponse

from dbgrains import (
    Cluster,
    DbgrainsError,
    Grain,
    GrainError,
    KubernetesProvider,
    RemoteConfig,
    StateMap,
    TlsConfig,
    TopicGap,
    idempotent,
    internal,
    readonly,
)
from dbgrains.asgi import cluster_lifespan, grain, health_app, http_body, http_headers, http_status

log = logging.getLogger(__name__)

HELD_FOR = timedelta(minutes=15)
STATUSES = {
    "taken": HTTPStatus.CONFLICT,
    "not_held": HTTPStatus.CONFLICT,
    "too_many": HTTPStatus.TOO_MANY_REQUESTS,
    "foreign_page": HTTPStatus.FORBIDDEN,
}
SEATS = [f"{row}{number}" for row in "ABCDEFGH" for number in range(1, 11)]


@dataclass
class Sale:
    """Why a seat is not free."""

    buyer: str
    held_until: datetime
    paid: bool = False
    visitor: str = ""

    @property
    def status(self) -> str:
        return "sold" if self.paid else "held"


@dataclass(frozen=True)
class SeatChanged:
    """Makes open pages read a seat. It has no status, because a retried message can arrive after a later one."""

    seat: str


class Concert(Grain, transactional=True):
    """One concert. Its calls run one after the other, so no seat is sold twice.

    A call in flight to a crashed process is retried, because `hold` and `pay` are idempotent.
    """

    sales = StateMap(str, Sale)

    @idempotent
    async def hold(self, seat: str, buyer: str, visitor: str = "") -> datetime:
        """Hold a seat and return the expiry time. The limit is per visitor, because buyer names are easy to fake."""
        if seat not in SEATS:
            raise GrainError(f"there is no seat {seat!r:.20}", code="unknown_seat")
        if (sale := await self.sales.get(seat)) is not None:
            if sale.buyer == buyer and not sale.paid:  # a retry after a lost response
                return sale.held_until
            raise GrainError(f"{seat} is taken", code="taken")
        if visitor and (most := held_max()) is not None:
            held = [seat async for seat, sale in self.sales.items() if sale.visitor == visitor and not sale.paid]
            if len(held) >= most:
                raise GrainError(f"{len(held)} seats are held for you, and not paid yet", code="too_many")
        until = datetime.now(UTC) + HELD_FOR
        await self.sales.put(seat, Sale(buyer, until, visitor=visitor))
        await self.reminders.set(f"free {seat}", self.free_unpaid, at=until)
        await self._publish(seat)
        return until

    @idempotent
    async def pay(self, seat: str, buyer: str) -> None:
        """Sell a seat. This takes no payment: in a real shop, the payment service's webhook calls it."""
        sale = await self.sales.get(seat)
        if sale is None or sale.buyer != buyer:
            raise GrainError(f"{seat} is not held for {buyer!r:.40}", code="not_held")
        sale.paid, sale.visitor = True, ""
        await self.reminders.cancel(f"free {seat}")
        await self._publish(seat)

    @internal
    async def free_unpaid(self, due: datetime) -> None:
        """Free the seats that should have been paid by `due`. Called by the reminders."""
        late = [seat async for seat, sale in self.sales.items() if not sale.paid and sale.held_until <= due]
        await self.sales.remove(*late)
        for seat in late:
            await self._publish(seat)

    @readonly
    async def seats(self) -> dict[str, str]:
        """The status of each seat."""
        taken = {seat: sale.status async for seat, sale in self.sales.items()}
        return {seat: taken.get(seat, "free") for seat in SEATS}

    @readonly
    async def status(self, seat: str) -> str:
        sale = await self.sales.get(seat)
        return "free" if sale is None else sale.status

    async def _publish(self, seat: str) -> None:
        await self.outbox.publish(topic_of(self.context.identity), SeatChanged(seat))


def topic_of(concert: str) -> str:
    return f"concert-{concert}"


def is_planned(concert: str) -> bool:
    """True if BOOKING_CONCERTS lists the concert or is unset. Untrusted clients can request any name."""
    planned = os.environ.get("BOOKING_CONCERTS")
    return planned is None or concert in planned.split(",")


def held_max() -> int | None:
    """How many unpaid seats of a concert one visitor may hold: BOOKING_HELD_MAX, or unlimited if it is unset.

    Visitors are identified by IP address, so set it only if the server receives the clients' real addresses.
    """
    most = os.environ.get("BOOKING_HELD_MAX")
    return None if most is None else int(most)


def new_cluster() -> Cluster:
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {"redis": os.getenv("DBGRAINS_REDIS"), "postgres": os.getenv("DBGRAINS_POSTGRES")}
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster(
        "booking",
        # Untrusted clients choose the identities, so the active grains need a limit.
        kinds=[Concert.kind(can_spawn=is_planned, max_active=50_000)],
        messages=[SeatChanged],
        provider=KubernetesProvider() if "KUBERNETES_SERVICE_HOST" in os.environ else None,
        remote=remote_in_container() if "BOOKING_MEMBER_PORT" in os.environ else None,
        **urls,
    )


def remote_in_container() -> RemoteConfig:
    """The port for members in other containers, which reach this one by its own address."""
    address = os.environ.get("POD_IP") or socket.gethostbyname(socket.gethostname())
    folder = os.environ.get("BOOKING_CERTIFICATES")
    tls = folder and TlsConfig(
        certificate_path=f"{folder}/tls.crt",
        key_path=f"{folder}/tls.key",
        ca_path=f"{folder}/ca.crt",
        server_name="booking",  # one certificate for all members, whatever their addresses
    )
    # Without certificates the network must restrict this port to members.
    return RemoteConfig(host=address, port=int(os.environ["BOOKING_MEMBER_PORT"]), tls=tls or None, insecure=not tls)


app = FastAPI(lifespan=cluster_lifespan(new_cluster, lame_duck_s=float(os.environ.get("BOOKING_LAME_DUCK_S", "0"))))
app.mount("/health", health_app(metrics=find_spec("prometheus_client") is not None))


async def no_foreign_page(request: Request) -> None:
    """Reject cross-origin requests (CSRF protection). Only browsers send this header."""
    if request.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
        raise GrainError("pages of other sites can't buy seats", code="foreign_page")


def visitor_of(request: Request) -> str:
    """Identify a visitor by IP address. An IPv6 client controls a whole /64 network, so use that prefix."""
    host = request.client.host if request.client else ""
    return str(IPv6Network((host, 64), strict=False)) if ":" in host else host


TheConcert = Annotated[Concert, Depends(grain(Concert, "concert", timeout=10.0))]
Buyer = Annotated[str, Query(min_length=1, max_length=100)]


@app.post("/concerts/{concert}/seats/{seat}", dependencies=[Depends(no_foreign_page)])
async def hold(request: Request, seat: str, buyer: Buyer, concert: TheConcert) -> datetime:
    if held_max() is None:
        return await concert.hold(seat, buyer)
    return await concert.hold(seat, buyer, visitor_of(request))  # addresses are stored only for the limit


@app.post("/concerts/{concert}/seats/{seat}/payment", dependencies=[Depends(no_foreign_page)])
async def pay(seat: str, buyer: Buyer, concert: TheConcert) -> None:
    await concert.pay(seat, buyer)


@app.get("/concerts/{concert}/events")
async def events(request: Request, concert: TheConcert) -> StreamingResponse:
    """All seats, and then each change, as server-sent events."""
    await concert.seats()  # fail early: once the stream has started, an error cannot set the HTTP status
    return StreamingResponse(_events(request.state.cluster, concert), media_type="text/event-stream")


async def _events(cluster: Cluster, concert: Concert) -> AsyncIterator[str]:
    waiting: asyncio.Queue[SeatChanged | TopicGap | None] = asyncio.Queue(100)

    async def changed(context: Any) -> None:
        await waiting.put(context.message)

    async def end() -> None:
        await cluster.closing  # shutdown waits for this response; the browser reconnects to another server
        await waiting.put(None)

    topic = topic_of(concert.cluster_identity.identity)
    subscription = await cluster.subscribe(topic, changed, on_gap=waiting.put)
    ending = asyncio.create_task(end())
    try:
        yield f"data: {json.dumps(await concert.seats())}\n\n"
        while (change := await waiting.get()) is not None:
            if isinstance(change, TopicGap):
                seats = await concert.seats()
            else:
                seats = {change.seat: await concert.status(change.seat)}
            yield f"data: {json.dumps(seats)}\n\n"
    finally:
        ending.cancel()
        await cluster.unsubscribe(topic, subscription)


@app.get("/concerts/{concert}")
async def page(concert: str) -> HTMLResponse:
    if not is_planned(concert):
        raise HTTPException(HTTPStatus.NOT_FOUND)
    return HTMLResponse((Path(__file__).parent / "page.html").read_text(encoding="utf-8"))


@app.exception_handler(DbgrainsError)
async def failed(request: Request, error: DbgrainsError) -> JSONResponse:
    code = error.code if isinstance(error, GrainError) else ""
    status = STATUSES.get(code) or http_status(error)
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:  # the response omits the cause, so log it
        log.warning("%r failed: %r", request.url.path, error)
    return JSONResponse({"error": http_body(error)["error"], "code": code}, status, http_headers(error))
