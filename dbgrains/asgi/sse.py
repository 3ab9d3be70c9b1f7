"""`sse_response`: the gateway's server-sent events, for the application's own endpoints."""

from collections.abc import AsyncIterable, AsyncIterator, Callable
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Any, Final

from starlette.responses import JSONResponse, Response
lazy from starlette.requests import Request
lazy from starlette.types import Receive, Scope, Send

from dbgrains.asgi.event_format import field_line, field_value, stream_event, topic_events, value_event
from dbgrains.asgi.event_stream import HEADERS, EventStream
from dbgrains.asgi.http_errors import http_body, http_headers, http_status
from dbgrains.asgi.lifespan import cluster_of
from dbgrains.config import described
from dbgrains.core.grains.streams import StreamReader
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.json_api.method import json_method
from dbgrains.json_api.public_text import is_only_for_the_log
from dbgrains.logs.logger import get_logger
from dbgrains.pubsub.persistence.replay import MessageReader
from dbgrains.serialization.plain import as_shown
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.core.cluster.lifecycle import OneTimeEvent

_json_method: Final = lru_cache(maxsize=1024)(json_method)

log = get_logger(__name__)


def sse_response[T](
    request: Request,
    items: AsyncIterable[T] | Callable[[str | None], AsyncIterable[T]],
    *,
    id: Callable[[T], object] | None = None,
    event: Callable[[T], str] | None = None,
    cluster: Cluster | None = None,
) -> Response:
    """Create a response that sends each item as a server-sent event with one line of JSON.

    `items` is a grain's stream or any other async iterable. It is closed when the client disconnects or the server
    shuts down. To resume after a reconnect, pass a function instead: it gets the `Last-Event-ID` header, or None, and
    returns the items after that ID. If it raises ValueError for an ID, the status is 400.

    `id` and `event` return the event ID and the event name for an item. A topic, `lambda after: cluster.messages(topic,
    after=after)`, takes neither: its IDs are the positions of its messages. The event names `end` and `error` are
    reserved. An error before the first item becomes the status of the response.

    `cluster` defaults to the one that `cluster_lifespan` started.
    """
    closing = (cluster or cluster_of(request.scope)).closing
    last_id = request.headers.get("last-event-id")
    if isinstance(items, MessageReader):
        raise ConfigError(
            "sse_response: got a topic reader, which cannot resume; expected a function that opens one, such as "
            "lambda after: cluster.messages(topic, after=after)"
        )
    if callable(items):
        try:
            items = as_shown(items, field_value(last_id) if last_id else None)
        except ValueError:
            if not last_id:
                raise
            body = {"error": "the Last-Event-ID header is not an id of this stream", "outcome": "NOT_STARTED"}
            return JSONResponse(body, HTTPStatus.BAD_REQUEST)
    if not isinstance(items, AsyncIterable):
        raise ConfigError(f"sse_response: got {described(items)}; expected a grain's stream or another async iterable")
    if not isinstance(items, MessageReader):
        return _EventStreamResponse(partial(_item_events, aiter(items), closing, {"id": id, "event": event}))
    if id is not None or event is not None:
        raise ConfigError("sse_response: a topic takes no id= or event=; its ids are the positions of its messages")
    return _EventStreamResponse(partial(topic_events, items, closing, is_resumed=bool(last_id)))


def _item_events(
    items: AsyncIterator[object], closing: OneTimeEvent, fields: dict[str, Callable[[Any], object] | None]
) -> EventStream:
    data_of = value_event
    if isinstance(items, StreamReader):
        data_of = partial(stream_event, _json_method(items.for_web().method))

    async def event_of(item: object) -> bytes:
        lines = [field_line(name, value_of(item)) for name, value_of in fields.items() if value_of is not None]
        return b"".join(lines) + await data_of(item)

    return EventStream(items, event_of, closing)


class _EventStreamResponse(Response):
    def __init__(self, open_events: Callable[[], EventStream]) -> None:
        super().__init__()
        self.raw_headers = list(HEADERS)
        self._open_events = open_events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await self._open_events().respond(receive, send, self.raw_headers)
        except DbgrainsError as error:
            if is_only_for_the_log(error):
                log.warning("event stream failed to open", error=str(error))
            await JSONResponse(http_body(error), http_status(error), http_headers(error))(scope, receive, send)
        if self.background is not None:
            await self.background()
