"""`dbgrains jobs` and `dbgrains reminders`: list scheduled and failed entries, and retry or remove them."""

import sys
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Annotated, Final, Literal
from urllib.parse import unquote

import typer
lazy from rich.text import Text

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, console, counted, say, show_json, table
from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.group_backlogs import oldest_and_largest
from dbgrains.jobs.queue.job_entries import parse_job_id
from dbgrains.jobs.queue.messages import (
    BacklogReport,
    GiveUpReminder,
    ReminderGivenUp,
    ReminderRetried,
    ReminderRow,
    RetryReminder,
)
from dbgrains.jobs.queue.stepped_jobs import HAS_STEPS
from dbgrains.jobs.reminders.schedule import from_us
from dbgrains.management.client.reminders import (
    ask_about_failed,
    ask_about_reminders,
    read_job_problems,
    read_reminders,
)

SHOWN: int = 100
GROUPS_SHOWN: Final = 20


Noun = Literal["reminder", "job"]
"""The word for a command's entries. Jobs are stored as reminders, so "reminder" covers both."""

type _Select = Callable[..., Awaitable[list[ReminderRow]]]
"""`read_reminders` with the command's filters."""

_HELP: Final = """{summary}

Failed entries come first, then the others by due time in UTC.

A second table has the backlog: the due jobs, reminders and runs of all kinds that wait to start, for the oldest and the
largest groups. It is up to 15 seconds old. --failed, --kind, --containing and --json omit it.

An ENTRY is a job's id, or a listed grain and name in quotes: 'KIND/ID NAME'.

--retry-failed skips jobs with an on_failure handler, which may have undone their work. Check each such job, and then
name it in --retry.

The list omits internal entries that have no error. --kind adds that kind's forget_after deadlines, or a workflow's
timers and expiries.

Exits with 1 if the list has failed entries, or if --retry or --give-up finds no such entry.
"""


def _command(noun: Noun, summary: str) -> Callable[..., None]:
    """Create one of the two commands, which have the same options."""

    def command(
        address: Address,
        failed: Annotated[bool, typer.Option("--failed", help="Show only entries with no attempts left.")] = False,
        kind: Annotated[str, typer.Option("--kind", help="Only entries stored by, or sent to, this kind.")] = "",
        containing: Annotated[
            str,
            typer.Option(
                metavar="TEXT",
                help="Only entries with this text in their grain, name, method, group or error. Ignores case.",
            ),
        ] = "",
        limit: Annotated[
            int | None,
            typer.Option(
                "--limit", min=0, help=f"Maximum number of entries to list ({SHOWN} by default) or change; 0 for all."
            ),
        ] = None,
        retry: Annotated[
            str,
            typer.Option(
                "--retry",
                metavar="ENTRY",
                help="Retry one failed entry now and reset its attempts, such as 'subscription/ada renew'.",
            ),
        ] = "",
        give_up: Annotated[
            str,
            typer.Option(
                "--give-up",
                metavar="ENTRY",
                help="Remove one entry permanently. With a listed method as its name, remove all such jobs.",
            ),
        ] = "",
        give_up_all: Annotated[
            bool,
            typer.Option("--give-up-failed", help="Remove all failed entries. --kind and --containing apply."),
        ] = False,
        retry_all: Annotated[
            bool,
            typer.Option(
                "--retry-failed", help="Retry all failed entries without on_failure. --kind and --containing apply."
            ),
        ] = False,
        as_json: AsJson = False,
    ) -> None:
        select = partial(read_reminders, kind=kind, only_jobs=noun == "job", containing=containing)
        if retry:
            asked = _parse_entry("--retry", retry)
            is_good = carry_out(lambda: _retry(address, asked), as_json=as_json)
            _show_one(asked, "Retrying", f"failed {noun}", found=is_good, as_json=as_json)
        elif give_up:
            asked = _parse_entry("--give-up", give_up)
            is_good = carry_out(lambda: _give_up(address, asked), as_json=as_json)
            _show_one(asked, "Removed", noun, found=is_good, as_json=as_json)
        elif retry_all or give_up_all:
            _change_failed(address, noun, select, limit or 0, retries=retry_all, as_json=as_json)
            is_good = True
        else:
            shown_max = SHOWN if limit is None else limit
            with_backlog = not (failed or kind or containing or as_json)
            read = partial(_read, address, select, shown_max, failed=failed, with_backlog=with_backlog)
            rows, has_more, backlog = carry_out(read, as_json=as_json)
            _show_list(address, noun, rows, as_json=as_json)
            if has_more and not as_json:
                say("There are more. To list them all, use --limit 0.")
            if backlog is not None:
                _show_backlog(backlog)
            is_good = not any(row.failed for row in rows)
        sys.exit(EXIT_GOOD if is_good else EXIT_PROBLEM_FOUND)

    command.__doc__ = _HELP.format(summary=summary)
    return inspects_cluster()(command)


jobs = _command("job", "List, retry or remove jobs that are pending or have failed.")
reminders = _command("reminder", "List, retry or remove reminders and jobs.")


def _show_one(asked: RetryReminder, action: str, missing: str, *, found: bool, as_json: bool) -> None:
    if as_json:
        show_json({"kind": asked.kind, "identity": asked.identity, "name": asked.name, "found": found})
    else:
        grain = f"{asked.kind}/{asked.identity}"
        say(f"{action} {asked.name!r} of {grain}." if found else f"{grain} has no {missing} {asked.name!r}.")


