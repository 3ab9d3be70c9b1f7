"""Write docs/design/stories.md: python -m tests.simulation.cluster.stories

Each story is one fault and what follows from it: played by whole members in virtual time, and told by what they and the
database did. A test compares the page with what happens today. Look at each line that changes: it is a change of what
dbgrains does.
"""

from __future__ import annotations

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


class Account(Grain):
    """Keeps its balance in Redis, and tells what it does."""

    balance = State(int, default=0)

    def __init__(self, story: Story) -> None:
        self.story = story

    async def on_started(self) -> None:
        self._tell(f"activates {self.context.identity}, balance {self.balance.value}")

    async def on_receive(self, deposit: Deposit) -> int:
        if deposit.takes_s:
            self._tell(f"starts deposit({deposit.amount}), duration {deposit.takes_s:g} s")
            await asyncio.sleep(deposit.takes_s)
        try:
            async with transaction(self):
                self.balance.value += deposit.amount
        except (StateLostError, StateFencedError) as error:
            self._tell(f"transaction raises {type(error).__name__}")
            raise
        return self.balance.value

    def _tell(self, text: str) -> None:
        self.story.tell(_name(self.context.system.id), text)


class Story:
    """A cluster to which something happens, and the lines that tell of it."""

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
                storage=lambda database, shards: ToldStorage(self, database, shards=shards),
            )
        )
        self._began = float("inf")
        self._lookups: dict[str, DbIdentityLookup] = {}
        self._tokens: dict[int, int] = {}
        self._told: dict[tuple[str, str, str], str] = {}
        """The sort of the last answer to a member, by what was asked about which grain."""

        self._ended: set[tuple[str, str]] = set()

    def play(self, happens: Callable[[Story], Awaitable[None]]) -> str:
        """Let it happen, and return the lines."""

        async def run(sim: Simulation) -> None:
            await sim.open_database()
            self.a = await sim.add_member("a")
            self.client = await sim.add_client("client")
            self._began = sim.now
            watching = asyncio.create_task(self._watch_leases())
            await happens(self)
            watching.cancel()

        with quiet():
            self.sim.run(run)
        return "\n".join(self.lines)

    def tell(self, who: str, what: str) -> None:
        """Add a line."""
        if self.sim.now >= self._began:
            self.lines.append(f"{self.sim.now - self._began:5.1f} s  {who:<6}  {what}")

    def token(self, token: int) -> int:
        """The number of a token in this story."""
        return self._tokens.setdefault(token, len(self._tokens) + 1)

    # --- what may happen

    async def b_joins(self) -> None:
        """A second member."""
        self.b = await self.sim.add_member("b")
        self.tell("b", "joins")
        await asyncio.sleep(2)

    async def deposit(
        self, amount: int, *, to: str = "ann", takes_s: float = 0.0, timeout_s: float = 30.0, via: Any = None
    ) -> None:
        """Have the client, or a member, call the account, and tell how that ended."""
        caller = via or self.client
        self.tell(caller.name, f"calls {to}.deposit({amount})")
        try:
            balance = await caller.request(to, "account", Deposit(amount, takes_s), timeout_s)
        except (RequestError, GrainError) as error:
            self.tell(caller.name, f"deposit({amount}) raises {type(error).__name__}: {OUTCOMES[error.outcome]}")
        else:
            self.tell(caller.name, f"deposit({amount}) returns {balance}")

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
            self.tell(who, what)

    def answered(self, member: str, verb: str, about: list[str], reply: Any) -> None:
        """Tell what Redis has answered to a member, if it is worth a line."""
        for grain, one in zip(about or [""], reply if isinstance(reply, list) else [reply], strict=False):
            what = self._answer(member, verb, grain.removeprefix("account/"), one)
            sort = f"{type(one).__name__} {getattr(one, 'code', '')}"
            if what and self._told.get((member, verb, grain)) != sort:
                self.tell("Redis", what)
            self._told[member, verb, grain] = sort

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
                return f"rejects {member}'s renewal: evicted"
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


