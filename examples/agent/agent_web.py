"""The agent's web application: `uvicorn agent_web:app`."""

import os
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

from agent import Conversation, Wallet
from fastapi import Body, Depends, FastAPI, Request, Response
from fastapi.responses import FileResponse, JSONResponse, RedirectResponse

from dbgrains import Cluster, DbgrainsError
from dbgrains.asgi import cluster_lifespan, http_body, http_headers, http_status, sse_response

USER = "demo"  # take it from your authentication


def new_cluster() -> Cluster:
    kinds = [Conversation.kind(idle_timeout_s=300), Wallet]
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {"redis": os.getenv("DBGRAINS_REDIS"), "postgres": os.getenv("DBGRAINS_POSTGRES")}
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster(
        "agent",
        kinds=kinds,
        **urls,
    )


def conversation(request: Request, chat_id: UUID) -> Conversation:
    return request.state.cluster.grain(Conversation, f"{USER}/{chat_id}")


Chat = Annotated[Conversation, Depends(conversation)]

app = FastAPI(lifespan=cluster_lifespan(new_cluster))


@app.get("/")
async def new_chat() -> Response:
    return RedirectResponse(f"/chats/{uuid4()}")


@app.get("/chats/{chat_id}")
async def page(chat_id: UUID) -> Response:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.get("/chats/{chat_id}/events")
async def events(request: Request, chat: Chat) -> Response:
    return sse_response(request, lambda after: chat.follow(int(after or 0)), id=lambda event: event.id)


@app.post("/chats/{chat_id}/questions", status_code=202)
async def ask(
    chat: Chat,
    id: Annotated[str, Body(pattern=r"^\w{1,32}$")],
    text: Annotated[str, Body(min_length=1, max_length=2_000)],
) -> None:
    await chat.ask(USER, id, text)


@app.post("/chats/{chat_id}/approvals", status_code=202)
async def decide(
    chat: Chat, block: Annotated[str, Body(pattern=r"^\w{1,32}\.tool\d{1,3}$")], approved: Annotated[bool, Body()]
) -> None:
    await chat.decide(block, approved)


@app.get("/balance")
async def balance(request: Request) -> int:
    return await request.state.cluster.grain(Wallet, USER).balance()


@app.exception_handler(DbgrainsError)
async def failed(request: Request, error: DbgrainsError) -> Response:
    return JSONResponse(http_body(error), http_status(error), http_headers(error))
