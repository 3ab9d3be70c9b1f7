"""Process faults: a member crashes at a critical point, does not shut down, or runs short of a resource."""

import asyncio
import contextlib
import os
import resource
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path

from dbgrains import ActorFailedError, Outcome, RequestError
from dbgrains.process.signals import DUPLICATE_WINDOW_S
from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from tests.long.chaos.deployment import Deployment
from tests.long.chaos.driver import TIMEOUT_S
from tests.long.chaos.judge import CallLog, failures, longest_s, p99_s, recovery_s
from tests.long.chaos.member import CLAIMED, DATABASE, SERVANT, STARTING, Allocate, Hold, Increment, Usage, now
from tests.long.chaos.row import Outcome as Seen
from tests.long.chaos.row import Row
from tests.support.waiting import until

LEAVING_S = 15.0
"""The longest that a member may take to go."""

AT_ONCE_S = 1.0
"""For a process that ends without further ado, on a machine that has something else to do."""


async def killed_while_starting(deployment: Deployment, seen: Seen) -> None:
    await _killed_at(deployment, seen, STARTING, "a")


async def killed_when_granted(deployment: Deployment, seen: Seen) -> None:
    await _killed_at(deployment, seen, CLAIMED, "b")


async def _killed_at(deployment: Deployment, seen: Seen, point: str, node: str) -> None:
    """Kill the node's process at `point` of an identity's first activation, with one call in flight throughout."""
    identity, dead = f"{node}/{point}", deployment.id_of(node)
    hit = deployment.owned_by(node)
    deployment.hooks.arm(point)
    at = now()
    call = asyncio.create_task(_answer(deployment, identity))
    code = await deployment.members[node].wait(20)
    died = now()
    seen.is_so("the process died there", code == -signal.SIGKILL, f"exit code {code}")
    answered_by = await call
    seen.at_most("the identity answers elsewhere", now() - died, deployment.lease.ttl_s + 1)
    seen.is_so("by another member", answered_by != dead)
    await deployment.answers(died)
    recovered_s = recovery_s([call for call in deployment.calls() if call.identity in hit], died)
    seen.at_most("its grains are back (p99)", recovered_s, deployment.lease.ttl_s + 1)
    others = set(deployment.identities) - hit
    seen.none_of("failed calls of other members' grains", failures(deployment.calls(), at, died + recovered_s, others))
    if deployment.lookup == DATABASE:
        owner = deployment.record_of(SERVANT, identity)
        seen.is_so("its record names who answered", owner == answered_by, owner)
    await deployment.restart(node)


async def _answer(deployment: Deployment, identity: str) -> str:
    """The id of the member that responds. Failed requests are retried until the timeout."""
    deadline = now() + TIMEOUT_S
    while True:
        with contextlib.suppress(RequestError):
            used = await deployment.client.request(identity, SERVANT, Usage(), timeout=TIMEOUT_S)
            return str(used.member)
        if now() > deadline:
            raise TimeoutError(f"{identity} does not answer")
        await asyncio.sleep(0.05)


async def left_with_endless_turns(deployment: Deployment, seen: Seen) -> None:
    hit = deployment.owned_by("b")
    held = [asyncio.create_task(_held(deployment, "b", deaf=deaf)) for deaf in (False, True)]
    await _turns_run(deployment, "b", 2)
    at = now()
    deployment.members["b"].send_signal(signal.SIGTERM)
    code = await deployment.members["b"].wait(2 * LEAVING_S)
    seen.at_most("gone", now() - at, LEAVING_S)
    seen.is_so("exit code 0", code == 0, str(code))
    told = await asyncio.gather(*held)
    seen.is_so("both callers were told that it may have run", told == [Outcome.MAY_HAVE_RUN] * 2, _names(told))
    await deployment.answers(at)
    seen.none_of("failed calls to its other grains", failures(deployment.calls(), at, now(), hit))
    await deployment.start("b")


async def _held(deployment: Deployment, node: str, *, deaf: bool) -> Outcome | None:
    try:
        await deployment.client.request(
            f"{node}/{'deaf' if deaf else 'endless'}",
            SERVANT,
            Hold(str(deployment.folder / f"{node}-holds-{deaf}"), deaf),
            timeout=60,
        )
    except RequestError as error:
        return error.outcome
    return None


async def _turns_run(deployment: Deployment, node: str, count: int) -> None:
    """Wait until the given number of turns on that node are blocked in `hold`."""
    await until(lambda: len(list(deployment.folder.glob(f"{node}-holds-*.begun"))) >= count, timeout=30)


def _names(outcomes: list[Outcome | None]) -> str:
    return ", ".join("answered" if one is None else one.value for one in outcomes)


