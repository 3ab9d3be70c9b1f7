"""The calls of `EcsProvider`: `TaskMetadata` identifies this task, and `Ecs` calls the Amazon ECS API."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from itertools import batched
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
lazy import botocore.session
lazy from botocore import exceptions
lazy from botocore.config import Config

from dbgrains.errors import ConfigError, StorageAuthError, StorageConfigError, StorageUnavailableError

METADATA_VARIABLE: Final = "ECS_CONTAINER_METADATA_URI_V4"
"""The variable in which ECS passes the task metadata endpoint. The endpoint cannot be configured otherwise."""

METADATA_TIMEOUT_S: Final = 2.0

CONNECT_TIMEOUT_S: Final = 2.0
READ_TIMEOUT_S: Final = 5.0

TASKS_PER_CALL: Final = 100

ENDED: Final = ("DEPROVISIONING", "STOPPED", "DELETED")
"""The values of a task's `lastStatus` in which its containers have exited."""


class TaskMetadata:
    """A client for the ECS task metadata endpoint."""

    def __init__(self) -> None:
        self._url = os.environ.get(METADATA_VARIABLE, "")
        parts = urlsplit(self._url)
        if not self._url:
            raise ConfigError(f"ecs: {METADATA_VARIABLE} is not set, so this process is not in an Amazon ECS task")
        if parts.scheme != "http" or not parts.hostname:
            raise ConfigError(f"ecs: {METADATA_VARIABLE} is {self._url!r:.200}; expected http://...")
        self._host, self._port, self._path = parts.hostname, parts.port, parts.path.rstrip("/")

    def read(self, what: str) -> dict[str, Any]:
        """Return the container's metadata, or the task's for `/task`. Blocks for up to 2 s. Raises a StorageError."""
        call = f"ecs: GET {self._url}{what}"
        # No proxies or redirects: only the task's own metadata endpoint may respond.
        connection = HTTPConnection(self._host, self._port, timeout=METADATA_TIMEOUT_S)
        try:
            connection.request("GET", self._path + what)
            response = connection.getresponse()
            status, body = response.status, response.read()
        except (OSError, HTTPException) as error:
            raise StorageUnavailableError(f"{call}: {str(error) or type(error).__name__}") from error
        finally:
            connection.close()
        if status != 200:
            raise StorageUnavailableError(f"{call}: status {status}")
        try:
            return msgspec.json.decode(body, type=dict[str, Any])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageConfigError(f"{call}: got {body[:80]!r}, which is not task metadata") from error


class Ecs:
    """The ECS API for one ECS cluster. botocore blocks, so calls run in a dedicated thread."""

    def __init__(self, client: Any, cluster: str, task_arn: str, thread: ThreadPoolExecutor) -> None:
        self.task_arn = task_arn
        self._client = client
        self._cluster = cluster
        self._thread = thread

    @classmethod
    async def open(cls, metadata: TaskMetadata) -> Ecs:
        """Identify this task, and create a client with the credentials of its role."""
        thread = ThreadPoolExecutor(1, thread_name_prefix="ecs provider")
        try:
            return await asyncio.wrap_future(thread.submit(cls._open, metadata, thread))
        except BaseException:
            thread.shutdown(wait=False, cancel_futures=True)
            raise

    @classmethod
    def _open(cls, metadata: TaskMetadata, thread: ThreadPoolExecutor) -> Ecs:
        about = metadata.read("/task")
        cluster, arn = str(about.get("Cluster", "")), str(about.get("TaskARN", ""))
        if not cluster or arn.count(":") < 5:
            raise StorageConfigError(f"ecs: the metadata of the task names no Cluster and TaskARN: {about!r:.200}")
        # The provider retries with its own backoff.
        config = Config(
            connect_timeout=CONNECT_TIMEOUT_S, read_timeout=READ_TIMEOUT_S, retries={"total_max_attempts": 1}
        )
        session = botocore.session.get_session()
        client = _translated(
            lambda: session.create_client("ecs", region_name=arn.split(":")[3], config=config), cluster
        )
        return cls(client, cluster, arn, thread)

    def close(self) -> None:
        """Shut down the thread without waiting. A call in progress ends by its own timeout."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def tag(self, tags: Mapping[str, str]) -> None:
        rows = [{"key": key, "value": value} for key, value in tags.items()]
        await self._call("tag_resource", resourceArn=self.task_arn, tags=rows)

    async def untag(self, tags: Mapping[str, str]) -> None:
        await self._call("untag_resource", resourceArn=self.task_arn, tagKeys=list(tags))

    def tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """Yield the ARN and tags of each running or starting task. Raises if any page cannot be read."""
        return self._tasks("RUNNING")

    def stopping_tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """Yield the ARN and tags of each stopping task whose containers may still be running."""
        return self._tasks("STOPPED")

    async def _tasks(self, desired: str) -> AsyncIterator[tuple[str, dict[str, str]]]:
        arns: list[str] = []
        more: dict[str, str] = {}
        while True:
            page = await self._call("list_tasks", cluster=self._cluster, desiredStatus=desired, **more)
            arns += page["taskArns"]
            if not page.get("nextToken"):
                break
            more = {"nextToken": page["nextToken"]}
        for some in batched(arns, TASKS_PER_CALL):
            page = await self._call("describe_tasks", cluster=self._cluster, tasks=some, include=["TAGS"])
            for task in page["tasks"]:
                if task.get("desiredStatus", desired) == desired and task.get("lastStatus") not in ENDED:
                    yield task["taskArn"], {tag["key"]: tag.get("value", "") for tag in task.get("tags") or ()}

    async def _call(self, name: str, **arguments: Any) -> Any:
        call = getattr(self._client, name)
        done = self._thread.submit(lambda: _translated(lambda: call(**arguments), self._cluster))
        return await asyncio.wrap_future(done)


def _translated[T](call: Callable[[], T], cluster: str) -> T:
    """Run a call, translating botocore errors to StorageErrors."""
    try:
        return call()
    except exceptions.ClientError as error:
        code = error.response.get("Error", {}).get("Code", "")
        if code in ("AccessDeniedException", "AccessDenied", "UnauthorizedOperation"):
            raise StorageConfigError(
                f"ecs: {error}. The task role needs ecs:ListTasks, ecs:DescribeTasks, ecs:TagResource and "
                f"ecs:UntagResource for cluster {cluster}; a client needs the first two"
            ) from error
        if code in ("UnrecognizedClientException", "InvalidSignatureException", "IncompleteSignatureException"):
            raise StorageAuthError(
                f"ecs: the credentials are not accepted: {error}. Does the task have a role?"
            ) from error
        if code in ("ClusterNotFoundException", "InvalidParameterException"):
            raise StorageConfigError(f"ecs: {error} (cluster {cluster})") from error
        raise StorageUnavailableError(f"ecs: {error}") from error
    except (exceptions.NoCredentialsError, exceptions.PartialCredentialsError) as error:
        raise StorageAuthError(f"ecs: {error}. Give the task definition a taskRoleArn") from error
    except exceptions.BotoCoreError as error:
        raise StorageUnavailableError(f"ecs: {error}") from error
