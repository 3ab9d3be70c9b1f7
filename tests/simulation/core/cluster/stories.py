"""Write docs/design/stories.md: python -m tests.simulation.core.cluster.stories

Each scenario injects one fault into a simulated cluster, and traces what the members and the database do. A test
compares the page with the current traces. Review each changed line: it is a change in the behavior of dbgrains.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from dbgrains import (
    DbIdentityLookup,
    Grain,
    GrainError,
    LeaseConfig,
    Outcome,
    RequestError,
    State,
    StateFencedError,
    StateLostError,
    transaction,
)
from dbgrains.backends.memory.database import MemoryShard, Moment
from dbgrains.lookups.db.lease import Phase, ReassertCode
from dbgrains.lookups.db.storage import (
    Claimed,
    Held,
    LeaseCode,
    LeaseReply,
    NoLease,
    Quarantined,
    SaveCode,
    SaveReply,
)
from dbgrains.testing.simulation.database import SimulatedStorage
from dbgrains.testing.simulation.simulation import SimulatedClient, SimulatedMember, Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import quiet
from dbgrains.testing.simulation.timeline import running_process
from tests.architecture.source import ROOT

PAGE: Final = ROOT / "docs" / "design" / "stories.md"

OPENING: Final = """\
  0.0 s  client  calls ann.deposit(10)
  0.0 s  Redis   grants ann to a, token 1
  0.0 s  a       activates ann, balance 0
  0.0 s  client  deposit(10) returns 10
"""

INTRODUCTION: Final = f"""# Failure scenarios

`make docs` generates these traces by running members `a`, `b` and `c` in virtual time, with the default lease. The
grain is an account that saves its balance in each turn. Tokens are renumbered from 1.
[Leases and fencing](../explanation/leases.md) explains the terms.

Unless a trace shows the grant of token 1, it follows this opening:

