"""EcsProvider: members find each other by tags on their tasks in Amazon ECS.

A member writes its data into tags of its own task, once, and lists the running tasks again and again. ECS ends a task
whose process has ended, so nothing has to be renewed. Answers of ECS are some seconds old and have no order, so this is
no `OrderedProvider`: use it with the database lookup. Gossip finds out who is dead, long before ECS tells.

Tasks that start together don't find each other at first. So where the lookup decides by views, a member that hears of
no other one that runs waits until ECS shows its own tags, and for one more look: then it shows those of earlier members
as well. Tags alone prove nothing: their member may be gone. A task that hears of a running member joins at once, and
lists the other tasks that this member has heard of.

A task that ECS stops is no longer listed as running, but behind a load balancer it runs for minutes more. Its member
goes on looking, and the others keep it for as long as gossip hears of it. Listing it would keep a dead one as long.

    dbgrains:cluster          the name of the cluster
    dbgrains:member           the id of the member, and the number of the next tags
    dbgrains:data:00, ...     its address, kinds and labels: JSON in base64, 256 characters per tag

A task has room for one member. `TaskMetadata` says which task this is, `Ecs` makes the calls.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import importlib
import math
import os
import re
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import msgspec

from dbgrains.backends.discovery.kv_rules import describe, read_members
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.config.checks import check_installed, check_positive
from dbgrains.errors import (
    AlreadyStartedError,
    ConfigError,
    StorageAuthError,
    StorageConfigError,
    StorageError,
    StorageUnavailableError,
)
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.model.topology import Member

METADATA_VARIABLE: Final = "ECS_CONTAINER_METADATA_URI_V4"
"""Names the address at which a task finds out about itself. It is set by ECS, and there is no other way."""

METADATA_TIMEOUT_S: Final = 2.0

CONNECT_TIMEOUT_S: Final = 2.0
READ_TIMEOUT_S: Final = 5.0

START_ATTEMPTS: Final = 6
"""The API refuses calls when all programs of the account make too many: 10 tasks in a second can register."""

START_PAUSE_S: Final = 0.5
"""Longest pause after the first attempt. Each following one is twice as long."""

HEARD_WITHIN_ROUNDS: Final = 5
"""Rounds of gossip in which a task that starts expects the heartbeat of a member that ECS shows."""

CALLS_PER_S: Final = 10
"""Calls that all members together make to look for others: half of what ECS permits an account in a region."""

CLUSTER: Final = "dbgrains:cluster"
MEMBER: Final = "dbgrains:member"
DATA: Final = "dbgrains:data:"

TAG_CHARACTERS_MAX: Final = 256
DATA_TAGS_MAX: Final = 40
"""A task may have 50 tags, and others may need some."""

TASKS_PER_CALL: Final = 100

ENDED: Final = ("DEPROVISIONING", "STOPPED", "DELETED")
"""Values of a task's `lastStatus` in which its containers have ended."""

MISSED_MAX: Final = 3
"""Looks in a row in which the own registration may be missing. ECS answers from the past."""

SHOWN_WITHIN_S: Final = 15.0
"""Time for which a registration that ECS has not shown yet may be missing, however often a member looks."""

T = TypeVar("T")

log = get_logger(__name__)


