"""Write docs/design/stories.md: python -m tests.simulation.stories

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
    ClusterKind,
    DbIdentityLookup,
    GrainCell,
    LeaseConfig,
    Outcome,
    Props,
    RequestError,
    Started,
    StateFencedError,
    StateLostError,
)
from dbgrains.backends.memory.database import MemoryShard, Moment
from dbgrains.backends.redis.grain_state import RedisGrainState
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

INTRODUCTION: Final = """# Ten stories

What happens, in which order and why, when something goes wrong. `make docs` writes this page: whole members run in
virtual time with the default lease, and each line is something that one of them, its client or Redis did. Members are
called `a`, `b` and `c`. The grain is an account that saves its balance in Redis in each turn. Tokens are numbered from
1 here; real ones are larger. [Leases](../leases.md) explains lease, record and token on one page.
"""

OUTCOMES: Final = {
    Outcome.NOT_STARTED: "it was not done",
    Outcome.REJECTED: "it was not done",
    Outcome.MAY_HAVE_RUN: "it may have been done",
    Outcome.RAN: "the method ran and failed",
}


@dataclass
class Deposit:
    """Add to the balance, after a while; answered with the new balance."""

    amount: int
    takes_s: float = 0.0


class Account:
    """Keeps its balance in Redis, and tells what it does."""

    balance: RedisGrainState[int]

    def __init__(self, story: Story) -> None:
        self.story = story

    async def receive(self, context: GrainCell) -> Any:
        member, name = _name(context.system.id), f"account/{context.identity}"
        match context.message:
            case Started():
                self.balance = RedisGrainState(context, int, default=0)
                self.story.tell(member, f"starts {name}, and reads its balance: {await self.balance.load()}")
            case Deposit(amount, takes_s):
                if takes_s:
                    self.story.tell(member, f"{name} begins to add {amount}, which takes {takes_s:g} s")
                    await asyncio.sleep(takes_s)
                assert self.balance.value is not None
                balance = self.balance.value + amount
                try:
                    await self.balance.save(balance)
                except StateLostError:
                    self.story.tell(member, f"{name} hears that Redis has lost its newest balance, and saves it again")
                    await self.balance.load()
                    await self.balance.save(balance)
                except StateFencedError:
                    self.story.tell(member, f"{name} may not save a balance of {balance}: it may run elsewhere by now")
                    raise
                return balance
        return None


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
                    ClusterKind(
                        "account",
                        Props.from_producer(lambda: Account(self)),
                        local_affinity=True,
                        stays=True,
                        mailbox_count_max=2,
                    )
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
        self.tell("b", "joins the cluster")
        await asyncio.sleep(2)

    async def deposit(
        self, amount: int, *, to: str = "ann", takes_s: float = 0.0, timeout_s: float = 30.0, via: Any = None
    ) -> None:
        """Have the client, or a member, call the account, and tell how that ended."""
        caller = via or self.client
        self.tell(caller.name, f"asks account/{to} to add {amount}")
        try:
            balance = await caller.request(to, "account", Deposit(amount, takes_s), timeout_s)
        except RequestError as error:
            self.tell(caller.name, f"adding {amount} failed with {type(error).__name__}: {OUTCOMES[error.outcome]}")
        else:
            self.tell(caller.name, f"adding {amount} gave a balance of {balance}")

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
                        what = "its lease is over by its own clock: none of its grains may act from now on"
                        self._ends(member.name, member.id, left_s <= 0, what)
            for member_id, row in self.sim.shard().leases.items():
                name = _name(member_id)
                is_over = row.ends <= self.sim.primary.now_us and not row.killed
                self._ends("Redis", member_id, is_over, f"the lease of {name} is over")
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
            what, sort = self._answer(member, verb, grain, one), f"{type(one).__name__} {getattr(one, 'code', '')}"
            if what and self._told.get((member, verb, grain)) != sort:
                self.tell("Redis", what)
            self._told[member, verb, grain] = sort

    def _answer(self, member: str, verb: str, grain: str, reply: Any) -> str:
        match reply:
            case Claimed(token, previous):
                why = f"the lease of {_name(previous)} is over" if previous else "no member has it"
                return f"gives {grain} to {member}, with token {self.token(token)}: {why}"
            case Held(_, owner):
                return f"doesn't give {grain} to {member}: {_name(owner)} has it"
            case Quarantined(remaining_s):
                return f"doesn't give {grain} to {member} for up to {remaining_s:.0f} s: another member may run it"
            case NoLease():
                return f"doesn't give {grain} to {member}, which has no lease now"
            case LeaseReply(LeaseCode.REVIVED):
                return f"renews the lease of {member}, and says that it was over"
            case LeaseReply(LeaseCode.REGEN):
                return f"renews the lease of {member}, and says that some data may be lost"
            case LeaseReply(LeaseCode.LOST_DATA):
                return f"doesn't know {member}, and gives it a new lease"
            case LeaseReply(LeaseCode.KILLED):
                return f"doesn't renew the lease of {member}: the others have blocked it"
            case SaveReply(SaveCode.FENCED, owner=owner):
                return f"doesn't save {grain} for {member}: {_name(owner) or 'no member'} has it"
            case ReassertCode.MINE:
                return f"confirms that {member} has {grain}"
            case ReassertCode.RESTORED:
                return f"notes again that {member} has {grain}, with the same token"
            case ReassertCode.LOST:
                return f"says that {member} doesn't have {grain} any more"
            case int() if verb == "release" and reply:
                return f"takes {grain} back from {member}"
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
    """A process can stand still in the middle of a method: its machine was suspended, or had no processor to give. When
    it goes on it believes that nothing has happened. Two checks keep it from writing. The member counts its lease by
    its own clock, and it ends there earlier than in Redis: so here the member itself refuses the save. A write that
    was on its way already would be refused by Redis, because it has token 1 and the record has token 2. The member
    then gets a lease again, but not the grains that have moved."""
    await story.deposit(10)
    await story.b_joins()
    first = story.begin(5, takes_s=1)
    await asyncio.sleep(0.5)
    story.tell("a", "stands still in the middle of that, for 9 s")
    story.sim.timeline.after(9, lambda: story.tell("a", "goes on where it was"))
    story.a.pause(9)
    await first
    await story.deposit(7)
    await asyncio.sleep(6)


async def a_member_is_killed(story: Story) -> None:
    """Nobody can know at once whether a silent member is dead or slow. So its lease has to run out first."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("a", "is killed")
    story.a.crash()
    await asyncio.sleep(0.5)
    await story.deposit(7)


