"""With a batching lookup, the activator claims each identity once and keeps its calls in order."""

import pytest

from dbgrains import ActivationFailedError, ActorSystem, ClusterConfig, NotHereError
from dbgrains.errors import MovedError, StorageUnavailableError
from dbgrains.interfaces.plugins import Asker, Elsewhere, Granted, Later
from dbgrains.model.identity import ClusterIdentity
from tests.unit.support.activator import GrainHost, GrantingLookup


class BulkLookup(GrantingLookup):
    """Lookup that answers when the test wants it to."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, Asker]] = []
        self.admitted = 0
        self.broken = False

    async def admit(self, identity: ClusterIdentity) -> Granted:
        self.admitted += 1
        return Granted(7, None)

    def ask(self, identity: ClusterIdentity, asker: Asker) -> None:
        if self.broken:
            raise RuntimeError("a bug")
        self.asked.append((identity.identity, asker))


@pytest.fixture
async def host():
    host = GrainHost(ActorSystem("test"), BulkLookup(), ClusterConfig())
    yield host
    await host.stop()


async def test_one_claim_admits_waiters_in_order(host):
    calls = [host.call("1", number) for number in range(3)]
    ((identity, asker),) = host.lookup.asked
    assert not host.activator.is_empty

    assert asker.admitted(Granted(5, None))

    assert identity == "1"
    assert [await call for call in calls] == [0, 1, 2]
    assert host.log == [(0, 5), (1, 5), (2, 5)]
    assert host.activator.count == 1
    assert host.lookup.admitted == 0


async def test_rejection_and_redirect_reach_all_waiters(host):
    refused, moved = [host.call("1", 0), host.call("1", 1)], host.call("2", 2)
    (_, first), (_, second) = host.lookup.asked

    first.refused(StorageUnavailableError("away"))
    assert second.admitted(Elsewhere("b.0", "b:1"))

    for call in refused:
        with pytest.raises(StorageUnavailableError, match="away"):
            await call
    with pytest.raises(MovedError) as error:
        await moved
    assert error.value.member_id == "b.0"
    assert host.activator.is_empty


async def test_deferred_admission_is_retried(host):
    call = host.call("1", 0)
    ((_, asker),) = host.lookup.asked

    assert asker.admitted(Later(0.01, "closed"))

    assert await call == 0
    assert host.log == [(0, 7)]


async def test_lookup_error_fails_waiters_without_leak(host):
    host.lookup.broken = True

    with pytest.raises(ActivationFailedError, match="a bug"):
        await host.call("1", 0)
    assert host.activator.is_empty


async def test_closed_activator_declines_late_grant(host):
    call = host.call("1", 0)
    ((_, asker),) = host.lookup.asked
    host.activator.close("it leaves")
    assert not host.activator.is_empty

    await host.activator.cancel_tasks()

    with pytest.raises(NotHereError, match="it leaves"):
        await call
    assert not asker.admitted(Granted(5, None))
    asker.refused(StorageUnavailableError("late"))
    assert host.activator.is_empty
    assert host.activator.count == 0