async def signalled_twice(deployment: Deployment, seen: Seen) -> None:
    for number, code in ((signal.SIGTERM, 143), (signal.SIGINT, 130)):
        held = asyncio.create_task(_held(deployment, "c", deaf=True))
        await _turns_run(deployment, "c", 1)
        process = deployment.members["c"]
        process.send_signal(signal.SIGTERM)
        await until(lambda process=process: "leaving the cluster" in process.output, timeout=30)  # type: ignore[misc]
        if number == signal.SIGTERM:
            await asyncio.sleep(DUPLICATE_WINDOW_S)
        at = now()
        process.send_signal(number)
        found = await process.wait(20)
        seen.at_most(f"gone after a second signal ({number.name})", now() - at, AT_ONCE_S)
        seen.is_so(f"exit code {code}", found == code, str(found))
        seen.is_so("no traceback", "Traceback" not in process.output)
        await held
        for file in deployment.folder.glob("c-holds-*"):
            file.unlink()
        await deployment.start("c")
        await deployment.answers()


async def starved_of_processor(deployment: Deployment, seen: Seen) -> None:
    """One member at a tenth of the others' share, and a program per processor that takes what it gets."""
    ids = {node: deployment.id_of(node) for node in deployment.members}
    mine = {f"c/starved-{number}" for number in range(10)}
    path, log = deployment.folder / "starved", CallLog()
    async with await deployment.drive(path.name, sorted(mine)):
        await until(lambda: _read(log, path), timeout=60)
        before = now()
        await deployment.quiet(STARVED_S / 4)
        at = now()
        niceness = os.getpriority(os.PRIO_PROCESS, 0) + 10
        for task in Path(f"/proc/{deployment.members['c'].pid}/task").iterdir():
            os.setpriority(os.PRIO_PROCESS, int(task.name), niceness)
        async with _busy_processors():
            await deployment.quiet(STARVED_S)
        over = now()
        await deployment.answers(over)
    _read(log, path)
    seen.is_so("no member was blocked", not deployment.blocked() & set(ids.values()) and not _gone(deployment))
    seen.none_of("calls to it that another one answered", [c for c in log.calls if c.ok and c.member != ids["c"]])
    seen.none_of("failed calls to it", failures(log.calls, at, over))
    calm_s, starved_s = p99_s(log.calls, before, at, mine), p99_s(log.calls, at, over, mine)
    seen.saw("p99 of calls to it before", f"{calm_s * 1000:.1f} ms")
    seen.at_most("p99 of calls to it, times that", starved_s / calm_s, 10, "")
    await _replaced(deployment, "c")


STARVED_S = 60.0


@asynccontextmanager
async def _busy_processors() -> AsyncIterator[None]:
    spinning = [
        await asyncio.create_subprocess_exec(sys.executable, "-c", "while True: pass")
        for _ in range(os.cpu_count() or 1)
    ]
    try:
        yield
    finally:
        for process in spinning:
            process.kill()
        await asyncio.gather(*(process.wait() for process in spinning))


def _gone(deployment: Deployment) -> list[str]:
    return [node for node, process in deployment.members.items() if process.exit_code is not None]


async def _replaced(deployment: Deployment, node: str) -> None:
    """Replace a member whose fault can't be undone: let it leave, and start another."""
    deployment.members[node].send_signal(signal.SIGTERM)
    await deployment.restart(node)
    await deployment.answers()


