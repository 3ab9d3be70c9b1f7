"""Amazon ECS as emulated by moto, and the task metadata endpoint. Both listen on loopback.

moto differs from ECS: it does not paginate, accepts tags that ECS rejects, and does not check permissions. Tests of
those behaviors use botocore's stubs.
"""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from unittest import mock

import botocore.session

from dbgrains.backends.discovery.ecs_api import METADATA_VARIABLE

REGION: Final = "eu-west-1"

CLUSTER: Final = "site"

TASK_ADDRESS: Final = "10.0.3.7"
"""The address that each task is told to have. No test connects to it."""


class Metadata(ThreadingHTTPServer):
    """Answers `/<task arn>` and `/<task arn>/task`, as ECS does for one task."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _MetadataHandler)
        self.network_mode = "awsvpc"
        self.status = 200

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def __enter__(self) -> Metadata:
        threading.Thread(target=self.serve_forever, name="task metadata", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _MetadataHandler(BaseHTTPRequestHandler):
    server: Metadata

    def do_GET(self) -> None:
        arn, is_task = self.path.removesuffix("/task").strip("/"), self.path.endswith("/task")
        network = {"NetworkMode": self.server.network_mode, "IPv4Addresses": [TASK_ADDRESS]}
        about: dict[str, Any] = {"Cluster": CLUSTER, "TaskARN": arn} if is_task else {"Networks": [network]}
        body = json.dumps(about).encode()
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *values: object) -> None:
        """Print nothing."""


@contextmanager
def no_amazon(folder: Path, metadata: Metadata, endpoint_url: str) -> Iterator[None]:
    """An environment in which botocore connects only to these servers.

    The machine's settings are ignored, and botocore does not search for credentials.
    """
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith("AWS_") and "proxy" not in name.lower()
    }
    ours = {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_ENDPOINT_URL": endpoint_url,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": metadata.url,
        "AWS_CONFIG_FILE": str(folder / "no-config"),
        "AWS_SHARED_CREDENTIALS_FILE": str(folder / "no-credentials"),
        METADATA_VARIABLE: metadata.url,
    }
    with mock.patch.dict(os.environ, kept | ours, clear=True):
        yield


class FakeEcs:
    """An ECS cluster with tasks. `run_task` starts one; then `EcsProvider()` is a provider in it."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        session = botocore.session.get_session()
        self.client = session.create_client("ecs", region_name=REGION)
        subnets = session.create_client("ec2", region_name=REGION).describe_subnets()["Subnets"]
        self._network = {"awsvpcConfiguration": {"subnets": [subnets[0]["SubnetId"]]}}
        self.client.create_cluster(clusterName=CLUSTER)
        container = {"name": "app", "image": "app", "memory": 64}
        self.client.register_task_definition(family="app", networkMode="awsvpc", containerDefinitions=[container])

    def run_task(self) -> str:
        """Start a task, and let this process be in it from now on."""
        [task] = self.client.run_task(
            cluster=CLUSTER, taskDefinition="app", launchType="FARGATE", networkConfiguration=self._network
        )["tasks"]
        os.environ[METADATA_VARIABLE] = f"{self._metadata.url}/{task['taskArn']}"
        return str(task["taskArn"])

    def stop_tasks(self) -> None:
        for arn in self.tags():
            self.client.stop_task(cluster=CLUSTER, task=arn)

    def tags(self) -> dict[str, dict[str, str]]:
        """The tags of each task."""
        arns = self.client.list_tasks(cluster=CLUSTER, desiredStatus="RUNNING")["taskArns"]
        if not arns:
            return {}
        tasks = self.client.describe_tasks(cluster=CLUSTER, tasks=arns, include=["TAGS"])["tasks"]
        return {task["taskArn"]: {tag["key"]: tag["value"] for tag in task.get("tags") or ()} for task in tasks}


@contextmanager
def fake_ecs(folder: Path) -> Iterator[FakeEcs]:
    """Start both servers."""
    from moto.moto_api import state_manager
    from moto.server import ThreadedMotoServer

    state_manager.set_transition(
        "ecs::task", {"progression": "manual", "times": 10**9}
    )  # tasks don't stop automatically
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    with Metadata() as metadata:
        with no_amazon(folder, metadata, metadata.url):  # moto reads these variables too
            server.start()
        host, port = server.get_host_and_port()
        try:
            with (
                no_amazon(folder, metadata, f"http://{host}:{port}"),
                mock.patch("dbgrains.backends.discovery.ecs.CALLS_PER_S", 10_000),  # moto has no quota
            ):
                yield FakeEcs(metadata)
        finally:
            server.stop()
