"""The list of commands. Each is a function in a module of `commands/`, which is imported only to run it."""

import importlib
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple


class Command(NamedTuple):
    path: str
    """The module and the function."""
    summary: str
    """The first paragraph of its docstring. Importing all commands for `--help` would take a second."""


GROUPS: Final = {
    "Run and call": {
        "run": Command("commands.run_command:run", "Run an application's cluster in one or more member processes."),
        "call": Command(
            "commands.call_command:call",
            "Call a grain method and print its result as JSON. Activates the grain if needed.",
        ),
        "demo": Command(
            "commands.demo_command:demo",
            "Start a local cluster, kill one member, and check that no acknowledged write is lost.",
        ),
        "bench": Command(
            "commands.bench_command:bench",
            "Measure the throughput and latency of calls from a client to a member process on this machine.",
        ),
    },
    "Inspect": {
        "members": Command(
            "commands.cluster_commands:members", "List the members with their state, uptime and active grains."
        ),
        "activations": Command(
            "commands.cluster_commands:activations", "List active grains and the members that host them."
        ),
        "where": Command(
            "commands.cluster_commands:where",
            "Show which member hosts a grain, with its fencing token and lease. Does not activate the grain.",
        ),
        "why": Command(
            "commands.why_command:why",
            "Diagnose a stuck grain: show its running method, the line where it waits, and its queued calls.",
        ),
        "top": Command(
            "commands.top_command:top",
            "Show live activity: call and error rates, the longest-running turns and the busiest methods.",
        ),
        "events": Command(
            "commands.events_command:events",
            "List recent cluster events, such as joins, blocked members, expired leases and event loop stalls.",
        ),
        "dashboard": Command(
            "commands.dashboard_command:dashboard", "Serve the web dashboard on localhost until Ctrl-C."
        ),
        "doctor": Command(
            "doctor.command:doctor",
            "Check the databases, the clocks, the members and the jobs for problems, and suggest fixes.",
        ),
    },
    "Background work": {
        "jobs": Command(
            "commands.reminder_commands:jobs", "List, retry or remove jobs that are pending or have failed."
        ),
        "reminders": Command("commands.reminder_commands:reminders", "List, retry or remove reminders and jobs."),
        "workflows": Command("commands.workflows_command:workflows", "List, show and repair workflow runs."),
        "topics": Command(
            "commands.topics_command:topics", "Inspect topics, read their messages, and list or redeliver dead letters."
        ),
    },
    "Stored data": {
        "find": Command(
            "commands.find_command:find",
            "Find grains by their indexed state, as in `find order status=open`. Does not activate them.",
        ),
        "index": Command(
            "commands.find_command:index",
            "Build the indexes of a kind now, and wait until they are complete. Otherwise the first search starts the"
            " build.",
        ),
        "state": Command(
            "state.command:state", "Read stored state as JSON lines, or repair and load grains from such a file."
        ),
        "migrate": Command(
            "migrate.command:migrate", "Try new code on the stored data, or store that data in its current form."
        ),
        "export": Command(
            "commands.export_commands:export", "Export state, reminders, jobs, workflows and topics to a file."
        ),
        "import": Command(
            "commands.export_commands:import_",
            "Import an export file. Grains and topics that are active or already have stored data are skipped.",
        ),
        "forget": Command(
            "commands.forget_command:forget",
            "Permanently delete a grain's state, reminders, jobs, idempotency keys and workflow runs.",
        ),
        "schema": Command(
            "commands.schema_command:schema",
            "Print the SQL that creates and protects the PostgreSQL tables, for a migration role.",
        ),
    },
    "Stop": {
        "end": Command(
            "commands.end_command:end",
            "Deactivate a grain, even if it is stuck. Its running method is cancelled, and the caller gets an error.",
        ),
        "drain": Command(
            "commands.drain_command:drain",
            "Shut a member down gracefully, like SIGTERM: it finishes its calls and releases its grains.",
        ),
    },
}
"""The sections of `--help`, in order."""

COMMANDS: Final = {name: group for group, commands in GROUPS.items() for name in commands}
"""The group of each command."""


def is_overview(arguments: Sequence[str]) -> bool:
    """True for a command line that imports no command, and so needs little time and memory."""
    return list(arguments) in (["--help"], ["--version"])


def import_command(name: str) -> Callable[..., None]:
    module, _, function = GROUPS[COMMANDS[name]][name].path.partition(":")
    command: Callable[..., None] = getattr(importlib.import_module(f"dbgrains.cli.{module}"), function)
    return command
