"""`dbgrains run`: run an application's cluster in one or more member processes."""

import asyncio
import gc
import json
import logging
import os
import signal
import socket
import sys
import traceback
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing, nullcontext, suppress
from pathlib import Path
from typing import Annotated, Final, TextIO
from urllib.parse import urlsplit

import typer

from dbgrains.cli.observer import DEFAULT_REDIS_URL, REDIS_VARIABLE
from dbgrains.cli.options import TransportName, use_transport
from dbgrains.cli.program import load_cluster
from dbgrains.cli.workers.cpu_limits import usable_cpus
from dbgrains.cli.workers.ready_line import ReadyLine, ReadyReport
from dbgrains.cli.workers.worker_health import WorkersHealthApp, serve_queries, serving_health
from dbgrains.cli.workers.worker_processes import (
    ERROR_FILE_VARIABLE,
    EXIT_DRAINED,
    EXIT_NOT_LOADED,
    LOOPBACK,
    QUERY_SOCKET_VARIABLE,
    READY_PIPE_VARIABLE,
    SUPERVISOR_PIPE_VARIABLE,
    WorkerProcesses,
)
from dbgrains.cluster.cluster import Cluster
from dbgrains.cluster.dedicated_member import EXIT_LEFT, EXIT_MISCONFIGURED, EXIT_STOPPED, EXIT_UNAVAILABLE, run_member
from dbgrains.config.checks import check_installed
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.errors.tracebacks import traceback_after
from dbgrains.errors.transient import is_transient
from dbgrains.lookups.process_lock import PROCESSES_MAX
from dbgrains.testing.redis_server import EmbeddedRedis, Options, RedisServerError

WORKER_VARIABLE: Final = "DBGRAINS_WORKER"
"""Set to the worker count in the children of a supervising `dbgrains run`. They exit with their parent."""

LOG_FORMAT: Final = "%(asctime)s %(levelname)-7s %(message)s"

_NOT_OF_PROGRAM: Final = frozenset(("dbgrains", "importlib", "_frozen_importlib", "_frozen_importlib_external"))


def run(
    program: Annotated[str, typer.Argument(metavar="MODULE:CLUSTER", help="A Cluster or factory: shop:cluster.")],
    workers: Annotated[str, typer.Option(metavar="N|auto", help="Member processes; auto is one per CPU.")] = "1",
    reload: Annotated[bool, typer.Option("--reload", help="Restart when a Python file changes.")] = False,
    dev: Annotated[bool, typer.Option("--dev", help="Start an embedded Redis if port 6379 is free.")] = False,
    dev_port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Start the Redis of --dev on this port, which must be free.")
    ] = None,
    log_level: Annotated[
        str | None, typer.Option(help="debug, info (the default), warning or error. Without it, --dev is quiet.")
    ] = None,
    transport: TransportName = None,
    health_port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Serve the health probes and metrics of all workers.")
    ] = None,
    health_host: Annotated[str, typer.Option(help="Address of --health-port; 0.0.0.0 in a container.")] = LOOPBACK,
    data_dir: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Persist the data of --dev in this directory.")
    ] = None,
) -> None:
    """Run an application's cluster in one or more member processes.

    --dev starts a Redis on port 6379, and sets DBGRAINS_REDIS for the members if that is unset. Once all members have
    joined, it prints the variables that a second terminal needs. If that port already has a server, --dev uses it,
    but --data-dir fails: add --dev-port, which starts a Redis on another port and always sets the variable.

    Ctrl-C or SIGTERM starts a graceful shutdown. A second Ctrl-C, or a SIGTERM after two seconds, exits immediately.
    An earlier second SIGTERM is ignored, as in `cluster_lifespan`, because systemd and `uv run` can both deliver one.
    Exits with 0 after a graceful shutdown, 74 if that lost pending saves or on_stopping hooks, 69 if Redis or another
    server is unavailable at startup, and 78 for a configuration error.

    Workers are restarted unless they were drained. If the application fails to load at startup, the command exits.
    When a worker crashes, the processes that it started, such as a process pool, are ended too. To let one survive,
    start it with start_new_session=True.
    """
    level = logging.getLevelNamesMapping().get("INFO" if log_level is None else log_level.upper())
    if level is None:
        raise typer.BadParameter(f"--log-level: got {log_level!r}; expected debug, info, warning or error")
    count = _worker_count(workers)
    health_address = None if health_port is None else (health_host, health_port)
    if data_dir is not None and not dev:
        raise typer.BadParameter("--data-dir holds the data of the embedded Redis; add --dev")
    if dev_port is not None and not dev:
        raise typer.BadParameter("--dev-port is the port of the embedded Redis; add --dev")
    errors = _error_stream()
    try:
        use_transport(transport)
        needs_supervisor = count > 1 or workers == "auto" or reload or dev or health_address is not None
        if WORKER_VARIABLE not in os.environ and needs_supervisor:
            dev_mode = _dev_mode(program, dev_port, data_dir) if dev else None
            code = asyncio.run(_supervise(program, count, log_level, health_address, reload=reload, dev=dev_mode))
        else:
            logging.basicConfig(level=level, format=LOG_FORMAT, datefmt="%H:%M:%S")
            if dev and log_level is None:
                logging.getLogger("dbgrains").setLevel(logging.WARNING)
            is_worker = WORKER_VARIABLE in os.environ
            code = _run_worker(program, errors, is_dev=dev) if is_worker else run_member(_load(program, errors))
    except (DbgrainsError, RedisServerError) as error:
        print(f"dbgrains run {program}: {error}", file=errors)
        code = EXIT_UNAVAILABLE if is_transient(error) else EXIT_MISCONFIGURED
    sys.exit(code)