class EcsProvider:
    """The provider for Amazon ECS: registers this member with its task, and reports the members among all tasks.

    In a task it needs no argument: ECS tells each task its address and its cluster, and gives it the credentials of the
    task role. `poll_interval_s` is the shortest pause between two looks; see `look_interval_s`.
    """

    def __init__(self, *, poll_interval_s: float = 5.0) -> None:
        check_installed("EcsProvider", "botocore", extra="ecs")
        importlib.import_module("botocore.session")  # now, because an import holds up the event loop
        self._interval_s = check_positive("EcsProvider: poll_interval_s", poll_interval_s, maximum=60)
        self._metadata = TaskMetadata()
        self._services: ClusterServices | None = None
        self._reset()

    def _reset(self) -> None:
        self._refreshing = RefreshLoop()
        self._ecs: Ecs | None = None
        self._tags: dict[str, str] = {}
        self._shown_by = 0.0
        """Time until which ECS may not have shown the own registration yet; 0 once it has."""
        self._missed = 0
        """Looks in a row in which the own registration was missing."""
        self._are_all_missing = False
        """True if those of all other members were missing as well, in one of these looks."""
        self._reported: Mapping[str, Member] | None = None
        self._pause_s = self._interval_s

    async def start(self, services: ClusterServices) -> None:
        """Register and report the members once, then go on in the background. Raises subclasses of StorageError."""
        if self._services is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        self._reset()
        self._services = services
        try:
            await self._join(services)
            if services.uses_views and not services.is_client:
                await self._find_members(services)
        except BaseException:
            await self.stop(graceful=True)
            raise
        self._refreshing.start(services, lambda: self._look(services), interval_s=lambda: self._pause_s)

    async def stop(self, *, graceful: bool) -> None:
        await self._refreshing.stop()
        services, self._services = self._services, None
        ecs, self._ecs = self._ecs, None
        if services is None or ecs is None:
            return
        try:
            if graceful and self._tags:
                await ecs.untag(self._tags)
        except StorageError as error:
            log.warning("registration not taken back, it ends with the task", **log_fields(services), error=str(error))
        finally:
            ecs.close()

    @property
    def trouble(self) -> str:
        return self._refreshing.trouble

    async def _join(self, services: ClusterServices, *, until_shown: bool = False) -> None:
        tags = {} if services.is_client or self._tags else tags_of(services.cluster_name, services.member)
        for attempt in range(1, START_ATTEMPTS + 1):
            try:
                if self._ecs is None:
                    self._ecs = await Ecs.open(self._metadata)
                if tags:
                    self._tags = tags  # also when the answer gets lost
                    await self._ecs.tag(tags)
                    self._shown_by = services.clock.now() + SHOWN_WITHIN_S
                    tags = {}
                await self._look(services, until_shown=until_shown)
            except StorageUnavailableError as error:
                if attempt == START_ATTEMPTS:
                    text = f"{error} (attempt {attempt}/{START_ATTEMPTS})"
                    raise StorageUnavailableError(text, retry_after_s=error.retry_after_s) from error
                await asyncio.sleep(START_PAUSE_S * 2 ** (attempt - 1) * services.random.uniform(0.5, 1.0))
            else:
                return

    async def _find_members(self, services: ClusterServices) -> None:
        """Wait until this task knows all members that may run grains. No longer: once its tags show, it has a share."""
        heard_within_s = HEARD_WITHIN_ROUNDS * services.config.gossip.interval_s
        if services.topology.members and await self._hears_of_a_member(services, heard_within_s):
            return
        await self._join(services, until_shown=True)
        # A member that ECS doesn't show finds this one at its next look, and is then heard by gossip.
        wait_s = self._pause_s + heard_within_s
        log.warning("no member found, looks once more", **log_fields(services), for_s=wait_s)
        await self._look_for_stopping(services)
        await self._hears_of_a_member(services, wait_s)
        await self._join(services, until_shown=True)

    async def _hears_of_a_member(self, services: ClusterServices, within_s: float) -> bool:
        """True as soon as gossip brings the heartbeat of a member that has joined. That one knows the others.

        Tasks of which only gossip tells are reported first, until the next look, and get a round of gossip: otherwise
        they and this one would not find each other if that member ended.
        """
        interval_s = services.config.gossip.interval_s
        for _ in range(round(within_s / interval_s)):
            await asyncio.sleep(interval_s)
            beats = [beat for beat in services.said(GossipKeys.HEARTBEAT) if isinstance(beat, MemberHeartbeat)]
            if not any(beat.state.hosts for beat in beats):
                continue
            running = [beat.member for beat in beats if beat.state.hosts or beat.state is MemberState.JOINING]
            reported = self._reported or {}
            unknown = {one.id: one for one in running if one.id not in reported and one.id not in services.topology}
            if not unknown:
                return True
            self._report(services, {**reported, **unknown})
        return False

    async def _look(self, services: ClusterServices, *, until_shown: bool = False) -> bool:
        """Read the tags of all tasks, and report the members. Returns whether this member is still registered.

        With `until_shown` it raises StorageUnavailableError while its own tags are missing. Otherwise they count as
        missing only if the task is listed: one that ECS stops stays a member until it gets its signal.
        """
        ecs = self._ecs
        if ecs is None:
            return False
        described: dict[str, msgspec.Raw] = {}
        own_tags: Mapping[str, str] = {}
        is_listed = False
        tasks = registered_tasks = 0
        async for arn, tags in ecs.tasks():
            tasks += 1
            registered_tasks += CLUSTER in tags
            if arn == ecs.task_arn:
                own_tags, is_listed = tags, True
            if tags.get(CLUSTER) == services.cluster_name and (found := data_of(tags)) is not None:
                described[found[0]] = found[1]
        self._pause_s = max(self._interval_s, look_interval_s(tasks, registered_tasks))
        registered = (data_of(own_tags) or ("",))[0] if own_tags.get(CLUSTER) == services.cluster_name else ""
        if services.is_client or registered == services.member.id:
            self._missed, self._shown_by = 0, 0.0
            if self._are_all_missing:  # it has registered again, and the others may need one more look
                self._are_all_missing = False
                return True
        elif until_shown:
            raise StorageUnavailableError(
                f"ecs: the tags of the tasks show no running member of {services.cluster_name!r} yet, not even this "
                "one, so it is unknown whether others run its grains"
            )
        elif is_listed and self._reported is not None:  # at first ECS may not show it yet
            return await self._miss(services, ecs, described, registered)
        members, _ = read_members(described)
        if not services.is_client:
            members[services.member.id] = services.member
        self._report(services, members)
        return True

    async def _look_for_stopping(self, services: ClusterServices) -> None:
        """Report the members of tasks that ECS stops as well, until the next look: gossip then hears those that run.

        Done once, because ECS names tasks for an hour after their end. If it fails, these members still find this one.
        """
        assert self._ecs is not None
        described: dict[str, msgspec.Raw] = {}
        try:
            async for _, tags in self._ecs.stopping_tasks():
                if tags.get(CLUSTER) == services.cluster_name and (found := data_of(tags)) is not None:
                    described[found[0]] = found[1]
        except StorageUnavailableError as error:
            log.warning("tasks that are being stopped were not read", **log_fields(services), error=str(error))
        self._report(services, {**read_members(described)[0], **(self._reported or {})})

    def _report(self, services: ClusterServices, members: Mapping[str, Member]) -> None:
        if members != self._reported:
            self._reported = members
            services.members_seen([members[id] for id in sorted(members)])

    async def _miss(
        self, services: ClusterServices, ecs: Ecs, described: Mapping[str, msgspec.Raw], registered: str
    ) -> bool:
        """Decide what a missing registration means, once it was missing for long enough. The last list stays meanwhile.

        Returns whether this member is still registered. `registered` is another member with the same task.
        """
        self._missed += 1
        others = (self._reported or {}).keys() - {services.member.id}
        if not registered and others.isdisjoint(described) and (others or not described):
            self._are_all_missing = True  # until the first of them has registered again
        if self._missed < MISSED_MAX or services.clock.now() < self._shown_by:
            return True
        if self._are_all_missing and not registered:
            log.warning("the member list may have lost members; they register again", **log_fields(services))
            await ecs.tag(self._tags)
            return True
        self._tags = {}  # they belong to another member now, or are gone
        if registered:
            services.lost(f"member {registered} has registered with the same task, which has room for one member")
        else:
            services.lost("its registration was removed by others")
        return False

    def __repr__(self) -> str:
        seen = "not started" if self._services is None else f"{len(self._reported or ())} members"
        return f"EcsProvider({seen})"


