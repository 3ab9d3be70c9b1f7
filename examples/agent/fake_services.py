"""Stand-ins for a language model and for an airline's API. Replace them with real clients."""

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Literal

WORD_DELAY_S = 0.08

bookings: dict[str, str] = {}
"""The airline's database: destinations by idempotency key."""


@dataclass(frozen=True)
class Message:
    role: Literal["user", "assistant", "tool"]
    text: str


@dataclass(frozen=True)
class ToolCall:
    name: str
    argument: str


async def language_model(messages: list[Message]) -> AsyncIterator[str | ToolCall]:
    """Stream the next reply word by word. It may end with a tool call."""
    text, tool_call = scripted_reply(messages)
    for word in re.findall(r"\S+\s*", text):
        await asyncio.sleep(WORD_DELAY_S)
        yield word
    if tool_call is not None:
        yield tool_call


def scripted_reply(messages: list[Message]) -> tuple[str, ToolCall | None]:
    questions = " ".join(message.text for message in messages if message.role == "user")
    cities = re.findall(r"\bto ([A-Z]\w+)", questions)
    if not cities:
        return "I book flights. Tell me where you want to go, such as: Fly me to Lisbon.", None
    city, last = cities[-1], messages[-1]
    if last.role == "user":
        return f"Let me look for flights to {city}.", ToolCall("search_flights", city)
    if last.text.startswith("Found"):
        text = f"There is a direct flight to {city} on Friday morning, and it has seats left. Shall I book it?"
        return text, ToolCall("book_flight", city)
    if last.text.startswith("Booked"):
        return f"You are booked. Enjoy {city}!", None
    return "I have not booked anything. Ask me again whenever you are ready.", None


async def search_flights(city: str, idempotency_key: str) -> str:
    await asyncio.sleep(0.3)
    return f"Found flight DB 204 to {city}, Friday 09:15"


async def book_flight(city: str, idempotency_key: str) -> str:
    await asyncio.sleep(0.3)
    bookings.setdefault(idempotency_key, city)
    return f"Booked flight DB 204 to {city}"
