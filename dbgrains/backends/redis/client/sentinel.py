"""SentinelClient: runs scripts on the primary that Redis Sentinels name, and follows it when it changes.

A task asks all Sentinels every second, and after each failure. `choose_primary` decides which answer to follow. While
no Sentinel answers, the primary stays the same. docs/design/redis.md tells why redis-py doesn't do this for us.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from redis import exceptions as redis_errors
from redis.asyncio import Redis

from dbgrains.backends.redis.client.client import (
    START_ATTEMPTS,
    Check,
    Command,
    CommandQueue,
    RedisClient,
    as_text,
    own_reply,
)
from dbgrains.backends.redis.client.connection import connection_to
from dbgrains.backends.redis.client.errors import FAILURES
from dbgrains.backends.redis.client.refresher import AGREED_FOR_S, Refresher
from dbgrains.backends.redis.client.url import RedisTarget, WatchedPrimary
from dbgrains.errors import StorageConfigError, StorageError, StorageUnavailableError
from dbgrains.logger import get_logger
from dbgrains.util.circuit_breaker import Breaker

_LOOK_EVERY_S: Final = 1.0

log = get_logger(__name__)


class SentinelClient(RedisClient):
    """The ScriptClient of the server that is the primary now."""

    def __init__(self, watched: WatchedPrimary, *, timeout_s: float, needed: str, connections: int = 3) -> None:
        super().__init__(watched.primary, timeout_s=timeout_s, needed=needed, connections=connections)
        self.primary_may_move = True
        self._watched = watched
        self._choice = PrimaryChoice()
        self._rejected: NamedPrimary | None = None
        self._problems: dict[str, Exception] = {}
        self._refresher = Refresher(self._ask_all, every_s=_LOOK_EVERY_S, where=str(watched))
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
        """Ask where the primary is, wait until it answers, and check it. Later primaries are checked as well."""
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
        """Ask where the primary is, and follow it. Returns why no Sentinel has said so, or ""."""
        answers = await asyncio.gather(*(self._ask(target, queue) for target, queue in self._sentinels))
        now = asyncio.get_running_loop().time()
        choice = choose_primary(self._choice, [answer for answer in answers if answer is not None], now)
        candidate = choice.agreed(now)
        if candidate is not None:
            naming = [queue for (_, queue), answer in zip(self._sentinels, answers, strict=True) if answer == candidate]
            if not (problem := await self._problem_with(candidate, naming)):
                choice = PrimaryChoice(candidate)
            elif self._rejected != candidate:
                self._rejected = candidate
                log.warning(
                    "the sentinels name another redis primary, which is not followed yet",
                    name=self._watched.name,
                    server=str(self._watched.at(candidate.host, candidate.port)),
                    reason=problem,
                )
        self._follow(choice)
        return "" if any(answers) else f"no Sentinel answers: {self._said()}"

    async def _problem_with(self, candidate: NamedPrimary, queues: list[CommandQueue]) -> str:
        """The reason why a primary without a newer epoch must not be followed; empty when it may.

        `queues` lead to the Sentinels that name it. One of them must reach most of the others: a Sentinel that is cut
        off may not have heard of a fail-over. The others agree on a new primary only after the old one was away for
        some time, and in that time a Sentinel notices that it is cut off.
        """
        name = self._watched.name
        replies = await asyncio.gather(*(_reply(queue, "SENTINEL", "CKQUORUM", name) for queue in queues))
        refused = sum(isinstance(reply, redis_errors.NoPermissionError) for reply in replies)
        if refused < 2 and not any(as_text(reply).startswith("OK") for reply in replies):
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
        return "" if role == "master" else f"it is no primary: {role}"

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

    def _follow(self, choice: PrimaryChoice) -> None:
        before, self._choice = self._choice.followed, choice
        named = choice.followed
        if named is None or (before is not None and (before.host, before.port) == (named.host, named.port)):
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
            log.error("the new redis primary is not fit for leases", server=str(self.target), error=str(error))

    def _connect(self) -> Redis:
        if self._choice.followed is None:
            raise redis_errors.ConnectionError("no Sentinel has said yet where the primary is")
        return super()._connect()

    def _queue_to(self, target: RedisTarget, timeout_s: float) -> CommandQueue:
        def ignore(_: BaseException | None) -> None:
            """Do nothing: the answer to each question has its outcome."""

        return CommandQueue(
            "sentinel", lambda: connection_to(target, timeout_s), ignore, connections=1, timeout_s=timeout_s
        )

    def _is_unknown_name(self) -> bool:
        return len(self._problems) == len(self._sentinels) and all(
            "no such master" in str(problem).lower() for problem in self._problems.values()
        )

    def _unknown_primary(self, attempts: int) -> StorageError:
        if self._is_unknown_name():
            return StorageConfigError(
                f"redis: no Sentinel knows a primary named {self._watched.name!r}; use the name of their "
                f"`sentinel monitor` line: {self._watched}"
            )
        return StorageUnavailableError(
            f"redis: no Sentinel says where primary {self._watched.name!r} is: {self._said()} "
            f"(attempt {attempts}/{START_ATTEMPTS})"
        )

    def _said(self) -> str:
        """The reason of each Sentinel that did not answer."""
        said = "; ".join(f"{target}: {problem}" for target, problem in self._problems.items())
        return self._watched.sentinels[0].without_secrets(said)

    def __repr__(self) -> str:
        return f"SentinelClient({self._watched}, {self.target if self._choice.followed else 'unknown'})"


@dataclass(frozen=True, slots=True)
class NamedPrimary:
    """The address of the primary, as one Sentinel names it. `epoch` grows with each fail-over."""

    epoch: int
    host: str
    port: int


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


def choose_primary(choice: PrimaryChoice, answers: Sequence[NamedPrimary], now: float) -> PrimaryChoice:
    """The choice after all Sentinels were asked; `answers` has one for each that answered.

    Each fail-over gets a larger epoch than the one before, so the answer with the largest epoch is followed at once. A
    Sentinel that was cut off during a fail-over still names the old primary, with the old epoch, and must not lead
    members back there.

    But epochs also begin again: after SENTINEL REMOVE and SENTINEL MONITOR, and when new Sentinels replace all old
    ones. So an answer that is not newer is followed as well, if more than half of the Sentinels that answer agree on it
    for `AGREED_FOR_S`. `SentinelClient` then makes sure that these Sentinels are not cut off, and that the server is a
    primary.
    """
    if not answers:
        return PrimaryChoice(choice.followed)
    latest = max(answers, key=lambda answer: answer.epoch)
    if choice.followed is None or latest.epoch > choice.followed.epoch:
        return PrimaryChoice(latest)
    [(named, votes)] = Counter(answers).most_common(1)
    if named == choice.followed or 2 * votes <= len(answers):
        return PrimaryChoice(choice.followed)
    return choice if named == choice.candidate else PrimaryChoice(choice.followed, named, now)


def named_primary(master: Any, address: Any) -> NamedPrimary:
    """Read the answers of one Sentinel to `SENTINEL MASTER` and then `SENTINEL GET-MASTER-ADDR-BY-NAME`.

    The epoch is taken from the first answer. The address is taken from the second: in the middle of a fail-over the
    first one has the new epoch with the old address. Asked in this order, the two may give the old epoch with the new
    address, which does no harm: the next round finds both. ValueError when the answers are something else.
    """
    words = [as_text(word) for word in master] if isinstance(master, list) else []
    fields = dict(zip(words[::2], words[1::2], strict=False))
    match address:
        case [bytes(host), bytes(port)] if "config-epoch" in fields:
            return NamedPrimary(int(fields["config-epoch"]), host.decode(), int(port))
        case _:
            raise ValueError(f"not what a Sentinel answers: {master!r:.80}, {address!r:.80}")


async def _reply(queue: CommandQueue, *words: str) -> Any:
    try:
        return await queue.send(Command(words))
    except (*FAILURES, StorageError) as error:
        return error
