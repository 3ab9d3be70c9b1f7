"""A member with a persistent topic, which publishes on request: python -m <this module> DATABASE URL"""

import sys
from datetime import timedelta

from google.protobuf.any_pb2 import Any
from google.protobuf.struct_pb2 import Struct

from dbgrains import Cluster, ClusterConfig, Grain, State, Topics, run
from tests.multiprocess.support.announce import announce_and_stay


def event(order):
    """What `Any.Pack` gives in a process whose maps have this order."""
    entries = [Struct(fields={key: {"string_value": "x"}}).SerializeToString() for key in order]
    return Any(type_url="type.googleapis.com/google.protobuf.Struct", value=b"".join(entries))


class Ledger(Grain, transactional=True):
    count = State(int, default=0)

    async def on_receive(self, event: Any) -> int:
        self.count.value += 1
        return self.count.value


class Webhook(Grain):
    """Sends with the release of its member."""

    async def deliver(self, key: str, order: str) -> list[int]:
        return await deliver(self.context.cluster, key, order)


class Listener(Grain):
    """Subscribes with the release of its member."""

    async def follow(self, topic: str) -> None:
        await self.context.cluster.subscribe(topic, self, guarantee="at_least_once")


async def deliver(cluster, key, order):
    """Returns the event's numbers in the topic and in the ledger."""
    message = event(order)
    return [
        (await cluster.publisher().publish("events", message, idempotency_key=key)).sequence,
        await cluster.request("only", "ledger", message, idempotency_key=key),
    ]


def events(database, url, *, client=False):
    return Cluster(
        "events",
        kinds=[] if client else [Ledger.kind(keep_keys=3600), Webhook, Listener],
        config=ClusterConfig(request_timeout_s=60, idempotency_ttl_s=600),
        extensions=[Topics(keep={"events": timedelta(days=7)})],
        client=client,
        **{database: url},
    )


if __name__ == "__main__":
    sys.exit(run(events(*sys.argv[1:]), until=announce_and_stay))