async def a_member_leaves_in_good_order(story: Story) -> None:
    """A deployment. What has begun ends, the rest moves, and nobody waits for a lease."""
    await story.deposit(10)
    await story.b_joins()
    running = story.begin(5, takes_s=0.5)
    await asyncio.sleep(0.1)
    story.tell("a", "is told to leave (SIGTERM)")
    leaving = asyncio.create_task(story.a.leave())
    await asyncio.sleep(0.1)
    await asyncio.gather(running, story.deposit(7), leaving)


async def a_member_cannot_reach_redis(story: Story) -> None:
    """The others still reach it, and its process is well. It stops nevertheless, before another member can begin."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("a", "doesn't reach Redis any more")
    story.a.link.is_cut = True
    await asyncio.sleep(4)
    await story.deposit(7)
    story.tell("a", "reaches Redis again")
    story.a.link.is_cut = False
    await asyncio.sleep(2)


async def redis_forgets_everything(story: Story) -> None:
    """Members know what they run, and write it down again. Until all had time for that, Redis gives nothing away."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("Redis", "loses everything (FLUSHALL)")
    story.sim.primary.flush()
    new = story.begin(1, to="bob")
    await asyncio.sleep(1)
    await story.deposit(5)
    await new


async def redis_fails_over_and_loses_a_write(story: Story) -> None:
    """A replica becomes the primary, and hasn't received the last write. The grain still has the value in memory."""
    await story.deposit(10)
    await story.b_joins()
    before = story.sim.primary.snapshot()
    await story.deposit(5)
    story.tell("Redis", "a replica takes over, without the last write")
    story.sim.primary = story.sim.primary.promote(lose_after=before)
    story.sim.connect_to(story.sim.primary, [story.a, story.b])
    await asyncio.sleep(1)
    await story.deposit(7)


async def the_clock_of_redis_jumps(story: Story) -> None:
    """By that clock all leases have ended long ago. But Redis compares how much time has passed since it was last
    asked, and gives nothing away until every member has had the time to come back."""
    await story.deposit(10)
    await story.b_joins()
    story.tell("Redis", "its clock jumps an hour forward")
    story.sim.primary.step_clock(3600)
    await asyncio.gather(story.deposit(5), story.deposit(1, to="bob"))


async def two_members_want_the_same_grain(story: Story) -> None:
    """Both are asked for it at the same moment. Redis answers one after the other."""
    await story.b_joins()
    await asyncio.gather(story.deposit(5, via=story.a), story.deposit(7, via=story.b))


async def a_call_meets_a_full_mailbox(story: Story) -> None:
    """Every mailbox has a bound; here it is two messages. A call that finds it full waits for room. If there is none in
    time, the call fails, and it is certain that it was not run."""
    await story.deposit(10)
    calls = []
    for amount, timeout_s in ((1, 30), (2, 30), (3, 30), (4, 1), (5, 30)):
        calls.append(story.begin(amount, takes_s=2, timeout_s=timeout_s))
        await asyncio.sleep(0.1)
    await asyncio.gather(*calls)


async def a_member_reaches_redis_but_no_other_member(story: Story) -> None:
    """It could renew its lease for ever, and nobody could call its grains. So the others forbid the renewal."""
    await story.deposit(10)
    await story.b_joins()
    await story.sim.add_member("c")
    story.tell("c", "joins the cluster")
    await asyncio.sleep(1)
    story.tell("a", "is cut off from the other members and the client")
    story.sim.network.cut("a")
    await asyncio.sleep(2)
    await story.deposit(7)


STORIES: Final = (
    a_member_is_paused_for_longer_than_its_lease,
    a_member_is_killed,
    a_member_cannot_reach_redis,
    a_member_reaches_redis_but_no_other_member,
    a_member_leaves_in_good_order,
    two_members_want_the_same_grain,
    redis_forgets_everything,
    redis_fails_over_and_loses_a_write,
    the_clock_of_redis_jumps,
    a_call_meets_a_full_mailbox,
)


def section(happens: Callable[[Story], Awaitable[None]]) -> str:
    """A story as the page shows it."""
    title = happens.__name__.replace("_", " ").replace("redis", "Redis").replace("cannot", "can't")
    return f"## {title[0].upper()}{title[1:]}\n\n{inspect.getdoc(happens)}\n\n```text\n{Story().play(happens)}\n```\n"


if __name__ == "__main__":
    PAGE.write_text("\n".join([INTRODUCTION, *[section(happens) for happens in STORIES]]))
