"""A producer without `on_error` publishes while the database is unavailable for seven seconds."""

from tests.released.programs._failing_topics import run
from tests.released.programs._one_member import outcome_of


async def main(cluster, store):
    store.fail_for(7)
    async with cluster.batching_producer("readings") as producer:
        print(await outcome_of(producer.produce(20.5)), producer.is_stopped)


run(main)
