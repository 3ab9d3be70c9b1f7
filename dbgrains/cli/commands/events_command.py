"""`dbgrains events`: list recent membership events."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Annotated, Final

import msgspec
import typer

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_PROBLEM_FOUND, carry_out, say, show_json
from dbgrains.management.client.events import SharedEvent
from dbgrains.management.client.survey import Survey

POLL_INTERVAL_S: Final = 1.5


@inspects_cluster()
def events(
    address: Address,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new events until Ctrl-C.")] = False,
    as_json: AsJson = False,
) -> None:
    """List recent cluster events, such as joins, blocked members, expired leases and event loop stalls.

    Each member retains its latest 200 events. `--follow --json` prints one JSON value per line.
    """
    if follow:
        carry_out(lambda: _follow(address, as_json=as_json), as_json=as_json, if_denied=EXIT_PROBLEM_FOUND)
    found = carry_out(lambda: _latest(address), as_json=as_json, if_denied=EXIT_PROBLEM_FOUND)
    if as_json:
        show_json([msgspec.to_builtins(event) for event in found])
    else:
        for event in found:
            say(described(event))


async def _latest(address: Address) -> list[SharedEvent]:
    async with observing(address) as observer:
        return (await Survey(observer).look_or_raise()).events[::-1]


async def _follow(address: Address, *, as_json: bool) -> None:
    async with observing(address) as observer:
        async for event in new_events(Survey(observer)):
            if as_json:
                show_json(msgspec.to_builtins(event), indent=None)
            else:
                say(described(event))


async def new_events(survey: Survey) -> AsyncIterator[SharedEvent]:
    """Yield all recorded events, then poll for new ones forever."""
    known: set[tuple[float, str, str]] = set()
    while True:
        found = (await survey.look_or_raise()).events[::-1]
        for event in found:
            if (event.at, event.what, event.about) not in known:
                yield event
        known = {(event.at, event.what, event.about) for event in found}
        await asyncio.sleep(POLL_INTERVAL_S)


def described(event: SharedEvent) -> str:
    times = f" ({event.times} times)" if event.times > 1 else ""
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.at))
    return f"{when}  {event.what:<18}  {event.about}{times}  {event.text}".rstrip()
