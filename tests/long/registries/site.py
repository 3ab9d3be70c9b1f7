"""Three member processes on one registry, and a client that calls their grains continuously.

A member that exits is restarted at its address, as by an orchestrator.
"""

import asyncio
import shutil
import tempfile
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from dbgrains import Cluster, RequestError
from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from dbgrains.testing.waiting import until
from tests.long.chaos.judge import Call, Effect, double_activations, effects_of, recovery_s
from tests.long.chaos.member import PULSE, Count, Increment, now
from tests.long.registries.member import cluster_of, parser
from tests.long.registries.servers import free_ports

NODES: Final = ("a", "b", "c")
IDENTITIES: Final = tuple(f"p{number}" for number in range(60))

PAUSE_S: Final = 0.2
"""Between two calls for one identity, and between two attempts to start a member."""

TIMEOUT_S: Final = 20.0
"""Above every fail-over."""

READY_S: Final = 180.0
"""A process needs seconds of a processor to start, and the machine may have other work."""

WELL_S: Final = 240.0
"""After each fault all grains must answer, and all members be back, within this time."""

DAY_S: Final = 86_400.0


class Site:
    """Use it as an async context manager. `redis_url` is for the database lookup."""

    def __init__(self, registry: str, lookup: str, redis_url: str = "") -> None:
        self.members: dict[str, MemberProcess] = {}
        """The last process of each node that was ready."""
        self.calls: list[Call] = []
        self.folder = Path(tempfile.mkdtemp(prefix="dbgrains-site-"))
        self.cluster = f"site-{uuid.uuid4().hex[:8]}"
        self._ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self._shared = (
            "--registry", registry, "--lookup", lookup, "--redis", redis_url,
            "--cluster", self.cluster, "--trace", str(self.folder / "effects"),
            "--seeds", *(f"127.0.0.1:{port}" for port in self._ports.values()),
        )  # fmt: skip
        self._answered = {identity: Call(0.0, 0.0, identity, "", 0, 0, "") for identity in IDENTITIES}
        """The last call that each grain has answered."""
        self.joined_at = 0.0
        """When the first member had joined."""
        self._failed_start = ""
        self._stack = AsyncExitStack()
        self.client: Cluster

    async def __aenter__(self) -> Self:
        self._stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
        try:
            for node in NODES:
                self._run(self._keep(node))
            await self._until_seen(lambda: len(self.members) == len(NODES), READY_S)
            options = parser().parse_args([*self._shared, "--node", "client"])
            self.client = await self._stack.enter_async_context(cluster_of(options, client=True))
            for identity in IDENTITIES:
                self._run(self._call(identity))
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def answers(self, since: float) -> float:
        """Wait until each grain has responded to a call started after `since`. Return the time elapsed since then."""

        await self._until_seen(lambda: min(call.begun for call in self._answered.values()) >= since)
        return recovery_s([call for call in self.calls if call.begun >= since], since)

    async def is_whole(self) -> None:
        """Wait until the client sees one living member of each node, and no other."""
        await self._until_seen(lambda: self._seen == list(NODES) and self._all_run)

    @property
    def busiest(self) -> MemberProcess:
        """The member with most of the grains. One that has just joined may have none."""
        nodes = Counter(call.member.partition(".")[0] for call in self._answered.values())
        return self.members[nodes.most_common(1)[0][0]]

    def longest_silence_s(self, since: float) -> float:
        """The longest unavailability since the given time, among the grains that respond now."""
        ended: dict[str, float] = dict.fromkeys(IDENTITIES, since)
        longest = 0.0
        for call in sorted(self.calls, key=lambda call: call.ended):
            if call.ok and call.ended > since:
                longest = max(longest, call.ended - ended[call.identity])
                ended[call.identity] = call.ended
        return longest

    @property
    def effects(self) -> list[Effect]:
        """The turns that acted, on all members."""
        return effects_of(self.folder / "effects")

    def double_activations(self) -> list[str]:
        """The duplicate activations in the traces of all members."""
        return double_activations(self.effects)

    @property
    def _seen(self) -> list[str]:
        return sorted(member.id.partition(".")[0] for member in self.client.member_list.members)

    @property
    def _all_run(self) -> bool:
        return all(process.exit_code is None for process in self.members.values())

    async def _until_seen(self, condition: Callable[[], bool], timeout_s: float = WELL_S) -> None:
        try:
            await until(condition, timeout_s)
        except AssertionError as error:
            raise AssertionError(f"{error}; the last member that did not start: {self._failed_start or '-'}") from None

    async def _keep(self, node: str) -> None:
        """Run the member of a node, and restart it whenever it exits."""
        while True:
            try:
                process = await MemberProcess.start(
                    "tests.long.registries.member", *self._shared, "--node", node, "--port", str(self._ports[node]),
                    ready_timeout_s=READY_S,
                )  # fmt: skip
            except ProcessFailedError as error:  # for example, the registry is unavailable
                self._failed_start = str(error)
                await asyncio.sleep(PAUSE_S)
                continue
            async with process:
                self.members[node] = process
                self.joined_at = self.joined_at or now()
                await process.wait(DAY_S)

    async def _call(self, identity: str) -> None:
        while True:
            begun = now()
            try:
                count = await self.client.request(identity, PULSE, Increment(), timeout=TIMEOUT_S)
            except RequestError as error:
                self.calls.append(Call(begun, now(), identity, f"{type(error).__name__}: {error}", 0, 0, "-"))
            else:
                assert isinstance(count, Count)
                answered = Call(begun, now(), identity, "ok", count.value, count.token, count.member)
                self.calls.append(answered)
                self._answered[identity] = answered
            await asyncio.sleep(PAUSE_S)

    def _run(self, work: Coroutine[None, None, None]) -> None:
        """Do this until the site is closed."""
        self._stack.push_async_callback(_end, asyncio.create_task(work))


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