def ecs_address() -> str:
    """The IP address of this task, for `RemoteConfig(advertised_host=...)`. Raises ConfigError outside of a task.

    Tasks have an address of their own in the network mode `awsvpc`, which Fargate always uses.
    """
    for network in TaskMetadata().read("").get("Networks") or ():
        for address in (*network.get("IPv4Addresses", ()), *network.get("IPv6Addresses", ())):
            if network.get("NetworkMode") == "awsvpc":
                return str(address)
    raise ConfigError("ecs_address: this task has no address of its own; its definition needs networkMode awsvpc")


def look_interval_s(tasks: int, members: int) -> float:
    """Pause between two looks of a member, so that all of them keep to `CALLS_PER_S`: the quota belongs to the account,
    and its deployments need some of it.
    """
    return members * 2 * math.ceil(tasks / TASKS_PER_CALL) / CALLS_PER_S


# --- what is in the tags --------------------------------------------------------------------------------------


def tags_of(cluster: str, member: Member) -> dict[str, str]:
    """The tags that register a member. Raises ConfigError if they can't hold its data."""
    if not re.fullmatch(r"[\w .:/=+@-]{1,256}", cluster):
        raise ConfigError(
            f"cluster name {cluster!r:.80}: EcsProvider writes it into a tag; expected at most 256 letters, digits, "
            "spaces and . : / = + - @ _"
        )
    text = base64.b64encode(describe(member)).decode()
    parts = [text[start : start + TAG_CHARACTERS_MAX] for start in range(0, len(text), TAG_CHARACTERS_MAX)]
    if len(parts) > DATA_TAGS_MAX:
        raise ConfigError(
            f"EcsProvider: the kinds and labels of {member.id} take {len(parts)} tags, and there is room for "
            f"{DATA_TAGS_MAX}: shorten the {len(member.kinds)} kinds and {len(member.labels)} labels"
        )
    data = {f"{DATA}{number:02}": part for number, part in enumerate(parts)}
    return {CLUSTER: cluster, MEMBER: f"{member.id} {len(parts)}", **data}


