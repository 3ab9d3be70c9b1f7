"""A snapshot of two or three members, one grain and one database shard, and every event that may follow.

The members and the database run the product's rules (`lookups/db/lease`, `MemoryShard`), not a model of them. Only the
order of a member's requests is reimplemented here, and more freely than in the product: any permitted order may occur.

Time advances in seconds, and members that aren't `away` renew their leases every second. Renewal is automatic;
everything else is an event that may or may not happen.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from dbgrains.backends.memory.database import MemoryShard, Moment, Terms
from dbgrains.config import LeaseConfig
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db import reconcile
from dbgrains.lookups.db.lease import (
    Busy,
    Claimed,
    Era,
    LeaseReply,
    Mode,
    Phase,
    Rejoin,
    ShardLease,
    Unconfirmed,
    Unverified,
    Verdict,
)

CONFIG: Final = LeaseConfig(
    ttl_s=3.0, renew_interval_s=0.5, margin_s=1.0, gap_s=1.0, quarantine_s=5.0, storage_timeout_s=0.4
)
"""The smallest lease in whole seconds, with a quarantine that lets a replaced primary serve for 2 s."""

SECOND: Final = 1_000_000

TERMS: Final = Terms(*(round(seconds * SECOND) for seconds in (CONFIG.ttl_s, CONFIG.gap_s, CONFIG.quarantine_s)))

BEGINNING: Final = 100
"""No clock that is set back gets to 0, which the database takes for never."""

GRAIN: Final = "order/1"

FORGOTTEN_S: Final = 3 * CONFIG.quarantine_s
"""What is longer ago than that makes no difference."""


ON_ITS_WAY: Final = "on its way"


class Question(Struct, frozen=True):
    """What a member has asked the database, and the answer, which the member has yet to read."""

    verb: str
    sent_at: float
    era: int
    generation: int
    number: int = 0
    token: int = 0
    more: bool = False
    restore: bool = False
    answer: Any = ON_ITS_WAY


class Active(Struct, frozen=True):
    """A running activation, and the era whose gate it stands under."""

    token: int
    era: int


class Member(Struct, frozen=True):
    name: str
    lease: ShardLease = ShardLease()
    away: bool = False
    """Its process stands still, or doesn't reach the database."""

    is_behind: bool = False
    """It still uses the primary that was replaced."""

    renewal: Question | None = None
    question: Question | None = None
    """A claim, or a question about the record of the activation."""

    active: Active | None = None
    questions: int = 0

    def era(self, number: int) -> Era | None:
        lease = self.lease
        if number == lease.current.number:
            return lease.current
        return next((era for era in lease.past if era.number == number), None)

    def may_act(self, now: float) -> bool:
        """True if the activation would begin a turn now."""
        if self.active is None or (era := self.era(self.active.era)) is None:
            return False
        return now < decide.may_run_until(self.lease, era)


class Replaced(Struct, frozen=True):
    """A primary that goes on serving after a replica has taken its place."""

    shard: MemoryShard
    history: int
    until: int


class Snapshot(Struct, frozen=True):
    """Everything at one moment. `shard` is never changed, but copied."""

    now: int
    shard: MemoryShard
    history: int
    members: tuple[Member, ...]
    newest: int = 0
    """The largest token that any activation has acted with."""

    kept: MemoryShard | None = None
    """What the database has on disk, if it was written: it may come back with that."""

    ahead_us: int = 0
    """Time by which the clock of the database was set forward."""

    replaced: Replaced | None = None

    faults: int = 0

    @property
    def moment(self) -> Moment:
        return Moment(self.now * SECOND + self.ahead_us, str(self.history))

    def with_member(self, member: Member, shard: MemoryShard | None = None) -> Snapshot:
        members = tuple([member if one.name == member.name else one for one in self.members])
        return replace(self, members=members, shard=self.shard if shard is None else shard)

    def swapped(self) -> Snapshot:
        """The snapshot as members see it that are behind: the two primaries have changed places. Twice is the same."""
        old = self.replaced
        assert old is not None
        return replace(
            self, shard=old.shard, history=old.history, replaced=Replaced(self.shard, self.history, old.until)
        )