def _worker_count(option: str) -> int:
    if option == "auto":
        return min(usable_cpus(), PROCESSES_MAX)
    with suppress(ValueError):
        if 1 <= int(option) <= PROCESSES_MAX:
            return int(option)
    raise typer.BadParameter(f"--workers: got {option!r}; expected auto, or a number from 1 to {PROCESSES_MAX}")


def _load(program: str, errors: TextIO) -> Cluster:
    """Load the application's cluster. Exits if the application raises."""
    gc.unfreeze()  # the CLI has frozen its imports, and the member would take that for the application's decision
    try:
        return load_cluster(program)
    except DbgrainsError:
        raise
    except Exception as error:  # noqa: BLE001  raised by the program: shown without our own frames
        traceback.print_exception(type(error), error, traceback_after(error, _NOT_OF_PROGRAM), file=errors)
        sys.exit(EXIT_STOPPED)


def _run_worker(program: str, errors: TextIO, *, is_dev: bool) -> int:
    """Run a supervised member. The exit code lets the supervisor decide whether to replace it."""
    listener, ready = _inherited_listener(), _inherited(READY_PIPE_VARIABLE)
    if (pipe := _inherited(SUPERVISOR_PIPE_VARIABLE)) is None:
        raise ConfigError(f"{WORKER_VARIABLE} is set, but not by a current supervisor; unset it, or restart that one")
    try:
        cluster = _load(program, errors)
    except SystemExit as ending:  # also the application's own, as in sys.exit("REDIS_URL is not set")
        if isinstance(ending.code, str):
            print(ending.code, file=errors)
        return EXIT_NOT_LOADED
    internals(cluster).is_development = is_dev
    processes = int(os.environ[WORKER_VARIABLE])
    if processes > 1 and cluster.provider is None:
        advice = f'add redis=os.environ["{REDIS_VARIABLE}"] or postgres=URL to Cluster(...)'
        if REDIS_VARIABLE not in os.environ:
            advice = f"{REDIS_VARIABLE} is not set. Set it, or add --dev. If the code does not read it, also {advice}"
        raise ConfigError(f"--workers {processes}: cluster {cluster.name!r} has no database to share; {advice}")
    if cluster.remote is not None:
        cluster.remote._spare_ports = processes - 1
    code = run_member(cluster, until=lambda _: _serve_supervisor(cluster, listener, pipe, ready), is_worker=True)
    return EXIT_DRAINED if code == EXIT_LEFT and cluster.asked_to_leave else code


def _inherited(variable: str) -> int | None:
    """Take a descriptor from the supervisor, if there is one, so that the application's subprocesses do not get it."""
    if variable not in os.environ:
        return None
    descriptor = int(os.environ.pop(variable))
    os.set_inheritable(descriptor, False)
    return descriptor


