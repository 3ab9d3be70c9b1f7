"""Runs scripts on the primary that Redis Sentinels report, and follows failovers.

A background task queries all Sentinels every second and after each failure, and `choose_primary` picks the primary.
While no Sentinel responds, the primary is unchanged. docs/design/redis.md explains why redis-py's client is not used.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from redis import exceptions as redis_errors
from redis.asyncio import Redis

from dbgrains.backends.redis.client.client import START_ATTEMPTS, Check, RedisClient, as_text
from dbgrains.backends.redis.client.command_queue import Command, CommandQueue, own_reply
from dbgrains.backends.redis.client.connection import connection_to
from dbgrains.backends.redis.client.errors import FAILURES
from dbgrains.backends.redis.client.refresher import AGREED_FOR_S, Refresher
from dbgrains.backends.redis.client.url import RedisTarget, WatchedPrimary
from dbgrains.errors import StorageAuthError, StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.logs.logger import get_logger
from dbgrains.util.circuit_breaker import Breaker

_REFRESH_EVERY_S: Final = 1.0

log = get_logger(__name__)


class SentinelClient(RedisClient):
    """The ScriptClient of the current primary."""

    def __init__(self, watched: WatchedPrimary, *, timeout_s: float, needed: str, connections: int = 3) -> None:
        super().__init__(watched.primary, timeout_s=timeout_s, needed=needed, connections=connections)
        self.primary_may_move = True
        self._watched = watched
        self._choice = PrimaryChoice()
        self._rejected: NamedPrimary | None = None
        self._problems: dict[str, Exception] = {}
        self._refresher = Refresher(self._ask_all, every_s=_REFRESH_EVERY_S, where=str(watched))
        self._check: Check | None = None
        self._sentinels = [(target, self._queue_to(target, timeout_s)) for target in watched.sentinels]

    def start(self) -> None:
        super().start()
        for _, queue in self._sentinels:
            queue.start()
        self._refresher.start()

    async def stop(self) -> None:
        await self._refresher.stop()
        await asyncio.gather(*(queue.stop() for _, queue in self._sentinels))
        await super().stop()

    async def connect(self, check: Check) -> None:
        """Discover, ping and check the primary. Later primaries are also checked."""
        for attempt in range(1, START_ATTEMPTS + 1):
            await self._ask_all()
            if self._choice.followed is not None:
                break
            if attempt == START_ATTEMPTS or self._is_unknown_name():
                raise self._unknown_primary(attempt)
            await asyncio.sleep(self._timeout_s / 2)
        await super().connect(check)
        self._check = check

    async def exchange(
        self, command: Command, *, lease: bool = False, confirmed: bool = False, background: bool = False
    ) -> Any:
        try:
            reply = await super().exchange(command, lease=lease, confirmed=confirmed, background=background)
        except StorageUnavailableError:
            self._refresher.refresh_soon()
            raise
        if isinstance(own_reply(reply), redis_errors.ReadOnlyError):
            self._refresher.refresh_soon()
        return reply

    async def _ask_all(self) -> str:
        """Query the Sentinels and follow their primary. Return an error message if none responded, else ""."""
        responses = await asyncio.gather(*(self._ask(target, queue) for target, queue in self._sentinels))
        now = asyncio.get_running_loop().time()
        choice = choose_primary(self._choice, [response for response in responses if response is not None], now)
        # A normal failover raises the epoch, and `choose_primary` has then already chosen the new primary. After a
        # reset of the Sentinels, epochs prove nothing. `agreed` then returns the server that most of them have reported
        # for a while, and we verify it before we switch.
        candidate = choice.agreed(now)
        if candidate is not None:
            reporting_sentinels = [
                queue for (_, queue), response in zip(self._sentinels, responses, strict=True) if response == candidate
            ]
            if not (problem := await self._problem_with(candidate, reporting_sentinels)):
                choice = PrimaryChoice(candidate)
            elif self._rejected != candidate:  # warn once per candidate
                self._rejected = candidate
                log.warning(
                    "the sentinels name another redis primary, which is not followed yet",
                    name=self._watched.name,
                    server=str(self._watched.at(candidate.host, candidate.port)),
                    reason=problem,
                )
        self.known_replicas = max(
            (response.replicas for response in responses if response), default=self.known_replicas
        )
        self._switch_primary(choice)
        return "" if any(responses) else f"no Sentinel answers: {self._describe_errors()}"

    async def _problem_with(self, candidate: NamedPrimary, queues: list[CommandQueue]) -> str:
        """Return the reason not to follow a primary that lacks a newer epoch, or "" if it can be followed.

        `queues` connect to the Sentinels that report it. One of them must have a quorum, because a partitioned Sentinel
        may have missed a failover. A failover starts only after the old primary has been down for a while, which gives
        a partitioned Sentinel time to notice that it has lost its quorum.
        """
        name = self._watched.name
        replies = await asyncio.gather(*(_reply(queue, "SENTINEL", "CKQUORUM", name) for queue in queues))
        denials = sum(isinstance(reply, redis_errors.NoPermissionError) for reply in replies)
        has_quorum = any(as_text(reply).startswith("OK") for reply in replies)
        if not has_quorum and denials < 2:  # where the ACL denies CKQUORUM, two Sentinels that agree must suffice
            return f"no Sentinel that names it reaches most of the others: {replies[0]}"
        queue = self._queue_to(self._watched.at(candidate.host, candidate.port), self._timeout_s)
        queue.start()
        try:
            info = await _reply(queue, "INFO", "replication")
        finally:
            await queue.stop()
        if isinstance(info, redis_errors.NoPermissionError):
            return ""
        role = info.get("role") if isinstance(info, Mapping) else info
        return "" if role == "master" else f"it is not a primary: {role}"

    async def _ask(self, target: RedisTarget, queue: CommandQueue) -> NamedPrimary | None:
        try:
            name = self._watched.name
            questions = [("SENTINEL", "MASTER", name), ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)]
            replies = await asyncio.gather(*[queue.send(Command(words)) for words in questions])
            for reply in replies:
                if isinstance(reply, Exception):
                    raise reply
            named = named_primary(*replies)
        except (*FAILURES, StorageError, ValueError) as error:
            self._problems[str(target)] = error
            return None
        self._problems.pop(str(target), None)
        return named

    def _switch_primary(self, choice: PrimaryChoice) -> None:
        """If the chosen primary has another address, reconnect to it, and check it in the background."""
        before = self._choice.followed
        self._choice = choice
        named = choice.followed
        if named is None:
            return
        if before is not None and (before.host, before.port) == (named.host, named.port):
            return
        self.target = self._watched.at(named.host, named.port)
        self._breaker = Breaker()
        for queue in self._queues:
            queue.reconnect()
        if before is None:
            return
        log.warning(
            "the sentinels name another redis primary",
            name=self._watched.name,
            server=str(self.target),
            before=f"{before.host}:{before.port}",
            epoch=named.epoch,
        )
        if self._check is not None:
            self._refresher.spawn(self._inspect(self._check), name="redis check of a new primary")

    async def _inspect(self, check: Check) -> None:
        try:
            await check(self)
        except StorageUnavailableError as error:
            log.info("the new redis primary could not be checked yet", server=str(self.target), error=str(error))
        except StorageError as error:
            log.error("the new redis primary is not usable for leases", server=str(self.target), error=str(error))

    def _connect(self) -> Redis:
        if self._choice.followed is None:
            raise redis_errors.ConnectionError("no Sentinel has reported the primary yet")
        return super()._connect()

    def _queue_to(self, target: RedisTarget, timeout_s: float) -> CommandQueue:
        def ignore(_: BaseException | None) -> None:
            """Sentinels have no circuit breaker; each query reports its own failure."""

        return CommandQueue(
            "sentinel", lambda: connection_to(target, timeout_s), ignore, connections=1, timeout_s=timeout_s
        )

    def _is_unknown_name(self) -> bool:
        return len(self._problems) == len(self._sentinels) and all(
            "no such master" in str(problem).lower() for problem in self._problems.values()
        )

    def _unknown_primary(self, attempts: int) -> StorageError:
        if all(isinstance(problem, redis_errors.AuthenticationError) for problem in self._problems.values()):
            return StorageAuthError(
                f"redis: the Sentinels rejected the login: {self._describe_errors()}. They do not get the primary's "
                "credentials: set ?sentinel_password= in the URL, and sentinel_username= for an ACL user"
            )
        if self._is_unknown_name():
            return StorageConfigError(
                f"redis: no Sentinel knows a primary named {self._watched.name!r}; use the name of their "
                f"`sentinel monitor` line: {self._watched}"
            )
        return StorageUnavailableError(
            f"redis: no Sentinel says where primary {self._watched.name!r} is: {self._describe_errors()} "
            f"(attempt {attempts}/{START_ATTEMPTS})"
        )

    def _describe_errors(self) -> str:
        """Describe the error of each Sentinel that did not respond."""
        said = "; ".join(f"{target}: {problem}" for target, problem in self._problems.items())
        return self._watched.sentinels[0].without_secrets(said)


@dataclass(frozen=True, slots=True)
class NamedPrimary:
    """The primary's address as one Sentinel reports it. `epoch` increases with each failover."""

    epoch: int
    host: str
    port: int
    replicas: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class PrimaryChoice:
    """The primary that is followed, and perhaps a candidate.

    The candidate is another server that most Sentinels name, although its epoch is not newer.
    """

    followed: NamedPrimary | None = None
    candidate: NamedPrimary | None = None
    since: float = 0.0
    """Time when the Sentinels began to agree on the candidate."""

    def agreed(self, now: float) -> NamedPrimary | None:
        """The candidate, once the Sentinels have agreed on it for long enough."""
        return self.candidate if self.candidate is not None and now >= self.since + AGREED_FOR_S else None


