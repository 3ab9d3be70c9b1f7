"""The safeguards of the protocol, each of which a simulation can disable by patching the decision.

The product has no flags that turn them off. Each ablation replaces one of its functions or values, for one run, in all
simulated members.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from dbgrains.actor.cells.cell import Cell
from dbgrains.backends.memory.database import MemoryShard, Moment, Terms
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.client.script import Script
from dbgrains.config import LeaseConfig
from dbgrains.core.messaging import dispatcher, route
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db import reconcile
from dbgrains.lookups.db.lease import (
    Confirmed,
    Era,
    LeaseCode,
    Mode,
    Phase,
    ShardLease,
    Step,
    Unconfirmed,
    Unverified,
    after_renewal,
    may_run_until,
    mode_of,
    renewed,
)
from dbgrains.lookups.db.orphans import Orphans, PageResult
from dbgrains.lookups.db.storage import LeaseTerms, SaveCode, SaveReply
from dbgrains.remote import send_queue as outbox
from dbgrains.remote.verified_peers import VerifiedPeers
from dbgrains.state.loss_check import LossCheck
from dbgrains.state.memory import StateRecord
from dbgrains.testing.simulation.database import SimulatedDatabase
from tests.simulation.support.redis_members import LuaServer

Ablation = Callable[[pytest.MonkeyPatch], None]


def no_soft_fence(patch: pytest.MonkeyPatch) -> None:
    """A lease that was taken once permits for ever."""

    def permits(lease: ShardLease, era: Era) -> float:
        if lease.phase is Phase.LEASED and isinstance(era.ownership, Confirmed):
            return float("inf")
        return may_run_until(lease, era)

    patch.setattr(decide, "may_run_until", permits)


def no_effect_gate(patch: pytest.MonkeyPatch) -> None:
    """A turn that has started may send anything, without a lease check."""
    patch.setattr(Cell, "check_fence", lambda self: None)


def no_second_look(patch: pytest.MonkeyPatch) -> None:
    """A message queued under a valid lease is sent without another check, however long it has waited."""
    for module in (dispatcher, route, outbox):
        patch.setattr(module, "rejection", lambda headers: None)


def no_history_id(patch: pytest.MonkeyPatch) -> None:
    """The database does not notice that it was restarted, or is another one."""
    patch.setattr(SimulatedDatabase, "history_id", "0" * 40)


def no_history_of_the_list(patch: pytest.MonkeyPatch) -> None:
    """The list of members in Redis takes older data for the present ones, and members trust it unverified."""
    server, run = LuaServer(), LuaServer.run

    def forgetful(_: LuaServer, script: Script, *rest: Any) -> Any:
        text = script.text.replace("closes = may_lack_members or lacks_a_host(list, rows)", "closes = not generation")
        return run(server, replace(script, text=text), *rest)

    patch.setattr(LuaServer, "run", forgetful)
    patch.setattr(VerifiedPeers, "require_evidence", lambda *_: None)


def _with_terms(change: Callable[[LeaseTerms], LeaseTerms]) -> Ablation:
    def ablation(patch: pytest.MonkeyPatch) -> None:
        start = MemoryIdentityStorage.start

        async def started(self: Any, cluster: str, terms: LeaseTerms, *, operation_timeout_s: float) -> None:
            await start(self, cluster, change(terms), operation_timeout_s=operation_timeout_s)

        patch.setattr(MemoryIdentityStorage, "start", started)

    return ablation


no_gap_guard = _with_terms(lambda terms: replace(terms, gap_s=1e6))
"""Nobody wonders why there was nothing in the database for so long."""

gap_above_margin = _with_terms(lambda terms: replace(terms, gap_s=2.2 * 0.3))
"""R7: what goes unnoticed may be larger than the margin."""

short_quarantine = _with_terms(lambda terms: replace(terms, quarantine_s=0.2))
"""After a break of history the shard opens before the leases of before it have run out."""


def no_margin(patch: pytest.MonkeyPatch) -> None:
    """A member uses its lease until it expires by its own clock, without a safety margin."""
    valid_until = decide._valid_until
    patch.setattr(
        decide, "_valid_until", lambda sent_at, reply, config: valid_until(sent_at, reply, config) + config.margin_s
    )


def restore_what_lapsed(patch: pytest.MonkeyPatch) -> None:
    """R1: records are restored even after the lease has expired.

    The storage would reject that too, because it restores only after possible data loss, and not after periods without
    renewals. That check is also disabled.
    """

    def mode(era: Era, now: float, config: Any) -> Mode:
        return Mode.RESTORE if isinstance(era.ownership, Unverified) else mode_of(era, now, config)

    reassert = MemoryShard.reassert

    def reasserted(self: MemoryShard, at: Moment, terms: Terms, *args: Any) -> Any:
        past = self._advance_history(at, terms)
        if past is None:
            return None
        closed_until, past.closed_until = past.closed_until, past.opens
        try:
            return reassert(self, at, terms, *args)
        finally:
            past.closed_until = closed_until

    patch.setattr(reconcile, "mode_of", mode)
    patch.setattr(MemoryShard, "reassert", reasserted)


def keep_what_lapsed(patch: pytest.MonkeyPatch) -> None:
    """R2: after a lapse a record that matches counts, also in another history."""

    def taken(
        lease: ShardLease, sent_at: float, reply: Any, now: float, config: Any, *, extends_quarantine: bool = False
    ) -> Step:
        lapsed = lease.phase is Phase.LEASED and now >= lease.valid_until
        if lapsed and reply.code in (LeaseCode.OK, LeaseCode.REGEN, LeaseCode.REVIVED):
            same = replace(reply, generation=lease.generation)
            step = renewed(lease, sent_at, same, now, config, extends_quarantine=extends_quarantine)
            return replace(step, lease=replace(step.lease, generation=reply.generation))
        return renewed(lease, sent_at, reply, now, config, extends_quarantine=extends_quarantine)

    patch.setattr(decide, "renewed", taken)


def keep_what_nearly_lapsed(patch: pytest.MonkeyPatch) -> None:
    """R2: a lease that is renewed on the new primary stays valid, however soon it expires on the old primary."""
    patch.setattr(LeaseConfig, "left_after_break_s", lambda _: 0.0)


def answers_of_any_history(patch: pytest.MonkeyPatch) -> None:
    """R2: the database accepts claims and re-assertions regardless of which history id the member last saw."""
    for verb in ("claim", "reassert"):
        perform = getattr(MemoryShard, verb)

        def answered(self: MemoryShard, *args: Any, perform: Any = perform, verb: str = verb) -> Any:
            position = {"claim": 5, "reassert": 6}[verb]
            present = self._advance_history(*args[:2])
            known = args[position] if present is None else present.generation
            return perform(self, *args[:position], known, *args[position + 1 :])

        patch.setattr(MemoryShard, verb, answered)


def no_confirm_by(patch: pytest.MonkeyPatch) -> None:
    """R4: activations whose records the database lost keep running while the lease is valid, confirmed or not."""

    def permits(lease: ShardLease, era: Era) -> float:
        return lease.valid_until if isinstance(era.ownership, Unconfirmed) else may_run_until(lease, era)

    def stays(era: Era, *args: Any) -> Era:
        return era if isinstance(era.ownership, Unconfirmed) else after_renewal(era, *args)

    patch.setattr(decide, "may_run_until", permits)
    patch.setattr(decide, "after_renewal", stays)


def no_orphan_release(patch: pytest.MonkeyPatch) -> None:
    """R6: a member's records are not released, even if it has no activation for them."""

    async def nothing(self: Any, cursor: int) -> PageResult:
        return PageResult(next_cursor=0, is_settled=True)

    patch.setattr(Orphans, "release_page", nothing)