```text
{OPENING}```
"""

OUTCOMES: Final = {
    Outcome.NOT_STARTED: "not run",
    Outcome.REJECTED: "not run",
    Outcome.MAY_HAVE_RUN: "may have run",
    Outcome.RAN: "ran",
}


@dataclass
class Deposit:
    """Add to the balance, after a while; answered with the new balance."""

    amount: int
    takes_s: float = 0.0


class Account(Grain, transactional=False):
    """Keeps its balance in Redis, and tells what it does."""

    balance = State(int, default=0)

    def __init__(self, trace: Trace) -> None:
        self.trace = trace

    async def on_started(self) -> None:
        self._log(f"activates {self.context.identity}, balance {self.balance.value}")

    async def on_receive(self, deposit: Deposit) -> int:
        if deposit.takes_s:
            self._log(f"starts deposit({deposit.amount}), duration {deposit.takes_s:g} s")
            await asyncio.sleep(deposit.takes_s)
        try:
            async with transaction(self):
                self.balance.value += deposit.amount
        except (StateLostError, StateFencedError) as error:
            self._log(f"transaction raises {type(error).__name__}")
            raise
        return self.balance.value

    def _log(self, text: str) -> None:
        self.trace.log(_name(self.context.system.id), text)


class Trace:
    """A simulated cluster, and the log of its events."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.client: SimulatedClient
        self.a: SimulatedMember
        self.b: SimulatedMember
        self.sim = Simulation(
            Stage(
                kinds=lambda sim: [
                    Account.kind(lambda: Account(self), local_affinity=True, stays=True, mailbox_count_max=2)
                ],
                messages=(Deposit,),
                config=simulated_config(LeaseConfig()),
                lookup=self._lookup,
                storage=lambda database, shards: TracedStorage(self, database, shards=shards),
            )
        )
        self._began = float("inf")
        self._lookups: dict[str, DbIdentityLookup] = {}
        self._tokens: dict[int, int] = {}
        self._last_replies: dict[tuple[str, str, str], str] = {}
        """The sort of the last answer to a member, by what was asked about which grain."""

        self._ended: set[tuple[str, str]] = set()

    def record(self, scenario: Callable[[Trace], Awaitable[None]]) -> str:
        """Run the scenario, and return the log."""

        async def run(sim: Simulation) -> None:
            await sim.open_database()
            self.a = await sim.add_member("a")
            self.client = await sim.add_client("client")
            self._began = sim.now
            watching = asyncio.create_task(self._watch_leases())
            await scenario(self)
            watching.cancel()

        with quiet():
            self.sim.run(run)
        return "\n".join(self.lines)

    def log(self, who: str, what: str) -> None:
        """Add a line."""
        if self.sim.now >= self._began:
            self.lines.append(f"{self.sim.now - self._began:5.1f} s  {who:<6}  {what}")

    def token(self, token: int) -> int:
        """The number of a token in this trace."""
        return self._tokens.setdefault(token, len(self._tokens) + 1)

    # --- what may happen

    async def b_joins(self) -> None:
        """A second member."""
        self.b = await self.sim.add_member("b")
        self.log("b", "joins")
        await asyncio.sleep(2)

    async def deposit(
        self, amount: int, *, to: str = "ann", takes_s: float = 0.0, timeout_s: float = 30.0, via: Any = None
    ) -> None:
        """Have the client, or a member, call the account, and log how that ended."""
        caller = via or self.client
        self.log(caller.name, f"calls {to}.deposit({amount})")
        try:
            balance = await caller.request(to, "account", Deposit(amount, takes_s), timeout_s)
        except (RequestError, GrainError) as error:
            self.log(caller.name, f"deposit({amount}) raises {type(error).__name__}: {OUTCOMES[error.outcome]}")
        else:
            self.log(caller.name, f"deposit({amount}) returns {balance}")

    def begin(self, *args: Any, **named: Any) -> asyncio.Task[None]:
        """Begin a deposit, and go on."""
        return asyncio.create_task(self.deposit(*args, **named))

    # --- what is seen of it

    def _lookup(self, sim: Simulation, process: Any, storage: Any) -> DbIdentityLookup:
        lookup = self._lookups[process.name] = DbIdentityLookup(storage)
        return lookup

    async def _watch_leases(self) -> None:
        """Tell when a lease ends, by the clock of its member and by that of Redis."""
        while True:
            for member in list(self.sim.members):
                lookup = self._lookups[member.name]
                if lookup._incarnation is not None:
                    lease = lookup._incarnation.shards[0].lease
                    left_s = member.process.true_time(lease.valid_until) - self.sim.now
                    if lease.phase is Phase.LEASED:
                        what = "lease expires locally, grains are suspended"
                        self._ends(member.name, member.id, left_s <= 0, what)
            for member_id, row in self.sim.shard().leases.items():
                name = _name(member_id)
                is_over = row.ends <= self.sim.primary.now_us and not row.killed
                self._ends("Redis", member_id, is_over, f"{name}'s lease expires")
            await asyncio.sleep(0.005)

    def _ends(self, who: str, whose: str, is_over: bool, what: str) -> None:
        if not is_over:
            self._ended.discard((who, whose))
        elif (who, whose) not in self._ended:
            self._ended.add((who, whose))
            self.log(who, what)

    def answered(self, member: str, verb: str, about: list[str], reply: Any) -> None:
        """Tell what Redis has answered to a member, if it is worth a line."""
        for grain, one in zip(about or [""], reply if isinstance(reply, list) else [reply], strict=False):
            what = self._answer(member, verb, grain.removeprefix("account/"), one)
            sort = f"{type(one).__name__} {getattr(one, 'code', '')}"
            if what and self._last_replies.get((member, verb, grain)) != sort:
                self.log("Redis", what)
            self._last_replies[member, verb, grain] = sort

    def _answer(self, member: str, verb: str, grain: str, reply: Any) -> str:
        match reply:
            case Claimed(token):
                return f"grants {grain} to {member}, token {self.token(token)}"
            case Held(_, owner):
                return f"rejects {member}'s claim: {_name(owner)} owns {grain}"
            case Quarantined(remaining_s):
                return f"defers {member}'s claim on {grain}: quarantine, up to {remaining_s:.0f} s"
            case NoLease():
                return f"rejects {member}'s claim on {grain}: no lease"
            case LeaseReply(LeaseCode.REVIVED):
                return f"renews {member}'s expired lease"
            case LeaseReply(LeaseCode.REGEN):
                return f"renews {member}'s lease, reports possible data loss"
            case LeaseReply(LeaseCode.LOST_DATA):
                return f"recreates {member}'s lease"
            case LeaseReply(LeaseCode.KILLED):
                return f"rejects {member}'s renewal: blocked"
            case SaveReply(SaveCode.FENCED, owner=owner):
                return f"rejects {member}'s write: {_name(owner) or 'no member'} owns {grain}"
            case ReassertCode.MINE:
                return f"confirms that {member} owns {grain}"
            case ReassertCode.RESTORED:
                return f"restores {member}'s record of {grain}"
            case ReassertCode.LOST:
                return f"reports that {member} has lost {grain}"
            case int() if verb == "release" and reply:
                return f"releases {member}'s record of {grain}"
        return ""