class ToldStorage(SimulatedStorage):
    """Tells the story what the database answers, at the moment in which it does."""

    def __init__(self, story: Story, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._story = story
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

        def told(on: MemoryShard, at: Moment) -> Any:
            reply = step(on, at)
            self._story.answered(member, verb, about, reply)
            return reply

        return await super()._on(shard, verb, told)


def _name(member_id: str) -> str:
    return member_id.partition(".")[0]


# --- the stories ----------------------------------------------------------------------------------------------


async def a_member_is_paused_for_longer_than_its_lease(story: Story) -> None:
    """The member resumes in the middle of a method, and its own lease check rejects the save. Redis would reject a
    write that was already in flight, because of its old token."""
    await story.deposit(10)
    await story.b_joins()
    first = story.begin(5, takes_s=1)
    await asyncio.sleep(0.5)
    story.tell("a", "is paused for 9 s")
    story.sim.timeline.after(9, lambda: story.tell("a", "resumes"))
    story.a.pause(9)
    await first
    await story.deposit(7)
    await asyncio.sleep(6)


async def a_member_is_killed(story: Story) -> None:
    """A silent member may only be slow, so its lease must expire first."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("a", "is killed")
    story.a.crash()
    await asyncio.sleep(0.5)
    await story.deposit(7)


async def a_member_shuts_down_gracefully(story: Story) -> None:
    """The running call finishes, and the next one moves without waiting for a lease."""
    await story.deposit(10)
    await story.b_joins()
    running = story.begin(5, takes_s=0.5)
    await asyncio.sleep(0.1)
    story.tell("a", "receives SIGTERM")
    leaving = asyncio.create_task(story.a.leave())
    await asyncio.sleep(0.1)
    await asyncio.gather(running, story.deposit(7), leaving)


async def a_member_cannot_reach_redis(story: Story) -> None:
    """The member is healthy, but suspends its grains before another member can claim them."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("a", "loses its Redis connection")
    story.a.link.is_cut = True
    await asyncio.sleep(4)
    await story.deposit(7)
    story.tell("a", "reconnects to Redis")
    story.a.link.is_cut = False
    await asyncio.sleep(2)


async def redis_is_flushed(story: Story) -> None:
    """Members restore their records during the quarantine. New activations wait."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("Redis", "runs FLUSHALL")
    story.sim.primary.flush()
    new = story.begin(1, to="bob")
    await asyncio.sleep(1)
    await story.deposit(5)
    await new


async def redis_fails_over_and_loses_a_write(story: Story) -> None:
    """The member compares its grains with Redis, and recreates this one from the state that Redis still has."""
    await story.deposit(10)
    await story.b_joins()
    before = story.sim.primary.snapshot()
    await story.deposit(5)
    story.tell("Redis", "fails over, losing the last write")
    story.sim.primary = story.sim.primary.promote(lose_after=before)
    story.sim.connect_to(story.sim.primary, [story.a, story.b])
    await asyncio.sleep(1)
    await story.deposit(7)


async def the_clock_of_redis_jumps(story: Story) -> None:
    """All leases seem to have expired. Redis detects the jump, and grants nothing until every member has renewed."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("Redis", "clock jumps forward one hour")
    story.sim.primary.step_clock(3600)
    await asyncio.gather(story.deposit(5), story.deposit(1, to="bob"))


async def two_members_claim_the_same_grain(story: Story) -> None:
    """Redis grants the first claim, and the other call is redirected."""
    await story.b_joins()
    await asyncio.gather(story.deposit(5, via=story.a), story.deposit(7, via=story.b))


async def a_call_finds_a_full_mailbox(story: Story) -> None:
    """This mailbox holds two messages. A call that gets no space before its deadline fails without running."""
    await story.deposit(10)
    calls = []
    for amount, timeout_s in ((1, 30), (2, 30), (3, 30), (4, 1), (5, 30)):
        calls.append(story.begin(amount, takes_s=2, timeout_s=timeout_s))
        await asyncio.sleep(0.1)
    await asyncio.gather(*calls)


async def a_member_reaches_redis_but_no_other_member(story: Story) -> None:
    """Its grains are unreachable, so the other members evict it, and Redis stops renewing its lease."""
    await story.deposit(10)
    await story.b_joins()
    await story.sim.add_member("c")
    story.tell("c", "joins")
    await asyncio.sleep(1)
    story.tell("a", "is partitioned from members and client")
    story.sim.network.cut("a")
    await asyncio.sleep(2)
    await story.deposit(7)


STORIES: Final = (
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


def section(happens: Callable[[Story], Awaitable[None]]) -> str:
    """A story as the page shows it."""
    title = happens.__name__.replace("_", " ").replace("redis", "Redis")
    trace = Story().play(happens).removeprefix(OPENING)
    return f"## {title[0].upper()}{title[1:]}\n\n{inspect.getdoc(happens)}\n\n```text\n{trace}\n```\n"


if __name__ == "__main__":
    PAGE.write_text("\n".join([INTRODUCTION, *[section(happens) for happens in STORIES]]))
