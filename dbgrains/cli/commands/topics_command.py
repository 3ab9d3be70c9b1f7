"""`dbgrains topics`: active topics, their subscribers, retained messages and dead letters."""

import sys
from datetime import datetime
from typing import Annotated

import msgspec
import typer

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import (
    EXIT_GOOD,
    EXIT_PROBLEM_FOUND,
    carry_out,
    console,
    counted,
    say,
    short_id,
    show_json,
    table,
)
from dbgrains.errors import ConfigError
from dbgrains.management.client.survey import ClusterView, Survey
from dbgrains.management.client.topics import (
    DeadLetterRow,
    inspect_topic,
    read_dead_letters,
    read_topic,
    redeliver_dead_letter,
)
from dbgrains.management.member.messages import ASKED_ROWS_MAX, ReportActivity
from dbgrains.pubsub.messages import FIRST
from dbgrains.pubsub.monitoring import TopicView
from dbgrains.pubsub.persistence.replay import start_text


@inspects_cluster()
def topics(
    address: Address,
    topic: Annotated[str, typer.Argument(metavar="[TOPIC]", help="Show this topic's subscribers and their lag.")] = "",
    start: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="START",
            help="Stream messages from 'first', 'now', a position, or a timestamp such as 2026-03-01T12:00+01:00.",
        ),
    ] = "",
    limit: Annotated[
        int, typer.Option("--limit", min=0, help="Stop after this many messages or dead letters; 0 for no limit.")
    ] = 0,
    dead_letters: Annotated[
        bool, typer.Option("--dead-letters", help="List the dead letters of TOPIC, or of all topics.")
    ] = False,
    redeliver: Annotated[
        str,
        typer.Option(
            "--redeliver",
            metavar="POSITION",
            help="Redeliver a dead letter to the subscriber that failed, or 'all' that --dead-letters lists.",
        ),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Inspect topics, read their messages, and list or redeliver dead letters.

    Readers of `cluster.messages` and gateway clients do not count as subscribers. Exits with 1 if there are no active
    topics, or if a redelivery fails. Handled dead letters leave the list, so --redeliver is safe to repeat. Run one
    at a time, or a dead letter may be delivered twice.
    """
    if dead_letters or redeliver:
        after = _position(start or FIRST)
        if not redeliver:
            letters = carry_out(lambda: _dead_letters(address, topic, after, limit), as_json=as_json)
            _show_dead_letters(letters, as_json=as_json)
            return
        succeeded = carry_out(lambda: _redeliver(address, topic, after, limit, redeliver, as_json), as_json=as_json)
        sys.exit(EXIT_GOOD if succeeded else EXIT_PROBLEM_FOUND)
    if start and not topic:
        raise typer.BadParameter("--from: expected the name of a topic as well")
    if start:
        position = _position(start)
        carry_out(lambda: _read(address, topic, position, limit, as_json=as_json), as_json=as_json)
    elif topic:
        view = carry_out(lambda: _look(address, topic), as_json=as_json)
        if as_json:
            show_json(msgspec.to_builtins(view))
        else:
            _show(view)
    else:
        found = carry_out(lambda: _topics(address), as_json=as_json, if_denied=EXIT_PROBLEM_FOUND)
        rows = found.topics
        if as_json:
            show_json([msgspec.to_builtins(hosted.row) | {"member_id": hosted.member_id} for hosted in rows])
        else:
            shown = table(
                f"{counted(len(rows), 'active topic')} of {address.cluster}",
                "topic", ">subscribers", ">lag", ">retained", "?member",
            )  # fmt: skip
            for hosted_topic in rows:
                row = msgspec.to_builtins(hosted_topic.row)
                numbers = (f"{row[name]:,}" for name in ("subscribers", "unfinished", "kept"))
                shown.add_row(row["name"], *numbers, short_id(hosted_topic.member_id))
            console().print(shown)
        if "topics" in found.partial:
            typer.echo("Only the topics with the most lag are listed. Name another one to inspect it.", err=as_json)
        if silent := [member.id for member in found.members if member.error]:
            typer.echo(f"The topics of members that did not answer are missing: {', '.join(silent)}", err=as_json)
        sys.exit(EXIT_GOOD if rows else EXIT_PROBLEM_FOUND)


def _position(start: str) -> str:
    if start == "now":
        return ""
    try:
        is_position = start == FIRST or start[:5].isdecimal()  # a timestamp has a dash after its four-digit year
        return start_text(start if is_position else datetime.fromisoformat(start))
    except ConfigError, ValueError:
        raise typer.BadParameter(
            f"--from: got {start!r}; expected 'first', 'now', a position, or a timestamp with a time zone"
        ) from None


def _show(view: TopicView) -> None:
    last = int(view.last.partition("-")[2])  # a position is EPOCH-SEQUENCE
    kept = (
        f"{counted(last - view.first + 1, 'retained message')}, {view.size_bytes:,} bytes"
        if view.first
        else "no retained messages"
    )
    shown = table(
        f"{view.topic}: {counted(view.subscribers_count, 'subscriber')}, {kept}, last position {view.last}",
        "subscriber", ">lag", ">failures", "?guarantee",
    )  # fmt: skip
    for row in view.subscribers:
        shown.add_row(row.name, f"{row.behind:,}{'+' * row.has_timed_out}", f"{row.attempts:,}", row.guarantee)
    console().print(shown)
    if len(view.subscribers) < view.subscribers_count:
        say("Only the subscribers with the most lag are listed.")
    if any(row.has_timed_out for row in view.subscribers):
        say("+ The subscriber has timed out. Its process may still hold messages that the topic no longer counts.")


def _show_dead_letters(letters: list[DeadLetterRow], *, as_json: bool) -> None:
    if as_json:
        show_json(msgspec.to_builtins(letters))
        return
    shown = table(counted(len(letters), "dead letter"), "position", "?time", "topic", "subscriber", "error", "?message")
    for letter in letters:
        message = f"{letter.type} {msgspec.json.encode(letter.message).decode():.200}"
        shown.add_row(
            letter.position, f"{letter.at:%Y-%m-%d %H:%M:%S}", letter.topic, letter.subscriber, letter.error, message
        )
    console().print(shown)


async def _dead_letters(address: Address, topic: str, start: str, limit: int) -> list[DeadLetterRow]:
    letters = []
    async with observing(address) as observer:
        async for letter in read_dead_letters(observer.cluster, topic, start):
            letters.append(letter)
            if len(letters) == limit:
                break
    return letters


async def _redeliver(address: Address, topic: str, start: str, limit: int, which: str, as_json: bool) -> bool:
    """Redeliver in order, and print each result immediately."""
    letters = await _dead_letters(address, topic, start, limit if which == "all" else 0)
    positions = [letter.position for letter in letters if which in ("all", letter.position)]
    if which != "all" and not positions:
        raise ConfigError(f"--redeliver: --dead-letters lists no {which!r:.80}. It may have been redelivered already")
    failed = 0
    async with observing(address) as observer:
        for position in positions:
            error = await redeliver_dead_letter(observer.cluster, position)
            failed += bool(error)
            if as_json:
                show_json({"position": position, "handled": not error, "error": error or None}, indent=None)
            else:
                say(f"{position}  {f'failed: {error}' if error else 'handled'}")
    if not as_json:
        say(f"{len(positions) - failed:,} of {counted(len(positions), 'dead letter')} handled")
    return not failed


async def _topics(address: Address) -> ClusterView:
    async with observing(address) as observer:
        return await Survey(observer, asked=ReportActivity(rows_max=ASKED_ROWS_MAX)).look_or_raise()


async def _look(address: Address, topic: str) -> TopicView:
    async with observing(address) as observer:
        return await inspect_topic(observer.cluster, topic)


async def _read(address: Address, topic: str, start: str, limit: int, *, as_json: bool) -> None:
    async with observing(address) as observer:
        count = 0
        async for name, message in read_topic(observer.cluster, topic, start):
            if as_json:
                shown = {"position": message.position, "at": message.at.isoformat(), "type": name}
                show_json(shown | {"message": msgspec.to_builtins(message.value)}, indent=None)
            else:
                text = msgspec.json.encode(message.value).decode()
                say(f"{message.at:%Y-%m-%d %H:%M:%S}  {message.position}  {name}  {text}")
            count += 1
            if count == limit:
                break
