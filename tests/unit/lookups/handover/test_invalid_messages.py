"""How an owner handles stale, duplicate, incomplete and malformed messages, and messages from non-members."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Literal

import pytest
from structlog.testing import capture_logs

from dbgrains.errors import SerializationError, UnreachableError
from dbgrains.interfaces.plugins import Admission, Granted, Later
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.handover import sender
from dbgrains.lookups.handover.codec import SERVICE, HeldIdentity, identities_to_wire, tag_to_wire
from dbgrains.lookups.handover.rules import Ownership, Verdict
from dbgrains.lookups.partition import claims
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member, Topology, View, ViewTag
from dbgrains.testing import virtual_clock
from dbgrains.testing.waiting import until
from dbgrains.wire.lookup_pb2 import LATER, Chunk, Claims, Find, Identities, Pull, Releases, Supersede
from tests.simulation.support.lookup_members import KIND
from tests.simulation.support.lookup_registry import LEASE, SLOTS, RegistryCluster, RegistryMember
from tests.support.partition import directory_entries


def in_a_cluster(
    scenario: Callable[[RegistryCluster, list[RegistryMember]], Coroutine[Any, Any, None]],
    make: Any = None,
    *,
    ordered: bool = True,
) -> None:
    """Run `scenario` with three members that have the same view."""

    async def run() -> None:
        cluster = RegistryCluster(7, make or (lambda: PartitionIdentityLookup(slots=SLOTS)), ordered=ordered)
        cluster.wandering = 0.0
        members = [await cluster.join() for _ in range(3)]
        await asyncio.sleep(2.0)
        assert await cluster.request("up", within_s=5.0) == "ok"
        await scenario(cluster, members)
        assert cluster.violations == []
        for member in members:
            member.crash()
            await member.lookup.stop()

    virtual_clock.run(run())


def own_names(member: RegistryMember, count: int = 3) -> list[str]:
    """Return identities that this member owns."""
    names = (f"n{number}" for number in range(1000))
    found = [n for n in names if member.choose_member(KIND, n) == member.member]
    return found[:count]


def claim(member: RegistryMember, name: str, *, by: str, tag: ViewTag) -> Any:
    wanted = identities_to_wire([HeldIdentity(KIND, name)])
    return member.answer(SERVICE, Claims(view=tag_to_wire(tag), member_id=by, wanted=wanted))


def chunk(
    number: int, rows: list[HeldIdentity], *, by: str, tag: ViewTag, last: bool = False, session: int = 99
) -> Chunk:
    return Chunk(
        view=tag_to_wire(tag), member_id=by, session=session, number=number, last=last, held=identities_to_wire(rows)
    )


def test_claim_from_wrong_view_or_non_member_fails():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, other = members[:2]
        tag = owner.view.tag
        name = own_names(owner)[0]
        cases = {
            Verdict.OLDER: (other.id, ViewTag(tag.number - 1, 5)),
            Verdict.NEWER: (other.id, ViewTag(tag.number + 1, 5)),
            Verdict.DIFFERENT: (other.id, ViewTag(tag.number, 5)),
            Verdict.NOT_MEMBER: ("nobody.1", tag),
        }
        for verdict, (by, claimed_tag) in cases.items():
            reply = claim(owner, name, by=by, tag=claimed_tag)
            assert (Verdict(reply.verdict), list(reply.outcomes)) == (verdict, [])

        assert await owner.lookup.find(ClusterIdentity(KIND, name)) is None

    in_a_cluster(scenario)


def test_possibly_evicted_owner_serves_nothing():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        tag, (name, free, *_) = owner.view.tag, own_names(owner)
        claim(owner, name, by=one.id, tag=tag)
        assert owner.answer(SERVICE, Find(kind=KIND, identity=name)).member_id == one.id
        owner.cut_off = True
        assert owner.registration is not None
        while owner.registration.is_open:
            await asyncio.sleep(0.05)

        reply = claim(owner, free, by=one.id, tag=tag)

        assert list(reply.outcomes) == [LATER]
        assert "could not renew its registration" in reply.reason
        assert owner.answer(SERVICE, Find(kind=KIND, identity=name)).member_id == ""
        owner.cut_off = False

    in_a_cluster(scenario)


def test_first_claim_wins_and_others_get_location():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        name = own_names(owner)[0]

        first = claim(owner, name, by=one.id, tag=owner.view.tag)
        second = claim(owner, name, by=other.id, tag=owner.view.tag)
        again = claim(owner, name, by=one.id, tag=owner.view.tag)

        assert list(first.outcomes) == [0]
        assert (list(second.outcomes), list(second.members)) == ([1], [one.id])
        assert list(again.outcomes) == [0]
        assert again.tokens[0] > first.tokens[0]

    in_a_cluster(scenario)


def test_mismatched_release_is_ignored():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        mine, foreign = own_names(owner)[0], own_names(one)[0]
        token = claim(owner, mine, by=one.id, tag=owner.view.tag).tokens[0]
        ended = identities_to_wire([HeldIdentity(KIND, mine, token - 1), HeldIdentity(KIND, foreign, 1)])

        reply = owner.answer(SERVICE, Releases(member_id=one.id, ended=ended))

        assert list(reply.foreign) == [1]
        placement = await owner.lookup.find(ClusterIdentity(KIND, mine))
        assert placement is not None
        assert placement.member_id == one.id

        owner.answer(SERVICE, Releases(member_id=one.id, ended=identities_to_wire([HeldIdentity(KIND, mine, token)])))
        assert await owner.lookup.find(ClusterIdentity(KIND, mine)) is None

    in_a_cluster(scenario)


def test_unreachable_owner_lets_another_member_activate():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        name = own_names(owner)[0]
        cluster.cuts |= {frozenset((one.name, peer.name)) for peer in (owner, other)}  # so no member can relay

        first = await one.lookup.admit(ClusterIdentity(KIND, name))

        assert isinstance(first, Later)
        await asyncio.sleep(first.retry_after_s)
        with pytest.raises(UnreachableError, match=f"its owner {owner.id} does not answer {one.id}"):
            await one.lookup.admit(ClusterIdentity(KIND, name))
        assert await other.call(name) == "ok"

    in_a_cluster(scenario)


def test_pending_releases_are_limited(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(claims, "UNRELEASED_MAX", 5)

    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        names = own_names(owner, 20)
        tokens = [claim(owner, name, by=one.id, tag=owner.view.tag).tokens[0] for name in names]
        cluster.cuts |= {frozenset((one.name, peer.name)) for peer in (owner, other)}

        for name, token in zip(names, tokens, strict=True):
            await one.lookup.release(ClusterIdentity(KIND, name), token)

        cluster.cuts.clear()
        assert isinstance(owner.lookup, PartitionIdentityLookup)
        known = owner.lookup
        await until(lambda: len([name for _, name, _ in directory_entries(known) if name in names]) == 15)
        for name in names:
            assert await cluster.request(name, within_s=5.0) == "ok"

    in_a_cluster(scenario)


def test_missing_duplicate_and_invalid_chunks():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        tag = owner.view.tag
        names = own_names(owner)
        rows = [[HeldIdentity(KIND, name, 5 + number)] for number, name in enumerate(names)]

        def send(number: int, **named: Any) -> tuple[Verdict, int]:
            reply = owner.answer(SERVICE, chunk(number, rows[number], **{"by": one.id, "tag": tag, **named}))
            return Verdict(reply.verdict), reply.expected

        assert send(1) == (Verdict.GAP, 0)
        assert send(0, by="nobody.1") == (Verdict.NOT_MEMBER, 0)
        assert send(0, tag=ViewTag(tag.number - 1, 1)) == (Verdict.OLDER, 0)
        assert send(0) == (Verdict.ACCEPTED, 1)
        assert send(0) == (Verdict.DUPLICATE, 1)
        assert send(2) == (Verdict.GAP, 1)
        assert send(1) == (Verdict.ACCEPTED, 2)
        assert send(2, last=True) == (Verdict.ACCEPTED, 3)
        assert send(2, last=True) == (Verdict.DUPLICATE, 3)

        for name in names:
            placement = await owner.lookup.find(ClusterIdentity(KIND, name))
            assert placement is not None
            assert placement.member_id == one.id

    in_a_cluster(scenario)


def test_younger_duplicate_is_notified_and_reported():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        tag, (name, second, *_) = owner.view.tag, own_names(owner)
        for number, (who, held) in enumerate(
            [(one, HeldIdentity(KIND, name, 10)), (one, HeldIdentity(KIND, second, 30))]
        ):
            owner.answer(SERVICE, chunk(number, [held], by=who.id, tag=tag))

        with capture_logs() as logs:
            younger = owner.answer(SERVICE, chunk(0, [HeldIdentity(KIND, name, 20)], by=other.id, tag=tag))
            older = owner.answer(SERVICE, chunk(1, [HeldIdentity(KIND, second, 20)], by=other.id, tag=tag))

        assert list(younger.superseded) == [0]
        assert list(older.superseded) == []
        assert isinstance(owner.lookup, PartitionIdentityLookup)
        assert owner.lookup.duplicates == 2
        found = [(log["member"], log["identity"], log["stays_on"]) for log in logs if log["log_level"] == "error"]
        assert found == [(other.id, name, one.id), (one.id, second, other.id)]

    in_a_cluster(scenario, ordered=False)


def test_ordered_owner_keeps_grant_against_late_row():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        name = own_names(owner)[0]
        assert await one.call(name) == "ok"
        ended = HeldIdentity(KIND, name, one.active[name].token - 1)

        reply = owner.answer(SERVICE, chunk(0, [ended], by=other.id, tag=owner.view.tag))

        assert list(reply.superseded) == [0]
        assert await other.call(name) != "ok"
        assert owner.lookup.duplicates == 0

    in_a_cluster(scenario)


def test_member_deactivates_younger_duplicate():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        name = own_names(owner)[0]
        one.cluster.wandering = 1.0
        while await one.call(name) != "ok":
            await cluster.request("up", within_s=1.0)
        grain = one.active[name]
        held = HeldIdentity(KIND, name, grain.token - 1)

        owner.answer(SERVICE, chunk(0, [held], by=other.id, tag=owner.view.tag))
        for _ in range(200):
            if name not in one.active:
                break
            await cluster.request("up", within_s=1.0)
            await asyncio.sleep(0.05)

        assert name not in one.active

    in_a_cluster(scenario, ordered=False)


@pytest.mark.parametrize("make", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_mismatched_columns_are_rejected(make: type):
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        broken = Identities(kinds=["a"], kind_rows=[0, 7], names=["x", "y"], tokens=[1, 2])
        message = Chunk(view=tag_to_wire(owner.view.tag), member_id=one.id, session=1, held=broken)

        with pytest.raises(SerializationError, match="rows name up to 7 of 1 kinds"):
            owner.answer(SERVICE, message)
        with pytest.raises(SerializationError, match="does not support ViewTag"):
            owner.answer(SERVICE, tag_to_wire(owner.view.tag))

    in_a_cluster(scenario, lambda: make(slots=SLOTS))


@pytest.mark.parametrize("column", ["kinds", "kind_rows", "names", "tokens"])
def test_oversized_batch_is_rejected_unread(column: str):
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        columns: dict[str, Any] = {column: ["x" if column in ("kinds", "names") else 0] * 251}

        with pytest.raises(SerializationError, match="names 251 identities; the limit is 250"):
            owner.answer(SERVICE, Releases(member_id=one.id, ended=Identities(**columns)))

    in_a_cluster(scenario)


@pytest.mark.parametrize("make", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_stale_or_non_member_reminder_is_ignored(make: type):
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        tag = owner.view.tag

        stranger = owner.answer(SERVICE, Pull(view=tag_to_wire(tag), member_id="nobody.1"))
        older = owner.answer(SERVICE, Pull(view=tag_to_wire(ViewTag(tag.number - 1, 1)), member_id=one.id))

        assert Verdict(stranger.verdict) is Verdict.NOT_MEMBER
        assert Verdict(older.verdict) is Verdict.OLDER

    in_a_cluster(scenario, lambda: make(slots=SLOTS))


@pytest.mark.parametrize("make", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_owner_reports_locations(make: type):
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner = members[0]
        name = own_names(owner)[0]
        assert owner.answer(SERVICE, Find(kind=KIND, identity=name)).member_id == ""
        assert await cluster.request(name, within_s=5.0) == "ok"

        found = owner.answer(SERVICE, Find(kind=KIND, identity=name))

        [host] = [member for member in members if name in member.active]
        assert (found.member_id, found.token) == (host.id, host.active[name].token)

    in_a_cluster(scenario, lambda: make(slots=SLOTS))


def test_view_change_invalidates_unused_grant():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        ask = one.ask
        later = View(one.view.number + 1, Topology([owner.member, one.member]))

        async def ask_and_install(*arguments: Any) -> Any:
            answer = await ask(*arguments)
            asyncio.get_running_loop().call_soon(one.install, later)
            return answer

        one.ask = ask_and_install  # type: ignore[method-assign]
        name = own_names(owner)[0]

        admission = await one.lookup.admit(ClusterIdentity(KIND, name))

        placement = await owner.lookup.find(ClusterIdentity(KIND, name))
        assert placement is not None
        assert placement.member_id == one.id, "it was granted"
        assert isinstance(admission, Later)

    in_a_cluster(scenario)


def test_view_change_invalidates_undelivered_grants():
    """The handover lists the activations at the view change, so one that started later would never be reported."""

    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one = members[:2]
        later = View(one.view.number + 1, Topology([owner.member, one.member]))
        admissions: list[Admission] = []
        granted_before: list[int] = []

        def install() -> None:
            granted_before.append(len(admissions))
            one.install(later)

        class Caller:
            def admitted(self, admission: Admission) -> bool:
                admissions.append(admission)
                if len(admissions) == 1:
                    asyncio.get_running_loop().call_soon(install)
                return True

            def refused(self, error: Exception) -> None:
                raise error

        names = own_names(owner, 200)
        assert isinstance(one.lookup, PartitionIdentityLookup)
        for name in names:
            one.lookup.ask(ClusterIdentity(KIND, name), Caller())
        while len(admissions) < len(names):
            await asyncio.sleep(0.01)

        assert 0 < granted_before[0] < len(names)
        assert [type(one) for one in admissions].count(Granted) == granted_before[0]

    in_a_cluster(scenario)


@pytest.mark.parametrize("transfer", ["push", "pull"])
def test_crash_during_handover_loses_no_identity(transfer: Literal["push", "pull"], monkeypatch: pytest.MonkeyPatch):
    """
    Goal: grains whose entries were being handed over to a new member stay unique, and their next owner finds them.
    Method: each chunk has one identity, so there are many chunks. The new member crashes after receiving only some of
    them.
    """
    monkeypatch.setattr(sender, "CHUNK_COUNT_MAX", 1)
    names = [f"n{number}" for number in range(60)]

    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        for name in names:
            assert await cluster.request(name, within_s=5.0) == "ok"
        newcomer = await cluster.join()
        assert isinstance(newcomer.lookup, PartitionIdentityLookup)
        while not (known := directory_entries(newcomer.lookup)):
            await asyncio.sleep(0.0005)
        owned = [name for name in names if newcomer.choose_member(KIND, name) == newcomer.member]

        newcomer.crash()

        assert 0 < len(known) < len(owned)
        await newcomer.lookup.stop()
        await asyncio.sleep(LEASE.ttl_s + 1.0)
        started = cluster.activations
        for name in names:
            assert await cluster.request(name, within_s=5.0) == "ok"
        cluster.judge()
        cluster.judge_in_peace()
        assert cluster.activations == started

    in_a_cluster(scenario, lambda: PartitionIdentityLookup(slots=SLOTS, transfer=transfer))


def test_duplicate_notice_is_retried():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        name, ask = own_names(owner)[0], owner.ask
        errors = [UnreachableError("no connection")] * 2

        async def fail_at_first(member: Any, service: str, message: Any, timeout_s: float) -> Any:
            if isinstance(message, Supersede) and errors:
                raise errors.pop()
            return await ask(member, service, message, timeout_s)

        owner.ask = fail_at_first  # type: ignore[method-assign, assignment]
        assert await one.call(name) == "ok"
        older = HeldIdentity(KIND, name, one.active[name].token - 1)

        owner.answer(SERVICE, chunk(0, [older], by=other.id, tag=owner.view.tag))

        await until(lambda: name not in one.active)

    in_a_cluster(scenario, ordered=False)


def test_resent_chunk_returns_same_duplicates():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        tag, name = owner.view.tag, own_names(owner)[0]
        owner.answer(SERVICE, chunk(0, [HeldIdentity(KIND, name, 10)], by=one.id, tag=tag))
        younger = chunk(0, [HeldIdentity(KIND, name, 20)], by=other.id, tag=tag)

        replies = [owner.answer(SERVICE, younger) for _ in range(2)]

        assert [list(reply.superseded) for reply in replies] == [[0], [0]]

    in_a_cluster(scenario)


def test_grant_predating_directory_rebuild_is_unused():
    async def scenario(cluster: RegistryCluster, members: list[RegistryMember]) -> None:
        owner, one, other = members
        ask, view = one.ask, owner.view
        between = View(0, Topology([*view.topology.members, Member("failed.1", "failed:1", frozenset({KIND}))]))
        name = next(n for n in own_names(owner, 50) if Ownership(between, SLOTS).owner_of(KIND, n) != owner.member)

        async def answer_late(member: Any, service: str, message: Any, timeout_s: float) -> Any:
            answer = await ask(member, service, message, timeout_s)
            if isinstance(message, Claims):
                owner.install(between)
                await asyncio.sleep(0.01)  # it drops the entries that it doesn't own
                owner.install(view)
                await until(lambda: not owner.lookup.trouble)
            return answer

        one.ask = answer_late  # type: ignore[method-assign, assignment]

        answers = [await one.call(name), await other.call(name)]

        assert answers == ["later", "ok"]

    in_a_cluster(scenario, ordered=False)