async def out_of_memory(deployment: Deployment, seen: Seen) -> None:
    process = deployment.members["d"]
    before = deployment.id_of("d")
    at = now()
    used_bytes = int(Path(f"/proc/{process.pid}/statm").read_text().split()[0]) * resource.getpagesize()
    with _limited(process, resource.RLIMIT_AS, used_bytes + SPARE_BYTES):
        try:
            answer = await deployment.client.request(
                "d/greedy", SERVANT, Allocate(4 * SPARE_BYTES // 2**20), timeout=20
            )
        except ActorFailedError as error:
            said = error.type_name
        else:
            said = str(answer)
        seen.is_so("its caller gets the MemoryError", said == "MemoryError", said)
        again = await deployment.client.request("d/greedy", SERVANT, Usage(), timeout=20)
        seen.is_so("the grain answers, and its member lives", again.member == before)
    await deployment.answers(at)
    pulses = deployment.of_kind("p")
    seen.none_of("failed calls of other grains", failures(deployment.calls(), at, now(), pulses))
    seen.at_most("longest call of those", longest_s(deployment.calls(), at, now(), pulses), 1.0)


SPARE_BYTES = 512 * 2**20


async def out_of_descriptors(deployment: Deployment, seen: Seen) -> None:
    process = deployment.members["e"]
    mine = deployment.owned_by("e") & deployment.of_kind("p")
    before = deployment.id_of("e")
    at = now()
    taken = {int(file.name) for file in Path(f"/proc/{process.pid}/fd").iterdir()}
    lowest_free = next(number for number in range(len(taken) + 1) if number not in taken)
    log = CallLog()
    async with AsyncExitStack() as stack:
        with _limited(process, resource.RLIMIT_NOFILE, lowest_free):
            await stack.enter_async_context(await deployment.drive("newcomer", [deployment.servant_on("e")]))
            started = now()
            await until(lambda: _read(log, deployment.folder / "newcomer"), timeout=60)
            first = next(call for call in log.calls if call.ok)
            await deployment.answers(now())
        released = now()
        await until(lambda: _read(log, deployment.folder / "newcomer", after=released), timeout=60)
    # The member can't accept the client's connection, so another member that is connected to it relays the calls.
    seen.at_most("a new client's first answer", first.ended - started, 8)
    again = next(call for call in log.calls if call.ok and call.begun > released)
    seen.at_most("its answers when there are descriptors again", again.ended - released, 5)
    seen.none_of("failed calls of who was connected", failures(deployment.calls(), at, now(), mine))
    seen.is_so("the member lives", process.exit_code is None and deployment.id_of("e") == before)


def _read(log: CallLog, path: Path, after: float = 0.0) -> bool:
    """Whether a call that started after this time got a response."""
    log.read([path])
    return any(call.ok and call.begun > after for call in log.calls)


@contextmanager
def _limited(process: MemberProcess, what: int, limit: int) -> Iterator[None]:
    """While the context lasts."""
    before = resource.prlimit(process.pid, what)
    resource.prlimit(process.pid, what, (limit, before[1]))
    try:
        yield
    finally:
        resource.prlimit(process.pid, what, before)


async def stormed(deployment: Deployment, seen: Seen) -> None:
    before = await deployment.usage("a")
    at = now()
    file = deployment.folder / "a-holds-storm"
    holding = asyncio.create_task(deployment.client.request("a/busy", SERVANT, Hold(str(file)), timeout=60))
    await _turns_run(deployment, "a", 1)
    calls = [
        asyncio.create_task(deployment.client.request("a/busy", SERVANT, Increment(), timeout=30)) for _ in range(STORM)
    ]
    await asyncio.sleep(0)
    used = await deployment.usage("a")  # this request is sent after the calls
    file.touch()
    await holding
    ended = await asyncio.gather(*calls, return_exceptions=True)
    counts = Counter(type(one).__name__ if isinstance(one, BaseException) else "answered" for one in ended)
    seen.is_so(f"answered of {STORM:,}, when the grain was free", counts["answered"] == STORM, f"{dict(counts)}")
    seen.at_most("memory more meanwhile", (used.kib - before.kib) / 1024, 200, "MiB")
    pulses = deployment.of_kind("p")
    seen.none_of("failed calls of other grains", failures(deployment.calls(), at, now(), pulses))


STORM = 10_000


async def copied(deployment: Deployment, seen: Seen) -> None:
    """A process with the identity of a living one, as from a copied image or state folder."""
    at = now()
    arguments = [*deployment.arguments("a"), "--ulid", deployment.id_of("a").partition(".")[2]]
    said = "it joined"
    try:
        async with await MemberProcess.start("tests.long.chaos.member", *arguments, ready_timeout_s=60):
            pass
    except ProcessFailedError as error:
        said = str(error)
    why = "DUP" if deployment.lookup == DATABASE else "another process is registered"
    is_refused = "ended with 78" in said and deployment.id_of("a") in said and why in said
    seen.is_so("refused with exit code 78 and the reason", is_refused, "" if is_refused else said[-200:])
    await deployment.answers(now())
    seen.is_so("the first one goes on", deployment.members["a"].exit_code is None)
    seen.none_of("failed calls", failures(deployment.calls(), at, now(), deployment.of_kind("p")))


ROWS = [
    Row("2", "a member is killed while it starts a grain", "redis", killed_while_starting, needs_places=True),
    Row("3", "a member is killed between a grant and its use", "redis", killed_when_granted, needs_records=True),
    Row(
        "5", "a member leaves (SIGTERM) with turns that never end", "redis", left_with_endless_turns, needs_places=True
    ),
    Row("6", "a second signal while a member leaves", "redis", signalled_twice, needs_places=True),
    Row(
        "13",
        f"a member gets little of the processor for {STARVED_S:g} s",
        "redis",
        starved_of_processor,
        needs_places=True,
    ),
    Row("14", "a turn runs out of memory", "redis", out_of_memory, needs_places=True),
    Row("15", "a member has no file descriptor left", "redis", out_of_descriptors, needs_places=True),
    Row("16", f"{STORM:,} concurrent calls to one grain", "redis", stormed, needs_places=True),
    Row("56", "a process with the identity of another one", "redis", copied),
]
