"""A function unsubscribes once, while the database is unavailable."""

from tests.released.programs._failing_topics import run, show
from tests.released.programs._one_member import outcome_of


async def main(cluster, store):
    await cluster.subscribe("room", show)
    store.is_down = True
    print(await outcome_of(cluster.unsubscribe("room", show)))
    store.is_down = False
    print("failed:", (await cluster.publisher().publish("room", "late", wait_for="delivered")).failed)


run(main)