def _change_failed(address: Address, noun: Noun, select: _Select, limit: int, *, retries: bool, as_json: bool) -> None:
    """Retry or remove up to `limit` failed entries, or with 0 all of them."""
    request = RetryReminder if retries else partial(GiveUpReminder, if_failed=True)
    done, handled = carry_out(lambda: _ask_about_failed(address, select, limit, request), as_json=as_json)
    if as_json:
        show_json([_as_json(row) for row in done])
    else:
        say(f"{'Retrying' if retries else 'Removed'} {counted(len(done), noun)}.")
    if handled:
        note = (
            f"Skipped {counted(len(handled), 'job')} whose on_failure handler has been stored: a retry could apply "
            "work that the handler has undone. Remove such jobs with --give-up-failed, or force one with --retry."
        )
        typer.echo(note, err=as_json)


def _show_list(address: Address, noun: Noun, rows: list[ReminderRow], *, as_json: bool) -> None:
    if as_json:
        show_json([_as_json(row) for row in rows])
    else:
        title = f"{counted(len(rows), noun)} of {address.cluster}"
        has_groups = any(row.group for row in rows)
        shown = table(title, "grain", "name", "method", *["group"] * has_groups, "due (UTC)", "?schedule", "state")
        for row in rows:
            due = from_us(row.due_us).strftime("%Y-%m-%d %H:%M:%S")
            state = ", ".join(filter(None, ("urgent" if row.is_urgent else "", _state(row))))
            grain = f"{row.kind}/{row.identity}"
            shown.add_row(grain, row.name, row.method, *[row.group] * has_groups, due, _repeats(row), state)
        console().print(shown)
        if any(row.failed for row in rows):
            say("To retry the failed entries, use --retry-failed, or --retry for one.")
            say("To remove them, use --give-up-failed, or --give-up for one.")


def _show_backlog(backlog: BacklogReport) -> None:
    if backlog.count:
        at_least = "at least " if backlog.is_partial else ""
        groups = oldest_and_largest(backlog.groups, GROUPS_SHOWN)
        shown = table(f"Backlog: {at_least}{backlog.count:,}", "group", ">waiting", ">longest wait")
        for group_backlog in groups:
            name = group_backlog.group or Text("(no group)", style="italic")
            shown.add_row(name, f"{at_least}{group_backlog.count:,}", str(timedelta(seconds=group_backlog.age_s)))
        console().print(shown)
        if others := backlog.count - sum(shown.count for shown in groups):
            say(f"Other groups have {others:,}.")
    if backlog.is_partial:
        say("Not all of the backlog was counted: it is very long, or a member has not reported its part.")


def _parse_entry(option: str, text: str) -> RetryReminder:
    try:
        grain, name = parse_job_id(text)
    except ConfigError:
        grain, _, name = text.partition(" ")
    kind, slash, identity = grain.partition("/")
    if not slash or not name:
        raise typer.BadParameter(
            f"{option}: got {text!r}; expected 'KIND/ID NAME', such as 'subscription/ada renew', or a job id"
        )
    return RetryReminder(unquote(kind), unquote(identity), name, even_if_handled=True)


async def _read(
    address: Address, select: _Select, limit: int, *, failed: bool, with_backlog: bool
) -> tuple[list[ReminderRow], bool, BacklogReport | None]:
    """Return up to `limit` entries, or with 0 all of them, whether there are more, and the backlog."""
    read_max = limit + 1 if limit else 0
    async with observing(address) as observer:
        found = await select(observer.cluster, limit=read_max, failed=True)
        if not failed:
            found += await select(observer.cluster, limit=read_max, failed=False)
        backlog = (await read_job_problems(observer.cluster))[0].backlog if with_backlog else None
    return found[: limit or None], 0 < limit < len(found), backlog


async def _ask_about_failed(
    address: Address,
    select: _Select,
    limit: int,
    request: Callable[[str, str, str], RetryReminder | GiveUpReminder],
) -> tuple[list[ReminderRow], set[ReminderRow]]:
    """Returns the entries to which the question applied, and those that were skipped for their `on_failure`."""
    async with observing(address) as observer:
        failed = await select(observer.cluster, limit=0, failed=True)
        if limit:  # a retry skips jobs with `on_failure`, so they come last, or they would use up the limit
            failed = sorted(failed, key=lambda row: request is RetryReminder and row.is_handled)[:limit]
        done = await ask_about_failed(observer.cluster, failed, request)
    return done, {row for row in failed if row.is_handled}.difference(done)


async def _retry(address: Address, asked: RetryReminder) -> bool:
    async with observing(address) as observer:
        response: ReminderRetried = await ask_about_reminders(observer.cluster, asked)
        return response.found


async def _give_up(address: Address, asked: RetryReminder) -> bool:
    async with observing(address) as observer:
        request = GiveUpReminder(asked.kind, asked.identity, asked.name)
        response: ReminderGivenUp = await ask_about_reminders(observer.cluster, request)
        return response.found


def _repeats(row: ReminderRow) -> str:
    if row.cron:
        return row.cron if row.zone == "UTC" else f"{row.cron} ({row.zone})"
    return f"every {timedelta(microseconds=row.every_us)}" if row.every_us else ""


def _state(row: ReminderRow) -> str:
    if row.is_handled:
        return f"failed, passed to on_failure: {row.error}"
    if row.failed:
        return f"{'held' if row.error == HAS_STEPS else 'failed'}: {row.error}"
    return f"retrying: {row.error}" if row.error else ""


def _as_json(row: ReminderRow) -> dict[str, object]:
    return {
        "kind": row.kind,
        "identity": row.identity,
        "name": row.name,
        "method": row.method,
        "group": row.group or None,
        "urgent": row.is_urgent,
        "due": from_us(row.due_us).isoformat(),
        "every_s": row.every_us / 1_000_000 or None,
        "cron": row.cron or None,
        "zone": row.zone if row.cron else None,
        "attempts": row.failures,
        "error": row.error or None,
        "failed": row.failed,
    }