def choose_primary(choice: PrimaryChoice, responses: Sequence[NamedPrimary], now: float) -> PrimaryChoice:
    """Choose the primary, given the reply of each Sentinel that responded.

    Each failover has a higher epoch than the last, so the highest epoch is followed immediately. A Sentinel that was
    partitioned during a failover still reports the old primary with the old epoch, and must not send members back to
    it.

    Epochs are reset by SENTINEL REMOVE and SENTINEL MONITOR, or by replacing all Sentinels. So a primary without a
    newer epoch becomes a candidate if a majority of the responding Sentinels report it. After `AGREED_FOR_S`,
    `SentinelClient` follows it if those Sentinels have a quorum and the server is a primary.
    """
    if not responses:
        return PrimaryChoice(choice.followed)
    latest = max(responses, key=lambda response: response.epoch)
    if choice.followed is None or latest.epoch > choice.followed.epoch:
        return PrimaryChoice(latest)
    [(named, votes)] = Counter(responses).most_common(1)
    if named == choice.followed or 2 * votes <= len(responses):
        return PrimaryChoice(choice.followed)
    if named == choice.candidate:
        return choice  # keeps the time at which the agreement began
    return PrimaryChoice(choice.followed, candidate=named, since=now)


def named_primary(master: Any, address: Any) -> NamedPrimary:
    """Parse one Sentinel's replies to `SENTINEL MASTER` and then `SENTINEL GET-MASTER-ADDR-BY-NAME`.

    The epoch comes from the first reply and the address from the second, because during a failover the first pairs the
    new epoch with the old address. In this order the result can only pair the old epoch with the new address, which the
    next round corrects. Raises ValueError for a malformed reply.
    """
    words = [as_text(word) for word in master] if isinstance(master, list) else []
    fields = dict(zip(words[::2], words[1::2], strict=False))
    match address:
        case [bytes(host), bytes(port)] if "config-epoch" in fields:
            return NamedPrimary(int(fields["config-epoch"]), host.decode(), int(port), int(fields.get("num-slaves", 0)))
        case _:
            raise ValueError(f"not what a Sentinel answers: {master!r:.80}, {address!r:.80}")


async def _reply(queue: CommandQueue, *words: str) -> Any:
    try:
        return await queue.send(Command(words))
    except (*FAILURES, StorageError) as error:
        return error
