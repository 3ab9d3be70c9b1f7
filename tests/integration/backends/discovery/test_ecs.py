"""The ECS provider under API failures. moto cannot emulate them, so these tests use botocore's stubs."""

import json
import math
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import botocore.session
import pytest
from botocore.stub import Stubber

from dbgrains import ConfigError, EcsProvider, ecs_address
from dbgrains.backends.discovery import ecs as ecs_provider
from dbgrains.backends.discovery.ecs import data_of, look_interval_s, tags_of
from dbgrains.backends.discovery.ecs_api import METADATA_VARIABLE, Ecs
from dbgrains.backends.discovery.kv_rules import describe
from dbgrains.errors import StorageAuthError, StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.model.topology import Member
from dbgrains.testing.conformance.cluster_provider import ProviderScene
from dbgrains.testing.waiting import until
from tests.architecture.source import ROOT
from tests.support.fake_ecs import CLUSTER, REGION, TASK_ADDRESS, Metadata, no_amazon

pytestmark = pytest.mark.thorough

TASK = f"arn:aws:ecs:{REGION}:123456789012:task/{CLUSTER}/"
MEMBER = Member("a.01J", "10.0.3.7:8090", frozenset({"cart"}), {"zone": "a"})


@pytest.fixture
def metadata(tmp_path: Path) -> Iterator[Metadata]:
    with Metadata() as metadata, no_amazon(tmp_path, metadata, metadata.url):
        yield metadata


class Stubbed:
    """A botocore client for the API that returns stubbed responses and never connects."""

    def __init__(self) -> None:
        self.client = botocore.session.get_session().create_client("ecs", region_name=REGION)
        self.answers = Stubber(self.client)
        self.answers.activate()
        self.ecs = Ecs(self.client, CLUSTER, f"{TASK}own", ThreadPoolExecutor(1))

    def lists(self, *names: str, token: str = "") -> None:
        page: dict[str, Any] = {"taskArns": [TASK + name for name in names]}
        self.answers.add_response("list_tasks", page | ({"nextToken": token} if token else {}))

    def describes(self, **tags: dict[str, str]) -> None:
        tasks = [
            {
                "taskArn": TASK + name,
                "desiredStatus": "RUNNING",
                "tags": [{"key": key, "value": value} for key, value in some.items()],
            }
            for name, some in tags.items()
        ]
        self.answers.add_response("describe_tasks", {"tasks": tasks})


@pytest.fixture
def stubbed(metadata: Metadata) -> Iterator[Stubbed]:
    stubbed = Stubbed()
    yield stubbed
    stubbed.ecs.close()


async def test_tasks_are_paged_and_described_in_batches(stubbed: Stubbed):
    first, second = [f"t{number}" for number in range(100)], [f"t{number}" for number in range(100, 130)]
    stubbed.lists(*first, token="more")
    stubbed.lists(*second)
    stubbed.describes(**{name: {"n": name} for name in first})
    stubbed.describes(**{name: {"n": name} for name in second})

    found = {arn: tags async for arn, tags in stubbed.ecs.tasks()}

    assert found == {TASK + name: {"n": name} for name in (*first, *second)}
    stubbed.answers.assert_no_pending_responses()


async def test_stopping_tasks_are_listed_while_running(stubbed: Stubbed):
    states = ["RUNNING", "DEACTIVATING", "STOPPING", "DEPROVISIONING", "STOPPED", "DELETED"]
    tasks = [{"taskArn": TASK + state, "desiredStatus": "STOPPED", "lastStatus": state} for state in states]
    asked = {"cluster": CLUSTER, "desiredStatus": "STOPPED"}
    stubbed.answers.add_response("list_tasks", {"taskArns": [TASK + state for state in states]}, asked)
    stubbed.answers.add_response("describe_tasks", {"tasks": tasks})

    found = [arn async for arn, _ in stubbed.ecs.stopping_tasks()]

    assert found == [TASK + state for state in states[:3]]


@pytest.mark.parametrize(
    ("code", "kind", "text"),
    [
        ("ThrottlingException", StorageUnavailableError, "ThrottlingException"),
        ("AccessDeniedException", StorageConfigError, "task role needs ecs:ListTasks, ecs:DescribeTasks"),
        ("UnrecognizedClientException", StorageAuthError, "Does the task have a role"),
        ("ClusterNotFoundException", StorageConfigError, f"cluster {CLUSTER}"),
    ],
)
async def test_rejected_call_is_explained(stubbed: Stubbed, code: str, kind: type[StorageError], text: str):
    stubbed.answers.add_client_error("list_tasks", code, "refused")

    with pytest.raises(kind, match=text):
        async for _ in stubbed.ecs.tasks():
            pass