Events: TypeAlias = Iterator[tuple[str, Snapshot]]
"""What may happen, in words, and the snapshot after it."""


def members_that_renew(*names: str) -> Snapshot:
    """Members that have just renewed their leases. The grain runs on the first one."""
    snapshot = Snapshot(BEGINNING, MemoryShard(), 1, tuple([Member(name) for name in names]))
    for _ in range(int(CONFIG.quarantine_s) + 1):
        snapshot = a_second_later(snapshot)
    _, snapshot = next(_claiming(snapshot, snapshot.members[0]))
    return a_second_later(snapshot)


def a_second_later(snapshot: Snapshot) -> Snapshot:
    """The snapshot after a second in which all members that aren't `away` have renewed their leases."""
    snapshot = replace(snapshot, now=snapshot.now + 1, shard=snapshot.shard.copy())
    if (old := snapshot.replaced) is not None:
        snapshot = replace(
            snapshot, replaced=replace(old, shard=old.shard.copy()) if snapshot.now <= old.until else None
        )
    members = []
    for member in snapshot.members:
        if member.is_behind and snapshot.replaced is None:
            member = replace(member, is_behind=False)
        if not member.away and member.lease.phase is not Phase.ENDED:
            seen = snapshot.swapped() if member.is_behind else snapshot
            # Requests without a reply within the second have failed.
            member = _renewed(replace(member, question=None), seen.shard, seen.moment, snapshot.now)
        members.append(member)
    return _acted(replace(snapshot, members=tuple(members)))


def violation(snapshot: Snapshot) -> str:
    """Describe the violated guarantee; '' if there is none."""
    acting = [
        (member.name, member.active.token)
        for member in snapshot.members
        if member.active and member.may_act(snapshot.now)
    ]
    if len(acting) > 1:
        return f"two activations of {GRAIN} may act at the same time: on {' and '.join([name for name, _ in acting])}"
    if acting and acting[0][1] < snapshot.newest:
        return f"{GRAIN} may act on {acting[0][0]}, and a newer activation has acted before"
    return ""


class NoSuchEventError(Exception):
    """An event of a trace can't happen at this moment."""


def replay(snapshot: Snapshot, *trace: str) -> Snapshot:
    """The snapshot after a trace: the words of events, and `3 s pass`."""
    for event in trace:
        if event.endswith(" s pass"):
            for _ in range(int(event.removesuffix(" s pass"))):
                snapshot = a_second_later(snapshot)
        else:
            following = dict(events(snapshot, FAULTS))
            if event not in following:
                raise NoSuchEventError(f"{event!r} can't happen now; expected one of: {', '.join(following)}")
            snapshot = following[event]
    return snapshot


# --- events ---------------------------------------------------------------------------------------------------


def events(snapshot: Snapshot, faults: Iterable[str]) -> Events:
    """All events that are possible in this snapshot, given these database faults."""
    for event, after in _events(snapshot, faults):
        yield event, _acted(after)


def _acted(snapshot: Snapshot) -> Snapshot:
    """The snapshot after every activation with a valid lease has acted."""
    newest = max([one.active.token for one in snapshot.members if one.active and one.may_act(snapshot.now)], default=0)
    return snapshot if newest <= snapshot.newest else replace(snapshot, newest=newest)


def _events(snapshot: Snapshot, faults: Iterable[str]) -> Events:
    for member in snapshot.members:
        if member.lease.phase is Phase.ENDED:
            continue
        if member.is_behind:
            yield f"{member.name} follows the new primary", snapshot.with_member(replace(member, is_behind=False))
            yield from ((event, after.swapped()) for event, after in _doing(snapshot.swapped(), member))
        else:
            yield from _doing(snapshot, member)
    for fault in faults:
        yield from FAULTS[fault](snapshot)