class TracedStorage(SimulatedStorage):
    """Adds each reply of the database to the trace, when the database computes it."""

    def __init__(self, trace: Trace, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._trace = trace
        self._about: list[str] = []
        """Grains that the next step is about."""

    async def claim(self, shard: int, member: str, nonce: str, claims: Any, **named: Any) -> Any:
        self._about = [key for key, _ in claims]
        return await super().claim(shard, member, nonce, claims, **named)

    async def reassert(self, shard: int, member: str, nonce: str, request: int, tokens: Any, **named: Any) -> Any:
        self._about = [key for key, _ in tokens]
        return await super().reassert(shard, member, nonce, request, tokens, **named)

    async def release(self, shard: int, member: str, tokens: Any) -> int:
        self._about = [key for key, _ in tokens]
        return await super().release(shard, member, tokens)

    async def write(self, shard: int, key: str, *rest: Any) -> SaveReply:
        self._about = [key]
        return await super().write(shard, key, *rest)

    async def _on(self, shard: int, verb: str, step: Callable[[MemoryShard, Moment], Any]) -> Any:
        member, about, self._about = running_process().name, self._about, []

        def traced(on: MemoryShard, at: Moment) -> Any:
            reply = step(on, at)
            self._trace.answered(member, verb, about, reply)
            return reply

        return await super()._on(shard, verb, traced)


def _name(member_id: str) -> str:
    return member_id.partition(".")[0]


# --- the scenarios --------------------------------------------------------------------------------------------


async def a_member_is_paused_for_longer_than_its_lease(trace: Trace) -> None:
    """The member resumes in the middle of a method, and its own lease check rejects the save. Redis would reject a
    write that was already in flight, because of its old token."""
    await trace.deposit(10)
    await trace.b_joins()
    first = trace.begin(5, takes_s=1)
    await asyncio.sleep(0.5)
    trace.log("a", "is paused for 9 s")
    trace.sim.timeline.after(9, lambda: trace.log("a", "resumes"))
    trace.a.pause(9)
    await first
    await trace.deposit(7)
    await asyncio.sleep(6)


async def a_member_is_killed(trace: Trace) -> None:
    """A silent member may only be slow, so its lease must expire first."""
    await trace.deposit(10)
    await trace.b_joins()
    trace.log("a", "is killed")
    trace.a.crash()
    await asyncio.sleep(0.5)
    await trace.deposit(7)


async def a_member_shuts_down_gracefully(trace: Trace) -> None:
    """The running call finishes, and the next one moves without waiting for a lease."""
    await trace.deposit(10)
    await trace.b_joins()
    running = trace.begin(5, takes_s=0.5)
    await asyncio.sleep(0.1)
    trace.log("a", "receives SIGTERM")
    leaving = asyncio.create_task(trace.a.leave())
    await asyncio.sleep(0.1)
    await asyncio.gather(running, trace.deposit(7), leaving)


async def a_member_cannot_reach_redis(trace: Trace) -> None:
    """The member is healthy, but suspends its grains before another member can claim them."""
    await trace.deposit(10)
    await trace.b_joins()
    trace.log("a", "loses its Redis connection")
    trace.a.link.is_cut = True
    await asyncio.sleep(4)
    await trace.deposit(7)
    trace.log("a", "reconnects to Redis")
    trace.a.link.is_cut = False
    await asyncio.sleep(2)


async def redis_is_flushed(trace: Trace) -> None:
    """Members restore their records during the quarantine. New activations wait."""
    await trace.deposit(10)
    await trace.b_joins()
    trace.log("Redis", "runs FLUSHALL")
    trace.sim.primary.flush()
    new = trace.begin(1, to="bob")
    await asyncio.sleep(1)
    await trace.deposit(5)
    await new


async def redis_fails_over_and_loses_a_write(trace: Trace) -> None:
    """The member compares its grains with Redis, and recreates this one from the state that Redis still has."""
    await trace.deposit(10)
    await trace.b_joins()
    before = trace.sim.primary.snapshot()
    await trace.deposit(5)
    trace.log("Redis", "fails over, losing the last write")
    trace.sim.primary = trace.sim.primary.promote(lose_after=before)
    trace.sim.connect_to(trace.sim.primary, [trace.a, trace.b])
    await asyncio.sleep(1)
    await trace.deposit(7)


async def the_clock_of_redis_jumps(trace: Trace) -> None:
    """All leases seem to have expired. Redis detects the jump, and grants nothing until every member has renewed."""
    await trace.deposit(10)
    await trace.b_joins()
    trace.log("Redis", "clock jumps forward one hour")
    trace.sim.primary.step_clock(3600)
    await asyncio.gather(trace.deposit(5), trace.deposit(1, to="bob"))


async def two_members_claim_the_same_grain(trace: Trace) -> None:
    """Redis grants the first claim, and the other call is redirected."""
    await trace.b_joins()
    await asyncio.gather(trace.deposit(5, via=trace.a), trace.deposit(7, via=trace.b))


async def a_call_finds_a_full_mailbox(trace: Trace) -> None:
    """This mailbox holds two messages. A call that gets no space before its deadline fails without running."""
    await trace.deposit(10)
    calls = []
    for amount, timeout_s in ((1, 30), (2, 30), (3, 30), (4, 1), (5, 30)):
        calls.append(trace.begin(amount, takes_s=2, timeout_s=timeout_s))
        await asyncio.sleep(0.1)
    await asyncio.gather(*calls)


async def a_member_reaches_redis_but_no_other_member(trace: Trace) -> None:
    """Its grains are unreachable, so the other members block it, and Redis stops renewing its lease."""
    await trace.deposit(10)
    await trace.b_joins()
    await trace.sim.add_member("c")
    trace.log("c", "joins")
    await asyncio.sleep(1)
    trace.log("a", "is partitioned from members and client")
    trace.sim.network.cut("a")
    await asyncio.sleep(2)
    await trace.deposit(7)


SCENARIOS: Final = (
    a_member_is_paused_for_longer_than_its_lease,
    a_member_is_killed,
    a_member_cannot_reach_redis,
    a_member_reaches_redis_but_no_other_member,
    a_member_shuts_down_gracefully,
    two_members_claim_the_same_grain,
    redis_is_flushed,
    redis_fails_over_and_loses_a_write,
    the_clock_of_redis_jumps,
    a_call_finds_a_full_mailbox,
)


def section(scenario: Callable[[Trace], Awaitable[None]]) -> str:
    """The page's section for a scenario."""
    title = scenario.__name__.replace("_", " ").replace("redis", "Redis")
    trace = Trace().record(scenario).removeprefix(OPENING)
    return f"## {title[0].upper()}{title[1:]}\n\n{inspect.getdoc(scenario)}\n\n```text\n{trace}\n```\n"


if __name__ == "__main__":
    PAGE.write_text("\n".join([INTRODUCTION, *[section(scenario) for scenario in SCENARIOS]]))
