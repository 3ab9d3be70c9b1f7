"""The provider suite on Amazon ECS, emulated by moto."""

import asyncio
from collections.abc import Iterator

import pytest

from dbgrains.backends.discovery.ecs import CLUSTER, EcsProvider, data_of
from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
from tests.support.fake_ecs import FakeEcs, fake_ecs


class Tasks:
    """Each provider is in a task of its own."""

    can_expire = False

    def __init__(self, ecs: FakeEcs) -> None:
        self.ecs = ecs

    def create(self) -> EcsProvider:
        self.ecs.run_task()
        return EcsProvider(poll_interval_s=0.4)

    async def evict(self, cluster: str, member_id: str) -> None:
        await asyncio.to_thread(self._evict, member_id)

    async def save(self, cluster: str) -> None:
        """The tags of running tasks are never restored from a backup."""

    async def restore(self, cluster: str, picture: None) -> None:
        await asyncio.to_thread(self._untag, cluster)

    def _untag(self, cluster: str) -> None:
        for arn, tags in self.ecs.tags().items():
            if tags.get(CLUSTER) == cluster:
                self.ecs.client.untag_resource(resourceArn=arn, tagKeys=list(tags))

    def _evict(self, member_id: str) -> None:
        for arn, tags in self.ecs.tags().items():
            if (data_of(tags) or ("",))[0] == member_id:
                self.ecs.client.untag_resource(resourceArn=arn, tagKeys=list(tags))


@pytest.fixture(scope="module")
def ecs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeEcs]:
    with fake_ecs(tmp_path_factory.mktemp("ecs")) as ecs:
        yield ecs


@pytest.fixture
def provider_factory(ecs: FakeEcs, monkeypatch: pytest.MonkeyPatch) -> Tasks:
    """moto shares one interpreter with all members, and twenty of them would overload it without a quota."""
    monkeypatch.setattr("dbgrains.backends.discovery.ecs.CALLS_PER_S", 20)
    monkeypatch.setattr("dbgrains.backends.discovery.ecs_api.READ_TIMEOUT_S", 60)
    ecs.stop_tasks()  # those of earlier tests would count toward the quota
    return Tasks(ecs)


@pytest.mark.thorough
class TestEcs(ClusterProviderConformance):
    pass
