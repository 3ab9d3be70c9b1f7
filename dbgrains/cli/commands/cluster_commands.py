"""`dbgrains members`, `where` and `activations`: inspect a running cluster."""

import asyncio
import sys
from typing import Annotated, TypedDict

import msgspec
import typer

from dbgrains.cli.observer import REDIS_VARIABLE, Address, Observer, observing, other_clusters
from dbgrains.cli.options import AsJson, GrainName, grain_named, inspects_cluster
from dbgrains.cli.output import (
    EXIT_GOOD,
    EXIT_PROBLEM_FOUND,
    FittingTable,
    carry_out,
    console,
    counted,
    say,
    short_id,
    show_json,
    table,
)  # fmt: skip
from dbgrains.errors import DbgrainsError
from dbgrains.management.client.explanation import duration
from dbgrains.management.member.operator import (
    ROWS_MAX,
    ActivationDetails,
    ActivationList,
    DescribeMember,
    FindIdentity,
    IdentityFound,
    InspectActivation,
    ListActivations,
    MemberDescription,
)
from dbgrains.model.identity import is_system_kind
from dbgrains.model.topology import Member

SHOWN: int = 100


class _MemberRow(TypedDict):
    id: str
    address: str
    kinds: list[str]
    labels: dict[str, str]
    state: str | None
    up_s: float | None
    activations: dict[str, int]
    differences: list[str]
    error: str | None


class _Location(TypedDict):
    kind: str
    identity: str
    member: str | None
    address: str | None
    token: int | None
    lease_is_running: bool
    lease_age_s: float | None
    active: bool
    may_act_s: float | None


class _Listing(TypedDict):
    counts: dict[str, int]
    activations: list[dict[str, object]]
    errors: dict[str, str]


@inspects_cluster()
def members(address: Address, as_json: AsJson = False) -> None:
    """List the members with their state, uptime and active grains.

    Also lists differences between the members' grain classes. Exits with 1 if there are no members, or if a member does
    not respond.
    """
    found = carry_out(lambda: _members(address), as_json=as_json)
    if as_json:
        show_json(found)
    else:
        if found:
            console().print(_member_table(address.cluster, found))
        else:
            say(f"Cluster {address.cluster!r} has no members: start one, or correct --cluster.", stderr=True)
            others = carry_out(lambda: other_clusters(address), as_json=False)
            if others:
                say(f"Other clusters in this Redis: {', '.join(others)}", stderr=True)
            if address.postgres_url:
                say(f"Give --redis (or {REDIS_VARIABLE}) if the members use Redis, and omit it if not.", stderr=True)
        for line in _differences(found):
            say(line)
    sys.exit(EXIT_GOOD if found and all(member["error"] is None for member in found) else EXIT_PROBLEM_FOUND)


def _member_table(cluster: str, found: list[_MemberRow]) -> FittingTable:
    shown = table(
        f"{counted(len(found), 'member')} of {cluster}", "member", "?address", "state", "?>uptime", ">grains", "kinds"
    )
    for member in found:
        hosted = {kind: count for kind, count in sorted(member["activations"].items()) if not is_system_kind(kind)}
        kinds = ", ".join(f"{kind} {count:,}" if count else kind for kind, count in hosted.items())
        up = "" if member["up_s"] is None else duration(member["up_s"])
        state = str(member["state"]) if member["error"] is None else f"no response: {member['error']}"
        grains = f"{sum(hosted.values()):,}" if member["error"] is None else ""
        registered = ", ".join(kind for kind in member["kinds"] if not is_system_kind(kind))
        shown.add_row(short_id(member["id"]), member["address"], state, up, grains, kinds or registered)
    return shown


def _differences(members: list[_MemberRow]) -> list[str]:
    """List each version difference once. During an upgrade, every pair of an old and a new member reports it."""
    pairs: dict[str, list[str]] = {}
    for member in members:
        for told in member["differences"]:
            peer, _, text = told.partition(": ")
            pairs.setdefault(text, []).append(f"{member['id']} differs from {peer}: {text}")
    return [told[0] if len(told) == 1 else f"{told[0]} ({len(told)} pairs of members)" for told in pairs.values()]


@inspects_cluster()
def where(
    identity: GrainName,
    address: Address,
    as_json: AsJson = False,
) -> None:
    """Show which member hosts a grain, with its fencing token and lease. Does not activate the grain.

    Exits with 1 if the grain is not active.
    """
    kind, name = grain_named(identity)
    found = carry_out(lambda: _where(address, kind, name), as_json=as_json)
    if as_json:
        show_json(found)
    elif found["member"] is None:
        say(f"{kind}/{name} is not active: the next call activates it.")
    else:
        say(f"{kind}/{name} is on {found['member']} at {found['address']}, token {found['token']}.")
        if found["lease_age_s"] is not None:
            say(f"Its member's lease was renewed {found['lease_age_s']:.1f} s ago.")
        say(_state_of(found))
    sys.exit(EXIT_GOOD if found["active"] else EXIT_PROBLEM_FOUND)


