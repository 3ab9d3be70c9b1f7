"""`dbgrains demo`: run the demo in `dbgrains/demo/`."""

import sys
from typing import Annotated

import typer

from dbgrains.cli.options import AsJson, TransportName, use_transport
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, console, could_not_run, show_json
from dbgrains.demo.load import DemoReport
from dbgrains.demo.screen import LiveScreen, PlainScreen, Screen, SilentScreen
from dbgrains.demo.story import DemoSettings, play
from dbgrains.errors import ConfigError


def demo(
    members: Annotated[int, typer.Option(help="Number of member processes.")] = DemoSettings.members,
    counters: Annotated[int, typer.Option(help="Number of counter grains.")] = DemoSettings.counters,
    seconds: Annotated[float, typer.Option(help="Duration of the load.")] = DemoSettings.seconds,
    redis: Annotated[str | None, typer.Option(help="Use this Redis URL instead of an embedded server.")] = None,
    postgres: Annotated[str | None, typer.Option(help="Use this PostgreSQL URL, alone or with --redis.")] = None,
    lookup: Annotated[
        str, typer.Option(help="Identity lookup: db, partition or consistent-hash.")
    ] = DemoSettings.lookup,
    as_json: AsJson = False,
    transport: TransportName = None,
) -> None:
    """Start a local cluster, kill one member, and check that no acknowledged write is lost.

    Exits with 0 only if every acknowledged increment is accounted for. With --redis or --postgres, it deletes its keys
    and rows afterwards, but not the tables that it created.
    """
    terminal = console()
    screen: Screen
    if as_json:
        screen = SilentScreen()
    elif terminal.is_terminal:
        screen = LiveScreen(terminal)
    else:
        screen = PlainScreen(terminal)
    try:
        use_transport(transport)
        settings = DemoSettings(
            members=members, counters=counters, seconds=seconds, redis_url=redis, postgres_url=postgres, lookup=lookup
        )
    except ConfigError as error:
        could_not_run(str(error), type(error).__name__, as_json=as_json)

    async def run() -> DemoReport:
        with screen:
            report = await play(settings, screen)
            screen.finish(report)
        return report

    report = carry_out(run, as_json=as_json)
    if as_json:
        show_json(report.as_json())
    sys.exit(EXIT_GOOD if report.ok else EXIT_PROBLEM_FOUND)