def _doing(snapshot: Snapshot, member: Member) -> Events:
    if member.away:
        yield from _returning(snapshot, member)
        return
    yield from _leaving(snapshot, member)
    if member.lease.sent_at < snapshot.now or _has_other_history(snapshot, member):
        shard = snapshot.shard.copy()
        after = _renewed(member, shard, snapshot.moment, snapshot.now)
        yield f"{member.name} renews its lease", snapshot.with_member(after, shard)
    yield from _asking(snapshot, member)


def _has_other_history(snapshot: Snapshot, member: Member) -> bool:
    """True if the database has restarted, or lost data, since the member renewed its lease."""
    past = snapshot.shard.history
    return past is None or (past.id, past.generation) != (str(snapshot.history), member.lease.generation)


def _leaving(snapshot: Snapshot, member: Member) -> Events:
    yield f"{member.name} stands still", snapshot.with_member(replace(member, away=True))
    shard = snapshot.shard.copy()
    asked = _answered(_renewal(member, snapshot.now), member, shard, snapshot.moment)
    yield (
        f"{member.name} stands still, and has yet to read the answer to its last renewal",
        snapshot.with_member(replace(member, away=True, renewal=asked), shard),
    )


def _returning(snapshot: Snapshot, member: Member) -> Events:
    back = replace(member, away=False, renewal=None)
    yield f"{member.name} goes on", snapshot.with_member(back)
    if member.renewal is not None:
        shard = snapshot.shard.copy()
        after = _with_renewal(back, member.renewal, shard, snapshot.moment, snapshot.now)
        yield f"{member.name} goes on, and reads the old answer to its renewal", snapshot.with_member(after, shard)


def _asking(snapshot: Snapshot, member: Member) -> Events:
    """Claim the grain, settle its activation after an event, or end it."""
    name, lease, active = member.name, member.lease, member.active
    if member.question is not None:
        if member.question.answer is not ON_ITS_WAY:
            yield f"{name} reads the answer about {GRAIN}", snapshot.with_member(_with_answer(member, snapshot.now))
            return
        shard = snapshot.shard.copy()
        member = replace(member, question=_answered(member.question, member, shard, snapshot.moment))
        event = f"the question of {name} about {GRAIN} arrives, and {name} reads the answer"
        yield event, snapshot.with_member(_with_answer(member, snapshot.now), shard)
    elif active is None:
        if decide.reason_not_to_claim(lease, snapshot.now) is None:
            yield from _claiming(snapshot, member)
        if lease.reconciling and not lease.past:
            yield _without_orphans(snapshot, member)
    else:
        era = member.era(active.era)
        mode = Mode.DROP if era is None else reconcile.mode_of(era, snapshot.now, CONFIG)
        if mode is Mode.DROP:
            yield f"{name} drops its activation", snapshot.with_member(_tidied(replace(member, active=None)))
            return
        shard = snapshot.shard.copy()
        shard.release(name, [(GRAIN, active.token)])
        yield f"{name} ends its activation", snapshot.with_member(_tidied(replace(member, active=None)), shard)
        if active.era != lease.current.number:
            restore = mode is Mode.RESTORE
            asked = _question(member, snapshot.now, token=active.token, restore=restore)
            wish = "to have the record of its activation restored" if restore else "whether it still has the record"
            yield from _sent(snapshot, member, asked, f"{name} asks {wish}")


def _claiming(snapshot: Snapshot, member: Member) -> Events:
    yield from _sent(snapshot, member, _question(member, snapshot.now), f"{member.name} claims {GRAIN}")


def _question(member: Member, now: int, *, token: int = 0, restore: bool = False) -> Question:
    lease, verb = member.lease, "asks" if token else "claims"
    return Question(
        verb, now, lease.current.number, lease.generation, member.questions + 1, token=token, restore=restore
    )


def _sent(snapshot: Snapshot, member: Member, asked: Question, event: str) -> Events:
    """Send the database a request about the grain. Both the request and its reply may be delayed."""
    member = replace(member, questions=asked.number, question=asked)
    shard = snapshot.shard.copy()
    answered = replace(member, question=_answered(asked, member, shard, snapshot.moment))
    yield event, snapshot.with_member(_with_answer(answered, snapshot.now), shard)
    yield f"{event}, and the answer takes time", snapshot.with_member(answered, shard)
    yield f"{event}, and the question takes time", snapshot.with_member(member)