async def test_failed_poll_removes_no_member(stubbed: Stubbed, monkeypatch: pytest.MonkeyPatch):
    async def opened(_: object) -> Ecs:
        return stubbed.ecs

    monkeypatch.setattr(Ecs, "open", opened)
    scene = ProviderScene(factory=None)  # type: ignore[arg-type]
    client = scene.services("client", is_client=True)
    tags = tags_of(scene.cluster, MEMBER)
    stubbed.lists("one")
    stubbed.describes(one=tags)
    stubbed.lists("one")
    stubbed.answers.add_client_error("describe_tasks", "ThrottlingException", "Rate exceeded")
    provider = EcsProvider(poll_interval_s=0.05)

    await provider.start(client)
    await until(lambda: "Rate exceeded" in provider.trouble)

    assert client.topology.members == (MEMBER,)
    await provider.stop(graceful=True)


@pytest.mark.parametrize(("tasks", "members"), [(1, 1), (100, 30), (100, 100), (101, 101), (1000, 400)])
def test_members_use_at_most_half_of_quota(tasks: int, members: int):
    calls = math.ceil(tasks / 100) * 2  # pages of ListTasks and of DescribeTasks

    assert members * calls / look_interval_s(tasks, members) == pytest.approx(20 / 2)


def test_tags_replace_stale_member_metadata():
    large = Member("b.01J", "10.0.3.8:8090", frozenset(f"kind-{number}" for number in range(50)), {"ü": "|"})

    left = tags_of("shop", large)
    now = left | tags_of("shop", MEMBER)

    assert all(len(value) <= 256 for value in left.values())
    assert data_of(left) == (large.id, describe(large))
    assert len(now) > len(tags_of("shop", MEMBER))
    assert data_of(now) == (MEMBER.id, describe(MEMBER))
    assert data_of({key: value for key, value in left.items() if not key.endswith("01")}) is None


def test_untaggable_metadata_is_rejected():
    many = Member("b.01J", "10.0.3.8:8090", frozenset(f"kind-{number}" for number in range(2000)))

    with pytest.raises(ConfigError, match="shorten the 2000 kinds"):
        tags_of("shop", many)
    with pytest.raises(ConfigError, match="writes it into a tag"):
        tags_of("shop|eu", MEMBER)


def test_missing_variable_is_named(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv(METADATA_VARIABLE, raising=False)

    for make in (EcsProvider, ecs_address):
        with pytest.raises(ConfigError, match=f"{METADATA_VARIABLE} is not set.*not in an Amazon ECS task"):
            make()


async def test_missing_metadata_or_address_is_reported(metadata: Metadata, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(ecs_provider, "START_PAUSE_S", 0.001)
    assert ecs_address() == TASK_ADDRESS
    metadata.network_mode = "bridge"
    with pytest.raises(ConfigError, match="networkMode awsvpc"):
        ecs_address()
    metadata.status = 500
    scene = ProviderScene(factory=None)  # type: ignore[arg-type]

    with pytest.raises(StorageUnavailableError, match=r"/task: status 500 \(attempt 6/6\)"):
        await EcsProvider().start(scene.services("a"))


async def test_missing_role_is_reported(metadata: Metadata):
    """`no_amazon` lets botocore look for credentials nowhere else, and restores the environment."""
    del os.environ["AWS_ACCESS_KEY_ID"]
    del os.environ["AWS_SECRET_ACCESS_KEY"]
    os.environ[METADATA_VARIABLE] = f"{metadata.url}/{TASK}own"
    scene = ProviderScene(factory=None)  # type: ignore[arg-type]

    with pytest.raises(StorageAuthError, match="taskRoleArn"):
        await EcsProvider().start(scene.services("a"))


def test_deployment_files_are_valid_and_sufficient(stubbed: Stubbed):
    definition = json.loads((ROOT / "deploy" / "ecs-task-definition.json").read_text())
    role = json.loads((ROOT / "deploy" / "ecs-task-role.json").read_text())
    stubbed.answers.add_response("register_task_definition", {}, definition)

    stubbed.client.register_task_definition(**definition)  # botocore checks all names and types

    allowed = {action for statement in role["Statement"] for action in statement["Action"]}
    assert allowed == {"ecs:ListTasks", "ecs:DescribeTasks", "ecs:TagResource", "ecs:UntagResource"}
