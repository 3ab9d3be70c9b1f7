"""CommandQueue: sends Redis commands in pipelines, with deadlines.

Callers never use redis-py directly. They add a command to a `CommandQueue` and await a future, while the queue's tasks
do the I/O. A cancelled caller therefore cannot leave a partial reply in a connection, and a command times out even if
its connection hangs.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from redis import exceptions as redis_errors
from redis.asyncio import Redis

from dbgrains.backends.redis.client.connection import silence_s
from dbgrains.backends.redis.client.errors import (
    FAILURES,
    NO_CONNECTION,
    as_outside_of_scripts,
    is_missing_script,
)
from dbgrains.concurrency.own_loop import check_own_loop
from dbgrains.concurrency.reading_timeout import ROUNDS, ReadingTimeout
from dbgrains.concurrency.tasks import TaskSet, new_task
from dbgrains.errors import DbgrainsError, StorageAuthError, StorageUnavailableError
from dbgrains.logs.logger import get_logger

_PIPELINE_WEIGHT_MAX: Final = 512

_PIPELINE_BYTES_MAX: Final = 1_000_000
"""A pipeline takes no more commands above this size, because no reply is delivered until the last one arrives."""

_GRACE: Final = 0.05
"""Fraction of the timeout by which a command's timer fires after its deadline."""

_BYTES_PER_S: Final = 10_000_000
"""Assumed minimum upload rate. A 30 MB value extends the deadline by three seconds."""

_ASKING: Final = ("ASKING",)

type ClientFactory = Callable[[], Redis]
"""Creates a new redis-py client with at most one connection and no retries."""

log = get_logger(__name__)