def _error_stream() -> TextIO:
    """Where to report why the program cannot start. A supervisor shows the same error of its workers only once."""
    descriptor = _inherited(ERROR_FILE_VARIABLE)
    if descriptor is None:
        return sys.stderr
    return open(descriptor, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False)


def _inherited_listener() -> socket.socket | None:
    descriptor = _inherited(QUERY_SOCKET_VARIABLE)
    return None if descriptor is None else socket.socket(fileno=descriptor)


async def _serve_supervisor(cluster: Cluster, listener: socket.socket | None, pipe: int, ready: int | None) -> None:
    """Report that the member has joined, and reply to health queries until the supervisor exits."""
    loop, is_closed = asyncio.get_running_loop(), asyncio.Event()
    with nullcontext() if listener is None else closing(await serve_queries(cluster, listener)):
        if ready is not None:
            ReadyReport.of(cluster).send(ready)
        loop.add_reader(pipe, is_closed.set)
        try:
            await is_closed.wait()
        finally:
            loop.remove_reader(pipe)


async def _supervise(
    program: str,
    workers: int,
    log_level: str | None,
    health_address: tuple[str, int] | None,
    *,
    reload: bool,
    dev: AbstractAsyncContextManager[ReadyLine] | None,
) -> int:
    """Run and supervise the members as child processes."""
    if reload:
        check_installed("--reload", "watchfiles", extra="cli")
    os.environ[WORKER_VARIABLE] = str(workers)
    command = [sys.executable, "-m", "dbgrains", "run", program]
    if log_level is not None:
        command += ["--log-level", log_level]
    async with AsyncExitStack() as stack:
        on_ready = None
        if dev is not None:
            command.append("--dev")  # in a worker, it only affects logging and the checks for mistakes
            on_ready = (await stack.enter_async_context(dev)).show
        processes = WorkerProcesses(command, workers, reports_health=health_address is not None, on_ready=on_ready)
        # Closing the terminal must not end the embedded Redis before the members have saved. `nohup` still applies.
        if dev is not None and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, processes.stop)
        if health_address is not None:
            await stack.enter_async_context(serving_health(WorkersHealthApp(processes.query_ports), *health_address))
        return await processes.run(Path.cwd() if reload else None)


@asynccontextmanager
async def _dev_mode(program: str, port: int | None, data_dir: Path | None) -> AsyncGenerator[ReadyLine]:
    """Provide a Redis to the workers. An explicit `port` must be free, and takes precedence over the environment."""
    if port is None:
        url = DEFAULT_REDIS_URL
        os.environ.setdefault(REDIS_VARIABLE, url)
    else:
        url = os.environ[REDIS_VARIABLE] = f"redis://localhost:{port}"
        if _is_listening(url):
            raise ConfigError(
                f"--dev-port {port}: the port is in use; choose another one. To use a Redis that runs there, omit "
                f"--dev and --dev-port, and set {REDIS_VARIABLE}={url}"
            )
    async with dev_server(url, data_dir) as data:
        yield ReadyLine(program, url, data)


@asynccontextmanager
async def dev_server(url: str, data_dir: Path | None) -> AsyncGenerator[str]:
    """Run a Redis at the local `url`, unless one is already running there. Yields a note on where its data is."""
    if _is_listening(url):
        if data_dir is not None:
            raise ConfigError(
                f"--data-dir {data_dir}: a server is already running at {url}; choose another port with --dev-port, "
                "stop that server, or omit --data-dir to use it"
            )
        print(f"Using the server at {url}. To start a separate one, add --dev-port PORT.", file=sys.stderr)
        yield "data in the existing server"
        return
    options = None if data_dir is None else _persistence(data_dir)
    # A cluster that finds its data from an earlier server still gets the quarantine: its members may have survived.
    async with EmbeddedRedis(port=urlsplit(url).port, options=options, skip_quarantine=True):
        yield "temporary data" if data_dir is None else f"data in {data_dir}"


def _persistence(data_dir: Path) -> Options:
    """Create the directory, and return the settings that persist each write in it before the reply."""
    try:
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--data-dir {data_dir}: {error.strerror}; choose a writable directory") from error
    quoted = json.dumps(str(data_dir.resolve()), ensure_ascii=False)  # Redis accepts JSON quoting
    return {"dir": quoted, "appendonly": "yes", "appendfsync": "always"}


def _is_listening(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port), timeout=1.0).close()
    except OSError:
        return False
    return True
