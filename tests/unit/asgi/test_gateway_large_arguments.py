"""A large request to a grain in the gateway's own process does not block the event loop."""

import asyncio
import threading

import httpx
import pydantic

from dbgrains import Cluster, Grain
from dbgrains.asgi import gateway


async def test_large_list_is_decoded_over_several_loop_iterations():
    iteration = 0
    decoding_iterations = set()

    class Line(pydantic.BaseModel):
        text: str

        def model_post_init(self, _):
            if threading.current_thread() is threading.main_thread():
                decoding_iterations.add(iteration)

    class Basket(Grain):
        async def fill(self, lines: list[Line], first: int) -> list[int]:
            return [int(line.text) for line in lines[first:]]

    async def count_iterations():
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    lines = [{"text": str(number).ljust(1000)} for number in range(500)]
    async with Cluster("shop", kinds=[Basket]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Basket]))
        counting = asyncio.create_task(count_iterations())
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            response = await client.post("/basket/ada/fill", json={"lines": lines, "first": 1})
        counting.cancel()

    assert response.json() == list(range(1, 500))
    assert len(decoding_iterations) >= 3
