"""A grain that mixes `save_later` with transactions."""

import asyncio

from dbgrains import Grain, State, reentrant, transaction


class Video(Grain):
    views = State(int, default=0)
    paid = State(int, default=0)

    async def view(self, is_half: bool = False) -> None:
        self.views.value += 0.5 if is_half else 1
        self.views.save_later(within=60)

    @reentrant
    @transaction
    async def pay(self) -> None:
        self.paid.value = self.views.value
        await asyncio.sleep(1)

    @reentrant
    @transaction
    async def boost(self, before_s: float, after_s: float) -> None:
        await asyncio.sleep(before_s)
        self.views.value += 100
        await asyncio.sleep(after_s)

    async def leave(self) -> tuple[float, int]:
        self.context.deactivate()
        return self.views.value, self.paid.value


async def view_during(video, call):
    running = asyncio.ensure_future(call)
    await asyncio.sleep(0.5)
    await video.view()
    await asyncio.wait([running])
    print("failed" if running.exception() else "committed")