@inspects_cluster()
def activations(
    address: Address,
    kind: Annotated[str, typer.Option("--kind", help="List only grains of this kind.")] = "",
    member: Annotated[str, typer.Option("--member", help="List only this member (ID, prefix or suffix).")] = "",
    limit: Annotated[int, typer.Option("--limit", min=0, help="Maximum grains per member; 0 for all.")] = SHOWN,
    as_json: AsJson = False,
) -> None:
    """List active grains and the members that host them.

    The list is read in pages, so it is not a consistent snapshot. Exits with 1 if a member does not respond.
    """
    found = carry_out(lambda: _activations(address, kind, member, limit), as_json=as_json)
    if as_json:
        show_json(found)
    else:
        rows = found["activations"]
        counts = ", ".join(f"{count:,} of {name}" for name, count in sorted(found["counts"].items()) if count)
        shown = table(
            f"{counts or 'no grains'} are active in {address.cluster}; {len(rows):,} shown",
            "grain",
            "?>token",
            "member",
        )
        for row in rows:
            shown.add_row(f"{row['kind']}/{row['identity']}", str(row["token"]), short_id(str(row["member"])))
        console().print(shown)
        for name, text in found["errors"].items():
            say(f"{name} does not respond: {text}", stderr=True)
    sys.exit(EXIT_PROBLEM_FOUND if found["errors"] else EXIT_GOOD)


async def _members(address: Address) -> list[_MemberRow]:
    async with observing(address) as observer:
        return list(await asyncio.gather(*(_described(observer, member) for member in observer.members)))


async def _described(observer: Observer, member: Member) -> _MemberRow:
    row: _MemberRow = {
        "id": member.id,
        "address": member.address,
        "kinds": sorted(member.kinds),
        "labels": dict(member.labels),
        "state": None,
        "up_s": None,
        "activations": {},
        "differences": [],
        "error": None,
    }
    try:
        told = await observer.ask(member, DescribeMember(), MemberDescription)
    except DbgrainsError as error:
        return row | {"error": str(error)}
    return row | {
        "state": told.state,
        "up_s": round(told.up_s, 3),
        "activations": told.activations,
        "differences": told.differences,
    }


async def _where(address: Address, kind: str, identity: str) -> _Location:
    async with observing(address) as observer:
        found = await observer.ask_any(FindIdentity(kind, identity), IdentityFound)
        if not found.member_id:
            observer.check_hosted(kind)
        details = ActivationDetails(active=False)
        if owner := next((member for member in observer.members if member.id == found.member_id), None):
            details = await observer.ask(owner, InspectActivation(kind, identity), ActivationDetails)
    return {
        "kind": kind,
        "identity": identity,
        "member": found.member_id or None,
        "address": found.address or None,
        "token": found.token or None,
        "lease_is_running": found.live,
        "lease_age_s": None if found.lease_age_s is None else round(found.lease_age_s, 3),
        "active": details.active,
        "may_act_s": None if details.may_act_s is None else round(details.may_act_s, 3),
    }


def _state_of(found: _Location) -> str:
    if not found["active"]:
        return (
            "It is not active: its member is activating or deactivating it, or has just crashed."
            if found["lease_is_running"]
            else "Its member's lease has expired: the next call activates it elsewhere."
        )
    if found["may_act_s"] is None:
        return "It is active. This cluster does not use leases."
    if found["may_act_s"] <= 0:
        return "It is suspended: its member's lease was not renewed in time."
    return f"It is active. Without a renewal, its lease is valid for another {found['may_act_s']:.1f} s."


async def _activations(address: Address, kind: str, name: str, limit: int) -> _Listing:
    rows: list[dict[str, object]] = []
    counts: dict[str, int] = {}
    errors: dict[str, str] = {}
    async with observing(address) as observer:
        if kind:
            observer.check_hosted(kind)
        chosen = [observer.member(name)] if name else list(observer.members)
        for member in chosen:
            try:
                told = await observer.ask(member, DescribeMember(), MemberDescription)
                for kind_name, count in told.activations.items():
                    if kind in ("", kind_name):
                        counts[kind_name] = counts.get(kind_name, 0) + count
                rows += await _listed(observer, member, kind, limit)
            except DbgrainsError as error:
                errors[member.id] = str(error)
    return {"counts": counts, "activations": rows, "errors": errors}


async def _listed(observer: Observer, member: Member, kind: str, limit: int) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    more = True
    while more and (limit == 0 or len(rows) < limit):
        size = ROWS_MAX if limit == 0 else min(ROWS_MAX, limit - len(rows))
        page = await observer.ask(member, ListActivations(kind, offset=len(rows), limit=size), ActivationList)
        rows += [msgspec.to_builtins(row) | {"member": member.id} for row in page.rows]
        more = page.more
    return rows