def _without_orphans(snapshot: Snapshot, member: Member) -> tuple[str, Snapshot]:
    shard = snapshot.shard.copy()
    record = shard.records.get(GRAIN)
    if record is not None and record.owner == member.name:
        shard.release(member.name, [(GRAIN, record.token)])
    lease = decide.reconciled(member.lease, member.lease.generation)
    return f"{member.name} has settled everything", snapshot.with_member(replace(member, lease=lease), shard)


# --- questions to the database, and what follows from the answers ----------------------------------------------


def _renewal(member: Member, now: int) -> Question:
    lease = member.lease
    verb = "joins" if lease.phase is Phase.NEW else "renews"
    return Question(verb, now, lease.current.number, lease.generation, more=lease.reconciling)


def _renewed(member: Member, shard: MemoryShard, at: Moment, now: int) -> Member:
    return _with_renewal(member, _answered(_renewal(member, now), member, shard, at), shard, at, now)


def _with_renewal(member: Member, asked: Question, shard: MemoryShard, at: Moment, now: int) -> Member:
    """The member after it has read the reply to a renewal, and rejoined if the database has lost its lease."""
    step = decide.renewed(member.lease, asked.sent_at, asked.answer, now, CONFIG, extends_quarantine=asked.more)
    if step.actions == (Rejoin(),):
        again = Question("joins", now, asked.era, asked.generation)
        return _with_renewal(member, _answered(again, member, shard, at), shard, at, now)
    return _tidied(replace(member, lease=step.lease))


def _answered(asked: Question, member: Member, shard: MemoryShard, at: Moment) -> Question:
    """The request after the database has executed it in `shard`."""
    name, seen, answer = member.name, member.lease.token_seen, None
    match asked.verb:
        case "joins":
            answer = shard.join(at, TERMS, name, name, name, seen)
        case "renews":
            answer = shard.renew(at, TERMS, name, name, seen, asked.generation, asked.more)
        case "claims":
            [answer] = shard.claim(at, TERMS, name, name, [(GRAIN, asked.number)], asked.generation)
        case "asks":
            tokens = [(GRAIN, asked.token)]
            codes = shard.reassert(at, TERMS, name, name, asked.number, tokens, asked.generation, asked.restore)
            answer = None if codes is None else codes[0]
    return replace(asked, answer=answer)


def _with_answer(member: Member, now: int) -> Member:
    """The member after it has read the answer to a claim, or about the record of its activation."""
    asked, active = member.question, member.active
    assert asked is not None
    member = replace(member, question=None)
    if asked.verb == "claims":
        member = replace(member, lease=decide.observed(member.lease, getattr(asked.answer, "token", 0)))
        era = member.era(asked.era)
        if isinstance(asked.answer, Claimed) and era is not None and now < decide.may_run_until(member.lease, era):
            member = replace(member, active=Active(asked.answer.token, asked.era))
    elif asked.answer is not None and active is not None and active.token == asked.token:
        match decide.verdict(asked.answer):
            case Verdict.KEEP:
                member = replace(member, active=Active(active.token, asked.era))
            case Verdict.DROP:
                member = replace(member, active=None)
            case Verdict.WAIT:
                era = member.era(active.era)
                if era is not None and isinstance(era.ownership, Unconfirmed):
                    lease, busy = decide.busy_era(member.lease, era.ownership, now)
                    member = replace(member, lease=lease, active=Active(active.token, busy.number))
    return _tidied(member)


def _tidied(member: Member) -> Member:
    """The member without the past eras in which it has nothing."""
    lease = member.lease
    for era in lease.past:
        if not _uses(member, era):
            lease = decide.retired(lease, era.number)
    return member if lease is member.lease else replace(member, lease=lease)


