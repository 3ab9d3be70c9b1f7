"""An AI agent whose answers survive crashes, deployments and page reloads. See README.md."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from fake_services import Message, ToolCall, book_flight, language_model, search_flights

from dbgrains import Grain, GrainError, State, StateList, readonly, reentrant, transaction

TOOLS = {"search_flights": search_flights, "book_flight": book_flight}
NEEDS_APPROVAL = {"book_flight"}
APPROVAL_TIMEOUT = timedelta(minutes=2)
MODEL_CALLS_MAX = 10

Kind = Literal["user", "assistant", "word", "approval", "tool", "bill"]


@dataclass(frozen=True)
class Event:
    """An update of the page. A "word" extends its block and every other kind replaces it, so a retry is harmless."""

    id: int
    block: str
    kind: Kind
    text: str


class Wallet(Grain):
    credits = State(int, default=100)

    @transaction  # a job that calls this is applied exactly once
    async def charge(self, amount: int) -> None:
        self.credits.value -= amount

    @readonly
    async def balance(self) -> int:
        return self.credits.value


class Conversation(Grain):
    history = StateList(Message, maxlen=50)  # what the model sees
    events = StateList(Event, maxlen=5_000)  # what the page shows

    async def on_started(self) -> None:
        self.changed = asyncio.Event()

    async def ask(self, user: str, question: str) -> None:
        if await self.context.grain(Wallet, user).balance() <= 0:
            raise GrainError("You have no credits left.", code="no_credits")
        await self.outbox.call(self.answer, user, question)

    async def decide(self, block: str, approved: bool) -> None:
        await self.outbox.signal(f"approval {block}", approved)

    @reentrant  # the grain serves other calls while the model writes
    async def answer(self, user: str, question: str) -> None:
        """A job. After a crash or a wait it runs again from the top, and finished steps return their results."""
        run = self.outbox.call_id
        earlier = await self.outbox.step("start", self._start, f"{run}-question", question)
        messages = [Message("user", question)]
        for turn in range(MODEL_CALLS_MAX):
            text, call = await self.outbox.step(f"model {turn}", self._generate, f"{run}-{turn}", earlier + messages)
            messages.append(Message("assistant", text))
            if call is None:
                break
            messages.append(Message("tool", await self._use_tool(f"{run}-{turn}-tool", call)))
        cost = await self.outbox.step("finish", self._finish, user, messages)
        await self._show(f"{run}-bill", "bill", f"Cost: {cost} credits")

    async def follow(self, after: int) -> AsyncIterator[Event]:
        """The events after this id: first the stored ones, then new ones as they happen."""
        after = min(after, self._last_id())  # the page may have outlived an in-memory conversation
        while True:
            changed = self.changed
            if (missing := self._last_id() - after) > 0:
                for event in self.events[-missing:]:
                    after = event.id
                    yield event
            await changed.wait()

    async def _start(self, block: str, question: str) -> list[Message]:
        await self._show(block, "user", question)
        return list(self.history)

    async def _generate(self, block: str, messages: list[Message]) -> tuple[str, ToolCall | None]:
        await self._show(block, "assistant", "")  # clears the words of an interrupted attempt
        text = ""
        async for chunk in language_model(messages):
            if isinstance(chunk, ToolCall):
                return text, chunk
            text += chunk
            await self._show(block, "word", chunk)
        return text, None

    async def _use_tool(self, block: str, call: ToolCall) -> str:
        if call.name in NEEDS_APPROVAL and not await self._is_approved(block, call):
            result = "Not approved"
        else:
            result = await self.outbox.step(f"run {block}", TOOLS[call.name], call.argument, idempotency_key=block)
        await self.outbox.step(f"show {block}", self._show, block, "tool", result)
        return result

    async def _is_approved(self, block: str, call: ToolCall) -> bool:
        await self.outbox.step(f"ask {block}", self._show, block, "approval", f"{call.name}({call.argument})")
        try:
            return await self.outbox.wait(f"approval {block}", bool, timeout=APPROVAL_TIMEOUT)
        except TimeoutError:
            return False

    @transaction  # as a step, this commits exactly once
    async def _finish(self, user: str, messages: list[Message]) -> int:
        cost = sum(message.role != "user" for message in messages)  # a credit for each reply and each tool call
        await self.history.extend(messages)
        await self.outbox.call(self.context.grain(Wallet, user).charge, cost)
        return cost

    async def _show(self, block: str, kind: Kind, text: str) -> None:
        async with transaction(self):
            await self.events.append(Event(self._last_id() + 1, block, kind, text))
        self.changed.set()
        self.changed = asyncio.Event()

    def _last_id(self) -> int:
        return self.events[-1].id if self.events else 0
