"""`dbgrains find` and `dbgrains index`: query grains by their stored state, whether or not they are active."""

import asyncio
import base64
import sys
from typing import Annotated, Any, cast

import typer

from dbgrains.cli.observer import PROGRAM_VARIABLE, Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, json_lines, say, show_json
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_index import IndexProgress
from dbgrains.json_api.host_service import ask_host
from dbgrains.state.declaration import indexes_of
from dbgrains.state.loader import DECLARED
from dbgrains.state.search.find import AddToIndexes, FindTyped, find_entries, find_identities
from dbgrains.state.value import State
lazy from dbgrains.repair.json_state.states import states_of

SHOWN: int = 100

PAGE: int = 500

POLL_INTERVAL_S: float = 0.5

Kind = Annotated[str, typer.Argument(metavar="KIND", help="A grain kind, such as order.")]


@inspects_cluster()
def find(
    kind: Kind,
    address: Address,
    conditions: Annotated[
        list[str] | None,
        typer.Argument(metavar="[STATE=VALUE]...", help="Conditions with =, <, <=, > or >=. VALUE* is a prefix."),
    ] = None,
    limit: Annotated[int, typer.Option("--limit", min=0, help="Maximum number of grains; 0 for all.")] = SHOWN,
    after: Annotated[str, typer.Option("--after", metavar="CURSOR", help="Continue after an earlier page.")] = "",
    descending: Annotated[bool, typer.Option("--descending", help="Largest value first.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Print only the number of matching grains.")] = False,
    values: Annotated[
        str, typer.Option("--values", metavar="STATE", help="Also print this state as JSON. Needs --program.")
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Find grains by their indexed state, as in `find order status=open`. Does not activate them.

    All conditions must refer to the same state, or to the first fields of a StateIndex: `tenant=acme status=open`.
    `inbox.tenant=acme` chooses the index `inbox`. Write None as null, and a datetime as 2026-12-24T18:00:00Z.
    Without conditions, lists all grains of a kind that has `listed=True`.
    """
    try:
        last = base64.urlsafe_b64decode(after + "==")  # `page` omits the padding
    except ValueError:
        raise typer.BadParameter(f"--after: got {after!r:.80}; expected the cursor of an earlier page") from None
    search = FindTyped(kind, conditions or [], count=0, after=last, descending=descending, counts=count)
    if count:
        total = carry_out(lambda: _count(address, search), as_json=as_json)
        if as_json:
            show_json({"count": total})
        else:
            say(str(total))
        sys.exit(EXIT_GOOD)
    if values and address.program is None:
        raise typer.BadParameter(
            f"--values needs the classes: give --program MODULE:CLUSTER, or set {PROGRAM_VARIABLE}"
        )
    shown: list[object] = []
    if values:
        grains, shown, more = carry_out(lambda: _find_values(address, search, limit, values), as_json=as_json)
    else:
        grains, more = carry_out(lambda: _find(address, search, limit), as_json=as_json)
    if as_json:
        show_json({"grains": grains, "after": more or None} | ({"values": shown} if values else {}))
    else:
        for position, name in enumerate(grains):
            say(f"{kind}/{name}" + (f"  {json_lines(shown[position], indent=None)[0]}" if values else ""))
        if more:
            say(f"More grains match: run this command with --after {more}, or with --limit 0.", stderr=True)
    sys.exit(EXIT_GOOD)


async def _count(address: Address, search: FindTyped) -> int:
    async with observing(address) as observer:
        return (await find_entries(observer.cluster, search, address.timeout_s)).total


async def _find(address: Address, asked: FindTyped, limit: int) -> tuple[list[str], str]:
    """Return the matching identities, and a cursor if there are more."""
    found: list[str] = []
    after = asked.after
    async with observing(address) as observer:
        while True:
            count = min(limit - len(found), PAGE) if limit else PAGE
            page = FindTyped(asked.kind, asked.conditions, count, after, asked.descending)
            names, after = await find_identities(observer.cluster, page, address.timeout_s)
            found += names
            has_reached_limit = limit != 0 and len(found) >= limit
            if not names or not after or has_reached_limit:
                break
    return found, base64.urlsafe_b64encode(after).decode()


async def _find_values(
    address: Address, asked: FindTyped, limit: int, attribute: str
) -> tuple[list[str], list[object], str]:
    """Like `_find`, with the JSON of one state of each grain. Its secrets are masked."""
    from dbgrains.cli.state.get import class_of  # other searches start faster without these

    assert address.program is not None
    cls: Any = class_of(address.program, asked.kind)
    states = {name: state for name, state in states_of(cls, address.program).items() if not state.is_collection}
    if attribute not in states:
        raise ConfigError(f"--values: got {attribute!r:.80}; expected one of the States {', '.join(states)}")
    try:
        conditions = indexes_of(cls).conditions(cls, asked.conditions)
        DECLARED.search_for(cls, asked.kind, conditions)
    except (TypeError, ValueError) as error:
        raise ConfigError(str(error)) from error
    found, shown, after = list[str](), list[object](), base64.urlsafe_b64encode(asked.after).decode()
    async with observing(address) as observer:
        search = observer.cluster.find(cls, *conditions, descending=asked.descending)
        while not limit or len(found) < limit:
            size = min(limit - len(found), PAGE) if limit else PAGE
            page = await search.page(size, after=after, values=cast("State[object]", getattr(cls, attribute)))
            found += (grain.cluster_identity.identity for grain in page.items)
            shown += map(states[attribute].converter.masked_json_of, page.values)
            if not (after := page.next or ""):
                break
    return found, shown, after


@inspects_cluster()
def index(kind: Kind, address: Address, as_json: AsJson = False) -> None:
    """Build the indexes of a kind now, and wait until they are complete. Otherwise the first search starts the build.

    Grains keep running. The build continues if this command is stopped; run it again to see the progress. Exits with 1
    if the build fails.
    """
    done = carry_out(lambda: _index(address, kind, shows=not as_json), as_json=as_json)
    if as_json:
        show_json({"looked_at": done.looked_at, "added": done.added, "problem": done.problem or None})
    elif done.problem:
        say(f"The indexes are not complete: {done.problem}", stderr=True)
    else:
        say(f"The indexes of {kind} are complete: {done.added:,} of {done.looked_at:,} grains were added.")
    sys.exit(EXIT_PROBLEM_FOUND if done.problem else EXIT_GOOD)


async def _index(address: Address, kind: str, *, shows: bool) -> IndexProgress:
    async with observing(address) as observer:
        asked = AddToIndexes(kind)
        shown: int | None = None
        while True:
            progress = await ask_host(observer.cluster, asked, IndexProgress, address.timeout_s, oldest=True)
            if not progress.is_running:
                return progress
            asked = AddToIndexes(kind, begins=False)
            if shows and progress.looked_at != shown:
                shown = progress.looked_at
                say(f"{progress.looked_at:,} grains scanned, {progress.added:,} added", stderr=True)
            await asyncio.sleep(POLL_INTERVAL_S)