class CommandQueue:
    """A bounded queue of commands and the connections that send them.

    Each connection has a task that takes commands from the queue. Commands that accumulate while all connections are
    busy are sent as one pipeline. A connection is discarded if it fails, or if its server may no longer be the primary,
    because a new connection may reach the new primary.

    `timeout_s` is an inactivity timeout. A command fails if the server sends no part of its reply for that long or,
    while it is still queued, no reply to any other command. Large bursts and large replies are therefore slow but
    succeed.

    `connect` creates a connection. `on_outcome` is called after each exchange, with None or the connection error. If
    `follow_up` is set, that command ends each pipeline and each result is a `FollowedReply`.
    """

    def __init__(
        self,
        name: str,
        connect: Callable[[], Redis],
        on_outcome: Callable[[BaseException | None], None],
        *,
        connections: int,
        timeout_s: float,
        waiting_max: int = 1024,
        follow_up: tuple[object, ...] | None = None,
    ) -> None:
        self.name = name
        self._follow_up = follow_up
        self._generation = 0
        """Counts the calls of `reconnect`. A connection from an earlier generation is not reused."""
        self._connect = connect
        self._on_outcome = on_outcome
        self._connections = connections
        self._timeout_s = timeout_s
        self._waiting_max = waiting_max
        self._waiting: deque[Command] = deque()
        self._progress_at = 0.0
        """When a reply last arrived or an idle connection woke. Later while large commands are being sent."""
        self._idle: deque[asyncio.Future[None]] = deque()
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = TaskSet(log, "closing a redis connection failed")

    def start(self) -> None:
        self._tasks = [self._new_task(number) for number in range(self._connections)]

    def _new_task(self, number: int) -> asyncio.Task[None]:
        task = new_task(self._serve(), name=f"redis {self.name} {number}")
        task.add_done_callback(self._replace_cancelled)
        return task

    def _replace_cancelled(self, _: object = None) -> None:
        """Restart cancelled tasks if commands wait: `asyncio.run` cancels all tasks before the member leaves."""
        if any(not command.response.done() for command in self._waiting):
            self._tasks = [
                self._new_task(number) if task.done() and task.cancelling() else task
                for number, task in enumerate(self._tasks)
            ]

    async def stop(self) -> None:
        """Stop the tasks, close the connections and fail the queued commands."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        while self._waiting:
            self._waiting.popleft().fail(self._stopped_error())
        await self._closing.idle()

    def send(self, command: Command) -> asyncio.Future[Any]:
        """Add a command; the future has the reply, or fails at the deadline."""
        if not self._tasks:
            raise self._stopped_error()
        check_own_loop(self._tasks[0].get_loop(), "redis")
        if len(self._waiting) >= self._waiting_max:
            full = StorageUnavailableError(
                f"redis: {len(self._waiting)} operations are already queued", retry_after_s=self._timeout_s
            )
            full.was_sent = False
            raise full
        loop = asyncio.get_running_loop()
        command.response = loop.create_future()
        command.size = sum(map(len, [word for word in command.words if type(word) is bytes]))
        command.queued_at = loop.time()
        self._start_timer(command, command.queued_at + self._timeout_s)
        self._waiting.append(command)
        if self._tasks[0].done():
            self._replace_cancelled()
        self._wake()
        return command.response

    def reconnect(self) -> None:
        """Replace all connections before their next use, because the primary may have changed."""
        self._generation += 1

    def _wake(self) -> None:
        while self._idle:
            waiter = self._idle.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return

    def _start_timer(self, command: Command, deadline: float) -> None:
        # An exchange has its own timeout. This timer covers commands that are still queued.
        at = deadline + self._timeout_s * _GRACE
        command.timer = asyncio.get_running_loop().call_at(at, self._expire, command, 2 * ROUNDS)

    def _expire(self, command: Command, rounds: int) -> None:
        """Fail an overdue command, after a few event-loop iterations in which its reply can still be read."""
        loop = asyncio.get_running_loop()
        if not command.response.done():
            deadline = command.deadline or self._queue_deadline(command)
            if loop.time() < deadline:
                self._start_timer(command, deadline)
                return
            if rounds:
                command.timer = loop.call_soon(self._expire, command, rounds - 1)
                return
        command.fail(self._timeout_error())

    def _queue_deadline(self, command: Command) -> float:
        """Return the deadline of a command that has not been sent."""
        return max(command.queued_at, self._progress_at) + self._timeout_s

    def _timeout_error(self) -> redis_errors.TimeoutError:
        return redis_errors.TimeoutError(f"no answer within {self._timeout_s:g} s")

    def _stopped_error(self) -> StorageUnavailableError:
        return StorageUnavailableError("redis: the storage is not running")

    async def _serve(self) -> None:
        """Send queued commands on one connection until cancelled. It is opened on demand, and after each failure."""
        client: Redis | None = None
        generation = self._generation
        task = asyncio.current_task()
        assert task is not None
        try:
            # Check `cancelling`: redis-py can turn a cancellation during connect into another exception.
            while not task.cancelling():
                commands = self._next_batch()
                if not commands:
                    waiter = asyncio.get_running_loop().create_future()
                    self._idle.append(waiter)
                    await waiter
                    # The new commands have waited for the event loop, not for the server.
                    self._progress_at = max(self._progress_at, asyncio.get_running_loop().time())
                    continue
                if (
                    client is not None and generation != self._generation
                ):  # `reconnect` was called: the primary may differ
                    self._discard(client)
                    client = None
                try:
                    if client is None:
                        generation = self._generation
                        client = self._connect()
                    # No variable holds the replies: they may be large, and would stay in memory while the task idles.
                    if any(_suggests_failover(own_reply(reply)) for reply in await self._exchange(client, commands)):
                        self._discard(client)
                        client = None
                except Exception as error:  # noqa: BLE001  callers get the error, and the task serves the next ones
                    self._failed(commands, error)
                    if client is not None:
                        self._discard(client)
                        client = None
                except asyncio.CancelledError:
                    self._fail_all(commands, self._stopped_error())
                    raise
        finally:
            if client is not None:
                self._discard(client)

    def _next_batch(self) -> list[Command]:
        """Take the commands for the next pipeline, dropping those that were cancelled or have timed out."""
        taken: list[Command] = []
        weight = size = 0
        now = asyncio.get_running_loop().time()
        while self._waiting:
            has_room = weight + self._waiting[0].weight <= _PIPELINE_WEIGHT_MAX and size < _PIPELINE_BYTES_MAX
            if taken and not has_room:  # a command that exceeds the limits by itself is sent alone
                break
            command = self._waiting.popleft()
            if command.response.done():
                command.timer.cancel()
                continue
            if self._queue_deadline(command) <= now:
                command.fail(self._timeout_error())
                continue
            taken.append(command)
            weight += command.weight
            size += command.size
        if taken:
            # The server cannot reply during the upload, so that time counts against neither these commands nor the
            # queued ones.
            sending_s = size / _BYTES_PER_S
            for command in taken:
                command.deadline = self._queue_deadline(command) + sending_s
            self._progress_at = max(self._progress_at, taken[0].queued_at) + sending_s
        if self._waiting:
            self._wake()
        return taken

    async def _exchange(self, client: Redis, commands: list[Command]) -> list[object]:
        """Send the commands, and deliver and return their replies. Times out only if the server goes silent."""

        def extend_deadlines() -> float:
            """Called when the timeout is due. Return a new deadline, counted from the last bytes received.

            Each command also has its own timer (`_expire`), which must not fail it while a large reply is arriving.
            Those timers read `deadline` for the commands in flight, and `_progress_at` for the queued ones.
            """
            last_bytes_at = asyncio.get_running_loop().time() - silence_s(client)
            deadline = last_bytes_at + self._timeout_s
            self._progress_at = max(self._progress_at, last_bytes_at)
            for command in commands:
                command.deadline = max(command.deadline, deadline)
            return deadline

        # For example, with a timeout of 1 s, a reply may take 10 s as long as some bytes arrive every second.
        async with ReadingTimeout(max(command.deadline for command in commands), extend_deadlines):
            replies = await self._send_batch(client, commands)
            try:
                await self._resend_unknown_scripts(client, commands, replies)
            except (*NO_CONNECTION, StorageAuthError) as error:  # or a failed reconnect is reported as "not sent"
                raise redis_errors.ConnectionError("connection lost after the commands had been sent") from error
        self._progress_at = asyncio.get_running_loop().time()
        self._on_outcome(None)  # no connection error: for the circuit breaker, even an error reply is a success
        for command, reply in zip(commands, replies, strict=True):
            command.finish(reply)
        return replies

    async def _send_batch(self, client: Redis, commands: list[Command]) -> list[object]:
        """Send the commands in one pipeline with the follow-up.

        Between two pipelines redis-py may reconnect, and `WAIT` on a new connection would confirm nothing.
        """
        if self._follow_up is None:
            return await _execute_commands(client, commands)
        *replies, after = await _execute_commands(client, [*commands, Command(self._follow_up)])
        return [FollowedReply(reply, after) for reply in replies]

    async def _resend_unknown_scripts(self, client: Redis, commands: list[Command], replies: list[object]) -> None:
        """Resend the full text of scripts that got NOSCRIPT, for example after a server restart."""
        unknown = {
            n: Command(command.unknown_script)
            for n, (command, reply) in enumerate(zip(commands, replies, strict=True))
            if command.unknown_script is not None and is_missing_script(own_reply(reply))
        }
        if unknown:
            for n, reply in zip(unknown, await self._send_batch(client, list(unknown.values())), strict=True):
                replies[n] = reply

    def _failed(self, commands: list[Command], error: Exception) -> None:
        failure = self._timeout_error() if isinstance(error, TimeoutError) else error
        if isinstance(failure, FAILURES):
            self._on_outcome(failure)
        self._fail_all(commands, failure)

    def _fail_all(self, commands: list[Command], error: BaseException) -> None:
        for command in commands:
            command.fail(error)

    def _discard(self, client: Redis) -> None:
        self._closing.spawn(_close(client), f"redis {self.name} close")


class Command:
    """A queued or in-flight Redis command. `words` are its name and arguments, such as `("GET", key)`.

    `response` resolves to the server's reply, which may be an exception object. It fails only if there is no reply.
    """

    __slots__ = ("asking", "deadline", "queued_at", "response", "size", "timer", "unknown_script", "weight", "words")

    def __init__(
        self,
        words: tuple[object, ...],
        unknown_script: tuple[object, ...] | None = None,
        *,
        weight: int = 1,
        asking: bool = False,
    ) -> None:
        self.words = words
        self.unknown_script = unknown_script
        """The command to send instead if the server replies NOSCRIPT. It has the script's text, not only its hash."""
        self.weight = weight
        """The number of records that the command handles. The total weight of a pipeline is limited."""
        self.asking = asking
        """True if ASKING must precede the command, for a Redis Cluster node that is importing the key's slot."""
        self.size = 0
        """Total size of its `bytes` arguments."""
        self.queued_at = 0.0
        self.deadline = 0.0
        """0 until the command is sent."""
        self.response: asyncio.Future[object]  # this and `timer` are set when the command is queued
        self.timer: asyncio.Handle

    def finish(self, reply: object) -> None:
        self.timer.cancel()
        if not self.response.done():
            self.response.set_result(reply)

    def fail(self, error: BaseException) -> None:
        self.timer.cancel()
        if not self.response.done():
            # Callers modify the error, so each gets its own copy.
            self.response.set_exception(error.again() if isinstance(error, DbgrainsError) else error)


