"""A helpdesk for many tenants: each ticket is a grain, and an index on its fields serves the list page.

    uvicorn helpdesk:app                                        # everything is in memory
    DBGRAINS_REDIS=redis://localhost:6379 uvicorn helpdesk:app  # or DBGRAINS_POSTGRES

The list reads the stored tickets in one batch, and activates none of them.
"""

import os
from datetime import date
from typing import Annotated, Any, Literal

from fastapi import FastAPI, HTTPException, Path, Query, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from dbgrains import Cluster, ConfigError, DbgrainsError, Grain, State, StateIndex
from dbgrains.asgi import cluster_lifespan, http_body, http_headers, http_status

Status = Literal["open", "closed"]

Tenant = Annotated[str, Path(pattern=r"^[a-z0-9-]{1,40}$")]
"""It has no colon, so it cannot reach another tenant's identities. Check here that the user belongs to it."""


class Details(BaseModel):
    """The part of a ticket that users edit."""

    title: str
    status: Status = "open"
    due: date | None = None


class TicketData(Details):
    """A ticket as it is stored and listed."""

    tenant: str
    number: int


class Ticket(Grain, transactional=True):
    """One ticket. Its identity is `tenant:number`."""

    data = State(TicketData)
    inbox = StateIndex(data, "tenant", "status", "due")

    async def replace(self, data: TicketData) -> None:
        """Store the ticket. The same commit moves it in the index."""
        self.data.value = data


class TicketPage(BaseModel):
    """Pass `next` as `after` to get the following page."""

    tickets: list[TicketData]
    next: str | None


def make_cluster() -> Cluster:
    """Create this process's member."""
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {"redis": os.getenv("DBGRAINS_REDIS"), "postgres": os.getenv("DBGRAINS_POSTGRES")}
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster("helpdesk", kinds=[Ticket], **urls)


app = FastAPI(lifespan=cluster_lifespan(make_cluster))


@app.put("/{tenant}/tickets/{number}", status_code=204)
async def put_ticket(request: Request, tenant: Tenant, number: int, details: Details) -> None:
    """Create or replace a ticket."""
    cluster: Cluster = request.state.cluster
    data = TicketData(tenant=tenant, number=number, **details.model_dump())
    await cluster.grain(Ticket, f"{tenant}:{number}").replace(data)


@app.get("/{tenant}/tickets")
async def list_tickets(
    request: Request,
    tenant: Tenant,
    status: Status = "open",
    size: Annotated[int, Query(ge=1, le=200)] = 50,
    after: str | None = None,
) -> TicketPage:
    """List the tenant's tickets by due date. Those without one come last."""
    cluster: Cluster = request.state.cluster
    found = cluster.find(Ticket, Ticket.inbox.where(tenant=tenant, status=status))
    try:
        page = await found.page(size, after=after, values=Ticket.data)
    except ConfigError as error:  # the cursor is malformed
        raise HTTPException(400, str(error)) from error
    return TicketPage(tickets=page.values, next=page.next)


@app.exception_handler(DbgrainsError)
async def on_error(_: Request, error: DbgrainsError) -> JSONResponse:
    """Map an error of the cluster to its HTTP status."""
    return JSONResponse(http_body(error), http_status(error), http_headers(error))
