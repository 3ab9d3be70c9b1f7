"""A client gets a response from each service of a member, whatever the custom store or lookup behind it does."""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import pytest

from dbgrains import DbIdentityLookup, Grain, MemoryReminderStore, Reminders, State, Topics
from dbgrains.errors import ActorFailedError, DbgrainsError, Outcome, OverloadedError
from dbgrains.management.member.operator import FindIdentity, IdentityFound, ask_member
from dbgrains.pubsub.service import find_missing
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import subscription_of
from dbgrains.state.database_store import IndexedDatabaseStore
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.waiting import until


class Ticket(Grain, transactional=False):
    status = State(str, default="", index=True)

    async def close(self) -> None:
        await self.status.save("closed")


def store_job(client):
    return client.outbox.call(client.grain(Ticket, "1").close)


def search(client):
    return client.find(Ticket, Ticket.status == "closed").page(1)


def check_subscription(client):
    [topics] = [extension for extension in client.extensions if isinstance(extension, Topics)]
    subscription = subscription_of("grain:ticket/1", "at_most_once")
    return find_missing(topics._attached(), None, "news", [subscription])


def locate_grain(client):
    return ask_member(client, client.members[0], FindIdentity("ticket", "1"), IdentityFound, 30)


class Service(NamedTuple):
    request: Callable
    backend: tuple[type, str]
    """The method that the member calls for the request."""
    limit: str


SERVICES = {
    "reminders": Service(store_job, (MemoryReminderStore, "set"), "dbgrains.jobs.queue.service.SERVICE_REQUESTS_MAX"),
    "host": Service(search, (IndexedDatabaseStore, "find"), "dbgrains.json_api.host_service.WORK_MAX"),
    "topics": Service(
        check_subscription, (MemorySubscriberStore, "find_missing"), "dbgrains.pubsub.service.REQUESTS_MAX"
    ),
    "operator": Service(locate_grain, (DbIdentityLookup, "find"), "dbgrains.management.member.operator.LOOKUPS_MAX"),
}

pytestmark = pytest.mark.parametrize("service", SERVICES.values(), ids=SERVICES)


def member_and_client():
    return cluster_of(
        1,
        kinds=[Ticket],
        client=True,
        topics=True,
        extensions=lambda: [Reminders(MemoryReminderStore())],
    )


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
async def test_client_gets_unexpected_error(service, error, monkeypatch):
    async def fail(*_args, **_kwargs):
        raise error("the driver lost its connection")

    async with member_and_client() as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(*service.backend, fail)

            with pytest.raises(ActorFailedError, match="the driver lost its connection") as raised:
                await service.request(cluster.client)

        assert (raised.value.type_name, raised.value.retryable) == (error.__name__, False)
        await service.request(cluster.client)


async def test_hanging_requests_are_limited_and_end_with_member(service, monkeypatch):
    hanging = []

    async def hang(*_args, **_kwargs):
        hanging.append(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(service.limit, 1)
    async with member_and_client() as cluster:
        monkeypatch.setattr(*service.backend, hang)
        first = asyncio.create_task(service.request(cluster.client))
        await until(lambda: hanging)

        with pytest.raises(OverloadedError):
            await service.request(cluster.client)
        await cluster.members[0].shutdown()

        with pytest.raises(DbgrainsError) as raised:
            await first
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert [task.cancelled() for task in hanging] == [True]
