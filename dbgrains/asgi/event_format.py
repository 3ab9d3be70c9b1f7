"""Encode stream items, topic messages and other values as server-sent events."""

import string
from typing import Final
from urllib.parse import quote, unquote

from dbgrains.asgi.event_stream import EventStream
from dbgrains.asgi.http_errors import http_body
from dbgrains.errors import SerializationError
from dbgrains.json_api.large_values import write_response
from dbgrains.json_api.method import JsonMethod, to_json
from dbgrains.logs.logger import get_logger
from dbgrains.pubsub.messages import Unreadable
from dbgrains.pubsub.rules import Position, TopicGap
lazy from dbgrains.core.cluster.lifecycle import OneTimeEvent
lazy from dbgrains.pubsub.persistence.replay import KeptMessage, MessageReader

_UNESCAPED: Final = string.punctuation.replace("%", "")

log = get_logger(__name__)


async def stream_event(method: JsonMethod, item: object) -> bytes:
    """Encode an item of a grain's stream. The method's annotation determines which fields are hidden."""
    return _data_line(await write_response(method, item))


async def value_event(value: object) -> bytes:
    return _data_line(to_json(value))


def field_line(name: str, value: object) -> bytes:
    """An `id` or `event` line, percent-encoded: a line break would start another field, and ids return in a header."""
    return f"{name}: {quote(str(value), safe=_UNESCAPED, errors='surrogatepass')}\n".encode()


def field_value(encoded: str) -> str:
    """Decode a value encoded by `field_line`. Raises ValueError if it is not UTF-8."""
    return unquote(encoded, errors="surrogatepass")


def topic_events(messages: MessageReader, closing: OneTimeEvent, *, is_resumed: bool) -> EventStream:
    """Stream the messages of a topic, with their positions as event IDs."""
    messages.is_raw = True  # after an error a browser would reconnect, and fail at the same message
    # A new reader delays the response until it has a start position. Otherwise the browser could miss messages.
    return EventStream(messages, _topic_event, closing, opens_with_item=not is_resumed)


async def _topic_event(message: KeptMessage | TopicGap | Position) -> bytes:
    if isinstance(message, Position):  # a browser without messages also needs an ID to resume from
        return f"id: {message}".encode()
    if isinstance(message, TopicGap):
        return b"event: gap\ndata: " + to_json({"missing": message.missing})
    event, value = f"id: {message.position}\n".encode(), message.value
    if isinstance(value, Unreadable):
        return event + b"event: unreadable\ndata: " + to_json(http_body(value.error))
    try:
        return event + _data_line(to_json(value))
    except Exception as error:  # noqa: BLE001  user code may raise anything, and must not block later messages
        log.warning("topic message is not JSON serializable", type=type(value).__qualname__, error=type(error).__name__)
        return event + b"event: unreadable\ndata: " + to_json(http_body(SerializationError("not JSON serializable")))


def _data_line(json: bytes) -> bytes:
    """Return the `data` line for `json`, without the line breaks that a `msgspec.Raw` may contain."""
    return b"data: " + json.translate(None, b"\r\n")