def data_of(tags: Mapping[str, str]) -> tuple[str, msgspec.Raw] | None:
    """Id and data of the member that has written these tags; None if there is none, or not all tags are there yet.

    A process that was started again in the same task may have left more tags than the present one has.
    """
    id, _, count = tags.get(MEMBER, "").rpartition(" ")
    try:
        text = "".join(tags[f"{DATA}{number:02}"] for number in range(int(count)))
        return (id, msgspec.Raw(base64.b64decode(text, validate=True))) if id else None
    except (KeyError, ValueError, binascii.Error):
        return None


# --- calls ----------------------------------------------------------------------------------------------------


class TaskMetadata:
    """The data that ECS gives to the containers of a task. Its address is in an environment variable, nowhere else."""

    def __init__(self) -> None:
        self._url = os.environ.get(METADATA_VARIABLE, "")
        parts = urlsplit(self._url)
        if not self._url:
            raise ConfigError(f"ecs: {METADATA_VARIABLE} is not set, so this process runs in no task of Amazon ECS")
        if parts.scheme != "http" or not parts.hostname:
            raise ConfigError(f"ecs: {METADATA_VARIABLE} is {self._url!r:.200}; expected http://...")
        self._host, self._port, self._path = parts.hostname, parts.port, parts.path.rstrip("/")

    def read(self, what: str) -> dict[str, Any]:
        """The metadata of this container, or with `/task` of its task. Waits up to 2 s. Raises StorageErrors."""
        call = f"ecs: GET {self._url}{what}"
        # No proxy and no redirect: nothing but the task's own address may answer.
        connection = HTTPConnection(self._host, self._port, timeout=METADATA_TIMEOUT_S)
        try:
            connection.request("GET", self._path + what)
            answer = connection.getresponse()
            status, body = answer.status, answer.read()
        except (OSError, HTTPException) as error:
            raise StorageUnavailableError(f"{call}: {str(error) or type(error).__name__}") from error
        finally:
            connection.close()
        if status != 200:
            raise StorageUnavailableError(f"{call}: status {status}")
        try:
            return msgspec.json.decode(body, type=dict[str, Any])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageConfigError(f"{call}: got {body[:80]!r}, which is no metadata of a task") from error


