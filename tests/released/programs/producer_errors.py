"""A long outage stops a producer with its cause, and `on_error` is asked even about a short one."""

from dbgrains import BatchingProducerConfig, PublishingErrorDecision
from tests.released.programs._failing_topics import run
from tests.released.programs._one_member import outcome_of


def on_error(retries, error, batch):
    print("asked:", retries, type(error).__name__, batch.messages)
    return PublishingErrorDecision.retry_batch_after(8)


async def main(cluster, store):
    store.fail_for(7)
    async with cluster.batching_producer("handled", BatchingProducerConfig(on_error=on_error)) as producer:
        print(await outcome_of(producer.produce(20.5)))

    store.fail_for(20)
    async with cluster.batching_producer("unhandled") as producer:
        print(await outcome_of(producer.produce(20.5)), producer.is_stopped)


run(main)