class FollowedReply(NamedTuple):
    """The reply to a command, and the reply to the follow-up of its pipeline."""

    reply: Any
    follow_up: Any


def own_reply(response: Any) -> Any:
    """The reply to the command itself, from a queue with or without a follow-up."""
    return response.reply if type(response) is FollowedReply else response


async def _execute_commands(client: Redis, commands: list[Command]) -> list[object]:
    if not any(command.asking for command in commands):
        return await _ask(client, [command.words for command in commands])
    words: list[tuple[object, ...]] = []
    for command in commands:
        words += [_ASKING, command.words] if command.asking else [command.words]
    replies = await _ask(client, words)
    return [reply for word, reply in zip(words, replies, strict=True) if word is not _ASKING]


async def _ask(client: Any, words: list[tuple[object, ...]]) -> list[object]:
    """The replies, in order; an error reply is an exception object in its place."""
    if len(words) == 1:
        try:
            return [await client.execute_command(*words[0])]
        except redis_errors.ResponseError as error:
            return [as_outside_of_scripts(error)]
    pipeline = client.pipeline(transaction=False)
    for word in words:
        pipeline.execute_command(*word)
    replies = await pipeline.execute(raise_on_error=False)
    return [
        as_outside_of_scripts(reply) if isinstance(reply, redis_errors.ResponseError) else reply for reply in replies
    ]


def _suggests_failover(reply: object) -> bool:
    """Return True if the server is a replica, or a primary without replicas, so a failover may have happened."""
    return isinstance(reply, redis_errors.ReadOnlyError | redis_errors.MasterDownError) or (
        isinstance(reply, redis_errors.ResponseError) and str(reply).startswith("NOREPLICAS")
    )


async def _close(client: Redis) -> None:
    try:
        await client.aclose()
    except FAILURES as error:
        log.debug("closing a redis connection failed", error=str(error))
