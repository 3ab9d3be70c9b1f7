"""EventStream: the items of a stream as server-sent events, for one client.

Each item is an event with a line of JSON; the last event is `end`, or `error` with the body that an error has. The
stream ends with its client, with one that reads nothing any more, and with the server: an open stream would keep a
server from ending.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from dbgrains.asgi.disconnect import client_gone
from dbgrains.asgi.grains import http_body
from dbgrains.errors import DbgrainsError, GrainError, Outcome
from dbgrains.json_api.method import to_json
from dbgrains.util.tasks import new_task

if TYPE_CHECKING:
    from dbgrains.asgi.protocols import Receive, Send
    from dbgrains.cluster.lifecycle import OneTimeEvent

FIRST_ITEM_S: Final = 1.0
"""Time for which the answer to a stream waits for its first item, because until then it can tell an error."""

KEEP_ALIVE_S: Final = 15.0
"""Pause after which a silent stream gets a comment, so that proxies between keep it open."""

UNREAD_S: Final = 60.0
"""Time for which a client may read nothing although there is something to read."""

HEADERS: Final = (
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
)

_END: Final = object()
"""Stands for the end of a stream."""


class EventStream:
    """Sends the items of a stream that is open already."""

    def __init__(
        self,
        items: AsyncIterator[Any],
        event_of: Callable[[Any], Awaitable[bytes]],
        closing: OneTimeEvent,
        *,
        opens_with_item: bool = False,
    ) -> None:
        """`event_of` makes the lines of an event from an item. `closing` is reached when the server is about to end.

        `opens_with_item`: the response starts only with the first item or an error. The items must limit that time.
        """
        self._items = items
        self._event_of = event_of
        self._opens_with_item = opens_with_item
        self._coming = self._next()
        self._closing = asyncio.ensure_future(closing)

    async def respond(self, receive: Receive, send: Send, headers: Sequence[tuple[bytes, bytes]] = HEADERS) -> None:
        """Send events until the stream ends, the client disconnects or the server shuts down. Then close the stream.

        An error that precedes the first item is raised, because it can still be the status of the response.
        """
        try:
            await asyncio.wait((self._coming,), timeout=FIRST_ITEM_S)
            if self._coming.done():
                self._coming.result()
            await self._send(receive, send, headers)
        finally:
            await self._close()

    async def _send(self, receive: Receive, send: Send, headers: Sequence[tuple[bytes, bytes]]) -> None:
        gone = asyncio.ensure_future(client_gone(receive))
        try:
            if self._opens_with_item:
                await asyncio.wait((self._coming, self._closing, gone), return_when=asyncio.FIRST_COMPLETED)
            await send({"type": "http.response.start", "status": int(HTTPStatus.OK), "headers": list(headers)})
            goes_on = True
            while goes_on:
                await asyncio.wait(
                    (self._coming, self._closing, gone), timeout=KEEP_ALIVE_S, return_when=asyncio.FIRST_COMPLETED
                )
                if gone.done():
                    return
                event, goes_on = await self._event()
                await send_part(send, event, more=goes_on)
        except TimeoutError:  # middleware may end the answer in good order, so it must say that it is not whole
            await self._close()
            error = GrainError("the client has read nothing for too long; open the stream again", code="not_read")
            error.outcome = Outcome.MAY_HAVE_RUN
            with suppress(OSError):
                await send_part(send, _failed(error), more=False)
        except OSError:  # the client has gone
            return
        finally:
            gone.cancel()

    async def _close(self) -> None:
        """End the stream, also while it waits for an item."""
        self._closing.cancel()
        self._coming.cancel()
        await asyncio.wait((self._coming,))
        if not self._coming.cancelled():
            self._coming.exception()  # the client was told of the error, or is gone
        if (aclose := getattr(self._items, "aclose", None)) is not None:
            await aclose()

    async def _event(self) -> tuple[bytes, bool]:
        """The next event, and whether more can follow."""
        if self._closing.done():
            error = GrainError("the server is about to end; open the stream again", code="server_ends")
            error.outcome = Outcome.MAY_HAVE_RUN
            return _failed(error), False
        if not self._coming.done():
            return b": waiting\n\n", True
        try:
            item = self._coming.result()
            if item is _END:
                return b"event: end\ndata: null\n\n", False
            event = await self._event_of(item)
        except DbgrainsError as error:
            return _failed(error), False
        self._coming = self._next()
        return event + b"\n\n", True

    def _next(self) -> asyncio.Task[Any]:
        async def next_item() -> Any:
            return await anext(self._items, _END)

        return new_task(next_item(), name="dbgrains event stream")


async def send_part(send: Send, part: bytes, *, more: bool) -> None:
    """Send a part of an answer. TimeoutError if its client reads nothing for `UNREAD_S`."""
    async with asyncio.timeout(UNREAD_S):
        await send({"type": "http.response.body", "body": part, "more_body": more})


def _failed(error: DbgrainsError) -> bytes:
    return b"event: error\ndata: " + to_json(http_body(error)) + b"\n\n"