def _uses(member: Member, era: Era) -> bool:
    active, question = member.active, member.question
    return (active is not None and active.era == era.number) or (question is not None and question.era == era.number)


# --- faults of the database -----------------------------------------------------------------------------------


def _restarts(snapshot: Snapshot) -> Events:
    yield "the database restarts", _after_fault(snapshot, history=snapshot.history + 1)


def _loses_everything(snapshot: Snapshot) -> Events:
    yield "the database loses everything", _after_fault(snapshot, shard=MemoryShard())


def _comes_back_with_older_data(snapshot: Snapshot) -> Events:
    if snapshot.kept is None:
        yield "the database writes its data to the disk", replace(snapshot, kept=snapshot.shard)
    else:
        after = _after_fault(snapshot, shard=snapshot.kept, kept=None, history=snapshot.history + 1)
        yield "the database restarts with what is on the disk", after


def _fails_over(snapshot: Snapshot) -> Events:
    """The replica has either the data on disk or all data. One member has not noticed the failover yet."""
    if snapshot.kept is None:
        yield "the database writes its data to the disk", replace(snapshot, kept=snapshot.shard)
    old = Replaced(snapshot.shard, snapshot.history, snapshot.now + round(CONFIG.quarantine_s - CONFIG.ttl_s))
    after = _after_fault(
        snapshot, shard=snapshot.kept or snapshot.shard, kept=None, history=snapshot.history + 1, replaced=old
    )
    for member in snapshot.members:
        event = f"a replica is promoted, and {member.name} stays with the old primary"
        yield event, after.with_member(replace(member, is_behind=True))


def _clock_jumps(snapshot: Snapshot) -> Events:
    # Back by almost 6 s: the clock hardly ever shows the same microsecond twice.
    for seconds, way, change_us in ((1, "forward", SECOND), (3, "forward", 3 * SECOND), (6, "back", 1 - 6 * SECOND)):
        after = _after_fault(snapshot, ahead_us=snapshot.ahead_us + change_us)
        yield f"the database's clock jumps {seconds} s {way}", after


def _after_fault(snapshot: Snapshot, **changes: Any) -> Snapshot:
    return replace(snapshot, faults=snapshot.faults + 1, **changes)


FAULTS: Final[dict[str, Callable[[Snapshot], Events]]] = {
    "restart": _restarts,
    "loss": _loses_everything,
    "older data": _comes_back_with_older_data,
    "fail-over": _fails_over,
    "clock": _clock_jumps,
}


# --- equal snapshots ---------------------------------------------------------------------------------------------


def fingerprint(snapshot: Snapshot) -> int:
    """A hash that is equal for snapshots with the same possible futures.

    Times are relative to now, and are included only while they can matter. Only the order of tokens and generations
    matters, because new ones are larger than all earlier ones. Swapping members makes no difference. One omission could
    matter: how long ago a lease expired, which shows when the database's clock is set back.

    Past times are stored as ages, because -1 and -2 have the same hash in Python. Hashes have 64 bits: with a million
    snapshots, one walk in ten million has a collision.
    """
    now, moment, shards = snapshot.now, snapshot.moment, [snapshot.shard]
    if snapshot.kept is not None:
        shards.append(snapshot.kept)
    if snapshot.replaced is not None:
        shards.append(snapshot.replaced.shard)
    tokens, generations = {0, snapshot.newest}, {0}
    for member in snapshot.members:
        lease = member.lease
        generations.add(lease.generation)
        tokens.add(lease.token_seen)
        if member.active is not None:
            tokens.add(member.active.token)
        for asked in (member.renewal, member.question):
            if asked is not None:
                generations.add(asked.generation)
                tokens.add(asked.token)
                if isinstance(asked.answer, LeaseReply):
                    generations.add(asked.answer.generation)
                    tokens.add(asked.answer.token_floor)
                else:
                    tokens.add(getattr(asked.answer, "token", 0))
    for shard in shards:
        if shard.history is not None:
            generations.add(shard.history.generation)
            tokens.add(shard.history.token)
        if GRAIN in shard.records:
            tokens.add(shard.records[GRAIN].token)
    token = {one: number for number, one in enumerate(sorted(tokens))}
    generation = {one: number for number, one in enumerate(sorted(generations))}
    members = [
        hash(
            (
                _of_member(member, now, snapshot.ahead_us, token, generation),
                *[_of_member_in(shard, member, moment.now) for shard in shards],
            )
        )
        for member in snapshot.members
    ]
    members.sort()
    return hash(
        (
            *members,
            *[_of_shard(shard, moment, token, generation) for shard in shards],
            token[snapshot.newest],
            None if snapshot.replaced is None else snapshot.replaced.until - now,
            snapshot.faults,
        )
    )


