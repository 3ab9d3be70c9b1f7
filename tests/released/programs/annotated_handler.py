"""A subscribed function is annotated with the type of its messages, and reads them from the context anyway."""

from tests.released.programs._failing_topics import run


async def show(received: str):
    print(received.message)


async def main(cluster, store):
    await cluster.subscribe("room", show)
    await cluster.publisher().publish("room", "hello", wait_for="delivered")


run(main)