class Ecs:
    """Calls to ECS for the tasks of one cluster. botocore blocks, so they are made in a thread of their own."""

    def __init__(self, client: Any, cluster: str, task_arn: str, thread: ThreadPoolExecutor) -> None:
        self.task_arn = task_arn
        self._client = client
        self._cluster = cluster
        self._thread = thread

    @classmethod
    async def open(cls, metadata: TaskMetadata) -> Ecs:
        """Find out which task this is, and make a client with the credentials of its role."""
        thread = ThreadPoolExecutor(1, thread_name_prefix="ecs provider")
        try:
            return await asyncio.wrap_future(thread.submit(cls._open, metadata, thread))
        except BaseException:
            thread.shutdown(wait=False, cancel_futures=True)
            raise

    @classmethod
    def _open(cls, metadata: TaskMetadata, thread: ThreadPoolExecutor) -> Ecs:
        import botocore.session
        from botocore.config import Config

        about = metadata.read("/task")
        cluster, arn = str(about.get("Cluster", "")), str(about.get("TaskARN", ""))
        if not cluster or arn.count(":") < 5:
            raise StorageConfigError(f"ecs: the metadata of the task names no Cluster and TaskARN: {about!r:.200}")
        # Calls are repeated here, after a pause, and not by botocore.
        config = Config(
            connect_timeout=CONNECT_TIMEOUT_S, read_timeout=READ_TIMEOUT_S, retries={"total_max_attempts": 1}
        )
        session = botocore.session.get_session()
        client = _translated(
            lambda: session.create_client("ecs", region_name=arn.split(":")[3], config=config), cluster
        )
        return cls(client, cluster, arn, thread)

    def close(self) -> None:
        """Forget the thread. A call that is under way ends by its own timeout."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def tag(self, tags: Mapping[str, str]) -> None:
        rows = [{"key": key, "value": value} for key, value in tags.items()]
        await self._call("tag_resource", resourceArn=self.task_arn, tags=rows)

    async def untag(self, tags: Mapping[str, str]) -> None:
        await self._call("untag_resource", resourceArn=self.task_arn, tagKeys=list(tags))

    def tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """ARN and tags of all tasks that run or start. Raises if only a part can be read."""
        return self._tasks("RUNNING")

    def stopping_tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        """ARN and tags of the tasks that ECS stops, and whose containers may still run."""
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
        for some in _in_parts(arns, TASKS_PER_CALL):
            page = await self._call("describe_tasks", cluster=self._cluster, tasks=some, include=["TAGS"])
            for task in page["tasks"]:
                if task.get("desiredStatus", desired) == desired and task.get("lastStatus") not in ENDED:
                    yield task["taskArn"], {tag["key"]: tag.get("value", "") for tag in task.get("tags") or ()}

    async def _call(self, name: str, **arguments: Any) -> Any:
        call = getattr(self._client, name)
        done = self._thread.submit(lambda: _translated(lambda: call(**arguments), self._cluster))
        return await asyncio.wrap_future(done)

    def __repr__(self) -> str:
        return f"Ecs({self.task_arn})"


def _translated(call: Callable[[], T], cluster: str) -> T:
    """Make a call, and turn the errors of botocore into StorageErrors."""
    from botocore import exceptions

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
            raise StorageAuthError(f"ecs: the credentials are not accepted: {error}. Has the task a role?") from error
        if code in ("ClusterNotFoundException", "InvalidParameterException"):
            raise StorageConfigError(f"ecs: {error} (cluster {cluster})") from error
        raise StorageUnavailableError(f"ecs: {error}") from error
    except (exceptions.NoCredentialsError, exceptions.PartialCredentialsError) as error:
        raise StorageAuthError(f"ecs: {error}. Give the task definition a taskRoleArn") from error
    except exceptions.BotoCoreError as error:
        raise StorageUnavailableError(f"ecs: {error}") from error


def _in_parts(items: list[str], size: int) -> Iterator[list[str]]:
    return (items[start : start + size] for start in range(0, len(items), size))