def _of_member(member: Member, now: int, ahead_us: int, token: Any, generation: Any) -> Any:
    lease, active = member.lease, member.active
    runs = now < lease.valid_until
    return (
        lease.phase.value,
        member.away,
        member.is_behind,
        now - lease.sent_at if runs else lease.sent_at == now,
        lease.valid_until - now if runs else 0,
        ahead_us / SECOND - lease.database_time + lease.sent_at if lease.past else 0,
        generation[lease.generation],
        token[lease.token_seen],
        lease.reconciling,
        *[
            (
                *_of_ownership(era.ownership, now),
                active is not None and active.era == era.number,
                member.question is not None and member.question.era == era.number,
            )
            for era in (*lease.past, lease.current)
        ],
        None if active is None else token[active.token],
        None if member.renewal is None else _of_question(member.renewal, now, token, generation),
        None if member.question is None else _of_question(member.question, now, token, generation),
    )


def _of_ownership(ownership: Any, now: int) -> tuple[Any, ...]:
    match ownership:
        case Unconfirmed(confirm_by, confirm_by_max):
            return "unconfirmed", max(confirm_by - now, 0), max(confirm_by_max - now, 0)
        case Busy(confirm_by, confirm_by_max, since):
            return "busy", max(confirm_by - now, 0), max(confirm_by_max - now, 0), min(now - since, FORGOTTEN_S)
        case Unverified(since):
            return "unverified", min(now - since, FORGOTTEN_S)
        case _:
            return (type(ownership).__name__,)


def _of_question(asked: Question, now: int, token: Any, generation: Any) -> Any:
    answer = asked.answer
    sent = asked.verb, min(now - asked.sent_at, CONFIG.ttl_s), generation[asked.generation], asked.more, asked.restore
    if isinstance(answer, LeaseReply):
        return (
            *sent,
            answer.code.value,
            max(answer.expires_at - answer.now, 0),
            max(answer.open_at - answer.now, 0),
            generation[answer.generation],
            token[answer.token_floor],
        )
    return *sent, type(answer).__name__, getattr(answer, "value", 0), token[getattr(answer, "token", 0)]


def _of_member_in(shard: MemoryShard, member: Member, now_us: int) -> Any:
    row, record, past = shard.leases.get(member.name), shard.records.get(GRAIN), shard.history
    if row is None or past is None:
        return None
    has_gap, asked = past.gap_until > now_us, member.question
    is_owner = record is not None and record.owner == member.name
    return (
        max(row.ends - now_us, 0),
        row.ends > past.last,
        has_gap and row.ends > past.gap_began and row.ends - row.ttl < past.gap_noticed,
        row.killed,
        is_owner,
        is_owner and asked is not None and asked.answer is ON_ITS_WAY and asked.number > record.request,
    )


def _of_shard(shard: MemoryShard, at: Moment, token: Any, generation: Any) -> Any:
    past, record, now_us = shard.history, shard.records.get(GRAIN), at.now
    if past is None:
        return None
    return (
        generation[past.generation],
        past.id == at.history_id,
        token[past.token],
        (past.closed_until - past.last, min(now_us - past.closed_at, 4 * TERMS.quarantine))
        if past.closed_until > past.last
        else 0,
        min(now_us - past.last, TERMS.gap + SECOND),
        past.gap_until - now_us if past.gap_until > now_us else 0,
        None if record is None else token[record.token],
    )