def no_token_floor(patch: pytest.MonkeyPatch) -> None:
    """Members do not send the database the largest token that they have seen."""
    for verb in ("join", "renew"):
        perform = getattr(MemoryIdentityStorage, verb)

        async def forgetful(self: Any, *args: Any, perform: Any = perform, **named: Any) -> Any:
            if "token_seen" in named:
                named["token_seen"] = 0
            else:
                args = (*args[:-1], 0)
            return await perform(self, *args, **named)

        patch.setattr(MemoryIdentityStorage, verb, forgetful)


def no_gossiped_floor(patch: pytest.MonkeyPatch) -> None:
    """Members do not gossip the tokens in use: each has only the tokens that it has seen itself."""
    patch.setattr("dbgrains.lookups.db.incarnation.merge_floors", lambda published, shards: (0,) * shards)


def no_fenced_writes(patch: pytest.MonkeyPatch) -> None:
    """A write of a state is compared with the stored version, and with no token."""

    def write(self: MemoryShard, at: Any, reminders: Any, key: str, member: str, token: int, *args: Any) -> SaveReply:
        state = self.states.setdefault(key, StateRecord())
        state.token = 0
        return state.write(token, *args, lambda: True)

    patch.setattr(MemoryShard, "write", write)


def no_versions(patch: pytest.MonkeyPatch) -> None:
    """The owner of a record writes over whatever is stored."""
    write = MemoryShard.write

    def written(
        self: MemoryShard, at: Any, reminders: Any, key: str, member: str, token: int, version: int, change: Write
    ) -> SaveReply:
        return write(self, at, reminders, key, member, token, self.open(key).version, change)

    patch.setattr(MemoryShard, "write", written)
    patch.setattr(LossCheck, "joined", lambda _: None)  # it compares versions too


def writes_that_are_not_kept(patch: pytest.MonkeyPatch) -> None:
    """Every third write is acknowledged but not stored."""
    write = MemoryShard.write

    def written(self: MemoryShard, at: Any, reminders: Any, key: str, *args: Any) -> SaveReply:
        before = self.states[key].copy() if key in self.states else None
        reply = write(self, at, reminders, key, *args)
        if reply.code is SaveCode.OK and before is not None and reply.version % 3 == 0:
            self.states[key] = before
        return reply

    patch.setattr(MemoryShard, "write", written)


@contextmanager
def without(ablation: Ablation | None) -> Iterator[None]:
    """Run without a defence; with all of them for None."""
    with pytest.MonkeyPatch.context() as patch:
        if ablation is not None:
            ablation(patch)
        yield
